"""Values of a routing decision: next hops, candidates with every score term, and the rule that decided.

A decision can be replayed: it holds all that the rule looked at.
"""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

from router.policy import NO_TERMS, Terms
from router.value import value


class HopKind(enum.StrEnum):
    """What a next hop is. Only a peer transits mail; smart hosts and MX destinations are exits."""

    PEER = "peer"
    SMART_HOST = "host"
    MX = "mx"


@dataclass(frozen=True, slots=True, order=True)
class Hop:
    """A next hop. `name` is the node id of a peer, the configured name of a smart host, or the domain of an MX."""

    kind: HopKind
    name: str
    id: str = field(init=False, repr=False, compare=False)
    """`peer:NODE_ID`, `host:NAME` or `mx:DOMAIN`: the spelling in gossip, logs and the admin API. Made once: it is
    asked for far more often than a hop is made."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "id", f"{self.kind.value}:{self.name}")

    def __hash__(self) -> int:
        """That of the id, which the string keeps."""
        return hash(self.id)

    @staticmethod
    @lru_cache(maxsize=32_768)
    def parse(text: str) -> Hop:
        """Inverse of `id`; ValueError for anything else. The same few are asked for all the time."""
        kind, separator, name = text.partition(":")
        if not separator or not name:
            raise ValueError(f"not a hop id: {text!r}")
        return Hop(HopKind(kind), name)


class HopState(enum.StrEnum):
    """Whether a link may be used (`router.links.breaker`)."""

    UNKNOWN = "unknown"
    UP = "up"
    SUSPECT = "suspect"
    DOWN = "down"
    REFUSING = "refusing"
    """It answers, and refuses every session."""
    HALF_OPEN = "half-open"
    DRAINING = "draining"


class OutcomeKind(enum.StrEnum):
    """How an attempt ended, reduced to whose fault it was."""

    ACCEPTED = "accepted"
    """Final 2yz reply."""
    MESSAGE_REFUSED = "message-refused"
    """An exit refused one transaction, for now or for good. Other mail shows the reason (`router.links.refusals`)."""
    HOP_TEMPFAIL = "hop-tempfail"
    """The hop refused the session: 421, or a refusal at connect, EHLO, STARTTLS or AUTH. Of a peer also 4yz at MAIL."""
    LOGIN_REFUSED = "login-refused"
    """The hop does not take our name and password: another try with them costs more than it can bring."""
    CONNECT_FAILED = "connect-failed"
    """Refused, unreachable, no address: no session came about."""
    TLS_FAILED = "tls-failed"
    """The session could not be secured as the policy demands."""
    TIMEOUT = "timeout"
    DISCONNECTED = "disconnected"
    IN_DOUBT = "in-doubt"
    """The connection was lost between the final dot and its reply: the hop may have the message."""
    CANCELLED = "cancelled"
    """Abandoned by ourselves (shutdown, takeover): says nothing about the hop."""


PEER: Final = HopKind.PEER
MX: Final = HopKind.MX
UP: Final = HopState.UP
HALF_OPEN: Final = HopState.HALF_OPEN
ACCEPTED: Final = OutcomeKind.ACCEPTED
TLS_FAILED: Final = OutcomeKind.TLS_FAILED
CANCELLED: Final = OutcomeKind.CANCELLED
"""Members that each message needs many times: Python 3.11 finds a constant sooner than a member."""


class Standing(enum.StrEnum):
    """What a hop that refused a message did with the mail of others since."""

    TAKES_OTHERS = "takes others"
    REFUSES_OTHERS = "refuses others"
    UNKNOWN = "unknown"
    """No other mail was tried there."""


@dataclass(frozen=True, slots=True)
class MailFacts:
    """What a refusal of a message may be about."""

    message: str
    """Names the message."""
    sender: str
    """Reverse-path."""
    domains: tuple[str, ...]
    """Of its recipients."""
    repeated: bool = False
    """It was deferred before: a refusal now is no news."""
    refused_by: tuple[Hop, ...] = ()
    """Exits that refused it in this round of attempts."""
    recipient: str = ""
    """The first one; empty if it is not known."""


@value
class AttemptOutcome:
    """The result of one attempt or probe on a link of this node."""

    hop: Hop
    kind: OutcomeKind
    began: float
    """Monotonic seconds."""
    latency_s: float = 0.0
    """MAIL to final reply; 0 when none came."""
    size_bytes: int = 0
    probe: bool = False
    message: str = ""
    """Names the message: one that fails again and again is one failure of the hop. Empty = each counts."""
    reason: str = ""
    """Reply text or error, for people."""
    mail: MailFacts | None = None
    """Set if the result may show which mail a hop refuses."""
    unclear: bool = False
    """The refusal leaves open whether it is about the message, its sender or us."""
    for_now: bool = False
    """It was refused with 4yz."""
    session_refused: bool = False
    """It was refused with 421 before the message was named: there may be too many sessions."""
    recipients_max: int = 0
    """The host took so many recipients of the message, and no more; 0 = all."""


class CandidateVerdict(enum.StrEnum):
    """Why a candidate won or lost. Everything but CHOSEN and OUTRANKED is an exclusion."""

    CHOSEN = "chosen"
    OUTRANKED = "outranked"
    """Allowed, but another candidate came first in the order."""
    NO_GAIN = "no-gain"
    """Its backlog is as deep as ours, or it is no nearer to an exit."""
    NO_SLOT = "no-slot"
    """All transactions that the link's window allows are in flight."""
    EDGE_DOWN = "edge-down"
    IN_TRACE = "in-trace"
    """The message was there already."""
    BACKING_OFF = "backing-off"
    """This message failed there a moment ago."""
    REFUSING = "refusing"
    """It refuses the mail of this class, or of this sender."""
    POLICY = "policy"
    NO_PATH = "no-path"
    """No exit of the class can be reached through it."""
    NO_TRANSIT = "no-transit"
    DRAINING = "draining"
    PINNED_ELSEWHERE = "pinned-elsewhere"
    """The operator sends all mail of the class to another hop."""
    NOT_DUE = "not-due"
    """Only another relay may take the message before its next attempt is due."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """One link of this node with every term that the rule used. `None` = not known."""

    hop: Hop
    label: str
    """Name for people (a peer's node name)."""
    verdict: CandidateVerdict
    gain: float
    backlog_here: int
    backlog_there: int
    backlog_age_s: float | None
    backlog_source: str
    """`acknowledgement`, `gossip`, `exit` or `unknown`."""
    rank_here: float | None
    rank_there: float | None
    availability: float
    reliability: float
    capacity_mps: float
    capacity_proven: bool
    latency_s: float | None
    window: int
    inflight: int
    state: HopState
    share: float
    """Planned share of the class among the free links, 0..1; 0 = outside the plan."""
    cost: int
    reason: str
    """One clause for people: why it won or lost."""
    serves: bool = True
    """It is an exit of the class, or a relay that reaches one without us and takes mail."""
    usable: bool = True
    """Its state permits mail at all."""
    awaits_probe: bool = False
    """Nothing has succeeded since it was down: a probe goes first."""
    free_slots: int = 0
    free_slots_in_panic: int = 0
    """The same when most exits of the class are in trouble and caution is off."""
    stride: float = 0.0
    """Among free exits the smallest wins: sent lately for its weight, plus cost in seconds."""
    sideways: float = 0.0
    """Messages by which a relay that is no nearer must be emptier."""
    plan_share: float | None = None
    """What the joint plan sends to this relay, or to the exits together, 0..1; None = nothing is planned here."""
    plan_stride: float = math.inf
    """Sent lately for that share: the smallest is furthest behind. The same for all exits."""
    tags: tuple[str, ...] = ()
    """Of the smart host or peer, as its operator set them."""


@dataclass(frozen=True, slots=True)
class Pin:
    """The operator's order: all mail of a class goes to one hop, and waits while that is down."""

    hop: Hop
    until: float
    """Monotonic seconds; the end of the order."""


@value
class RouteQuery:
    """What a decision depends on besides the engine's own state."""

    class_id: str
    trace: tuple[str, ...] = ()
    """Node ids that the message visited, oldest first, without this node."""
    avoid: tuple[Hop, ...] = ()
    """Hops that are backing off for this message."""
    prefer: Hop | None = None
    """The hop of an in-doubt transfer: it is tried first."""
    size_bytes: int = 0
    peers_only: bool = False
    """Its next attempt is not due: while this relay drains another one may take it over, but no exit."""
    mail: MailFacts | None = None
    """Given while some hop refuses mail."""
    refused_by: tuple[Hop, ...] = ()
    """Exits that refused it for a reason which may not be its own; they are in `avoid`, too."""


NO_QUERY = RouteQuery("")


@dataclass(frozen=True, slots=True)
class Decision:
    """The answer for one message. `chosen is None` means hold: waiting is correct in store-and-forward."""

    class_id: str
    chosen: Hop | None
    rule: str
    """The rule that decided, e.g. `planned share`, `largest gain`, `step back`, `hold: no slot`, `hold: no path`."""
    candidates: tuple[Candidate, ...]
    view: str
    """Root of the link-state database that was used."""
    now: float
    query: RouteQuery = NO_QUERY
    node_id: str = ""
    hops_max: int = 0
    beta: float = 0.0
    """Messages of backlog that one unit of rank was worth."""
    blocked: str = ""
    """The rule that excludes an existing path of the class (`policy: require_tags eu`); empty = none."""
    draining: bool = False
    """This relay hands its mail to any other that reaches an exit, regardless of the backlog there."""
    pin: Pin | None = None
    """In force at `now`."""


# -- changes that the engine reports to its caller ---------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Transition:
    """A link of this node changed its breaker state: one log line, one advertisement."""

    hop: Hop
    before: HopState
    after: HopState
    reason: str
    quiet: bool = False
    """A trial of a closed link began, or failed as the one before: no news."""


@dataclass(frozen=True, slots=True)
class RefusalChange:
    """A hop that answers began to refuse a class of mail, or takes it again: one log line, one advertisement."""

    hop: Hop
    class_id: str
    reply: str
    """The last refusal."""
    refusing: bool
    lasted_s: float = 0.0
    """How long it refused the class, when it takes it again."""


@value
class RoutingChanges:
    """What a call changed, for the shell to act on: log, advertise, ask again for held mail, wake deferred mail."""

    transitions: tuple[Transition, ...] = ()
    opened: tuple[Hop, ...] = ()
    """Hops that take mail again: deliveries deferred for the classes they lead to are due now."""
    woken: tuple[str, ...] = ()
    """Classes whose deferred deliveries are due now: what held them is over."""
    routes_changed: bool = False
    """Ranks or candidates changed: held deliveries are asked again."""
    links_changed: bool = False
    """`RoutingEngine.links` differs enough to be advertised."""
    refusals: tuple[RefusalChange, ...] = ()
    limits_changed: bool = False
    """A host has revealed a limit, or takes more than was known."""

    @property
    def is_news(self) -> bool:
        """More than trials of closed links that went as those before."""
        loud = any(not change.quiet for change in self.transitions)
        return bool(loud or self.refusals or self.opened or self.woken or self.routes_changed or self.links_changed)

    def __bool__(self) -> bool:
        return bool(
            self.transitions or self.refusals or self.opened or self.woken or self.routes_changed or self.links_changed
        )


NO_CHANGES = RoutingChanges()
BACKUP_COST = 100
"""From this cost on an exit is a backup: it carries mail only while nothing cheaper is open."""


@dataclass(frozen=True, slots=True)
class ExitHop:
    """A configured exit of this node (a smart host, or a domain with limits), as the engine needs it."""

    hop: Hop
    label: str
    cost: int = 0
    window_max: int = 20
    terms: Terms = NO_TERMS
    reserve: float = 0.0
    """Share of its capacity that planning leaves alone."""
    messages_per_minute: int = 0
    """That it takes from the whole cluster; 0 = any number."""
    shared_window: bool = False
    """`window_max` is for the whole cluster."""


@dataclass(frozen=True, slots=True)
class RouteRow:
    """One class of the routing table: the decision that a fresh message of it would get now."""

    class_id: str
    exits: tuple[str, ...]
    decision: Decision
    backlog: int


@dataclass(frozen=True, slots=True)
class Explanation:
    """Background of a decision: the maximum flow of the mesh, its bottleneck, and the best paths."""

    decision: Decision
    bound_mps: float
    """Maximum flow from this node to the exits of the class, messages per second."""
    bottleneck: tuple[str, ...]
    """Edges of a minimum cut, `NODE_NAME -> HOP_LABEL`."""
    paths: tuple[str, ...]
    """At most 4 simple paths by rank, `a -> b -> host:x`."""
