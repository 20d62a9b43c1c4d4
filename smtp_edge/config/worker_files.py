"""Computes the data folder, file names and ports of each worker process of a node.

This module imports little, so that commands that need only these names start quickly.
"""

import re
from pathlib import Path

from smtp_edge.config.file_lookup import list_folder
from smtp_edge.config.values.endpoints import Endpoint

FOLDER = "worker-"
"""The prefix of a worker's folder in node.data_dir. The worker's number follows."""
_FOLDER = re.compile(rf"{FOLDER}([2-9]|[1-9]\d+)")


def worker_folder(data_dir: Path, number: int) -> Path:
    """Return the folder with a worker's queue and state. The first worker uses node.data_dir itself."""
    return data_dir if number == 1 else data_dir / f"{FOLDER}{number}"


def find_folders(data_dir: Path) -> dict[int, Path]:
    """Return the `worker-K` folders in `data_dir` by worker number, including those of removed workers.

    The first worker is not listed, because it uses `data_dir` itself. Raises OSError.
    """
    folders = {
        int(match[1]): path for path in list_folder(data_dir, f"{FOLDER}*") if (match := _FOLDER.fullmatch(path.name))
    }
    return dict(sorted(folders.items()))


def number_file(path: Path, number: int) -> Path:
    """Return a worker's variant of a file name, such as `node-2.crt`. The first worker's has no number."""
    return path if number == 1 else path.with_name(f"{path.stem}-{number}{path.suffix}")


def move_port(address: str, by: int) -> str:
    """Add `by` to the port of `host:port`. Addresses with port 0 or without a port are returned unchanged."""
    endpoint = Endpoint.find(address)
    return str(endpoint.with_port(endpoint.port + by)) if endpoint is not None and endpoint.port else address
