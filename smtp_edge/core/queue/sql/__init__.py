"""The SQL of the queue that SQLite and PostgreSQL share."""
