"""Outbound connections: opening, greeting, logging in and pooling."""
