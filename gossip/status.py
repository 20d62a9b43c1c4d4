"""What gossip shows of itself to people and tools: members, sessions, counters, events. Values only.

How a node stands in its cluster, for decisions that need a majority: who hears it, and who is away. Values only.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field

from gossip.linkstate import NodeId, WaitingMail


class MemberState(enum.Enum):
    """A member as seen from here. No node can declare another one dead: each node draws its own conclusions."""

    SELF = "this node"
    UP = "up"
    """A session with it is up here."""
    SUSPECT = "suspect"
    """Its session here is silent or broken, and nothing is decided yet."""
    REACHABLE = "reachable"
    """No session here; a path of two-way sessions of others leads to it."""
    UNREACHABLE = "unreachable"
    """Every neighbour withdrew its link to it."""
    LEFT = "left"
    """It was stopped in an orderly way."""
    REVOKED = "revoked"
    """The cluster's authority revoked its certificate."""


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """The state of one member, as this node sees it."""

    node_id: NodeId
    name: str
    state: MemberState
    since_s: float
    """Seconds in this state."""
    sources: tuple[NodeId, ...] = ()
    """The nodes that show this: those with a session with it, or for an unreachable one those that withdrew theirs."""
    reason: str = ""
    root: str = ""
    """Root of its database as its last hello showed it; empty without a session."""
    in_sync: bool | None = None
    """Its root was one of ours within the last moments; None without a session."""
    lag_ms: int | None = None
    """Delay of its gossip timer at its last hello; None without a session."""
    round_trip_ms: float | None = None
    """Of hellos, smoothed; None without a session."""
    waiting: tuple[WaitingMail, ...] = ()
    """All undelivered mail that it had when it was last heard."""
    duplicate_reporters: tuple[NodeId, ...] = ()
    """The nodes that saw two machines with its key; empty if there is one."""


class EventKind(enum.Enum):
    """What `smtpmesh monitor` shows. The values are stable names."""

    SESSION_UP = "session-up"
    SESSION_DOWN = "session-down"
    SUSPECT = "suspect"
    CLEARED = "cleared"
    NODE_JOINED = "node-joined"
    NODE_REACHABLE = "node-reachable"
    NODE_UNREACHABLE = "node-unreachable"
    NODE_LEFT = "node-left"
    NODE_FORGOTTEN = "node-forgotten"
    NODE_EXPIRED = "node-expired"
    NODE_REVOKED = "node-revoked"
    CHANGED = "changed"
    """A record with a state change was stored (withdraw, degrade, recover; not refreshes)."""
    IN_SYNC = "in-sync"
    REFUSED = "refused"
    CONFLICT = "conflict"
    QUARANTINED = "quarantined"
    DUPLICATE_IDENTITY = "duplicate-identity"
    PAUSED = "paused"
    """This node itself was paused or starved, and suspects no peer for a while."""
    DAMPED = "damped"
    UNDAMPED = "undamped"
    NODE_DRAINING = "node-draining"
    """A member drains, or takes mail again."""
    NEXT_HOP = "next-hop"
    """A smart host or relay changed its state, as this node sees it."""
    ORDER = "order"
    """An operator gave an order on this node: a drain, a pin."""
    PRESSURE = "pressure"
    """This node's capacity for mail changed."""
    TAKEOVER = "takeover"
    """Mail of a dead relay became this node's, or this node's mail became others'."""


@dataclass(frozen=True, slots=True)
class GossipEvent:
    """One line of the monitor."""

    kind: EventKind
    node_id: NodeId
    """The member that it is about; this node for its own state."""
    text: str = ""
    peer: NodeId | None = None
    """The peer from which it was learned, where that matters."""


@dataclass(frozen=True, slots=True)
class GossipStats:
    """Counters since the start, and gauges of this moment. Keys of the maps are of small closed sets."""

    frames_sent: Mapping[str, int] = field(default_factory=dict)
    """By kind of frame: hello, push, ihave, ..."""
    frames_received: Mapping[str, int] = field(default_factory=dict)
    bytes_sent: int = 0
    """Of frames as gRPC carries them, without TLS and TCP."""
    bytes_received: int = 0
    records: Mapping[str, int] = field(default_factory=dict)
    """Offered records by verdict: stored, known, conflict, refused, ..."""
    originated: Mapping[str, int] = field(default_factory=dict)
    """Versions issued by this node, by kind of record: node, links, load, sessions."""
    events: Mapping[str, int] = field(default_factory=dict)
    """By `EventKind` value."""
    sessions: int = 0
    sessions_wanted: int = 0
    """Neighbours that the overlay names."""
    members: int = 0
    unreachable: int = 0
    database_records: int = 0
    tombstones: int = 0
    outbox_records: int = 0
    """Records that wait to be sent, over all sessions."""
    eager_sessions: int = 0
    """Sessions that carry bodies; the others carry announcements."""
    local_lag_s: float = 0.0
    """Recent delay of the gossip timer: the largest of the last 10 seconds."""
    timeout_factor: float = 1.0
    """Multiplies the silence that peers are allowed, because this node itself is late."""
    damped: int = 0
    quarantined: int = 0
    epoch: int = 0
    root: str = ""


@dataclass(frozen=True, slots=True)
class Standing:
    """Times are monotonic seconds of this node."""

    members: int = 1
    """Of the cluster, this node included, but none that was stopped in an orderly way or forgotten."""
    heard_at: Mapping[NodeId, float] = field(default_factory=dict)
    """The other members that are there -> when the last word was sent that they are known to have heard.

    Of a member without a session here, the newest such time of those through which it is reached."""
    away_s: Mapping[NodeId, float] = field(default_factory=dict)
    """Members that are away -> for how long."""
    stopped: frozenset[NodeId] = frozenset()
    """Those of them that were stopped in an orderly way."""
    age_s: float = 0.0
    """Since this node was started."""
    forgotten: frozenset[NodeId] = frozenset()
    """Former members that an operator has forgotten or revoked, unlike those whose records have merely expired."""
