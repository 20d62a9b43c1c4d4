"""Commands that run, reload and drain a node."""
