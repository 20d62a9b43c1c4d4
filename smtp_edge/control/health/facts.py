"""Defines the facts about one node from which `judge.py` makes its findings. They are plain values."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from gossip.status import MemberState
from router.decision import HopState
from smtp_edge.base.monitoring.findings import Finding
from smtp_edge.base.monitoring.log_loss import NO_LOSS, LogLoss

if TYPE_CHECKING:  # it imports networkx, and `smtpmesh health` imports this module
    from router.choice.steering import Yielding
    from router.explain.reserve_use import ReserveUse


@dataclass(frozen=True, slots=True)
class Exit:
    """A smart host, or the MX hosts of a domain."""

    name: str
    state: HopState = HopState.UP
    """UP, OUT_OF_QUOTA, or one of the states in `judge.EXIT_FAULTS`."""
    reason: str = ""
    """Why it takes no mail, unless only other nodes know that. If it is up, why mail may have to wait for it."""
    advice: str = ""
    is_own: bool = False
    """True if other nodes can use the exit, so that the fault is one of this node's link or login."""
    address: str = ""
    """The host and port of a smart host that is down, if this node connects to it."""
    is_remote: bool = False
    """True if the state is that which other nodes advertise."""
    full_line: str = ""
    """If it hangs while the line to it has long been full, the words for that line."""


@dataclass(frozen=True, slots=True)
class Unserved:
    """A route whose mail waits, because a smart host has deferred or left unanswered all of it for `lasted_s`."""

    class_id: str
    host: str
    lasted_s: float
    reason: str


@dataclass(frozen=True, slots=True)
class Route:
    """A destination class, with its exits and its waiting mail."""

    class_id: str
    exits: Sequence[Exit] = ()
    """The exits that the mail may use here or, if there are none, those that have failed at other nodes."""
    is_relayed: bool = False
    """True if another node leads to a working exit. It is looked up only if no exit works here."""
    behind: Sequence[str] = ()
    """If the mail has no way out, the names of the nodes that it cannot enter on its way to an exit that may work."""
    broken_links: Sequence[tuple[str, str]] = ()
    """The links between other nodes that have failed on such a way, each as the names of its two ends."""
    has_closed_link: bool = False
    """True if no way to such an exit is known, and `mesh.no_direct_link` forbids the direct one."""
    is_optional: bool = False
    """True if the node may lack a way out by design, as when the route's policy excludes its exits."""
    pinned_peer: str = ""
    """The name of the node to which the class is pinned, if any."""
    is_pin_busy: bool = False
    """True if all connections to that node are in use."""
    waiting: int = 0
    oldest_s: float = 0.0
    oldest_other_s: float = math.inf
    """If some of its mail only awaits its bounce, the age of the oldest other delivery."""
    oldest_unrefused_s: float = math.inf
    """If some of its mail is refused, the age of the oldest other delivery."""
    standstill_s: float = 0.0
    """The longest time for which a line of its due mail has made no progress, unless it waits for a limit."""
    standstill_reason: str = ""
    full_lines: str = ""
    """The words for the lines to its next hops that carry mail, and have long been full."""


@dataclass(frozen=True, slots=True)
class Member:
    """A node of the cluster as gossip shows it, which may be this node."""

    name: str
    state: MemberState
    waiting: int = 0
    """How many deliveries waited there when it was last heard, unless other nodes have taken them over."""
    is_duplicate: bool = False
    since_s: float = 0.0
    """How long it has been in its state."""
    machine: str = ""
    """For one of several workers, the name that they have together."""
    is_draining: bool = False
    is_overloaded: bool = False
    software: str = ""
    sections: Mapping[str, str] = field(default_factory=dict)
    """The digests of the sections of its configuration that nodes should share."""
    drains: Mapping[str, bool] = field(default_factory=dict)
    """For each of its smart hosts, whether it is drained there."""
    link_fault: str = ""
    """Why this node's link for mail to it is down; empty if the link works or there is none."""
    link_down_s: float = 0.0
    """How long that link has failed without any success."""
    is_link_stalled: bool = False
    """Whether replies on that link are overdue."""
    takes_transit: bool = True
    """Whether it carries mail for other nodes (`mesh.transit`)."""
    behind: Sequence[str] = ()
    """If it is unreachable, the names of the absent nodes through which this node last reached it."""
    hides: Sequence[str] = ()
    """The names of the members that were lost with it, because they lie behind it. `judge` fills this in."""
    names_closed_links: bool = False
    """Whether it has `mesh.no_direct_link`."""
    has_reserve: bool = False
    """Whether this node's link to it is a reserve."""
    clock_ahead_s: float | None = None
    """How far its clock is ahead of this node's, if the two have a session."""
    has_open_sibling: bool = False
    """Whether this node reaches another worker of its machine. `judge` fills this in."""


@dataclass(frozen=True, slots=True)
class Certificate:
    """A certificate that expires soon, or has expired."""

    name: str
    days_left: int
    text: str
    is_for_mail: bool = False
    """True for the certificate of a listener or for a smart host, and False for those of the cluster."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HealthInputs:
    """All that the findings of one node depend on."""

    name: str
    problems: Sequence[Finding] = ()
    """What the parts of the node have reported."""
    hosts: Sequence[Exit] = ()
    """The node's own smart hosts that may have failed, including those that no route uses."""
    routes: Sequence[Route] = ()
    """The classes that have mail, or may have no way out."""
    yielding: Sequence[Yielding] = ()
    """The harmful smart hosts whose mail goes to costlier ones."""
    silent_domains: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """For each smart host that answers other mail, the domains whose mail it leaves unanswered."""
    unserved: Sequence[Unserved] = ()
    rate_refusals: Sequence[Finding] = ()
    """The hosts that refuse all mail because of a rate. Any other refusal of all mail is shown instead."""
    is_port_suspected: bool = False
    """Whether the MX hosts of several sites in a row could not be reached."""
    direct_failures: Sequence[Finding] = ()
    """If only other nodes deliver to MX hosts, and each reports that this fails as a whole, their findings."""
    domains_lost: int = 0
    """How many domains have become unreachable since an MX host last answered. Mistyped ones do not count."""
    waiting: int = 0
    damaged: int = 0
    trouble: str = ""
    """Why the queue cannot be written."""
    is_overloaded: bool = False
    headroom_permille: int = 1000
    scarce: str = ""
    """The resource that limits the headroom."""
    free_inodes: int | None = None
    """How many more files the disk of the data folder can hold; None if it has no such limit."""
    gossip_state_fault: str = ""
    """Why the saved state of gossip could not be read at the start, or cannot be written."""
    open_files: int = 0
    open_files_max: int = 0
    client_wait_s: float = 0.0
    """The longest time for which any client has been waiting for a reply of the node."""
    log_loss: LogLoss = NO_LOSS
    missing_copies: str = ""
    """Why waiting mail lacks the second copy that it should have."""
    asks_for_heirs: bool = False
    reload_mistakes: Sequence[str] = ()
    start_mistakes: Sequence[str] = ()
    needs_restart: Sequence[str] = ()
    certificates: Sequence[Certificate] = ()
    drained_by: str | None = None
    """Who has drained the node; None if it is not draining."""
    pins: Mapping[str, str] = field(default_factory=dict)
    """The name of the hop to which each pinned class is pinned."""
    members: Sequence[Member] = ()
    unmet_seeds: Sequence[str] = ()
    """The addresses in `gossip.join` at which the node has never known a member."""
    reserve_use: ReserveUse | None = None
    unmatched_links: Sequence[str] = ()
    """The patterns of `[[link]]` that match no member."""
    is_operated_alone: bool = False
    """True if the node answers no commands of other nodes, so that it may differ from them on purpose."""


@dataclass(frozen=True, slots=True)
class Bounds:
    """The thresholds for the number and age of waiting deliveries. None means that there is no threshold."""

    waiting_warning: int | None = None
    waiting_critical: int | None = None
    oldest_warning_s: float | None = 3600.0
    """Greylisting and short outages are over within the default."""
    oldest_critical_s: float | None = None
