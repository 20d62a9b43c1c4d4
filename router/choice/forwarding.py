"""Implements the forwarding rule, which picks a next hop with a free connection for a message or lets it wait.

It does no I/O and is cheap enough to run for every message. The first of these steps that yields a hop decides:

    1  a transfer in doubt goes back to the hop that may have it
    -  a class that the operator pinned to a hop: that one, or hold
    2  the hop furthest behind its share, with a free slot: an exit of the class, or a peer that the joint plan names
           among exits in stride order: fewest sent for their weight first
           a peer only with a positive gain, without the sideways term
    3  peers with a free slot and a positive gain, the largest first
           gain = reliability x (backlog here - backlog there + beta x (rank here - rank there - distance) - sideways)
    4  an exit whose trial has not succeeded once: a probe risks less than a message, so it comes this late
    -  if all exits here have refused the message: the nearest relay with another exit of its own
    5  if the message has visited every relay that is nearer: the nearest one that it has not, even without a gain.
           Waiting would not help: a backlog of one message makes no gradient, and there is no other path
    6  if nothing else can ever take it: one step back, to the relay that first sent it here
    7  hold

A peer's rank is its distance to the exits without this node, so no peer is chosen that would have to send the mail
back. `distance` grows with the round-trip time to the peer, by 1 for each 100 ms.
`sideways` = beta + a share of the backlog for a peer that is no nearer than this relay: each transfer costs a
durable write, which a small difference does not justify. (Without that term relays with equal exits exchange mail
whenever their slots are full.) A draining relay hands its mail to any peer that reaches an exit, the largest gain
first, even a negative one. Mail that is not due yet goes to peers only, if necessary back to the one that sent it.

Ties go to the lowest hop id.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from router.choice.backlog import Backlogs
from router.decision import BACKUP_COST, EVERY_WAY_BACK, NO_PATH, TOO_MANY_HOPS, Hop, HopState, Pin, RouteQuery
from router.links.measured_link import MeasuredLink
from router.planning.plan_refresh import ClassPlan
from router.policy import DestinationClass, PolicyRefusal
from router.reading import About
from router.settings import RouterSettings
from router.waiting import Obstacle, WaitReason

IN_DOUBT = "in doubt: the same hop first"
PLANNED, PLANNED_PEER = "planned share", "planned share of a relay"
LARGEST_GAIN, TRIAL, DETOUR, STEP_BACK = "largest gain", "trial", "detour", "step back"
SECOND_OPINION = "second opinion"
OPINIONS_MAX = 3
"""Most relays whose exits are tried for one refused message. If so many refuse it, the message itself is the cause."""
NO_SLOT = Obstacle("hold: no slot", WaitReason.NO_SLOT)
BACKING_OFF = Obstacle("hold: backing off", WaitReason.BACKING_OFF)
OVER_RATE = Obstacle("hold: its hosts take no more at this moment", WaitReason.OVER_RATE)
PIN_NO_SLOT = Obstacle("hold: pinned, no slot", WaitReason.NO_SLOT)
PIN_BACKING_OFF = Obstacle("hold: pinned, backing off", WaitReason.BACKING_OFF)
PIN_DOWN = Obstacle("hold: pinned, its hop takes nothing", WaitReason.PIN_DOWN)
PINNED, NO_GAIN, PIN_NOT_DUE = "pinned", "hold: no gain", "hold: pinned to an exit, not due"
TRUSTED = frozenset({HopState.UP, HopState.UNKNOWN})
PANIC_SHARE = 0.5
"""If more than this share of a class's exits is suspect or down, suspect and flapping exits are not throttled.

Throttling most exits would hold up the mail (compare Envoy's panic mode).
"""


@dataclass(frozen=True, slots=True)
class ClassView:
    """The next hops that can take the mail of one destination class, and their ranks (distances from an exit).

    It is built when the ranks change, and read for every message.
    """

    wanted: DestinationClass
    exits: tuple[MeasuredLink, ...]
    """This node's links to the exits of the class, sorted by hop id."""
    peers: tuple[tuple[MeasuredLink, float], ...]
    """The links to neighbours that accept mail and reach an exit without this node, sorted by hop id.

    Each is paired with the neighbour's rank, which is its distance from an exit.
    """
    here: float | None
    """This node's rank, which is its distance from the nearest exit; None if no exit can be reached."""
    there: dict[str, float]
    """The rank (distance from an exit) of each neighbour that can take the class's mail, by node id."""
    refused: Mapping[Hop, PolicyRefusal] = field(default_factory=dict)
    """This node's exits and neighbours that the policy of the class excludes."""
    blocked: str = ""
    """The policy rule that excludes all paths of the class, as a text for operators; empty if none does."""
    pin: Pin | None = None
    """The operator's order to send all mail of the class to one hop, if any. It may have expired meanwhile."""
    beyond: Mapping[str, frozenset[Hop]] = field(default_factory=dict)
    """The usable exits to which each other relay has a direct link, by the relay's node id."""
    refusing: Mapping[Hop, str] = field(default_factory=dict)
    """This node's exits that are excluded because they refuse the class, with their reply."""
    fallbacks: tuple[MeasuredLink, ...] = ()
    """The smart hosts that take mail for direct delivery when its MX hosts cannot (`router.choice.direct`)."""

    def carrying(self, avoid: Sequence[Hop] = ()) -> tuple[MeasuredLink, ...]:
        """Return the exits of this node that may carry the class's mail now.

        Backup exits are included only if no relay has a usable regular exit, or if the message must `avoid` the regular
        exits of this node.
        """
        if _needs_backup(avoid, self):
            return self.exits
        return tuple(edge for edge in self.exits if edge.cost < BACKUP_COST)

    @property
    def pinned(self) -> MeasuredLink | None:
        """The link to the hop that the operator pinned the class to; None if there is none that serves the class."""
        if self.pin is None:
            return None
        edges = (*self.exits, *(edge for edge, _ in self.peers))
        return next((edge for edge in edges if edge.hop == self.pin.hop), None)


class ForwardingRule:
    """Chooses the next hop of a message at one node."""

    def __init__(self, node_id: str, settings: RouterSettings, backlogs: Backlogs) -> None:
        self._node_id, self._settings, self._backlogs = node_id, settings, backlogs
        self.count_nodes(1)
        self.draining = False

    def count_nodes(self, node_count: int) -> None:
        """Set the limit on a message's transfers between relays from the number of nodes in the cluster.

        Visiting all N nodes and returning from each takes 2 (N - 1) transfers.
        """
        self.hops_max = min(self._settings.hops_max, 2 * max(2, node_count))

    def choose(
        self,
        query: RouteQuery,
        view: ClassView,
        preferred: MeasuredLink | None,
        now: float,
        plan: ClassPlan | None = None,
    ) -> tuple[MeasuredLink | None, str]:
        """Return the link to use and the rule that chose it, or None and the reason why the message must wait."""
        if preferred is not None and preferred.free_slots(now, repeat=True) > 0:
            return preferred, IN_DOUBT
        if view.pin is not None and now < view.pin.until:
            return self._choose_pinned(query, view, now)
        found = None if query.peers_only else self._choose_exit(query, view, now)
        if plan is not None and plan.peers:
            peer = self._choose_planned(query, view, plan, now, found is not None)
            if peer is not None:
                return peer, PLANNED_PEER
        if found is not None:
            return found, PLANNED
        found = self._choose_peer(query, view, now)
        if found is not None:
            return found, LARGEST_GAIN
        found = None if query.peers_only else self._choose_trial(query, view, now)
        if found is not None:
            return found, TRIAL
        found = self._choose_second_opinion(query, view, now) if query.refused_by else None
        if found is not None:
            return found, SECOND_OPINION
        found = self._choose_detour(query, view, now)
        if found is not None:
            return found, DETOUR
        found = self._step_back(query, view, now)
        if found is not None:
            return found, STEP_BACK
        return None, self._explain_hold(query, view, now)

    def gain(self, edge: MeasuredLink, there: float, class_id: str, view: ClassView, now: float) -> float:
        """Compute how worthwhile it is to send a message to a peer. Normally only a positive result is enough.

        The result is larger the smaller the peer's backlog is compared with this node's, and the nearer the peer is to
        an exit. `there` is the peer's distance from an exit.
        """
        here = view.here if view.here is not None else there + 1
        sideways = self._sideways(self._backlogs.here(class_id), there >= here)
        return edge.reliability.value * (self._pull(edge, there, class_id, view, now) - sideways)

    def _pull(self, edge: MeasuredLink, there: float, class_id: str, view: ClassView, now: float) -> float:
        """Compute this node's backlog minus a peer's, in messages, plus a bonus if the peer is nearer to an exit.

        `there` is the peer's distance from an exit. A peer that is further away than this node gets a penalty instead.
        """
        here = view.here if view.here is not None else there + 1
        gradient = self._backlogs.here(class_id) - self._backlogs.there(edge.hop.name, class_id, now).count
        return gradient + self._settings.beta_messages * (here - there - edge.distance)

    def sideways(self, class_id: str, there: float, view: ClassView) -> float:
        """Return the penalty, in messages of backlog, for using a peer that is no nearer to an exit than this node.

        `there` is the peer's distance from an exit. The penalty keeps relays from exchanging mail for a small
        difference in backlog.
        """
        return self._sideways(self._backlogs.here(class_id), view.here is not None and there >= view.here)

    def exit_gain(self, edge: MeasuredLink, class_id: str, view: ClassView) -> float:
        """Compute the score of an exit on the scale that `gain` uses for peers.

        An exit counts as a hop without backlog at distance 0.
        """
        return edge.reliability.value * (
            self._backlogs.here(class_id) + self._settings.beta_messages * (view.here or 0.0)
        )

    @property
    def beta(self) -> float:
        """How many messages of extra backlog a peer may have for each unit of distance that it is nearer to an exit."""
        return self._settings.beta_messages

    def in_panic(self, view: ClassView) -> bool:
        """Return True if most exits of a class are suspect or down. Draining exits do not count."""
        states = [edge.breaker.state for edge in view.exits if edge.breaker.state is not HopState.DRAINING]
        return sum(state in TRUSTED for state in states) < len(states) * (1 - PANIC_SHARE)

    # -- exits ---------------------------------------------------------------------------------------------------------

    def _choose_exit(self, query: RouteQuery, view: ClassView, now: float) -> MeasuredLink | None:
        best: MeasuredLink | None = None
        best_stride, avoid, backups = math.inf, query.avoid, False
        for edge in view.exits:
            if edge.cost >= BACKUP_COST:
                backups = True
                continue
            stride = edge.offer(now)
            if stride < best_stride and not (avoid and edge.hop in avoid):
                best, best_stride = edge, stride
        if best is None and backups and _needs_backup(avoid, view):
            free = [edge for edge in view.exits if edge.offer(now) < math.inf and edge.hop not in avoid]
            best = min(free, key=lambda edge: edge.offer(now), default=None)
        if best is None and view.exits and self.in_panic(view):
            return self._choose_in_panic(query, view, now)
        return best

    def _choose_in_panic(self, query: RouteQuery, view: ClassView, now: float) -> MeasuredLink | None:
        for edge in view.carrying(query.avoid):
            if edge.free_slots(now, panic=True) > 0 and edge.hop not in query.avoid and not edge.awaits_probe:
                return edge
        return None

    def _choose_trial(self, query: RouteQuery, view: ClassView, now: float) -> MeasuredLink | None:
        for edge in view.exits:
            if edge.awaits_probe and edge.free_slots(now) > 0 and edge.hop not in query.avoid:
                return edge
        return None

    def _choose_pinned(self, query: RouteQuery, view: ClassView, now: float) -> tuple[MeasuredLink | None, str]:
        """Choose the pinned hop if it can take the message, but never a relay that the message has visited."""
        edge = view.pinned
        if edge is None or not edge.open:
            return None, PIN_DOWN
        if not edge.exit and (edge.hop.name in query.trace or len(query.trace) >= self.hops_max):
            return None, PIN_DOWN
        if edge.exit and query.peers_only:
            return None, PIN_NOT_DUE
        if edge.hop in query.avoid:
            return None, PIN_BACKING_OFF
        return (edge, PINNED) if edge.free_slots(now) > 0 else (None, PIN_NO_SLOT)

    # -- the plan ------------------------------------------------------------------------------------------------------

    def _choose_planned(
        self, query: RouteQuery, view: ClassView, plan: ClassPlan, now: float, exit_free: bool
    ) -> MeasuredLink | None:
        """Choose the peer that has received the least mail compared with its share in the cluster's traffic plan.

        No peer is chosen if an exit is free and this node's exits lag even further behind their share.
        """
        if len(query.trace) >= self.hops_max:
            return None
        best: MeasuredLink | None = None
        best_stride = plan.stride_of_exits() if exit_free else math.inf
        for edge, there in view.peers:
            name = edge.hop.name
            stride = plan.stride_of(name)
            if stride >= best_stride or name in query.trace or edge.free_slots(now) <= 0 or edge.hop in query.avoid:
                continue
            if not edge.awaits_probe and self._pull(edge, there, query.class_id, view, now) > 0:
                best, best_stride = edge, stride
        return best

    # -- peers ---------------------------------------------------------------------------------------------------------

    def _choose_peer(self, query: RouteQuery, view: ClassView, now: float) -> MeasuredLink | None:
        if len(query.trace) >= self.hops_max:
            return None
        best: MeasuredLink | None = None
        best_gain = -math.inf if self.draining else 0.0
        for edge, there in view.peers:
            if edge.hop.name in query.trace or edge.free_slots(now) <= 0 or edge.hop in query.avoid:
                continue
            if edge.awaits_probe:
                continue
            gain = self.gain(edge, there, query.class_id, view, now)
            if gain > best_gain:
                best, best_gain = edge, gain
        return best

    def _sideways(self, waiting: int, no_nearer: bool) -> float:
        if not no_nearer or self.draining:
            return 0.0
        return self._settings.beta_messages + self._settings.sideways_share * waiting

    # -- second opinions -----------------------------------------------------------------------------------------------

    def find_other_exits(
        self, view: ClassView, refused_by: Collection[Hop], trace: Sequence[str]
    ) -> Iterator[tuple[MeasuredLink, float]]:
        """Yield the neighbours that the message has not visited and that have an exit which has not refused it.

        Each item is the link to the neighbour and the neighbour's distance from an exit.
        """
        if len(trace) + 1 >= min(OPINIONS_MAX, self.hops_max):
            return
        for edge, there in view.peers:
            if (
                edge.usable
                and edge.hop.name not in trace
                and view.beyond.get(edge.hop.name, frozenset()) - {*refused_by}
            ):
                yield edge, there

    def _choose_second_opinion(self, query: RouteQuery, view: ClassView, now: float) -> MeasuredLink | None:
        if query.peers_only or any(edge.usable and edge.hop not in query.avoid for edge in view.exits):
            return None
        refused_by = () if query.about is About.ADDRESS else query.refused_by  # another relay has another address
        free = [
            (there, edge.hop.id, edge)
            for edge, there in self.find_other_exits(view, refused_by, query.trace)
            if edge.hop not in query.avoid and not edge.awaits_probe and edge.free_slots(now) > 0
        ]
        return min(free)[2] if free else None

    # -- detours, steps back and holds ---------------------------------------------------------------------------------

    def _needs_detour(self, query: RouteQuery, view: ClassView) -> bool:
        """Return True if a message from another relay can go on only through a relay that is no nearer to an exit.

        That is the case if this node has no usable exit, and the message has visited all nearer relays.
        """
        if not query.trace or (not query.peers_only and any(edge.usable for edge in view.exits)):
            return False
        nearer = (edge for edge, there in view.peers if view.here is None or there < view.here)
        return not any(edge.usable and edge.hop.name not in query.trace for edge in nearer)

    def _choose_detour(self, query: RouteQuery, view: ClassView, now: float) -> MeasuredLink | None:
        if len(query.trace) >= self.hops_max or not self._needs_detour(query, view):
            return None
        best: MeasuredLink | None = None
        nearest = math.inf
        for edge, there in view.peers:
            if edge.hop.name in query.trace or edge.free_slots(now) <= 0 or edge.hop in query.avoid:
                continue
            if there < nearest and not edge.awaits_probe:
                best, nearest = edge, there
        return best

    def _step_back(self, query: RouteQuery, view: ClassView, now: float) -> MeasuredLink | None:
        """Return the link back to the relay that first sent the message to this node, if the message is at a dead end.

        At a dead end, no exit and no unvisited peer is usable. Return None otherwise, or if that relay has no free slot
        or no other path to an exit.
        """
        if not query.trace or len(query.trace) >= self.hops_max:
            return None
        if not query.peers_only and any(edge.usable for edge in view.exits):
            return None
        if any(edge.usable and edge.hop.name not in query.trace for edge, _ in view.peers):
            return None
        visits = query.trace.index(self._node_id) if self._node_id in query.trace else len(query.trace)
        if visits == 0:
            return None  # a client submitted it here: there is no previous relay
        first_sender = query.trace[visits - 1]
        for edge, _ in view.peers:
            if edge.hop.name == first_sender and edge.free_slots(now) > 0 and edge.hop not in query.avoid:
                return edge
        return None

    def _explain_hold(self, query: RouteQuery, view: ClassView, now: float) -> str:
        exits = [edge for edge in view.carrying(query.avoid) if edge.usable and not query.peers_only]
        if any(edge.hop not in query.avoid for edge in exits):
            return NO_SLOT
        if exits:
            return BACKING_OFF
        peers = [(edge, there) for edge, there in view.peers if edge.usable]
        if not peers:
            return view.blocked or NO_PATH
        fresh = [(edge, there) for edge, there in peers if edge.hop.name not in query.trace]
        if not fresh:
            return EVERY_WAY_BACK
        if len(query.trace) >= self.hops_max:
            return TOO_MANY_HOPS
        open_ = [(edge, there) for edge, there in fresh if edge.hop not in query.avoid]
        if not open_:
            return BACKING_OFF
        if self.draining or self._needs_detour(query, view):
            return NO_SLOT
        return (
            NO_SLOT if any(self.gain(edge, there, query.class_id, view, now) > 0 for edge, there in open_) else NO_GAIN
        )


def _needs_backup(avoid: Sequence[Hop], view: ClassView) -> bool:
    """Return True if a message needs a backup exit.

    It does if no relay has a usable regular exit, or if the usable ones of this node are all in `avoid`.
    """
    regular = [edge for edge in view.exits if edge.cost < BACKUP_COST and edge.open]
    if regular:
        return all(edge.hop in avoid for edge in regular)
    return view.here is None or view.here >= BACKUP_COST


def build_view(
    wanted: DestinationClass,
    exits: Iterable[MeasuredLink],
    peers: Iterable[MeasuredLink],
    *,
    here: float | None,
    there: dict[str, float],
    refused: Mapping[Hop, PolicyRefusal] | None = None,
    blocked: str = "",
    pin: Pin | None = None,
    refusing: Mapping[Hop, str] | None = None,
    beyond: Mapping[str, frozenset[Hop]] | None = None,
) -> ClassView:
    """Build a `ClassView`: the next hops that can take the mail of the destination class `wanted`, sorted by hop id.

    `exits` and `peers` are this node's links to mail hosts and to other relays. `here` is this node's distance from the
    nearest exit. `there` has that distance for each neighbour that accepts mail, by node id; peers that are missing
    from it are left out. The other arguments become the `ClassView` attributes of the same names.
    """
    reaching = [(edge, there[edge.hop.name]) for edge in sorted(peers, key=_by_id) if edge.hop.name in there]
    return ClassView(
        wanted,
        tuple(sorted(exits, key=_by_id)),
        tuple(reaching),
        here,
        there,
        refused or {},
        blocked,
        pin,
        beyond or {},
        refusing or {},
    )


def _by_id(edge: MeasuredLink) -> str:
    return edge.hop.id
