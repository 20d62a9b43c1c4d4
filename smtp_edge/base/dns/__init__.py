"""The DNS client that direct delivery, the built-in sinks and the commands share."""
