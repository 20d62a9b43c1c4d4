"""Takes a received message, and decides when its client gets 250."""
