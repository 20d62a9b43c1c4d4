"""Messages that come, or are accepted, at the same time: the engine handles all of them in one call."""

from collections import Counter
from dataclasses import asdict
from operator import attrgetter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from router.decision import AttemptOutcome, ExitHop, OutcomeKind, Pick, RouteQuery, Rule
from router.engine import RoutingEngine
from router.policy import RouteRule
from tests.support.simulation.example_meshes import CLASS, build_engine, fail, host, succeed

A, B = host("a"), host("b")
RULES = [RouteRule(CLASS, ("*",), ("a", "b"))]


def build_warm(latency_s: float = 0.005) -> RoutingEngine:
    """Both hosts have answered full windows for a while."""
    engine = build_engine(1, hosts=("a", "b"))
    for step in range(10):
        for hop in (A, B):
            count = engine.adjacency.free_slots(hop, now=step)
            engine.begin(hop, CLASS, now=step, count=count)
            for _ in range(count):
                outcome = AttemptOutcome(hop, OutcomeKind.ACCEPTED, began=step, latency_s=latency_s)
                engine.record(outcome, CLASS, now=step)
    return engine


def test_a_burst_fills_the_window_and_no_more() -> None:
    engine = build_warm()
    engine.begin(A, CLASS, now=10, count=3)
    count = engine.count_batch(Pick(A, Rule.NEXT_IN_TURN), RouteQuery(CLASS), now=10)
    assert count == engine.adjacency.free_slots(B, now=10) - 3 > 1


def test_a_batch_has_at_least_the_message_that_was_routed() -> None:
    engine = build_warm()
    engine.begin(A, CLASS, now=10, count=engine.adjacency.free_slots(A, now=10) + 1)
    assert engine.count_batch(Pick(A, Rule.NEXT_IN_TURN), RouteQuery(CLASS), now=10) == 1


@pytest.mark.parametrize("size", [2, 7, 20])
def test_equal_exits_get_equal_shares_of_bursts(size: int) -> None:
    engine, taken = build_warm(), Counter()
    for step in range(600):
        now = 10 + step / 100
        pick = engine.pick(RouteQuery(CLASS), now)
        hop = pick.hop
        count = min(size if step % 2 else 1, engine.count_batch(pick, RouteQuery(CLASS), now))
        engine.begin(hop, CLASS, now, count=count)
        assert engine.record_accepted(hop, CLASS, [0.005] * count, size_bytes=0, began=now, now=now)
        taken[hop] += count
    assert taken.total() == 300 * (size + 1)
    assert taken[A] == pytest.approx(taken[B], rel=0.05)


def test_a_slow_exit_and_a_refused_message_get_single_messages() -> None:
    slow = build_warm(latency_s=2.0)
    assert (
        slow.count_batch(Pick(A, Rule.NEXT_IN_TURN), RouteQuery(CLASS), now=10)
        == 1
        < slow.adjacency.free_slots(A, now=10)
    )
    assert build_warm().count_batch(Pick(A, Rule.STAYS), RouteQuery(CLASS), now=10) == 1


def lose_one(engine: RoutingEngine) -> None:
    engine.begin(A, CLASS, now=10)
    engine.record(AttemptOutcome(A, OutcomeKind.DISCONNECTED, began=10), CLASS, now=10)


def limit_rate(engine: RoutingEngine) -> None:
    engine.reconfigure(RULES, [ExitHop(A, "a", messages_per_minute=6000), ExitHop(B, "b")], now=10)


def recover(engine: RoutingEngine) -> None:
    fail(engine, A, now=10)
    succeed(engine, A, now=10)


@pytest.mark.parametrize("trouble", [lose_one, limit_rate, recover])
def test_messages_of_a_link_that_is_not_steady_count_one_by_one(trouble) -> None:
    engine = build_warm()
    trouble(engine)
    assert engine.count_batch(Pick(A, Rule.NEXT_IN_TURN), RouteQuery(CLASS), now=10) == 1
    assert not engine.record_accepted(A, CLASS, latencies_s=[0.005], size_bytes=0, began=10, now=10)
    assert engine.record_accepted(B, CLASS, latencies_s=[0.005], size_bytes=0, began=10, now=10)


def test_replies_from_a_replaced_server_of_the_same_name_are_not_measured() -> None:
    engine = build_warm()
    engine.reconfigure(RULES, [ExitHop(A, "a"), ExitHop(B, "b")], now=10, replaced=[A])
    succeed(engine, A, now=11)
    assert not engine.record_accepted(A, CLASS, latencies_s=[0.005], size_bytes=0, began=9, now=11)
    assert engine.record_accepted(A, CLASS, latencies_s=[0.005], size_bytes=0, began=11, now=11)


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(1, 20), st.floats(0.001, 0.04), st.floats(0.001, 2)), min_size=1, max_size=30))
def test_a_link_is_measured_the_same_together_as_one_by_one(bursts: list[tuple[int, float, float]]) -> None:
    together, singly, now = build_warm(), build_warm(), 10.0
    for wanted, latency_s, pause_s in bursts:
        began, now = now + pause_s, now + pause_s + latency_s
        count = min(wanted, singly.adjacency.free_slots(A, now=began))
        ended = max(1, count - 1)
        together.begin(A, CLASS, now=began, size_bytes=100 * count, count=count)
        assert together.record_accepted(A, CLASS, [latency_s] * ended, size_bytes=100 * ended, began=began, now=now)
        for _ in range(count):
            singly.begin(A, CLASS, now=began, size_bytes=100)
        outcome = AttemptOutcome(A, OutcomeKind.ACCEPTED, began, latency_s, size_bytes=100)
        for _ in range(ended):
            singly.record(outcome, CLASS, now)
        one, other = (next(link for link in engine.measured_links() if link.hop == A) for engine in (together, singly))
        for name in ("inflight", "sent", "used_at", "watch.inflight_bytes", "watch.progress_at"):
            assert attrgetter(name)(one) == pytest.approx(attrgetter(name)(other)), name
        assert (asdict(one.latency), asdict(one.delay)) == tuple(
            pytest.approx(asdict(part)) for part in (other.latency, other.delay)
        )
        assert one.reliability.estimate(now) == pytest.approx(other.reliability.estimate(now), abs=1e-4)
        assert one.capacity.count_lately(now) == other.capacity.count_lately(now)
        assert one.breaker.succeeded_at == now
        for engine in (together, singly) * (count - ended):
            engine.record(outcome, CLASS, now)
