"""Encodes a batch of changes as gRPC messages (`pb.Part`) of limited size, for the keeper.

A *part* is one frame of a session's stream. A *piece* is a chunk of one message's mail data within a part.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Iterable
from pathlib import Path

from smtp_edge.features.copies.capture import CopiedMessage, LineagePosition, QueueChanges
from smtpmesh.copies.v1 import copies_pb2 as pb

PART_BYTES = 1024 * 1024
"""The size of a piece, and about that of a part.

Pieces replace those of an earlier copy one by one, so all releases must agree on it.
"""


async def build_parts(number: int, changes: QueueChanges, spool: Path) -> AsyncIterator[pb.Part]:
    """Encode the changes of a transaction as gRPC messages of about `PART_BYTES`. Only the last carries `number`.

    `spool` is the folder with the files of large messages.
    """
    part = pb.Part()
    size_bytes = 0
    for message in changes.messages:
        count = message.first_piece
        async for piece in _read_pieces(message, spool):
            if size_bytes + len(piece) > PART_BYTES and size_bytes:
                yield part
                part = pb.Part()
                size_bytes = 0
            part.pieces.add(queue_id=message.queue_id, number=count, content=piece)
            size_bytes += len(piece)
            count += 1
        if message.end_piece is None and count * PART_BYTES >= message.size_bytes:
            part.messages.add(queue_id=message.queue_id, columns=message.columns, header_bytes=message.header_bytes)
            size_bytes += len(message.columns)
    for queue_id, delivery_number, columns in changes.deliveries:
        if size_bytes > PART_BYTES:
            yield part
            part = pb.Part()
            size_bytes = 0
        part.deliveries.add(queue_id=queue_id, copy=delivery_number, columns=columns)
        size_bytes += len(columns)
    for queue_id, notes in changes.histories:
        if size_bytes > PART_BYTES:
            yield part
            part = pb.Part()
            size_bytes = 0
        part.histories.add(queue_id=queue_id, notes=notes)
        size_bytes += len(notes)
    part.ended.extend(changes.ended)
    part.number = number
    part.whole = changes.ends_sync
    if changes.position is not None:
        part.mark.CopyFrom(encode_position(changes.position))
    yield part


def encode_position(position: LineagePosition | None) -> pb.Mark:
    """Convert a position to protobuf. None becomes a message whose `start` is 0."""
    return pb.Mark(start=position.start_id, stored=position.stored_count) if position is not None else pb.Mark()


def decode_position(mark: pb.Mark) -> LineagePosition | None:
    """Convert a position from protobuf. Returns None if it is unset."""
    return LineagePosition(mark.start, mark.stored) if mark.start else None


def decode_lineage(marks: Iterable[pb.Mark]) -> tuple[LineagePosition, ...]:
    """Convert a lineage from protobuf."""
    return tuple(LineagePosition(mark.start, mark.stored) for mark in marks)


async def _read_pieces(message: CopiedMessage, spool: Path) -> AsyncIterator[bytes]:
    """Yield those pieces of a message's mail data that are to be sent.

    Ends early if the spool file is gone. The message has then ended, and a later commit tells the keeper so.
    """
    pieces_count = math.ceil(message.size_bytes / PART_BYTES)
    for number in range(message.first_piece, pieces_count if message.end_piece is None else message.end_piece):
        start = number * PART_BYTES
        if not message.spool:
            yield message.content[start : start + PART_BYTES]
            continue
        try:
            yield await asyncio.to_thread(_read_piece, spool / message.spool, start)
        except FileNotFoundError:
            return


def _read_piece(path: Path, start: int) -> bytes:
    """Read one piece. The file does not stay open, because the caller may be cancelled at any time."""
    with path.open("rb") as file:
        file.seek(start)
        return file.read(PART_BYTES)
