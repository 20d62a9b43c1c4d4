"""The queue in PostgreSQL, with leases and the takeover of mail from dead nodes."""
