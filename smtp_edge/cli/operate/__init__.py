"""Commands that run, reload and drain a node, pin routes and stop senders."""
