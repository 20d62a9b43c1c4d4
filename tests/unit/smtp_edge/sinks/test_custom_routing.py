"""Routing logic of users: what a `route` sink sees of a delivery, and how its weights share mail out."""

import random
from collections import Counter

import networkx as nx
import pytest

from router.decision import ExitHop, Hop, HopKind
from router.engine import RoutingEngine
from router.policy import RouteRule, RouteTable
from router.settings import RouterSettings
from router.terms import Terms
from smtp_edge.envelope import Recipient
from smtp_edge.sinks.api import NextHop, RankedHop, Route, RouteRequest, Sink, Unreachable
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain, SinkFailure
from smtp_edge.sinks.engine.mesh_router import MeshRouter
from smtp_edge.sinks.engine.rules import parse_rule
from smtp_edge.sinks.testing import route

REQUEST = RouteRequest("Q1", "sue@example.net", (Recipient("ann@example.org"),), "default", 5000, (), 0, user="sue")


class Fixed(Sink):
    """Always the same answer; keeps what it saw."""

    def __init__(self, answer: Route | None) -> None:
        self.answer, self.seen = answer, list[tuple[RankedHop, ...]]()

    async def route(self, delivery: RouteRequest) -> Route | None:
        self.seen.append(delivery.ranking())
        return self.answer


def build_router() -> MeshRouter:
    exits = [
        ExitHop(Hop(HopKind.SMART_HOST, "eu"), "eu", terms=Terms(("eu", "paid"))),
        ExitHop(Hop(HopKind.SMART_HOST, "us"), "us", terms=Terms(cost=7)),
        ExitHop(Hop(HopKind.SMART_HOST, "other"), "other"),
    ]
    table = RouteTable([RouteRule("default", ("*",), ("eu", "us")), RouteRule("x", ("x.test",), ("other",))])
    rng = random.Random(1)
    engine = RoutingEngine(
        node_id="n1", node_name="a", table=table, exits=exits, settings=RouterSettings(), rng=rng, now=0.0
    )
    return MeshRouter(engine, lambda: 1.0)


async def test_weights_share_mail_out_and_a_hop_without_weight_is_the_last_resort() -> None:
    hops = (NextHop("host:spare", 0), NextHop("host:a", 3), NextHop("host:b", 1))
    chain = SinkChain([ConfiguredSink("one", Fixed(Route(hops, weighted=True)))], rng=random.Random(7))
    routes = [(await chain.route(REQUEST)).answer for _ in range(4000)]
    orders = Counter(tuple(hop.hop[5:] for hop in found.hops) for found in routes if isinstance(found, Route))
    assert set(orders) == {("a", "b", "spare"), ("b", "a", "spare")}
    assert 2900 < orders["a", "b", "spare"] < 3100


async def test_without_weighted_the_order_is_the_sinks_own() -> None:
    answer = Route((NextHop("host:b", 1), NextHop("host:a", 100)))
    assert (await SinkChain([ConfiguredSink("one", Fixed(answer))]).route(REQUEST)).answer == answer


@pytest.mark.parametrize("weight", [-1.0, float("inf"), float("nan")])
def test_a_weight_that_means_nothing_is_refused(weight: float) -> None:
    with pytest.raises(ValueError, match="a number from 0"):
        Route((NextHop("host:a", weight),), weighted=True)


class Dearest(Sink):
    """Chooses the heaviest edge of the graph. With `cheats` it first tries to make that edge light."""

    def __init__(self, *, cheats: bool = False) -> None:
        self.cheats = cheats

    async def route(self, delivery: RouteRequest) -> Route | None:
        links = delivery.graph()[delivery.graph().graph["source"]]
        if self.cheats:
            links["host:us"]["weight"] = 0
        return Route((NextHop(max(links, key=lambda hop: links[hop]["weight"])),)) if links else None


async def test_a_sink_sees_the_routers_graph_and_cannot_change_it() -> None:
    router = build_router()
    cheating, honest = (
        SinkChain([ConfiguredSink("mine", sink), ConfiguredSink("mesh", router)], rank=router.rank)
        for sink in (Dearest(cheats=True), Dearest())
    )
    assert isinstance((await cheating.route(REQUEST)).answer, Unreachable)
    assert (await honest.route(REQUEST)).answer == Route((NextHop("host:us"),))


async def test_the_kit_gives_a_sink_a_read_only_graph_as_a_node_does() -> None:
    graph = nx.DiGraph([("peer:n1", "host:us", {"weight": 8})], source="peer:n1")
    assert await route(Dearest(), graph=graph) == Route((NextHop("host:us"),))
    assert await route(Dearest()) is None
    with pytest.raises(SinkFailure):
        await route(Dearest(cheats=True), graph=graph)


async def test_a_sink_sees_the_routers_own_ranking() -> None:
    router, sink = build_router(), Fixed(None)
    await SinkChain([ConfiguredSink("own", sink, priority=1), ConfiguredSink("mesh", router)], rank=router.rank).route(
        REQUEST
    )
    (ranking,) = sink.seen
    assert ranking[0].hop == (await router.route(REQUEST)).hops[0].hop
    found = {hop.hop: (hop.free, hop.tags, hop.cost) for hop in ranking}
    assert found == {
        "host:eu": (True, ("eu", "paid"), 0),
        "host:us": (True, (), 7),
    }
    assert sum(hop.weight for hop in ranking) == pytest.approx(1.0)


async def test_rules_of_route_sinks_know_the_user_and_the_size() -> None:
    own = ConfiguredSink(
        "own", Fixed(Route((NextHop("host:own"),))), parse_rule("auth=sue; size=>4K", events=("route",)), 1
    )
    chain = SinkChain([own, ConfiguredSink("all", Fixed(Route((NextHop("host:all"),))), priority=2)])
    found = [
        (await chain.route(request)).answer for request in (REQUEST, RouteRequest("Q", "", (), "default", 9000, (), 0))
    ]
    assert [item.hops[0].hop for item in found if isinstance(item, Route)] == ["host:own", "host:all"]


async def test_the_kit_asks_a_route_sink() -> None:
    ranked = RankedHop("host:a", weight=1.0)
    sink = Fixed(Route((NextHop("host:a"),)))
    assert await route(sink, user="ann", ranking=[ranked]) == Route((NextHop("host:a"),))
    assert sink.seen == [(ranked,)]
