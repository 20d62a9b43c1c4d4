"""The values with which gossip reports its state: members, sessions, counters and events."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field

from gossip.linkstate import NodeId, WaitingMail


class MemberState(enum.Enum):
    """A member as seen from here. No node can declare another one dead: each node draws its own conclusions."""

    SELF = "this node"
    UP = "up"
    """This node has a session with the member."""
    SUSPECT = "suspect"
    """The member's session is silent or broken, but it has not been declared lost yet."""
    REACHABLE = "reachable"
    """This node has no session with the member, but reaches it through other members."""
    UNREACHABLE = "unreachable"
    """All of the member's neighbours have withdrawn their links to it."""
    LEFT = "left"
    """The member was shut down cleanly."""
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
    """The nodes that have a session with the member or, if it is unreachable, those that withdrew theirs."""
    reason: str = ""
    root: str = ""
    """The root of the member's database in its last hello; empty without a session."""
    in_sync: bool | None = None
    """Whether the member's root is a recent root of this node; None without a session."""
    lag_ms: int | None = None
    """How late the member's gossip timer was at its last hello; None without a session."""
    round_trip_ms: float | None = None
    """The smoothed round-trip time of hellos; None without a session."""
    waiting: tuple[WaitingMail, ...] = ()
    """All undelivered mail that the member had when it was last heard."""
    duplicate_reporters: tuple[NodeId, ...] = ()
    """The nodes that have seen the member's key on two machines."""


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
    """The member that the event concerns, which may be this node."""
    text: str = ""
    peer: NodeId | None = None
    """The peer from which it was learned, where that matters."""


@dataclass(frozen=True, slots=True)
class GossipStats:
    """Counters since the start, and current gauges. The keys of the mappings come from small fixed sets."""

    frames_sent: Mapping[str, int] = field(default_factory=dict)
    """Frames sent, by kind: hello, push, announce and so on."""
    frames_received: Mapping[str, int] = field(default_factory=dict)
    bytes_sent: int = 0
    """Bytes of frames, without the overhead of TLS and TCP."""
    bytes_received: int = 0
    records: Mapping[str, int] = field(default_factory=dict)
    """Offered records by verdict: stored, known, conflict, refused, ..."""
    originated: Mapping[str, int] = field(default_factory=dict)
    """Versions issued by this node, by kind of record: node, links, load, sessions."""
    events: Mapping[str, int] = field(default_factory=dict)
    """Events by the value of their `EventKind`."""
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
    """Sessions that carry whole records. The others carry announcements."""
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
    """Which members hear this node and which are away, for decisions that need a majority.

    Times are monotonic seconds.
    """

    members: int = 1
    """The size of the cluster with this node, without members that were shut down cleanly or forgotten."""
    heard_at: Mapping[NodeId, float] = field(default_factory=dict)
    """For each other reachable member, when this node sent the newest hello that the member is known to have heard. For
    a member without a session here, this is the newest such time among the members with one."""
    away_s: Mapping[NodeId, float] = field(default_factory=dict)
    """For each member that is away, for how many seconds."""
    stopped: frozenset[NodeId] = frozenset()
    """The members in `away_s` that were shut down cleanly."""
    age_s: float = 0.0
    """Seconds since this node was started."""
    forgotten: frozenset[NodeId] = frozenset()
    """Former members that an operator has forgotten or revoked, unlike those whose records have merely expired."""
