"""Reads spooled mail data for sending, all of it or none.

If a file is missing, cannot be read or does not have the stored size, sending the rest of it with a final dot would
hand a damaged message to the next hop and end our responsibility for it.

Recently written data is in the page cache and is read without a thread. Only other data waits for the disk in one."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator
from pathlib import Path

from smtp_edge.envelope import MailData


class MailDataLost(Exception):
    """Stored mail data cannot be read; `str()` says why. This is not the next hop's fault."""


async def read_spooled(data: MailData, path: Path, chunk_bytes: int) -> AsyncGenerator[bytes, None]:
    """Yield the mail data of a spool file in chunks.

    Raises MailDataLost if the file is unreadable or has the wrong size. That may happen after the last chunk, so do not
    send the final dot before the generator has ended: the next hop would accept a damaged message.
    """
    try:
        with path.open("rb", buffering=0) as file:
            number, at = file.fileno(), 0
            whole = os.fstat(number).st_size == data.size_bytes
            while whole and at < data.size_bytes:
                size = min(chunk_bytes, data.size_bytes - at)
                chunk = _read_cached(number, size, at) or await asyncio.to_thread(os.pread, number, size, at)
                at += len(chunk)
                whole = bool(chunk)
                if chunk:
                    yield chunk
    except OSError as error:
        raise MailDataLost(f"its mail data cannot be read: {path.name}: {error.strerror}") from error
    if not whole:
        damage = f"{path.name} does not have the {data.size_bytes} bytes that were stored"
        raise MailDataLost(f"its mail data is damaged: {damage}")


def _read_cached(number: int, size: int, at: int) -> bytes:
    """Read bytes at an offset without waiting for the disk. Return no bytes if they are not in the page cache."""
    if not hasattr(os, "RWF_NOWAIT"):  # this Python was built for an old glibc
        return b""
    chunk = bytearray(size)
    try:
        count = os.preadv(number, [chunk], at, os.RWF_NOWAIT)
    except OSError:  # EAGAIN: not in the cache; EOPNOTSUPP: unknown on this file system
        return b""
    return bytes(memoryview(chunk)[:count])
