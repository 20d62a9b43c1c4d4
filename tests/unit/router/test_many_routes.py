"""With thousands of exits and routes, what happens to one of them is no work for the others."""

import random

import pytest

from gossip.linkstate import Snapshot
from router.choice.views.view_builder import ViewBuilder
from router.decision import AttemptOutcome, CandidateVerdict, ExitHop, OutcomeKind, RouteQuery
from router.engine import RoutingEngine
from router.policy import RouteRule, RouteTable
from router.settings import RouterSettings
from tests.support.simulation.example_meshes import host, link, node_id, peer, pick_hop, record, refuse


def build(count: int) -> RoutingEngine:
    """Each route has a host of its own."""
    names = [f"h{number}" for number in range(count)]
    rules = [RouteRule(name, (f"{name}.test",), (name,)) for name in names]
    return RoutingEngine(
        node_id=node_id(1),
        node_name="r1",
        table=RouteTable(rules),
        exits=[ExitHop(host(name), name) for name in names],
        settings=RouterSettings(),
        rng=random.Random(1),
        now=0.0,
    )


class Views:
    """Names the classes whose view was built since the last question."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._built: list[str] = []
        build_view = ViewBuilder.build_view

        def count_and_build(builder: ViewBuilder):
            self._built.append(builder.destination.class_id)
            return build_view(builder)

        monkeypatch.setattr(ViewBuilder, "build_view", count_and_build)

    def built(self, engine: RoutingEngine, now: float) -> list[str]:
        """Ask for a hop of every class."""
        for number in range(4):
            engine.pick(RouteQuery(f"h{number}"), now)
        built, self._built = self._built, []
        return built


@pytest.fixture
def views(monkeypatch: pytest.MonkeyPatch) -> Views:
    return Views(monkeypatch)


def end(engine: RoutingEngine, name: str, kind: OutcomeKind, now: float) -> None:
    engine.begin(host(name), name, now)
    outcome = AttemptOutcome(host(name), kind, now, latency_s=0.01, reason="so")
    engine.record(outcome, name, now)


def test_an_exit_that_opens_or_closes_concerns_only_its_own_classes(views: Views) -> None:
    engine = build(count=4)
    assert len(views.built(engine, now=0.0)) == 4
    end(engine, "h1", OutcomeKind.CONNECT_FAILED, now=1.0)
    assert views.built(engine, now=1.0) == ["h1"]
    assert pick_hop(engine, RouteQuery("h1"), now=1.0) is None
    engine.on_timer(now=10.0)
    engine.record(
        AttemptOutcome(host("h1"), OutcomeKind.ACCEPTED, began=10.0, latency_s=0.01, probe=True), class_id="", now=10.0
    )
    assert views.built(engine, now=10.0) == ["h1"]
    assert pick_hop(engine, RouteQuery("h1"), now=10.0) == host("h1")


def test_a_refusal_and_a_pin_concern_only_their_class(views: Views) -> None:
    engine = build(count=4)
    views.built(engine, now=0.0)
    refuse(engine, "h2", "h2", now=9.0)
    assert engine.suspensions.refuses(host("h2"), "h2")
    assert views.built(engine, now=1.0) == ["h2"]
    engine.orders.pin("h3", host("h3"), until=5.0, now=2.0)
    assert views.built(engine, now=2.0) == ["h3"]
    engine.on_timer(now=6.0)
    assert views.built(engine, now=6.0) == ["h3"]


def test_another_relay_that_comes_or_closes_concerns_all_classes(views: Views) -> None:
    engine = build(count=4)
    views.built(engine, now=0.0)
    engine.apply(Snapshot("r", (record(1), record(2, [link(host("h1"))]))), now=0.0)
    assert len(views.built(engine, now=0.0)) == 4
    engine.peer_session(node_id(2), up=False, now=1.0)
    assert len(views.built(engine, now=1.0)) == 4


def test_the_nodes_own_advertisement_rebuilds_no_view(views: Views) -> None:
    engine = build(count=4)
    engine.apply(Snapshot("r", (record(1),)), now=0.0)
    views.built(engine, now=0.0)
    engine.apply(Snapshot("s", (record(1, [link(host("h1"))]),)), now=0.0)
    assert not views.built(engine, now=0.0)


def test_with_very_many_links_a_decision_names_those_of_its_route() -> None:
    engine = build(count=200)
    engine.apply(Snapshot("r", (record(1), record(2))), now=0.0)
    candidates = engine.dry_runs.decide(RouteQuery("h7"), now=0.0).candidates
    assert {candidate.hop for candidate in candidates} == {host("h7"), peer(2)}
    few = build(count=3).dry_runs.decide(RouteQuery("h1"), now=0.0).candidates
    assert [candidate.verdict for candidate in few].count(CandidateVerdict.POLICY) == 2
