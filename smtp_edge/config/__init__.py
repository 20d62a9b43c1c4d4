"""The settings of a node: reads and checks `node.toml`, and finds the changes at a reload."""
