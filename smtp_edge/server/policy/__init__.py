"""Rules that decide which clients may send what."""
