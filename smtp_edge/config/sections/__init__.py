"""The larger sections of node.toml. `smtp_edge.config.settings` defines the others and combines all of them."""
