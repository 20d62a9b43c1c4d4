"""Parses MIME, and converts messages between its encodings."""
