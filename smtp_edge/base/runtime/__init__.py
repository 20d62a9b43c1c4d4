"""Helpers for the event loop and the process: background tasks, timeouts, late imports and watched files."""
