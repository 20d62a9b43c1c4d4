"""A keeper of second copies that gets the changes of a store without a network."""

from pathlib import Path

from gossip.linkstate import NodeId
from smtp_edge.features.copies.capture import LineagePosition, QueueChanges
from smtp_edge.features.copies.kept_queue import (
    KeptMessage,
    KeptQueue,
)
from smtp_edge.features.copies.parts import build_parts, encode_position
from smtpmesh.copies.v1 import copies_pb2 as pb

OWNER = NodeId("a" * 32)


def build_opening(session: int, *lineage: LineagePosition) -> pb.Opening:
    return pb.Opening(
        session=session, owner_name="relay-a", lineage=[encode_position(position) for position in lineage]
    )


def open_kept(folder: Path, opening: pb.Opening, *parts: pb.Part) -> KeptQueue:
    kept = KeptQueue(folder, "q")
    kept.open_session(OWNER, opening)
    for part in parts:
        kept.apply_part(opening, part)
    return kept


class Keeper:
    """Stands in for a `Feed`. It has the copies in a file, as soon as it is asked for them."""

    needs_changes = True

    def __init__(self, folder: Path) -> None:
        self.directory, self.changes = folder / "queue", list[QueueChanges]()
        self.opening, self.lineage = build_opening(1), list[LineagePosition]()
        self.kept = open_kept(folder / "copies", self.opening)
        self.answer, self.refusing, self.requires_copy, self.is_in_doubt = True, False, False, False

    def begin(self, lineage: list[LineagePosition]) -> None:
        self.lineage = lineage

    def add(self, changes: QueueChanges) -> None:
        self.changes.append(changes)

    async def wait_for_copy(self, queue_id: str) -> bool:
        return self.answer

    async def wait_until_safe(self) -> bool:
        return True

    def must_refuse_mail(self) -> bool:
        return self.refusing

    def is_left_out(self, queue_id: str) -> bool:
        return False

    def note_new(self, queue_id: str) -> None:
        pass

    def owns(self, queue_id: str) -> bool:
        return not self.is_in_doubt

    def may_send(self, queue_id: str) -> bool:
        return True

    async def read(self) -> list[KeptMessage]:
        """All copies."""
        for number, changes in enumerate(self.changes, 1):
            async for part in build_parts(number, changes, self.directory / "spool"):
                self.kept.apply_part(self.opening, part)
        self.changes.clear()
        return self.kept.read_batch()
