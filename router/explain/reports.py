"""Defines the values in which the router shows its decisions to operators, sinks and the admin API."""

import enum
from dataclasses import dataclass

from router.decision import CandidateVerdict, Hop, HopState, Pin
from router.terms import Terms


@dataclass(frozen=True, slots=True)
class Candidate:
    """One possible next hop of a message, with its measurements and the router's verdict on it.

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
    bytes_per_s: float
    """The mail data that the link has lately carried."""
    bandwidth_bytes_per_s: float | None
    full: bool
    latency_s: float | None
    window: int
    inflight: int
    state: HopState
    share: float
    """The part of the class's mail that this hop is meant to get among the links with a free slot, from 0 to 1."""
    cost: int
    reason: str
    """A short phrase for operators that says why the hop was or was not chosen."""
    usable: bool
    """True if the state of the link allows mail to be sent over it."""
    flow_share: float | None
    """The part of the class's recent mail, from 0 to 1, that this hop has taken; None if there was none.

    For an exit, it is the part of all exits together.
    """
    tags: tuple[str, ...]
    """The operator's tags of the smart host or peer."""
    site: str
    """For a domain, the name of the group of MX hosts that it may share with others; empty if that is not known."""
    tier: int
    """The number of an exit's tier, or of the cheapest tier to which a peer leads, from 1; 0 if there is none."""
    share_min: float
    """The part of the class's mail, from 0 to 1, that the operator has promised to a smart host."""
    samples: int
    """The number of recent attempts on which `availability` and `reliability` are based."""
    length: float
    """The length of the link for shortest paths, without its cost."""
    arrival_s: float | None
    """How long the last canary of a smart host took to arrive, or None if none has."""
    is_reserve: bool
    """Whether the link to a peer carries mail only while no other path works."""


class TierState(enum.StrEnum):
    """What a tier does for the mail of a class now."""

    FIRST = "first"
    """It is the cheapest tier that works, and gets all the mail that it can take in time."""
    OVERFLOW = "overflow"
    """It takes the mail that would wait too long for the cheaper tiers."""
    STANDBY = "standby"
    """It is not needed, and gets only the shares of its hosts."""
    OUT = "out"
    """None of its exits takes the mail, at any node."""


@dataclass(frozen=True, slots=True)
class TierRow:
    """The exits of a class that have the same cost, here and at other nodes, as they are shown to operators."""

    cost: int
    exits: tuple[Hop, ...]
    state: TierState
    wait_s: float = 0.0
    """The longest time that the class's mail at this node will have waited, at its present pace. It is not by tier."""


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
    """How many messages of the class all nodes have, and how many their exits accept in a second."""
    awaited: tuple[Hop, ...] = ()
    """If the message or a backlog waits only for its turn, the exits by which it can leave."""
    tiers: tuple[TierRow, ...] = ()
    """The tiers of the class, the cheapest first."""
    overflow_after_s: float = 0.0
    """For how long the message may wait for a tier before it overflows to the next. It is 0 for urgent mail."""

    @property
    def site(self) -> str:
        """For direct delivery, the name of the group of MX hosts that the domain uses; empty if that is not known."""
        return next((candidate.site for candidate in self.candidates if candidate.site), "")


@dataclass(frozen=True, slots=True)
class RemoteHost:
    """A smart host that the mail of a class reaches only through other nodes."""

    hop: Hop
    state: HopState | CandidateVerdict
    """Its state at those nodes, or the verdict `NO_PATH` if mail gets to none at which it may work."""
    paths: tuple[str, ...]
    """The paths that mail takes to it, each as `a -> b -> host:x`; none if it takes no mail."""
    reason: str
    """Why it has no path, for operators."""


@dataclass(frozen=True, slots=True)
class UnlinkedHost:
    """A smart host of a class to which this node has no link, with the best that other nodes measure of it."""

    hop: Hop
    terms: Terms
    is_open: bool
    """True if mail of the class has a path to a node at which the host takes it."""
    reliability: float
    latency_s: float | None


@dataclass(frozen=True, slots=True)
class RouteRow:
    """One row of the routing table: a destination class, and the decision that a new message of it would get now."""

    class_id: str
    exits: tuple[str, ...]
    decision: Decision
    backlog: int
    remote_hosts: tuple[RemoteHost, ...] = ()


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
    bound_proven: bool = False
    """True if the capacities of all links of the bottleneck are measured."""
