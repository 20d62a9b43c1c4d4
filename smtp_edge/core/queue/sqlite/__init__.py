"""The queue in an SQLite database, with its migrations and repair."""
