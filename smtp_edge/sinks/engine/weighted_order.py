"""The order of the next hops in a weighted route. Pure."""

from __future__ import annotations

import random

from smtp_edge.sinks.api import NextHop, Route


def order_hops(route: Route, rng: random.Random) -> Route:
    """The hops of a weighted route, best first.

    Each place is drawn in proportion to the weights of those that are left. Of exponentially distributed times, one for
    each hop with its weight as rate, the shortest belongs to a hop with just that probability (Efraimidis and Spirakis,
    2006). Hops of weight 0 come last, as they were given.
    """

    def draw(hop: NextHop) -> float:
        return rng.expovariate(hop.weight) if hop.weight else float("inf")

    return Route(tuple(sorted(route.hops, key=draw)))
