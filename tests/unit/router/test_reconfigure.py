"""Changing routes, exits and tags of a running engine: measurements are kept, removed exits get no mail."""

import pytest

from router.decision import AttemptOutcome, ExitHop, Hop, HopKind, HopState, OutcomeKind, RouteQuery
from router.engine import RoutingEngine
from router.policy import RouteRule
from router.terms import Terms
from tests.support.simulation.example_meshes import CLASS, build_engine, host, pick_hop

A, B, C = host("a"), host("b"), host("c")
MX = Hop(HopKind.MX, "example.org")


def route(*via: str, name: str = CLASS) -> RouteRule:
    return RouteRule(name, ("*",), via)


def exits(*names: str) -> list[ExitHop]:
    return [ExitHop(host(name), name) for name in names]


def deliver(
    engine: RoutingEngine, hop: Hop, *, now: float, began: float, kind: OutcomeKind = OutcomeKind.ACCEPTED
) -> None:
    engine.record(AttemptOutcome(hop, kind, began, latency_s=0.01), CLASS, now)


@pytest.fixture
def engine() -> RoutingEngine:
    """Provide an engine whose exits `a` and `b` have each accepted a message."""
    engine = build_engine(1, hosts=("a", "b"))
    for hop in (A, B):
        engine.begin(hop, CLASS, now=0.0)
        deliver(engine, hop, now=0.1, began=0.0)
    return engine


def test_an_exit_that_left_takes_nothing_and_a_new_one_does(engine: RoutingEngine) -> None:
    engine.reconfigure([route("c")], exits("c"), now=1.0)
    assert pick_hop(engine, RouteQuery(CLASS), now=1.0) == C
    assert [link.hop for link in engine.links(now=1.0)] == ["host:c"]


def test_an_exit_that_stays_keeps_what_was_measured(engine: RoutingEngine) -> None:
    engine.reconfigure([route("a", "c")], exits("a", "c"), now=1.0)
    assert (engine.adjacency.state_of(A), engine.adjacency.state_of(C)) == (HopState.UP, HopState.UNKNOWN)
    assert {link.hop: link.samples for link in engine.links(now=1.0)} == {"host:a": 1, "host:c": 0}


def test_an_exit_that_moves_to_another_machine_is_measured_again(engine: RoutingEngine) -> None:
    engine.begin(A, CLASS, now=0.9)
    engine.reconfigure([route("a", "b")], exits("a", "b"), now=1.0, replaced={A})
    assert engine.adjacency.state_of(A) is HopState.UNKNOWN
    deliver(engine, A, now=1.2, began=0.9, kind=OutcomeKind.CONNECT_FAILED)  # of the machine before
    assert engine.adjacency.state_of(A) is HopState.UNKNOWN
    assert {link.hop: link.samples for link in engine.links(now=1.2)} == {"host:a": 0, "host:b": 1}


def test_changed_terms_of_an_exit_apply_at_once(engine: RoutingEngine) -> None:
    small = ExitHop(A, "a", window_max=1, terms=Terms(("eu",), size_bytes_max=70_000, cost=7, reserve=0.5))
    engine.reconfigure([route("a")], [small], now=1.0)
    (link,) = engine.links(now=1.0)
    assert (link.cost, link.tags, link.size_bytes_max) == (7, ("eu",), 70_000)
    engine.begin(A, CLASS, now=1.0)
    assert pick_hop(engine, RouteQuery(CLASS), now=1.0) is None


def test_an_attempt_that_ends_on_a_removed_exit_is_ignored(engine: RoutingEngine) -> None:
    engine.begin(B, CLASS, now=0.9)
    engine.reconfigure([route("a")], exits("a"), now=1.0)
    deliver(engine, B, now=1.1, began=0.9, kind=OutcomeKind.CONNECT_FAILED)
    assert engine.adjacency.state_of(B) is None


def test_classes_with_a_new_exit_are_woken(engine: RoutingEngine) -> None:
    rules = [RouteRule("partner", ("example.org",), ("c",)), route("a", "b")]
    assert engine.reconfigure(rules, exits("a", "b", "c"), now=1.0).woken == ("partner",)
    assert engine.reconfigure(rules, exits("a", "b", "c"), now=2.0).woken == ()


def test_mail_of_a_removed_class_gets_no_hop(engine: RoutingEngine) -> None:
    engine.reconfigure([route("a", name="other")], exits("a"), now=1.0)
    assert pick_hop(engine, RouteQuery(CLASS), now=1.0) is None
    assert pick_hop(engine, RouteQuery("other"), now=1.0) == A


def test_direct_delivery_ends_with_its_route() -> None:
    engine = build_engine(1, hosts=(), direct=True)
    assert pick_hop(engine, RouteQuery("mx:example.org"), now=0.0) == MX
    engine.reconfigure([route("a")], exits("a"), now=1.0)
    assert pick_hop(engine, RouteQuery("mx:example.org"), now=1.0) is None
    engine.reconfigure([route("mx")], exits=[], now=2.0)
    assert pick_hop(engine, RouteQuery("mx:example.org"), now=2.0) == MX
