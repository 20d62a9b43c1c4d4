"""Reads a sink's `use` that names a Python file, such as `./by_user.py:ByUser`, and reads that file.

A value names a file if it has a slash, which no name of a module or entry point has.
"""

import hashlib
import os
import re
import stat
from typing import NamedTuple

from gossip.limited_file import SMALL_BYTES_MAX, read_rest

_USE = re.compile(r"(.*/.*?)(?::([^:/]*))?", re.DOTALL)


class CodeFileError(Exception):
    """A sink's file cannot be used. The text names the file and the reason."""


class CodeFile(NamedTuple):
    """The two parts of such a value."""

    path: str
    class_name: str
    """Empty if the operator has forgotten it."""

    def read(self) -> bytes:
        """Return the source, unless every user may change it. Links are followed. Raises CodeFileError."""
        try:
            if not stat.S_ISREG(os.stat(self.path).st_mode):  # opening a pipe would block
                raise CodeFileError(f"{self.path} is not a file")
            with open(self.path, "rb") as file:
                if os.fstat(file.fileno()).st_mode & stat.S_IWOTH:
                    raise CodeFileError(
                        f"{self.path} is world-writable, so any user could run code here; `chmod o-w` it"
                    )
                return read_rest(file, SMALL_BYTES_MAX)
        except OSError as error:
            raise CodeFileError(f"{self.path} cannot be read: {error.strerror}") from None
        except ValueError:
            raise CodeFileError(f"{self.path!r} is not a path") from None

    def read_digest(self) -> str:
        """Return a digest of the source, or an empty string if the file cannot be used."""
        try:
            return hashlib.sha256(self.read()).hexdigest()
        except CodeFileError:
            return ""


def find_code_file(use: object) -> CodeFile | None:
    """Return the file and the class that a value of `use` names, or None if it names no file."""
    parts = _USE.fullmatch(use) if isinstance(use, str) else None
    return CodeFile(parts[1], parts[2] or "") if parts else None


def shorten_use(use: str) -> str:
    """Return a value of `use` without its path, which can differ between nodes."""
    file = find_code_file(use)
    return file.class_name if file and file.class_name else use
