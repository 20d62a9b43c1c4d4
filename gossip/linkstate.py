"""Link-state values: what an advertisement says, and which of two is newer.

Only the origin issues a record about itself, as in OSPF (RFC 2328 section 12.1). Scores are bounded integers on the
wire and in memory, so there is no NaN, no infinity and no negative capacity to defend against downstream.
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
"""Kinds that this version does not know are kept and passed on as they are: a newer version may have issued them."""


class Urgency(enum.IntEnum):
    """How a new version differs from the last one; what waits for the wire goes in this order."""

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
    """What a link promises of every transaction; opportunistic encryption promises nothing."""

    NONE = 0
    ENCRYPTED = 1
    VERIFIED = 2
    """Encrypted, and the certificate is checked."""


class Version(NamedTuple):
    """Total order over the records of one key: epoch counts restarts of the origin, sequence its changes."""

    epoch: int
    sequence: int


NEVER = Version(0, 0)
"""Older than every version."""


class Key(NamedTuple):
    """Names one record of the database. A tuple, because every record that arrives looks several of them up."""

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
    """The node was stopped in an orderly way: its last word until it starts again."""


@dataclass(frozen=True, slots=True)
class LearnedRate:
    """How many messages a host takes from all nodes in a minute, as its refusals showed (`links.learned_rate`)."""

    per_minute: int = 0
    """0 = no limit is known."""
    finding: int = 0
    """Numbers what nodes find out about the host; the highest counts."""
    placed: int | None = None
    """Messages that the host took from the origin in the minute before this finding, if the sum is the limit."""
    confirmed: int = 0
    """How often more was tried in vain."""
    tried: int = 0
    """Messages beyond the limit that the origin tries each minute, to see whether the host takes more by now."""


@dataclass(frozen=True, slots=True)
class RevealedLimits:
    """Limits that an exit has revealed by its replies; 0 = none."""

    rate: LearnedRate = LearnedRate()
    connections_max: int = 0
    """From the origin."""
    recipients_max: int = 0
    """Of a message."""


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
    """Attempts behind the reliability, after forgetting; 0 = nothing but the prior."""
    cost: int = 0
    """What the operator set; added to the rank."""
    classes: tuple[str, ...] = ()
    """Destination classes that an exit serves; empty for peers."""
    tags: tuple[str, ...] = ()
    """Of an exit, as of a node; sorted."""
    tls: TlsLevel = TlsLevel.NONE
    size_bytes_max: int = 0
    """Largest message that an exit takes; 0 = any that gets here."""
    sustained_mmps: int = 0
    """What it was seen to carry: on average while it was full, else at best; 0 = nothing yet. Of links that several
    nodes fill at once the sum is what their common end takes, which `capacity_mmps` overrates."""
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
    """All undelivered mail of one class on the origin, also what is deferred or held; for people, not for routing."""

    class_id: str
    """Empty for all classes that were not named."""
    count: int
    oldest_at: int
    """Unix seconds at which the oldest of it was accepted."""


@dataclass(frozen=True, slots=True)
class Load:
    """Payload of a LOAD record: what waits on the origin and how much it can still accept (back-pressure)."""

    accept_capacity_mmps: int = 0
    headroom_permille: int = 1000
    classes: tuple[ClassLoad, ...] = ()
    """Mail that could leave now: it attracts routes."""
    waiting: tuple[WaitingMail, ...] = ()
    """All mail, in case the node dies with it."""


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
    """An operator's order: this node will not come back. It holds until the node is heard with a newer epoch."""

    node_id: NodeId
    epoch: int


@dataclass(frozen=True, slots=True)
class Notices:
    """Payload of a NOTICES record: what the origin noticed about members that cannot say it themselves."""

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
    """Peers with which it has a gossip session, as it says itself."""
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
    """One gossip session as seen from here, for people."""

    node_id: NodeId
    address: str
    up: bool
    since_s: float
    """Seconds in this state."""
    heard_s: float | None
    """Seconds since its last frame; None = never."""
    reason: str = ""
    """Why it is down."""
