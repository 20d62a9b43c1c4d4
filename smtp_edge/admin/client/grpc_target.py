"""Converts the address of an admin service into a gRPC target.

gRPC parses `unix:PATH` as a URI, so socket paths with special characters cannot be passed unchanged.
"""

import contextlib
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

from smtp_edge.config.values.endpoints import UNIX


def encode_socket(path: Path) -> str:
    """Return the URI of a Unix socket, with characters such as `%`, `?` and `#` escaped."""
    return UNIX + quote(os.fsencode(path))


@contextlib.contextmanager
def open_target(address: str) -> Iterator[str]:
    """Provide a gRPC target for the admin service at `address`. The target is valid until the context ends.

    A gRPC client splits a socket path at commas, even at escaped ones. A socket whose path has a comma is therefore
    reached through a temporary symbolic link.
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
