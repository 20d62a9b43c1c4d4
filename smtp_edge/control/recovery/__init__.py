"""Recovers from crashes and restored backups, so that mail is neither sent twice nor crashes the node again."""
