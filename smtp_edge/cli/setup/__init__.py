"""Commands that set up a node, its configuration and its certificates."""
