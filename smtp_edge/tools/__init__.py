"""Programs beside a node: the console, the demo, the sandbox, and the import of a Postfix configuration."""
