"""Runs real nodes and stand-ins for their providers on loopback, for tests and the demo."""
