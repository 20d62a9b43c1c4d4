"""Finds the node.toml of a container that is set up by variables. Each command imports this, so it is small."""

from __future__ import annotations

import os
from pathlib import Path


def find_container_config() -> Path | None:
    """Return the file into which `run` writes the settings from environment variables, or None if there are none."""
    if not (os.environ.get("SMTPMESH_SMART_HOSTS") or os.environ.get("SMTPMESH_SMART_HOSTS_FILE")):
        return None
    return Path(os.environ.get("SMTPMESH_DATA_DIR") or "/var/lib/smtpmesh").absolute() / "container" / "node.toml"
