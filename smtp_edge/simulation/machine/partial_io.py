"""Makes unbuffered reads and writes of files do only half of their work, as POSIX allows.

Real systems do so seldom: when a part of a file is not cached, on network file systems, or when a disk is nearly full.
Python's buffered files and SQLite repeat such calls themselves, and are not affected here.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from unittest import mock


@contextmanager
def work_in_part(folder: Path) -> Iterator[None]:
    """During the block, let `os.pread`, `os.preadv` and `os.write` work in part on the files below `folder`."""
    pread = os.pread
    preadv = os.preadv
    write = os.write
    prefix = f"{folder.resolve()}/"

    def shorten(descriptor: int, size_bytes: int) -> int:
        with suppress(OSError):
            if os.readlink(f"/proc/self/fd/{descriptor}").startswith(prefix):
                return (size_bytes + 1) // 2
        return size_bytes

    def read_part(descriptor: int, size_bytes: int, offset: int) -> bytes:
        return pread(descriptor, shorten(descriptor, size_bytes), offset)

    def read_part_into(descriptor: int, buffers: Sequence[bytearray], offset: int, flags: int = 0) -> int:
        first = memoryview(buffers[0])
        return preadv(descriptor, [first[: shorten(descriptor, len(first))]], offset, flags)

    def write_part(descriptor: int, content: bytes) -> int:
        return write(descriptor, content[: shorten(descriptor, len(content))])

    with mock.patch.multiple(os, pread=read_part, preadv=read_part_into, write=write_part):
        yield
