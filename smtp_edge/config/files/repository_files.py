"""Finds the tables of a configuration in a team's repository, which names them by their paths on the servers."""

import os
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from smtp_edge.config.files.named_files import list_named_files, redirect_files, resolve_files


def resolve_in_repository(raw: Mapping[str, Any], folder: Path) -> None:
    """Make the paths in a parsed configuration absolute, and name a copy in `folder` for each that cannot be read.

    Secrets are not looked for. Nor is a copy used that could stand for two different files.
    """
    resolve_files(raw, folder)
    copies = {file.path: _find_copy(file.path, folder) for file in list_named_files(raw, folder) if not file.secret}
    uses = Counter(copies.values())
    redirect_files(raw, folder, {path: copy for path, copy in copies.items() if uses[copy] == 1})


def _find_copy(path: Path, folder: Path) -> Path:
    """Return `path` if it can be read, or else the file in `folder` that has most of its end, or else `path`."""
    if folder in path.parents:
        return path
    places = (folder.joinpath(*path.parts[start:]) for start in range(len(path.parts)))
    return next((place for place in places if os.path.isfile(place) and os.access(place, os.R_OK)), path)
