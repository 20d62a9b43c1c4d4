"""The actions that the gossip state machine returns to its caller, such as sending frames and opening connections.

The state machine does no I/O itself. `gossip.transport.service` or a simulator carries out the actions.
"""

from dataclasses import dataclass, field

from gossip.linkstate import NodeId
from gossip.status import EventKind, GossipEvent
from gossip.wire.frames import Frame


@dataclass(frozen=True, slots=True)
class PeerRefusal:
    """A record from a peer that this node refused to store, with the reason. Each one is logged."""

    peer: NodeId
    origin: str
    reason: str


@dataclass(frozen=True, slots=True)
class PeerChange:
    """Reports that a member has become reachable or unreachable."""

    node_id: NodeId
    up: bool
    reason: str


@dataclass(slots=True)
class Effects:
    """What the caller of the gossip state machine must do or report after one event.

    Each list is in the order in which its items arose.
    """

    frames: list[tuple[NodeId, Frame]] = field(default_factory=list)
    drops: list[tuple[NodeId, str]] = field(default_factory=list)
    """The peers whose streams the caller must close, each with the reason. Their session state is already deleted."""
    dials: list[tuple[NodeId, str]] = field(default_factory=list)
    """The members that the caller must dial, with their addresses.

    The caller reports each result with `Machine.on_session` or `Machine.on_dial_failed`.
    """
    peers: list[PeerChange] = field(default_factory=list)
    refusals: list[PeerRefusal] = field(default_factory=list)
    complaints: list[str] = field(default_factory=list)
    """Log messages about information that this node could not advertise."""
    events: list[GossipEvent] = field(default_factory=list)
    changed: bool = False
    """Whether the event changed the link-state database."""

    def event(self, kind: EventKind, node: NodeId, text: str = "", peer: NodeId | None = None) -> None:
        """Add an event to be shown by `smtpmesh monitor`."""
        self.events.append(GossipEvent(kind, node, text, peer))
