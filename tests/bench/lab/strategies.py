"""Routing rules of other mail systems, for comparison. Each one replaces the mesh's own routing sink.

    least cost          the path with the fewest expected attempts, whatever its load (Exchange 2003's link state)
    ordered fallback    the first hop of a fixed list that is not down (Postfix's smtp_fallback_relay)
    random              any hop that leads nearer to an exit
    p2c                 of two random ones that with the smaller peak-EWMA latency x transactions in flight (Finagle)
    backpressure        the hop whose queue is the most shorter than ours, wherever it is (Tassiulas & Ephremides 1992)

All of them see what the engine sees (states, distances, backlogs, traces) and bind a message late, as the dispatcher
does it for everybody. None but backpressure sends mail to where it was, or farther from the exits.
"""

import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from router.decision import Hop, RouteQuery
from router.engine import RoutingEngine
from router.links.measured_link import MeasuredLink
from smtp_edge.simulation.world import Strategy
from smtp_edge.sinks.api import NextHop, Route, RouteRequest, Sink, Unreachable
from smtp_edge.sinks.engine.mesh_router import build_query

CONNECTIONS_MAX = 50
"""The default of `smart_host.connections_max`."""
LATENCY_UNKNOWN_S = 0.001
"""The latency of a next hop that nobody has tried. It is low, so that somebody tries the hop."""


@dataclass(frozen=True, slots=True)
class Option:
    """A hop that a message may take."""

    link: MeasuredLink
    rank: float
    """The rank of the next hop; 0 for an exit."""


Choose = Callable[[Sequence[Option], random.Random], Option]


class Other(Sink):
    """The base of all rules, which read the product's engine and implement `choose`."""

    def __init__(self, engine: RoutingEngine, now: Callable[[], float], rng: random.Random) -> None:
        self._engine, self._now, self._rng = engine, now, rng

    async def route(self, delivery: RouteRequest) -> Route | Unreachable:
        """Choose one next hop, or hold the message until something changes."""
        hop = self.choose(build_query(delivery), self._now())
        return Unreachable("no path") if hop is None else Route((NextHop(hop.id),))

    def choose(self, query: RouteQuery, now: float) -> Hop | None:
        """Return the next hop for a message."""
        raise NotImplementedError

    def open_options(self, query: RouteQuery, now: float) -> Iterator[Option]:
        """Return the next hops that are neither down nor avoided: exits first, and then in the order of their ids."""
        view = self._engine.views.find(query.class_id, now)
        for link in view.exits:
            if link.usable and link.hop not in query.avoid:
                yield Option(link, 0.0)
        ranks = view.compute_ranks()
        for link in view.peers:
            if link.usable and (rank := ranks.get(link.hop.name)) is not None and link.hop not in query.avoid:
                yield Option(link, rank)


class Nearer(Other):
    """A choice among the next hops that are nearer to an exit, and that the message has not visited."""

    def __init__(self, pick: Choose, engine: RoutingEngine, now: Callable[[], float], rng: random.Random) -> None:
        super().__init__(engine, now, rng)
        self._pick = pick

    def choose(self, query: RouteQuery, now: float) -> Hop | None:
        """Return the nearer next hop that `pick` prefers."""
        view = self._engine.views.find(query.class_id, now)
        lengths = [link.weight(now) + link.terms.cost for link in view.exits if link.usable]
        lengths += [way.length + tier.cost for tier in view.tiers for way in tier.list_paths(())]
        here = min(lengths, default=None)
        usable = [
            option
            for option in self.open_options(query, now)
            if option.link.is_exit or (option.link.hop.name not in query.trace and (here is None or option.rank < here))
        ]
        return self._pick(usable, self._rng).link.hop if usable else None


class Backpressure(Other):
    """Sends mail down the gradient of backlogs, and ignores distances and traces."""

    def choose(self, query: RouteQuery, now: float) -> Hop | None:
        """Return the next hop with the largest product of reliability and difference in backlog."""
        backlogs, best, best_gain = self._engine.backlogs, None, 0.0
        here = backlogs.count_stored(query.class_id)
        for option in self.open_options(query, now):
            link = option.link
            there = 0 if link.is_exit else backlogs.get_peer_load(link.hop.name, query.class_id).backlog_count
            gain = link.reliability.estimate(now) * (here - there)
            if gain > best_gain and link.inflight < CONNECTIONS_MAX:
                best, best_gain = link.hop, gain
        return best


def _distance(option: Option, now: float) -> tuple[float, str]:
    """Return the expected number of attempts from here to an exit by this next hop."""
    link = option.link
    attempts = 1 / max(0.01, link.availability.at(now) * link.reliability.estimate(now))
    return attempts + link.terms.cost + option.rank, link.hop.id


class LeastCost(Nearer):
    """Always chooses the path with the least cost."""

    def __init__(self, engine: RoutingEngine, now: Callable[[], float], rng: random.Random) -> None:
        super().__init__(lambda usable, _: min(usable, key=lambda item: _distance(item, now())), engine, now, rng)


def _first_of_list(usable: Sequence[Option], _: random.Random) -> Option:
    return min(usable, key=lambda item: (not item.link.is_exit, item.link.label))


def _any(usable: Sequence[Option], rng: random.Random) -> Option:
    return rng.choice(usable)


def _better_of_two(usable: Sequence[Option], rng: random.Random) -> Option:
    two = rng.sample(usable, min(2, len(usable)))
    return min(two, key=lambda item: (item.link.latency.typical or LATENCY_UNKNOWN_S) * (item.link.inflight + 1))


def _strategy(pick: Choose) -> Strategy:
    return lambda engine, now, rng: Nearer(pick, engine, now, rng)


STRATEGIES: dict[str, Strategy | None] = {
    "smtpmesh": None,
    "least cost": LeastCost,
    "ordered fallback": _strategy(_first_of_list),
    "random": _strategy(_any),
    "p2c": _strategy(_better_of_two),
    "backpressure": Backpressure,
}
