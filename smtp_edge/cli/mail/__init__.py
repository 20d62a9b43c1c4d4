"""Commands that send mail, search for it and work on the queue."""
