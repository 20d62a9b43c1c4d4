"""The SQL that changes the queue, and the thread that commits those changes."""
