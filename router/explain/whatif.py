"""Forecasts where mail would go if nodes or exits failed or slowed down, for `smtpmesh what-if`.

Mail is modelled as a fluid that follows the router's choice:

    demand ──> local exits, by their capacities ──> full? ──> other nodes, by the free capacity of their exits

That is what `router.choice` does with single messages: exits first, by their weights; peers only when those are full.
Mail takes the fewest transfers to such a node, however many that are.
Promised shares are served first, and then one tier after another. A joint optimum would move more mail between nodes
than the router does.

A node measures only its own part of an exit's capacity. When other nodes fail it gets theirs, so an exit's capacity
is the sum over all nodes, before any change. Peer links have no limit here: it is seldom known, as a link is measured
by the mail that it was given.

The capacity is the measured rate (`LinkState.sustained_mmps`), not the estimate, which is higher while a link is not
full. An exit that has not been full lately has no measured capacity. It is assumed to take all that its configured
limits allow, so that no backlog and no overflow is predicted from a guess.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from router.choice.views.exclusions import Exclusion
from router.decision import PEER, Hop
from router.planning.flow import PeerPaths, compute_joint_bound, without_idle_reserves
from router.planning.topology import Arc
from router.settings import BACKUP_COST

UNLIMITED_MMPS = 10**9
ROUNDS_MAX = 50
"""Most times that mail moves from nodes to their peers in one tier."""
NEGLIGIBLE_MPS = 0.001
"""A smaller flow counts as none, so that the rounds end."""

ListExclusions = Callable[[Mapping[Hop, int], Collection[Hop]], Iterable[tuple[Hop, Exclusion]]]
"""Takes the exits' costs and the working exits, and lists those that are demoted as late or blocklisted."""


@dataclass(frozen=True, slots=True)
class Hypothesis:
    """The failures and slowdowns that a forecast assumes."""

    relays_down: frozenset[str] = frozenset()
    """The node ids of the nodes that fail."""
    exits_down: frozenset[Hop] = frozenset()
    factors: Mapping[Hop, float] = field(default_factory=dict)
    """For each slowed exit, the factor on its capacity."""


@dataclass(frozen=True, slots=True)
class ExitForecast:
    """The forecast for one exit of a class."""

    hop: Hop
    delivered_mps: float
    capacity_mps: float
    runs_out_s: float | None = None
    """The time until a quota of the exit is used up, if that happens within the period of the forecast."""
    seen_mps: float | None = None
    """If the capacity is only a guess, the most that the exit has taken lately."""


@dataclass(frozen=True, slots=True)
class Forecast:
    """A forecast of how much mail of one class would be delivered, by which exits, and how much would wait."""

    offered_mps: float
    delivered_mps: float
    bound_mps: float
    """The most messages a second that the nodes which get mail from clients could deliver together (maximum flow)."""
    exits: tuple[ExitForecast, ...]
    transfers: tuple[tuple[str, str, float], ...]
    """The mail that would pass between nodes, as (sending node id, receiving node id, messages a second)."""
    stranded: tuple[str, ...]
    """The node ids of the nodes that get mail from clients but would have no path to an exit."""
    reserves: frozenset[tuple[str, str]] = frozenset()
    """The reserves that the mail may use, each as the node ids of its sending and its receiving end."""

    def get_delivered_mps(self, hop: Hop) -> float:
        """Return the messages a second that leave by a hop."""
        return sum(item.delivered_mps for item in self.exits if item.hop == hop)

    def share(self, hop: Hop) -> float:
        """Return a hop's share of the delivered mail, from 0 to 1."""
        return self.get_delivered_mps(hop) / self.delivered_mps if self.delivered_mps else 0.0


@dataclass(frozen=True, slots=True)
class WhatIfAnswer:
    """The forecasts for a class as things are, and under the hypothesis."""

    class_id: str
    now: Forecast
    then: Forecast


def forecast(
    arcs: Sequence[Arc],
    demand_mps: Mapping[str, float],
    hypothesis: Hypothesis,
    *,
    no_transit: frozenset[str] = frozenset(),
    relays: Collection[str] = (),
    capacities_mps: Mapping[Hop, float] | None = None,
    limits_mps: Mapping[Hop, float] | None = None,
    list_exclusions: ListExclusions | None = None,
    spent: Collection[Hop] = (),
) -> Forecast:
    """Forecast one class. `arcs` are its current links, and `demand_mps` is what clients submit, by node id.

    The clients of nodes that fail turn in equal parts to the remaining `relays`, by default those in `demand_mps`.
    `capacities_mps` replaces the exits' measured capacities, and `limits_mps` is the most that the class gets of some.
    The `spent` exits have used up a quota, and so are no way out now.
    """
    surviving = [arc for arc in arcs if _survives(arc, hypothesis)]
    stopped = [hop for hop, factor in hypothesis.factors.items() if not factor]
    remaining = without_idle_reserves(surviving, no_transit, {*spent, *stopped})
    demand = _move_clients(demand_mps, relays or demand_mps.keys(), hypothesis.relays_down)
    limits = limits_mps or {}
    capacities = _assume_capacities(capacities_mps or exit_capacities(arcs), limits, remaining, hypothesis)
    seen = _list_unmeasured(arcs, hypothesis)
    room = _lift_guesses(capacities, seen, limits, sum(demand.values()))
    peer_paths = PeerPaths(remaining, no_transit)
    fluid = _Fluid(peer_paths, demand, room)
    _serve(fluid, [arc for arc in remaining if arc.hop.kind is not PEER], demand, capacities, list_exclusions)
    transfers = [(sender, receiver, mps) for (sender, receiver), mps in fluid.moved.items() if mps >= NEGLIGIBLE_MPS]
    return Forecast(
        offered_mps=sum(demand_mps.values()),
        delivered_mps=sum(fluid.delivered.values()),
        bound_mps=_compute_bound(remaining, demand, capacities, no_transit),
        exits=tuple(
            ExitForecast(hop, fluid.delivered.get(hop, 0.0), mps, seen_mps=seen.get(hop))
            for hop, mps in sorted(capacities.items())
        ),
        transfers=tuple(sorted(transfers)),
        stranded=_list_stranded([arc for arc in remaining if arc.hop not in spent], demand, peer_paths),
        reserves=frozenset((arc.origin, arc.head) for arc in remaining if arc.is_reserve),
    )


def exit_capacities(arcs: Iterable[Arc]) -> dict[Hop, float]:
    """Return the messages a second that each exit took from all nodes together; an estimate if it was not used yet."""
    capacities: dict[Hop, float] = {}
    for arc in arcs:
        if arc.hop.kind is not PEER:
            capacities[arc.hop] = capacities.get(arc.hop, 0.0) + (arc.sustained_mmps or arc.capacity_mmps) / 1000
    return capacities


def _list_unmeasured(arcs: Sequence[Arc], hypothesis: Hypothesis) -> dict[Hop, float]:
    """Return the exits that no node has filled lately, each with the messages a second that it is known to take."""
    measured = {arc.hop for arc in arcs if not arc.is_guess}
    seen: dict[Hop, float] = {}
    for arc in arcs:
        if arc.hop.kind is not PEER and arc.hop not in measured:
            seen[arc.hop] = seen.get(arc.hop, 0.0) + hypothesis.factors.get(arc.hop, 1) * arc.sustained_mmps / 1000
    return seen


def _lift_guesses(
    capacities: Mapping[Hop, float], guessed: Collection[Hop], limits: Mapping[Hop, float], offered_mps: float
) -> dict[Hop, float]:
    """Return what each exit may take in the forecast: a working one that is not measured takes all up to its limit."""
    room = dict(capacities)
    for hop in guessed:
        if room.get(hop):
            room[hop] = min(offered_mps, limits.get(hop, offered_mps))
    return room


def _assume_capacities(
    capacities: Mapping[Hop, float], limits: Mapping[Hop, float], remaining: Sequence[Arc], hypothesis: Hypothesis
) -> dict[Hop, float]:
    """Return the capacities under a hypothesis of the exits to which one of the `remaining` links leads."""
    reached = {arc.hop for arc in remaining}
    slowed = {hop: mps * hypothesis.factors.get(hop, 1) for hop, mps in capacities.items() if hop in reached}
    return {hop: min(mps, limits.get(hop, mps)) for hop, mps in slowed.items()}


def _serve(
    fluid: _Fluid,
    exits: Sequence[Arc],
    demand: Mapping[str, float],
    capacities: Mapping[Hop, float],
    list_exclusions: ListExclusions | None,
) -> None:
    """Simulate how the mail is divided among the exits, and leave the result in the flow model `fluid`.

    Hosts with a promised share of each node's `demand` are served first. The rest goes to the cheapest exits that have
    room. Demoted hosts get only what is left then.
    """
    costs = {arc.hop: arc.terms.cost for arc in exits}
    working = [hop for hop in costs if capacities[hop]]
    demoted = dict(list_exclusions(costs, working)) if list_exclusions is not None else {}
    preferred = [arc for arc in exits if arc.hop not in demoted]
    shares = {arc.hop: arc.terms.share for arc in preferred if arc.terms.share}
    for hop, share in shares.items():
        fluid.settle([arc for arc in exits if arc.hop == hop], {relay: share * mps for relay, mps in demand.items()})
    _fill_tiers(fluid, preferred, capacities)
    if demoted:
        _fill_tiers(fluid, exits, capacities)


def _fill_tiers(fluid: _Fluid, exits: Sequence[Arc], capacities: Mapping[Hop, float]) -> None:
    """Fill the cheapest exits first. Backup hosts get mail only if no other exit has any capacity."""
    costs = sorted({arc.terms.cost for arc in exits if capacities[arc.hop]})
    ordinary_costs = [cost for cost in costs if cost < BACKUP_COST]
    for cost in ordinary_costs or costs[:1]:
        fluid.settle([arc for arc in exits if arc.terms.cost == cost], {})


def _list_stranded(arcs: Sequence[Arc], demand: Mapping[str, float], peer_paths: PeerPaths) -> tuple[str, ...]:
    """Return the nodes with mail that have no exit, and no path to a node which has one."""
    with_exit = {arc.origin for arc in arcs if arc.hop.kind is not PEER}
    without_exit = (relay for relay, mps in demand.items() if mps and relay not in with_exit)
    return tuple(relay for relay in without_exit if with_exit.isdisjoint(peer_paths.find(relay)))


def _move_clients(demand_mps: Mapping[str, float], relays: Collection[str], down: frozenset[str]) -> dict[str, float]:
    """Return the demand after the clients of the nodes that are `down` have turned to the other `relays`."""
    demand = {relay: mps for relay, mps in demand_mps.items() if relay not in down}
    moving_mps = sum(mps for relay, mps in demand_mps.items() if relay in down)
    others = set(relays) - down if moving_mps else set()
    demand |= {relay: demand.get(relay, 0.0) + moving_mps / len(others) for relay in others}
    return dict(sorted(demand.items()))


def _survives(arc: Arc, hypothesis: Hypothesis) -> bool:
    if arc.origin in hypothesis.relays_down or arc.hop in hypothesis.exits_down:
        return False
    return arc.hop.kind is not PEER or arc.hop.name not in hypothesis.relays_down


def _compute_bound(
    arcs: Sequence[Arc], demand: Mapping[str, float], capacities: Mapping[Hop, float], no_transit: frozenset[str]
) -> float:
    """Compute the maximum flow in messages a second, with each exit's limit applied to all nodes together.

    The links themselves count as unlimited. The flow algorithm needs integers, so it works in thousandths.
    """
    open_arcs = [
        Arc(arc.origin, arc.hop, arc.weight, UNLIMITED_MMPS)
        for arc in arcs
        if arc.hop.kind is not PEER or arc.hop.name not in no_transit
    ]
    limits = {hop.id: round(1000 * mps) for hop, mps in capacities.items()}
    return compute_joint_bound(open_arcs, [relay for relay, mps in demand.items() if mps], limits) / 1000


class _Fluid:
    """A model of mail flow in which each node fills its own exits first, and passes the rest to its peers."""

    def __init__(self, peer_paths: PeerPaths, demand: Mapping[str, float], free: dict[Hop, float]) -> None:
        self._peer_paths = peer_paths
        self._left = dict(demand)
        """The mail at each node that no exit has taken yet."""
        self._free = free
        """What each exit can still take."""
        self._waiting: dict[str, float] = {}
        """The part of `_left` that is being offered to `_exits`."""
        self._exits: dict[str, list[Arc]] = {}
        """The links that are being filled, by node."""
        self.delivered: dict[Hop, float] = {}
        self.moved: dict[tuple[str, str], float] = {}

    def settle(self, exits: Sequence[Arc], limits_mps: Mapping[str, float]) -> None:
        """Let some exits take what they can of the remaining mail. `limits_mps` caps what some nodes offer them.

        In each round, the nodes fill their own exits (`_pour`), and pass the rest to peers with free exits (`_spill`).
        """
        self._exits = {}
        for arc in exits:
            self._exits.setdefault(arc.origin, []).append(arc)
        self._waiting = {relay: min(mps, limits_mps.get(relay, mps)) for relay, mps in self._left.items()}
        kept = {relay: mps - self._waiting[relay] for relay, mps in self._left.items()}
        for _ in range(ROUNDS_MAX):
            while self._pour():
                pass
            if not self._spill():
                break
        self._left = {relay: mps + kept.get(relay, 0.0) for relay, mps in self._waiting.items()}

    def _pour(self) -> bool:
        """Divide each node's waiting mail among its free exits by their capacities. Return True if any mail moved.

        If the nodes together offer an exit more than it can take, all their offers are cut by the same fraction.
        """
        wanted: dict[tuple[str, Hop], float] = {}
        for relay, mps in self._waiting.items():
            exits = [arc for arc in self._exits.get(relay, ()) if self._free.get(arc.hop, 0.0) >= NEGLIGIBLE_MPS]
            total = sum(max(1, arc.capacity_mmps) for arc in exits)
            if mps >= NEGLIGIBLE_MPS:
                wanted |= {(relay, arc.hop): mps * max(1, arc.capacity_mmps) / total for arc in exits}
        asked: dict[Hop, float] = {}
        for (_, hop), mps in wanted.items():
            asked[hop] = asked.get(hop, 0.0) + mps
        accepted_fraction = {hop: min(1.0, self._free[hop] / mps) for hop, mps in asked.items()}
        for (relay, hop), mps in wanted.items():
            given_mps = mps * accepted_fraction[hop]
            self._waiting[relay] -= given_mps
            self.delivered[hop] = self.delivered.get(hop, 0.0) + given_mps
        for hop, mps in asked.items():
            self._free[hop] = max(0.0, self._free[hop] - mps * accepted_fraction[hop])
        return bool(wanted)

    def _spill(self) -> bool:
        """Move the remaining mail to peers in proportion to their free exit capacity. Return True if any mail moved."""
        moves: list[tuple[str, str, float]] = []
        for relay, mps in self._waiting.items():
            capacities = {peer: self._capacity_of(peer) for peer in self._peer_paths.find(relay)}
            total = sum(capacities.values())
            if mps >= NEGLIGIBLE_MPS and total >= NEGLIGIBLE_MPS:
                moves += [(relay, peer, min(mps, total) * free / total) for peer, free in capacities.items() if free]
        for relay, peer, mps in moves:
            self._waiting[relay] -= mps
            self._waiting[peer] = self._waiting.get(peer, 0.0) + mps
            for ends in pairwise(self._peer_paths.find(relay)[peer]):
                self.moved[ends] = self.moved.get(ends, 0.0) + mps
        return bool(moves)

    def _capacity_of(self, relay: str) -> float:
        return sum(self._free.get(arc.hop, 0.0) for arc in self._exits.get(relay, ()))
