"""The values that advertisements carry, and the order of their versions.

Only the origin issues a record about itself, as in OSPF (RFC 2328 section 12.1). Scores are bounded integers on the
wire and in memory, so other code never meets NaN, infinity or a negative capacity.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from typing import NamedTuple, NewType

NodeId = NewType("NodeId", str)
"""Hash of the node's public key: 32 lower-case hexadecimal digits. The name of a node is only a label."""


class Kind(enum.IntEnum):
    """What a record describes. NODE sorts first: it carries the certificate that verifies the others."""

    NODE = 1
    LINKS = 2
    LOAD = 3
    SESSIONS = 4
    NOTICES = 5


TAG_PATTERN = r"[a-z0-9][a-z0-9._-]{0,31}"
TAGS_MAX = 16
KIND_MAX = 255
"""The highest kind number. Unknown kinds are stored and forwarded unchanged, because a newer release may issue them."""


class Urgency(enum.IntEnum):
    """How a new version of a record differs from the previous one. Queued records are sent in this order."""

    WITHDRAW = 0
    DEGRADE = 1
    RECOVER = 2
    REFRESH = 3


class LinkStatus(enum.IntEnum):
    """State of one link as its origin sees it (the breaker's states, `router.links.breaker`)."""

    UNKNOWN = 0
    UP = 1
    SUSPECT = 2
    HALF_OPEN = 3
    """Understood, but not advertised by this release: a trial is advertised when it is over."""
    DOWN = 4
    DRAINING = 5


class TlsLevel(enum.IntEnum):
    """The encryption that a link guarantees for every transaction. Opportunistic TLS guarantees nothing."""

    NONE = 0
    ENCRYPTED = 1
    VERIFIED = 2
    """Encrypted, and the certificate is checked."""


class Version(NamedTuple):
    """Orders the records of one key. The epoch grows when the origin restarts, the sequence with each change."""

    epoch: int
    sequence: int


NEVER = Version(0, 0)
"""Older than every version."""


class Key(NamedTuple):
    """Identifies one record of the database. It is a tuple for speed: every arriving record needs several lookups."""

    origin: NodeId
    kind: int
    """A `Kind`, or a number that only newer versions know."""
    shard: int = 0


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """Payload of a NODE record: who a node is, where it listens, what it is willing to do."""

    name: str
    gossip_address: str
    """host:port of the gossip listener."""
    mesh_address: str
    """host:port of the peer SMTP listener (implicit TLS, cluster certificates only)."""
    zone: str = "default"
    software: str = ""
    draining: bool = False
    overloaded: bool = False
    no_transit: bool = False
    direct_mx: bool = False
    """This node delivers to MX destinations itself."""
    routes_digest: str = ""
    """Hash of the route configuration; nodes that differ are shown to the operator."""
    tags: tuple[str, ...] = ()
    """The operator's labels (a region, a provider), for the policies of routes; sorted."""
    admin_address: str = ""
    """host:port of the admin service, if it can be reached over the network."""
    sinks_digest: str = ""
    """Hash of which sinks are bound and when; nodes that differ are shown to the operator."""
    left: bool = False
    """The node was shut down cleanly. This is its last advertisement until it starts again."""


@dataclass(frozen=True, slots=True)
class LearnedRate:
    """The messages per minute that a host accepts from all nodes together, as learned from its deferrals."""

    per_minute: int = 0
    """0 = no limit is known."""
    finding: int = 0
    """Sequence number of what the nodes have learned about the host. The finding with the highest number is used."""
    placed: int | None = None
    """How many messages the host accepted from the advertising node in the minute before it began to defer mail.

    The sum of this value over all nodes is the host's limit. None if the limit was found in another way.
    """
    confirmed: int = 0
    """How often the host refused an attempt to exceed the limit."""
    tried: int = 0
    """Messages beyond the limit that the origin tries each minute, to see whether the host takes more by now."""


@dataclass(frozen=True, slots=True)
class RevealedLimits:
    """Limits that an exit has revealed by its replies; 0 = none."""

    rate: LearnedRate = LearnedRate()
    connections_max: int = 0
    """Most simultaneous connections from the origin."""
    recipients_max: int = 0
    """Most recipients of one message."""


NO_LIMITS = RevealedLimits()


@dataclass(frozen=True, slots=True)
class LinkState:
    """One link of the origin: to a peer, a smart host or an MX destination, as measured by the origin alone."""

    hop: str
    """Hop id: `peer:NODE_ID`, `host:NAME` or `mx:DOMAIN` (see `router.decision.Hop`)."""
    status: LinkStatus
    availability_permille: int
    """Share of time that the link accepts a session, 0..1000."""
    reliability_permille: int
    """Share of attempts that end in a final 2yz reply, the hop's own faults only, 0..1000."""
    capacity_mmps: int
    """Messages that the link accepts, per 1000 s (milli-messages per second)."""
    latency_us: int
    """Typical time from MAIL to the final reply, microseconds."""
    samples: int = 0
    """Number of recent attempts on which the reliability is based; 0 if it is only the initial assumption."""
    cost: int = 0
    """The cost that the operator set. It is added to the rank."""
    classes: tuple[str, ...] = ()
    """Destination classes that an exit serves; empty for peers."""
    tags: tuple[str, ...] = ()
    """The operator's labels of an exit, sorted."""
    tls: TlsLevel = TlsLevel.NONE
    size_bytes_max: int = 0
    """Largest message that an exit accepts; 0 if it has no limit."""
    sustained_mmps: int = 0
    """The measured rate: the average while the link was full, otherwise the highest seen; 0 if there is none yet. If
    several nodes fill one host, the sum of their rates is what the host accepts; the sum of `capacity_mmps` is more."""
    revealed: RevealedLimits = NO_LIMITS


@dataclass(frozen=True, slots=True)
class ClassLoad:
    """Stored mail of one destination class on the origin."""

    class_id: str
    backlog_count: int
    oldest_s: int
    ingress_mmps: int = 0


@dataclass(frozen=True, slots=True)
class WaitingMail:
    """All undelivered mail of one class on the origin, including deferred and held mail. Routing does not use it."""

    class_id: str
    """Empty for the sum of all classes that are not listed by name."""
    count: int
    oldest_at: int
    """When the oldest message was accepted, in Unix seconds."""


@dataclass(frozen=True, slots=True)
class Load:
    """Payload of a LOAD record: what waits on the origin and how much it can still accept (back-pressure)."""

    accept_capacity_mmps: int = 0
    headroom_permille: int = 1000
    classes: tuple[ClassLoad, ...] = ()
    """Mail that could be sent now. Routing uses these backlogs."""
    waiting: tuple[WaitingMail, ...] = ()
    """All undelivered mail, so that operators can see what is stranded if the node dies."""


@dataclass(frozen=True, slots=True)
class Links:
    """Payload of a LINKS record (one shard of them)."""

    links: tuple[LinkState, ...] = ()


@dataclass(frozen=True, slots=True)
class Sessions:
    """Payload of a SESSIONS record: the peers with which the origin has a two-way gossip session.

    A session counts only if both ends list it, as in OSPF (RFC 2328 section 16.1): nobody can claim a link alone.
    """

    peers: tuple[NodeId, ...] = ()


@dataclass(frozen=True, slots=True)
class Forgotten:
    """An operator's statement that a node will not return. It applies until the node is heard with a newer epoch."""

    node_id: NodeId
    epoch: int


@dataclass(frozen=True, slots=True)
class Notices:
    """Payload of a NOTICES record: what the origin reports about other members."""

    forgotten: tuple[Forgotten, ...] = ()
    duplicated: tuple[NodeId, ...] = ()
    """Members whose key is in use on two machines."""


@dataclass(frozen=True, slots=True)
class Opaque:
    """Payload of a kind that this version does not know."""


Payload = NodeInfo | Links | Load | Sessions | Notices | Opaque


@dataclass(frozen=True, slots=True)
class NodeRecord:
    """Everything that the database holds about one origin, as `Snapshot` shows it."""

    node_id: NodeId
    info: NodeInfo
    links: tuple[LinkState, ...] = ()
    load: Load = field(default_factory=Load)
    version: Version = NEVER
    """The newest version among the origin's records."""
    age_s: float = 0.0
    """Seconds since the newest of the records was received (0 for this node)."""
    sessions: tuple[NodeId, ...] = ()
    """The peers with which the origin says that it has a gossip session."""
    load_age_s: float = 0.0
    """Seconds since `load` was received."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A consistent copy of the database, sorted by node id. Equal roots mean equal databases."""

    root: str
    """Digest over all records except LOAD, 16 hexadecimal digits."""
    nodes: tuple[NodeRecord, ...] = ()


@dataclass(frozen=True, slots=True)
class SessionStatus:
    """The state of one gossip session at this node, for display."""

    node_id: NodeId
    address: str
    up: bool
    since_s: float
    """Seconds in this state."""
    heard_s: float | None
    """Seconds since the last frame was received; None if none was."""
    reason: str = ""
    """Why the session is down."""
