"""Replaces recipients by others (aliases, lists)."""
