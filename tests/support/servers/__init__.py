"""Servers on loopback with which a node talks, and their certificates."""
