"""Members that are away with mail: what they had waiting when they were last heard, until they return or are forgotten.

The records of a dead node expire within an hour. Its mail is still on its disk the next morning, so this outlives the
records, and restarts of this node (`gossip.transport.state_file`). Pure.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from gossip.linkstate import Key, Kind, Load, NodeId, WaitingMail
from gossip.protocol.database import LinkStateDatabase
from gossip.protocol.notices import NoticeBoard

LOST_MAX = 1000
"""The ones lost longest are dropped above it."""


@dataclass(frozen=True, slots=True)
class LostMember:
    """A member that is away, and its mail."""

    name: str
    epoch: int
    left: bool
    """It was stopped in an orderly way."""
    lost_at: int
    """Unix seconds."""
    waiting: tuple[WaitingMail, ...]


@dataclass(slots=True)
class LostMembers:
    """All of them, the ones lost longest first."""

    by_node: dict[NodeId, LostMember] = field(default_factory=dict)

    def update(
        self, database: LinkStateDatabase, is_away: Callable[[NodeId], bool], board: NoticeBoard, now: float, wall: int
    ) -> None:
        """Compare with the database: add who is away with mail, remove who is back, forgotten or revoked."""
        for node in database.nodes():
            info, waiting = database.info(node), waiting_mail(database, node, now, wall)
            if not is_away(node) or waiting == ():
                self.by_node.pop(node, None)
            elif info is not None and waiting is not None:
                record = database.get(Key(node, Kind.NODE))
                epoch = record.version.epoch if record is not None else 0
                known = self.by_node.get(node)
                lost_at = known.lost_at if known is not None else wall
                self.by_node[node] = LostMember(info.name, epoch, info.left, lost_at, waiting)
        for node, found in list(self.by_node.items()):
            if board.is_forgotten(node, found.epoch) or database.is_revoked(node):
                del self.by_node[node]
        while len(self.by_node) > LOST_MAX:
            del self.by_node[next(iter(self.by_node))]


def waiting_mail(database: LinkStateDatabase, node: NodeId, now: float, wall: int) -> tuple[WaitingMail, ...] | None:
    """What a node advertised last of its undelivered mail; None if its record has expired or never came.

    Nodes of 0.1.0 advertise only the mail that could leave at once.
    """
    key = Key(node, Kind.LOAD)
    record = database.get(key)
    if record is None or not isinstance(record.payload, Load):
        return None
    load = record.payload
    if load.waiting:
        return load.waiting
    issued_at = wall - int(database.age_s(key, now))
    return tuple(
        WaitingMail(item.class_id, item.backlog_count, issued_at - item.oldest_s)
        for item in load.classes
        if item.backlog_count
    )
