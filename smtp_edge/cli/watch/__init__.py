"""Commands that show the state of a node or a cluster."""
