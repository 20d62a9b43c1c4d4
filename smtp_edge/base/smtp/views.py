"""Gives random access to mail data without holding it in memory, and cuts it into pieces.

Content is handled in pieces. A call into C keeps Python's global lock until it returns, so one call on a whole large
body would stall the event loop even from another thread.
"""

import errno
from collections.abc import Iterator
from dataclasses import dataclass
from typing import BinaryIO

from gossip.durable_file import read_at

PIECE_BYTES = 57 * 1024
"""The size of a piece. It is a multiple of 57, the number of bytes in one line of base64."""


@dataclass(frozen=True, slots=True)
class FileView:
    """A range of an open file, which is sliced like a `memoryview`. Only `bytes()` reads, and it may raise OSError."""

    file: BinaryIO
    offsets: range

    def __len__(self) -> int:
        return len(self.offsets)

    def __getitem__(self, part: slice) -> FileView:
        return FileView(self.file, self.offsets[part])

    def __bytes__(self) -> bytes:
        data = read_at(self.file.fileno(), len(self.offsets), self.offsets.start)
        if len(data) < len(self.offsets):
            raise OSError(errno.EIO, "the file is damaged: it is shorter than the data that was stored")
        return data


View = memoryview | FileView


def split_pieces(data: bytes | View, size_bytes: int = PIECE_BYTES) -> Iterator[bytes]:
    """Yield data in pieces of about `size_bytes`. A CRLF is never split."""
    view = memoryview(data) if isinstance(data, bytes) else data
    start = 0
    while start < len(view):
        piece = bytes(view[start : start + size_bytes])
        start += len(piece)
        if piece.endswith(b"\r") and bytes(view[start : start + 1]) == b"\n":
            piece += b"\n"
            start += 1
        yield piece
