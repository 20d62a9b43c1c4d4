"""Setting up and changing a node: provisioning, checks before the start, reloads, and removed workers."""
