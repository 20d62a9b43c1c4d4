"""Reads files that people name, up to a limit. A wrong name may lead to a huge file, or to a device without an end."""

import errno
import io
from pathlib import Path
from typing import BinaryIO

SMALL_BYTES_MAX = 4 * 1024 * 1024
"""The largest file of keys, certificates, secrets or code. Debian's file of all authorities has 0.2 MiB."""
CHUNK_BYTES = 64 * 1024
"""How much is read at a time. A single call would allocate the whole limit for the smallest file."""


class FileTooLarge(OSError):
    """Raised for a file beyond its limit. Callers report it like any other file that cannot be read."""

    def __init__(self, name: str, bytes_max: int) -> None:
        super().__init__(errno.EOVERFLOW, f"it is larger than {bytes_max >> 20} MiB", name)

    def __str__(self) -> str:
        return f"{self.filename}: {self.strerror}"


def read_limited(path: Path, bytes_max: int = SMALL_BYTES_MAX) -> bytes:
    """Return the content of a file. Raises OSError, which is FileTooLarge beyond `bytes_max`."""
    with path.open("rb") as file:
        return read_rest(file, bytes_max)


def read_rest(file: BinaryIO, bytes_max: int) -> bytes:
    """Read an open file or a pipe to its end. Raises OSError, which is FileTooLarge beyond `bytes_max`."""
    content = io.BytesIO()
    while chunk := file.read(CHUNK_BYTES):
        content.write(chunk)
        if content.tell() > bytes_max:
            raise FileTooLarge(str(getattr(file, "name", "the input")), bytes_max)
    return content.getvalue()
