"""Programs beside a node: the console, the demo, and the import of a Postfix configuration."""
