"""The choice of a next hop for one message."""
