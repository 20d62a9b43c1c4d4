"""The durable mail queue: queued messages, their storage in SQLite or PostgreSQL, retry times and repair."""
