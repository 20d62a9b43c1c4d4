"""Converts admin addresses for gRPC, which reads `unix:PATH` as a URI in which some characters are special."""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

from smtp_edge.config.endpoints import UNIX


def encode_socket(path: Path) -> str:
    """Return the URI of a Unix socket, with characters such as `%`, `?` and `#` escaped."""
    return UNIX + quote(os.fsencode(path))


@contextlib.contextmanager
def open_target(address: str) -> Iterator[str]:
    """Yield the target with which a gRPC channel reaches an admin address, until the context ends.

    A client splits a path at commas, even at escaped ones. Such a socket is reached through a temporary link.
    """
    path = Path(address.removeprefix(UNIX))
    if not address.startswith(UNIX):
        yield address
    elif "," not in address:
        yield encode_socket(path)
    else:
        with tempfile.TemporaryDirectory(prefix="smtpmesh-") as folder:
            link = Path(folder, "admin.sock")
            link.symlink_to(path.absolute())
            yield encode_socket(link)
