"""Where the admin services of a node are, read from its configuration without checking the rest of it.

A mistake in node.toml keeps a node from starting and from reloading. It must not keep anybody from asking the node that
runs, so only the few keys that lead to it are read here, also from a file that is no valid TOML. Reading them needs no
pydantic: monitoring calls `smtpmesh health` often.
"""

from __future__ import annotations

import os
import re
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from smtp_edge.config.endpoints import UNIX, Endpoint
from smtp_edge.config.environment import expand_environment
from smtp_edge.config.text_files import TextFileError, read_text
from smtp_edge.config.worker_files import find_folders, move_port, number_file, worker_folder

_HEADING = re.compile(r"\s*\[\s*([\w-]+)\s*\]\s*(#.*)?")
_ANY_HEADING = re.compile(r"\s*\[[^=]*\]\s*(#.*)?")


@dataclass(frozen=True, slots=True)
class ClusterFiles:
    """The files of [cluster] that a connection to another machine needs."""

    ca: Path
    certificate: Path
    key: Path


@dataclass(frozen=True, slots=True)
class NodeLocation:
    """The settings by which a node's processes are found."""

    name: str
    data_dir: Path
    workers: int
    admin_listen: str
    cluster: ClusterFiles

    def name_of(self, number: int) -> str:
        """The name of a worker."""
        return self.name if number == self.workers == 1 else f"{self.name}-{number}"

    def admin_of(self, number: int) -> str:
        """The admin address of a worker, as seen from this machine. ValueError if there is none to dial."""
        if self.admin_listen.startswith(UNIX):
            path = Path(self.admin_listen.removeprefix(UNIX))
            if path.is_absolute() or ".." in path.parts:  # outside of data_dir: the name of the socket has the number
                return f"{UNIX}{number_file(self.data_dir / path, number)}"
            return f"{UNIX}{worker_folder(self.data_dir, number) / path}"
        return str(Endpoint.parse(move_port(self.admin_listen, number - 1)).dialled_locally())

    def cluster_of(self, number: int) -> ClusterFiles:
        """The certificate of a worker."""
        files = self.cluster
        return ClusterFiles(files.ca, number_file(files.certificate, number), number_file(files.key, number))

    def list_workers(self) -> Iterator[int]:
        """The numbers of all workers, and of removed ones that still deliver their mail."""
        yield from range(1, self.workers + 1)
        removed = {number: folder for number, folder in find_folders(self.data_dir).items() if number > self.workers}
        if removed:
            from smtp_edge.queue.folder.remote import count_mail

            yield from (number for number, folder in removed.items() if count_mail(folder / "queue"))


def read_location(config: Path) -> NodeLocation:
    """Keys that are missing or wrong have their defaults. OSError if the file cannot be read."""
    try:
        sections = _read_sections(read_text(config))
    except TextFileError:
        sections = {}
    expand_environment(sections, os.environ)
    folder = config.absolute().parent

    def find(section: str, key: str, default: Any) -> Any:
        values = sections.get(section)
        value = values.get(key) if isinstance(values, Mapping) else None
        return value if type(value) is type(default) else default

    return NodeLocation(
        name=find("node", "name", ""),
        data_dir=folder / find("node", "data_dir", "data"),
        workers=max(1, find("node", "workers", 1)),
        admin_listen=find("admin", "listen", "unix:admin.sock"),
        cluster=ClusterFiles(
            folder / find("cluster", "ca", "ca.crt"),
            folder / find("cluster", "certificate", "node.crt"),
            folder / find("cluster", "key", "node.key"),
        ),
    )


def _read_sections(text: str) -> dict[str, Any]:
    """The tables of a TOML file; of one with errors, the keys that stand on a valid line of their own."""
    with suppress(tomllib.TOMLDecodeError):
        return tomllib.loads(text)
    found: dict[str, Any] = {}
    section = ""
    for line in text.splitlines():
        if _ANY_HEADING.fullmatch(line):
            match = _HEADING.fullmatch(line)
            section = match[1] if match is not None else ""
            continue
        with suppress(tomllib.TOMLDecodeError):
            found.setdefault(section, {}).update(tomllib.loads(line))
    return found
