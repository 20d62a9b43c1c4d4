"""Creates the folder, configuration and certificates of a node."""
