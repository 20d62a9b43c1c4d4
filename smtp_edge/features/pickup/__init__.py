"""Takes the mail that `sendmail` has left in the drop folder (docs/sendmail.md)."""
