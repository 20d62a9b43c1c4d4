"""Encodes a batch of changes as gRPC messages (`pb.Part`) of limited size, for the keeper.

A *part* is one frame of a session's stream. A *piece* is a chunk of one message's mail data within a part. On a
narrow line, a piece is sent in several *fragments*, which the keeper joins before it stores the piece.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import NamedTuple

from smtp_edge.features.copies.capture import CopiedMessage, LineagePosition, QueueChanges
from smtpmesh.copies.v1 import copies_pb2 as pb

PART_BYTES = 1024 * 1024
"""The size of a piece, and about that of a part.

Pieces replace those of an earlier copy one by one, so all releases must agree on it.
"""


class _Fragment(NamedTuple):
    """The mail data between two offsets that lie in one piece."""

    start: int
    end: int
    content: bytes


class Fragments:
    """The beginnings of the pieces that a keeper is receiving in one session, one at most for each message.

    They stay in memory, because a stored piece may belong to a complete copy from an earlier session.
    """

    def __init__(self) -> None:
        self._begun: dict[str, bytes] = {}

    def join(self, part: pb.Part) -> list[tuple[str, int, bytes]]:
        """Return the queue id, number and content of each piece that a part completes."""
        complete = []
        for piece in part.pieces:
            content = self._begun.pop(piece.queue_id, b"")[: piece.offset] + piece.content
            if piece.more:
                self._begun[piece.queue_id] = content
            else:
                complete.append((piece.queue_id, piece.number, content))
        if self._begun:
            for queue_id in part.ended:
                self._begun.pop(queue_id, None)
        return complete


async def build_parts(number: int, changes: QueueChanges, spool: Path) -> AsyncIterator[pb.Part]:
    """Encode the changes of a transaction as gRPC messages of about `PART_BYTES`. Only the last carries `number`.

    `spool` is the folder with the files of large messages.
    """
    part = pb.Part()
    size_bytes = 0
    for message in changes.messages:
        is_whole = message.start == message.size_bytes
        async for piece in _read_pieces(message, spool):
            piece_bytes = len(piece.content)
            if size_bytes + piece_bytes > PART_BYTES and size_bytes:
                yield part
                part = pb.Part()
                size_bytes = 0
            number_in_message, offset = divmod(piece.start, PART_BYTES)
            is_whole = piece.end == message.size_bytes
            more = not is_whole and piece.end % PART_BYTES > 0
            part.pieces.add(
                queue_id=message.queue_id, number=number_in_message, content=piece.content, offset=offset, more=more
            )
            size_bytes += piece_bytes
        if is_whole:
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


async def _read_pieces(message: CopiedMessage, spool: Path) -> AsyncIterator[_Fragment]:
    """Yield the mail data of a message that is to be sent, divided where a piece ends.

    Ends early if the spool file is gone. The message has then ended, and a later commit tells the keeper so.
    """
    start = message.start
    last = message.size_bytes if message.end is None else message.end
    while start < last:
        end = min(last, start - start % PART_BYTES + PART_BYTES)
        if message.spool:
            try:
                content = await asyncio.to_thread(_read_piece, spool / message.spool, start, end)
            except FileNotFoundError:
                return
        else:
            content = message.content[start:end]
        yield _Fragment(start, end, content)
        start = end


def _read_piece(path: Path, start: int, end: int) -> bytes:
    """Read one piece. The file does not stay open, because the caller may be cancelled at any time."""
    with path.open("rb") as file:
        file.seek(start)
        return file.read(end - start)
