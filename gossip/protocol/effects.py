"""What the machine asks its shell to do. The shell is `gossip.transport.service`, or a simulator."""

from __future__ import annotations

from dataclasses import dataclass, field

from gossip.linkstate import NodeId
from gossip.status import EventKind, GossipEvent
from gossip.wire.frames import Frame


@dataclass(frozen=True, slots=True)
class PeerRefusal:
    """An advertisement that was not stored, and why. One log line each."""

    peer: NodeId
    origin: str
    reason: str


@dataclass(frozen=True, slots=True)
class PeerChange:
    """A member became reachable, or is not reachable any more."""

    node_id: NodeId
    up: bool
    reason: str


@dataclass(slots=True)
class Effects:
    """The actions and news that result from one event. Each list is in the order in which its items arose."""

    frames: list[tuple[NodeId, Frame]] = field(default_factory=list)
    drops: list[tuple[NodeId, str]] = field(default_factory=list)
    """Sessions to close, with the reason. The machine has forgotten them already."""
    dials: list[tuple[NodeId, str]] = field(default_factory=list)
    """Members to dial, with their addresses. The shell reports the result with `on_session` or `on_dial_failed`."""
    peers: list[PeerChange] = field(default_factory=list)
    refusals: list[PeerRefusal] = field(default_factory=list)
    complaints: list[str] = field(default_factory=list)
    """What this node could not advertise, as sentences for the log."""
    events: list[GossipEvent] = field(default_factory=list)
    changed: bool = False
    """The database has changed."""

    def event(self, kind: EventKind, node: NodeId, text: str = "", peer: NodeId | None = None) -> None:
        """Add an event for the monitor."""
        self.events.append(GossipEvent(kind, node, text, peer))
