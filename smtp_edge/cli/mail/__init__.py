"""Commands that send mail and work on the queue."""
