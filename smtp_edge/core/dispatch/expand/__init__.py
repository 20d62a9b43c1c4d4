"""Replaces recipients by others (aliases, lists), and builds the messages that begin on this node."""
