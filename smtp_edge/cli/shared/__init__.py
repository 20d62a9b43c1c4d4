"""Code that several commands share: options, output and the connection to a node."""
