"""Detects transactions missing in the middle of SQLite's write-ahead log.

SQLite reads the log up to the first frame with a wrong checksum and silently ignores the rest. That is right for a
write torn by a power cut, and wrong for later damage: mail that was answered 250 may follow it. Each transaction is
synced before the next one is written, so a power cut tears only the last. If two commits of the same log follow its
end, at least one of them had been synced. (File format: sqlite.org/fileformat2.html and walformat.html.)

Damage in the last transaction is not detected, nor in the last two if it hit the commit of the first. Frames after the
damage are not used: they depend on lost ones."""

import contextlib
import sqlite3
import struct
from collections.abc import Iterator
from io import FileIO
from pathlib import Path
from typing import NamedTuple

from smtp_edge.config.file_lookup import exists

HEADER = struct.Struct(">8I")
"""The layout of the header of SQLite's log. `_Header` names the fields."""
MAGIC = 0x377F0682
"""The log's magic number. It is higher by one if the checksums are computed from big-endian words."""
FRAME = struct.Struct(">4I")
"""The start of a frame in SQLite's log: page number, database size (0 unless it is a commit), and two salts.

Two checksums and the page follow.
"""
FRAME_BYTES = 24
VALID_FRAMES = struct.Struct("=16xI")
"""The layout of the field in SQLite's -shm file that holds the number of valid frames in the write-ahead log."""
PAGE_BYTES_MIN = 512
COMMITS_MAX_TORN = 1
"""The most commits after the last valid frame of the log that a power cut can explain. More indicate damage."""

Salts = tuple[int, int]


class _Header(NamedTuple):
    """The header of SQLite's log. Each frame of this log repeats the salts."""

    magic: int
    version: int
    page_bytes: int
    checkpoint: int
    salt_1: int
    salt_2: int
    checksum_1: int
    checksum_2: int


def count_lost_commits(database: Path) -> int:
    """Count the committed transactions in the log that cannot be read. Return 0 if a power cut can explain them.

    No process may have the database open. Raises OSError.
    """
    log = database.with_name(f"{database.name}-wal")
    if not exists(database) or not exists(log) or log.stat().st_size <= HEADER.size:
        return 0
    valid_frames = _count_valid_frames(database)
    with log.open("rb", buffering=0) as file:
        encoded = file.read(HEADER.size)
        header = _Header(*HEADER.unpack(encoded))
        if header.page_bytes < PAGE_BYTES_MIN:
            return 0
        # A header lies in one sector and cannot be torn. If it is damaged, frames with any salts count.
        salts = (header.salt_1, header.salt_2) if _is_sound(encoded) else None
        at = HEADER.size + valid_frames * (FRAME_BYTES + header.page_bytes)
        frames = _read_frames(file, at, header.page_bytes)
        commits = sum(1 for size, frame_salts in frames if size and salts in (None, frame_salts))
    return commits if commits > COMMITS_MAX_TORN else 0


def _count_valid_frames(database: Path) -> int:
    """Return the number of frames in the write-ahead log that SQLite accepts as valid.

    SQLite does the counting, since it computes checksums fast. The log is opened read-only.
    """
    with contextlib.closing(sqlite3.connect(f"file:{database}?mode=ro", uri=True)) as connection:
        try:
            connection.execute("SELECT 1 FROM sqlite_master").fetchone()
            shared = database.with_name(f"{database.name}-shm").read_bytes()
        except sqlite3.Error:  # opening the queue will report it
            return 0
    return int(VALID_FRAMES.unpack_from(shared)[0])


def _is_sound(encoded: bytes) -> bool:
    """Return True if the header of a log has the right magic number and checksums."""
    header = _Header(*HEADER.unpack(encoded))
    if header.magic not in (MAGIC, MAGIC + 1):
        return False
    summed = struct.unpack("<6I" if header.magic == MAGIC else ">6I", encoded[:24])
    one = 0
    two = 0
    for first, second in zip(summed[::2], summed[1::2], strict=True):
        one = (one + first + two) & 0xFFFFFFFF
        two = (two + second + one) & 0xFFFFFFFF
    return (one, two) == (header.checksum_1, header.checksum_2)


def _read_frames(file: FileIO, at: int, page_bytes: int) -> Iterator[tuple[int, Salts]]:
    """Yield the database size (0 unless the frame is a commit) and the salts of each frame from an offset on."""
    while True:
        file.seek(at)
        header = file.read(FRAME.size)
        if len(header) < FRAME.size:
            return
        _, size, one, two = FRAME.unpack(header)
        yield size, (one, two)
        at += FRAME_BYTES + page_bytes
