"""Earlier releases, unpacked from this checkout's history, to be run beside the current one."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from pathlib import Path

from smtp_edge.demo.cluster import SOURCE_ROOT

RELEASES = ("7ca9517", "0c7fa85")
"""Their commits, oldest first."""


def unpack_release(commit: str, folder: Path) -> Path | None:
    """Unpack a release below a folder and return its root, or None if this checkout lacks the commit."""
    archive = subprocess.run(["git", "-C", SOURCE_ROOT, "archive", commit], capture_output=True, check=False)
    if archive.returncode:
        return None
    root = folder / commit
    root.mkdir()
    subprocess.run(["tar", "-x", "-C", root], input=archive.stdout, check=True)
    return root


def from_release(root: Path, command: Sequence[str]) -> list[str]:
    """Change a command `python -m MODULE ...` so that it runs the release that is unpacked in `root`."""
    python, *words = command
    return ["env", f"PYTHONPATH={root}:{root}/proto", python, "-P", *words]
