"""Defines the values that the router takes and returns: next hops, results of attempts, queries and decisions."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

from router.limits.limit import UNITS_S, Limit
from router.policy import NO_TERMS, Terms
from router.reading import About, Reading
from router.value import value
from router.waiting import Obstacle


class HopKind(enum.StrEnum):
    """The kind of a next hop: another relay of the cluster (a peer), a smart host, or the MX hosts of a domain.

    Smart hosts and MX hosts are called exits, because mail leaves the cluster there.
    """

    PEER = "peer"
    SMART_HOST = "host"
    MX = "mx"


@dataclass(frozen=True, slots=True, order=True)
class Hop:
    """A next hop. `name` is the node id of a peer, the configured name of a smart host, or the domain of an MX."""

    kind: HopKind
    name: str
    id: str = field(init=False, repr=False, compare=False)
    """`peer:NODE_ID`, `host:NAME` or `mx:DOMAIN`, as used in gossip, logs and the admin API. It is stored, because it
    is read far more often than a hop is created."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "id", f"{self.kind.value}:{self.name}")

    def __hash__(self) -> int:
        """Return the hash of the id, which Python caches in the string."""
        return hash(self.id)

    @staticmethod
    @lru_cache(maxsize=8192)
    def parse(text: str) -> Hop:
        """Parse a hop id. Raises ValueError if it is not one. Results are cached, because the same few ids recur."""
        kind, separator, name = text.partition(":")
        if not separator or not name:
            raise ValueError(f"not a hop id: {text!r}")
        return Hop(HopKind(kind), name)


class HopState(enum.StrEnum):
    """The state of this node's link to a next hop, which decides whether mail is sent there."""

    UNKNOWN = "unknown"
    UP = "up"
    SUSPECT = "suspect"
    DOWN = "down"
    REFUSING = "refusing"
    """The hop accepts connections, but refuses every session."""
    HALF_OPEN = "half-open"
    DRAINING = "draining"


class OutcomeKind(enum.StrEnum):
    """How a delivery attempt ended, in the categories that tell the router whether the next hop is at fault."""

    ACCEPTED = "accepted"
    """The next hop accepted the message with a 2yz reply to its final dot."""
    MESSAGE_REFUSED = "message-refused"
    """An exit refused one transaction with 4yz or 5yz. `router.refusals` decides what follows."""
    HOP_TEMPFAIL = "hop-tempfail"
    """The hop refused the session: with 421, or at connect, EHLO, STARTTLS or AUTH. A peer's 4yz to MAIL counts too."""
    LOGIN_REFUSED = "login-refused"
    """The hop rejected the user name and password. Retrying soon would risk locking the account."""
    CONNECT_FAILED = "connect-failed"
    """No connection was made: it was refused, the host was unreachable, or it has no address."""
    TLS_FAILED = "tls-failed"
    """The session could not be secured as the policy demands."""
    TIMEOUT = "timeout"
    DISCONNECTED = "disconnected"
    IN_DOUBT = "in-doubt"
    """The connection was lost between the final dot and its reply: the hop may have the message."""
    CANCELLED = "cancelled"
    """This node abandoned the attempt, at shutdown or takeover. That says nothing about the hop."""


PEER: Final = HopKind.PEER
MX: Final = HopKind.MX
UP: Final = HopState.UP
HALF_OPEN: Final = HopState.HALF_OPEN
ACCEPTED: Final = OutcomeKind.ACCEPTED
TLS_FAILED: Final = OutcomeKind.TLS_FAILED
CANCELLED: Final = OutcomeKind.CANCELLED
"""Module-level aliases of enum members that are used for every message.

Python 3.11 looks up a constant faster than an enum member.
"""


@value
class Room:
    """What a relay tells another one in its reply to a transfer, about further mail of the same class."""

    backlog: int
    """How many messages of the class the relay has."""
    count: int | None = None
    """How many more messages the other relay may have in flight; None from an earlier release, which does not say."""
    pause_s: float = 0.0
    """If `count` is 0, the time after which there will be room for one message."""
    wait_s: float = 0.0
    """How long the relay needs to pass on the mail of the class that waits there, plus its quickest exit's latency."""


@value
class AttemptOutcome:
    """The result of one attempt or probe on a link of this node."""

    hop: Hop
    kind: OutcomeKind
    began: float
    """When the attempt began, in monotonic seconds."""
    latency_s: float = 0.0
    """Seconds from MAIL to the final reply; 0 if no reply came."""
    size_bytes: int = 0
    probe: bool = False
    message: str = ""
    """An id of the message, so that its repeated failures count as one failure of the hop.

    If it is empty, every failure counts.
    """
    reason: str = ""
    """The text of the reply or of the error, for logs and operators."""
    reading: Reading | None = None
    """What the exit's negative reply is about, if it gave one. If it refused several recipients, this is the reading
    that concerns more than the message, if there is one."""
    recipients_max: int = 0
    """The host accepted only this many recipients of the message; 0 if it set no limit."""
    recipients: int = 1
    """The number of recipients that the message had."""
    sender: str = ""
    retry_after_s: float = 0.0
    """The shortest pause that the provider has asked for, after a refused login or a refusal about a limit."""
    recipients_refused: int = 0
    """How many of the recipients got a negative reply."""
    urgent: bool = False
    room: Room | None = None
    """What a peer has told in its reply."""


class CandidateVerdict(enum.StrEnum):
    """Why a possible next hop was or was not chosen for a message.

    All values except CHOSEN and OUTRANKED mean that the hop could not take the message.
    """

    CHOSEN = "chosen"
    OUTRANKED = "outranked"
    """The hop could have taken the message, but the forwarding rule preferred another."""
    NO_GAIN = "no-gain"
    """The peer is on no path that mail needs now, or the mail leaves sooner by this node's own exits."""
    NO_ROOM = "no-room"
    """The hop has as much mail as it can finish soon."""
    NO_SLOT = "no-slot"
    """The link already has as many transactions in progress as it is allowed."""
    EDGE_DOWN = "edge-down"
    IN_TRACE = "in-trace"
    """The message has already visited this relay."""
    BACKING_OFF = "backing-off"
    """The message failed at this hop a moment ago."""
    REFUSING = "refusing"
    """The hop refuses the mail of this class or of this sender."""
    POLICY = "policy"
    NO_PATH = "no-path"
    """No exit of the class can be reached through this hop."""
    NO_TRANSIT = "no-transit"
    DRAINING = "draining"
    PINNED_ELSEWHERE = "pinned-elsewhere"
    """The operator sends all mail of the class to another hop."""
    NOT_DUE = "not-due"
    """Only another relay may take the message before its next attempt is due."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """One possible next hop of a message, with its measurements and the verdict of the forwarding rule.

    A value of None is not known.
    """

    hop: Hop
    label: str
    """The name of the hop that is shown to operators, such as the node name of a peer."""
    verdict: CandidateVerdict
    room: int
    """How many more messages the hop may get now."""
    backlog_here: int
    backlog_there: int
    backlog_age_s: float | None
    """The age of the peer's last report on its backlog. An exit has none."""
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
    """The part of the class's mail that this hop is meant to get among the links with a free slot, from 0 to 1."""
    cost: int
    reason: str
    """A short phrase for operators that says why the hop was or was not chosen."""
    usable: bool = True
    """True if the state of the link allows mail to be sent over it."""
    flow_share: float | None = None
    """The part of the class's recent mail, from 0 to 1, that this hop has taken; None if there was none.

    For an exit, it is the part of all exits together.
    """
    tags: tuple[str, ...] = ()
    """The operator's tags of the smart host or peer."""
    site: str = ""
    """For a domain, the name of the group of MX hosts that it may share with others; empty if that is not known."""
    tier: int = 0
    """The number of an exit's tier, or of the cheapest tier to which a peer leads, from 1; 0 if there is none."""
    share_min: float = 0.0
    """The part of the class's mail, from 0 to 1, that the operator has promised to a smart host."""


class TierState(enum.StrEnum):
    """What a tier does for the mail of a class now."""

    FIRST = "first"
    """It is the cheapest tier that works, and gets all the mail that it can take in time."""
    OVERFLOW = "overflow"
    """It takes the mail that would wait too long for the cheaper tiers."""
    STANDBY = "standby"
    """It is not needed, and gets only the shares of its hosts."""
    OUT = "out"
    """None of its exits takes the mail, at any relay."""


@dataclass(frozen=True, slots=True)
class TierRow:
    """The exits of a class that have the same cost, here and at other relays, as they are shown to operators."""

    cost: int
    exits: tuple[Hop, ...]
    state: TierState
    wait_s: float = 0.0
    """The longest time that the class's mail at this relay will have waited, at its present pace. It is not by tier."""


@dataclass(frozen=True, slots=True)
class Ban:
    """The next hops that a message may not use, because it carries a stricter policy than its class has here."""

    hops: tuple[str, ...]
    obstacle: Obstacle
    total: bool
    """True if no exit of the class is left, at any relay."""


@dataclass(frozen=True, slots=True)
class Pin:
    """The operator's order: all mail of a class goes to one hop, and waits while that is down."""

    hop: Hop
    until: float
    """When the pin expires, in monotonic seconds."""


@value
class RouteQuery:
    """The facts about one message that the routing engine needs to choose its next hop."""

    class_id: str
    trace: tuple[str, ...] = ()
    """Node ids that the message visited, oldest first, without this node."""
    avoid: tuple[Hop, ...] = ()
    """Hops that must not be chosen for now, because this message recently failed there."""
    prefer: Hop | None = None
    """A hop that may already have the message, because a transfer to it ended without a reply. It is tried first."""
    size_bytes: int = 0
    recipients: int = 1
    urgent: bool = False
    """Whether the message has high priority, so that it may use the reserve of a quota."""
    peers_only: bool = False
    """The message may go to another relay, but not to an exit.

    This is set when a draining relay hands over mail whose next retry is not yet due.
    """
    sender: str | None = None
    """The envelope sender, because an exit may refuse only some senders. None if no particular message is meant."""
    about: About | None = None
    """What the last refusal of the message was about, if there was one."""
    stay_at: Hop | None = None
    """An exit that has objected to the message itself, so that no other one may be offered the message."""
    refused_by: tuple[Hop, ...] = ()
    """The exits that have refused the message for a reason that may not apply at other exits.

    They are also in `avoid`, until the back-off from them ends.
    """
    overdue: bool = False
    """Whether the message has waited here for several seconds, so that it may leave the path on which it has come."""


class Rule(enum.StrEnum):
    """Why the router has chosen a hop. Programs read the values in the admin API, so they must not change."""

    IN_DOUBT = "in doubt: the same hop first"
    PINNED = "pinned"
    PROMISED = "promised share"
    NEXT_IN_TURN = "planned share"
    OVERFLOW = "overflow"
    SHORTEST = "shortest path with room"
    DETOUR = "detour"
    STEP_BACK = "step back"
    OVERDUE = "overdue"
    TRIAL = "trial"
    SECOND_OPINION = "second opinion"
    STAYS = "it stays with the exit that refused it"
    TO_FALLBACK = "fallback host"
    TO_PARTNER = "relay with another address"


@value
class Errand:
    """Whether a message takes its hop as overflow, or for a promised share. A transfer tells this to the next relay."""

    overflow: bool = False
    """Whether the message takes this hop because it may not wait any longer for a cheaper tier that works."""
    cost_max: int = 0
    """The cost of the dearest tier that the message may use at the next relay without waiting there."""
    owed_to: str = ""
    """The hop id of the smart host for whose share the message goes to the next relay."""


NO_ERRAND = Errand()


@dataclass(frozen=True, slots=True)
class Decision:
    """The routing decision for one message. If `chosen` is None, the message waits."""

    class_id: str
    chosen: Hop | None
    rule: str
    """The rule that decided, e.g. `planned share`, `step back`, `hold: no room`, `hold: no path`."""
    candidates: tuple[Candidate, ...]
    view: str
    """The root hash of the link-state database on which the decision was based."""
    now: float
    pin: Pin | None = None
    """The operator's order to send all mail of the class to one hop, if one was in force for this decision."""
    cluster_backlog: int = 0
    cluster_mps: float = 0.0
    """How many messages of the class all relays have, and how many their exits accept in a second."""
    awaited: tuple[Hop, ...] = ()
    """If the message or a backlog waits for a free slot or for room, the exits by which it can leave."""
    tiers: tuple[TierRow, ...] = ()
    """The tiers of the class, the cheapest first."""
    overflow_after_s: float = 0.0
    """For how long the message may wait for a tier before it overflows to the next. It is 0 for urgent mail."""

    @property
    def site(self) -> str:
        """For direct delivery, the name of the group of MX hosts that the domain uses; empty if that is not known."""
        return next((candidate.site for candidate in self.candidates if candidate.site), "")


# -- changes that the engine reports to its caller ---------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Transition:
    """A change in the state of one of this node's links, such as from up to down. It is logged and advertised."""

    hop: Hop
    before: HopState
    after: HopState
    reason: str
    quiet: bool = False
    """The change is not worth reporting: a dead link is retried or fails as before, or a new domain takes mail."""


@dataclass(frozen=True, slots=True)
class RefusalChange:
    """A reachable hop began to refuse a class of mail, or accepts it again. This is logged and advertised."""

    hop: Hop
    class_id: str
    reply: str
    """The SMTP reply with which the hop last refused mail of the class."""
    refusing: bool
    lasted_s: float = 0.0
    """For how long the hop refused the class, if it accepts it again."""
    about: About = About.UNKNOWN
    """What the reply is about."""
    sender: str = ""
    """The only sender whose mail is concerned, with `<>` for bounces; empty if all mail of the class is."""


@value
class RoutingChanges:
    """What a call to the engine has changed. The caller logs it, advertises it, and retries the affected mail."""

    transitions: tuple[Transition, ...] = ()
    opened: tuple[Hop, ...] = ()
    """Hops that accept mail again. Deferred deliveries of the classes that use them are due now."""
    woken: tuple[str, ...] = ()
    """Classes whose deferred deliveries are due now, because the reason for deferring them has gone."""
    routes_changed: bool = False
    """The usable next hops or their distances have changed, so waiting deliveries must be routed again."""
    links_changed: bool = False
    """The states or measurements of this node's links have changed enough to be advertised to other relays again."""
    refusals: tuple[RefusalChange, ...] = ()
    limits_changed: bool = False
    """Whether a host has revealed a limit, or something else about its limits should be saved."""
    slots_freed: bool = False
    """Whether a limit that may have held mail back allows another message now."""

    @property
    def is_news(self) -> bool:
        """Whether anything has changed, apart from routine retries of links that are down."""
        loud = any(not change.quiet for change in self.transitions)
        return bool(loud or self.refusals or self.opened or self.woken or self.routes_changed or self.links_changed)

    def __bool__(self) -> bool:
        return bool(
            self.transitions or self.refusals or self.opened or self.woken or self.routes_changed or self.links_changed
        )


NO_CHANGES = RoutingChanges()


@dataclass(frozen=True, slots=True)
class ExitHop:
    """The configuration of one exit of this node (a smart host, or a domain with limits) that the router needs."""

    hop: Hop
    label: str
    cost: int = 0
    window_max: int = 20
    terms: Terms = NO_TERMS
    reserve: float = 0.0
    """The fraction by which the exit's weight in its tier, and its advertised capacity, are lowered."""
    messages_per_minute: int = 0
    """Most messages a minute that the exit accepts from the whole cluster; 0 for no limit."""
    shared_window: bool = False
    """Whether the limit on simultaneous transactions (`window_max`) is for all relays together instead of for each."""
    limits: tuple[Limit, ...] = ()
    """The rates and quotas of the exit, for the whole cluster."""
    recipients_max: int = 0
    """Most recipients of one transaction; 0 for no limit."""
    urgent_reserve: float = 0.0
    """The share of each quota that only mail of high priority may use."""
    share: float = 0.0
    """The part of the mail of each of its routes that the exit gets at least, whatever its cost."""
    account: str = ""
    """A hash of a smart host's address and login. What was measured under another one does not apply."""

    @property
    def all_limits(self) -> tuple[Limit, ...]:
        """`limits`, together with `messages_per_minute` if that is set."""
        per_minute = Limit(self.messages_per_minute, UNITS_S["minute"])
        return (*self.limits, per_minute) if self.messages_per_minute else self.limits


@dataclass(frozen=True, slots=True)
class RouteRow:
    """One row of the routing table: a destination class, and the decision that a new message of it would get now."""

    class_id: str
    exits: tuple[str, ...]
    decision: Decision
    backlog: int


@dataclass(frozen=True, slots=True)
class Explanation:
    """A routing decision together with the cluster's maximum flow for its class, the bottleneck, and the best paths."""

    decision: Decision
    bound_mps: float
    """Maximum flow from this node to the exits of the class, messages per second."""
    bottleneck: tuple[str, ...]
    """The links that limit the maximum flow (a minimum cut), each as `NODE_NAME -> HOP_LABEL`."""
    paths: tuple[str, ...]
    """Up to four shortest paths from this node to an exit, each as `a -> b -> host:x`."""
