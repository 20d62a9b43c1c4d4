"""Builds what an owner sends to its keeper: the changes of a commit in parts that gRPC takes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

from smtp_edge.queue.sqlite.copy_capture import CopiedMessage, QueueChanges
from smtpmesh.copies.v1 import copies_pb2 as pb

PART_BYTES = 1024 * 1024


async def build_parts(number: int, changes: QueueChanges, spool: Path) -> AsyncIterator[pb.Part]:
    """The parts of a group. `spool`: where the files of large messages are."""
    part, size_bytes = pb.Part(), 0
    for message in changes.messages:
        count = 0
        async for piece in _read_pieces(message, spool):
            if size_bytes + len(piece) > PART_BYTES and size_bytes:
                yield part
                part, size_bytes = pb.Part(), 0
            part.pieces.add(queue_id=message.queue_id, number=count, content=piece)
            size_bytes += len(piece)
            count += 1
        if count or not message.spool:
            part.messages.add(queue_id=message.queue_id, columns=message.columns, header_bytes=message.header_bytes)
            size_bytes += len(message.columns)
    for queue_id, copy, columns in changes.deliveries:
        if size_bytes > PART_BYTES:
            yield part
            part, size_bytes = pb.Part(), 0
        part.deliveries.add(queue_id=queue_id, copy=copy, columns=columns)
        size_bytes += len(columns)
    for queue_id, notes in changes.histories:
        if size_bytes > PART_BYTES:
            yield part
            part, size_bytes = pb.Part(), 0
        part.histories.add(queue_id=queue_id, notes=notes)
        size_bytes += len(notes)
    part.ended.extend(changes.ended)
    part.number, part.whole = number, changes.whole
    yield part


async def _read_pieces(message: CopiedMessage, spool: Path) -> AsyncIterator[bytes]:
    """The mail data. None of a file that is gone: its message has ended meanwhile, as a later group says."""
    if not message.spool:
        for start in range(0, len(message.content), PART_BYTES):
            yield message.content[start : start + PART_BYTES]
        return
    try:
        file = await asyncio.to_thread((spool / message.spool).open, "rb")
    except FileNotFoundError:
        return
    with file:
        while piece := await asyncio.to_thread(file.read, PART_BYTES):
            yield piece
