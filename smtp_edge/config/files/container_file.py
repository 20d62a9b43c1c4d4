"""Finds the node.toml of a container that is set up by variables. Each command imports this, so it is small."""

import os
from pathlib import Path

EXIT_VARIABLES = ("SMTPMESH_SMART_HOSTS", "SMTPMESH_SMART_HOSTS_FILE", "SMTPMESH_PROVIDERS", "SMTPMESH_PROVIDERS_FILE")


def find_container_config() -> Path | None:
    """Return the file into which `run` writes the settings from environment variables, or None if there are none."""
    if not any(map(os.environ.get, EXIT_VARIABLES)):
        return None
    return Path(os.environ.get("SMTPMESH_DATA_DIR") or "/var/lib/smtpmesh").absolute() / "container" / "node.toml"
