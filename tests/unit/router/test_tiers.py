"""Mail uses the cheapest tier that works, overflows when it would be late, and keeps promised shares."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from gossip.linkstate import ClassLoad, Load, Snapshot
from router.choice.load.overflow import TrackedBacklog
from router.decision import NO_HINT, ExitHop, Pick, RouteQuery, RoutingHint, Rule, Source
from router.engine import RoutingEngine
from router.explain.reports import TierState
from router.explain.whatif import Hypothesis, forecast
from router.planning.topology import Arc
from router.policy import RouteRule, RouteTable
from router.priority import Priority
from router.settings import BACKUP_COST, RouterSettings
from router.terms import Terms
from router.waiting import NoHop, Obstacle
from tests.support.simulation.example_meshes import CLASS, fail, host, link, node_id, peer, pick_hop, record, succeed

A, B, C = host("a"), host("b"), host("c")
CHEAP = ExitHop(A, "a", window_max=1)
EXPENSIVE = ExitHop(B, "b", terms=Terms(cost=10), window_max=1)
MOST_EXPENSIVE = ExitHop(C, "c", terms=Terms(cost=20))


def with_terms(exit_hop, **terms):
    return replace(exit_hop, terms=replace(exit_hop.terms, **terms))


def build(*exits, via="", rules=(), **route):
    engine = RoutingEngine(
        node_id=node_id(1),
        node_name="r1",
        table=RouteTable([*rules, RouteRule(CLASS, ("*",), tuple(via or (it.hop.name for it in exits)), **route)]),
        exits=exits,
        settings=RouterSettings(),
        rng=random.Random(1),
        now=0.0,
    )
    for item in exits:
        succeed(engine, item.hop, now=0.0)
    return engine


def meet(engine, *links):
    """Add a second relay with these links."""
    engine.apply(Snapshot("s", (record(1), record(2, links))), now=0.0)
    succeed(engine, peer(2), now=0.0)


def wait(engine, count, until, class_id=CLASS):
    """Let `count` messages ask twice a second from second 1 on. Return the time and the choice of the first hop."""
    for step in range(2, 2 * until + 1):
        engine.backlogs.set_own(class_id, count + engine.backlogs.track_traffic(class_id).inflight)
        if isinstance(choice := engine.pick(RouteQuery(class_id), now=step / 2), Pick):
            return step / 2, choice.hop, choice.rule
    return None


def send(engine, count, per_s=10):
    """Send messages one after another, and count them by hop."""
    sent = Counter()
    for number in range(count):
        now = 1 + number / per_s
        hop = pick_hop(engine, RouteQuery(CLASS), now)
        succeed(engine, hop, now)
        sent[hop.name] += 1
    return sent


@pytest.mark.parametrize("cost", [1, 10, 99])
def test_any_higher_cost_keeps_light_mail_off_a_host(cost):
    assert send(build(CHEAP, with_terms(EXPENSIVE, cost=cost)), count=200) == {"a": 200}


@pytest.mark.parametrize(("count", "after_s", "at"), [(1, 3, 4.5), (1, 10, 11.5), (50, 3, 2), (50, 100, 6)])
def test_mail_overflows_when_it_has_waited_too_long_or_is_going_to(count, after_s, at):
    engine = build(CHEAP, EXPENSIVE, overflow_after_s=after_s)
    engine.begin(A, CLASS, now=1.0)
    assert wait(engine, count, until=20) == (at, B, "overflow")
    assert engine.pick(RouteQuery(CLASS), now=at).hint == RoutingHint(overflow=True)


def test_a_third_tier_helps_only_when_the_second_has_not_been_enough_for_a_second():
    engine = build(CHEAP, EXPENSIVE, MOST_EXPENSIVE)
    engine.begin(A, CLASS, now=1.0)
    engine.begin(B, CLASS, now=1.0)
    assert wait(engine, count=50, until=20) == (3, C, "overflow")


@pytest.mark.parametrize("urgent", [False, True])
def test_urgent_mail_does_not_wait_for_a_cheap_tier_but_no_mail_overflows_to_a_backup(urgent):
    for cost, hop in (99, B if urgent else None), (BACKUP_COST, None):
        engine = build(CHEAP, with_terms(EXPENSIVE, cost=cost))
        assert pick_hop(engine, RouteQuery(CLASS, urgent=urgent), now=1.0) == A
        engine.begin(A, CLASS, now=1.0)
        assert pick_hop(engine, RouteQuery(CLASS, urgent=urgent), now=1.0) == hop
    assert wait(engine, count=1000, until=60) is None


def test_a_more_expensive_backup_takes_no_overflow_from_a_cheaper_one():
    engine = build(with_terms(CHEAP, cost=100), with_terms(EXPENSIVE, cost=200))
    engine.begin(A, CLASS, now=1.0)
    assert wait(engine, count=1000, until=60) is None


def test_the_next_tier_takes_over_at_once_from_one_that_is_down_or_has_failed_the_message():
    engine = build(CHEAP, EXPENSIVE, overflow_after_s=3600)
    assert engine.pick(RouteQuery(CLASS, avoid=(A,)), now=1.0) == Pick(B, Rule.NEXT_IN_TURN)
    fail(engine, A, now=1.0)
    assert engine.pick(RouteQuery(CLASS), now=1.1) == Pick(B, Rule.NEXT_IN_TURN)
    assert [tier.state for tier in engine.dry_runs.decide(RouteQuery(CLASS), now=1.1).tiers] == [
        TierState.OUT,
        TierState.FIRST,
    ]


def test_a_cheap_host_of_another_relay_comes_first_until_its_quota_is_used_up():
    engine = build(EXPENSIVE, via="ab")
    meet(engine, link(A))
    assert pick_hop(engine, RouteQuery(CLASS), now=1.0) == peer(2)
    meet(engine, link(A, capacity_mmps=0))
    assert pick_hop(engine, RouteQuery(CLASS), now=6.0) == B


def test_a_transfer_says_that_it_is_overflow_and_lets_one_message_skip_the_wait_at_the_next_relay():
    first = build(CHEAP, via="ab")
    meet(first, replace(link(B), cost=10))
    first.begin(A, CLASS, now=1.0)
    assert wait(first, count=50, until=20) == (2, peer(2), "overflow")
    hint = first.pick(RouteQuery(CLASS), now=2.0).hint

    second, query, source = build(CHEAP, replace(EXPENSIVE, window_max=5)), RouteQuery(CLASS, trace=("r",)), Source("r")
    second.begin(A, CLASS, now=2.0)
    second.note_hint(CLASS, source, hint, now=2.0)
    assert pick_hop(second, RouteQuery(CLASS), now=2.0) is None
    assert second.pick(query, now=2.0) == Pick(B, Rule.OVERFLOW, RoutingHint(overflow=True))
    second.begin(B, CLASS, now=2.0, source=source)
    assert pick_hop(second, query, now=2.0) is None


def test_a_neighbour_cannot_send_overflow_to_a_backup():
    engine = build(CHEAP, with_terms(EXPENSIVE, cost=BACKUP_COST))
    engine.begin(A, CLASS, now=1.0)
    engine.note_hint(CLASS, Source("r"), RoutingHint(cost_max=1000), now=1.0)
    assert pick_hop(engine, RouteQuery(CLASS, trace=("r",)), now=1.0) is None


def test_a_steady_line_is_not_late_while_its_last_message_will_leave_in_time():
    backlog, waiting = TrackedBacklog(), 0
    for second in range(20):  # 22 come and 15 leave in each second
        waiting += 22
        backlog.note_length(waiting, allowed_s=12, now=second)
        assert not backlog.count_further_tiers(allowed_s=12, now=second)
        backlog.note_departed(count=15)
        waiting -= 15
    assert backlog.estimate_wait_s(allowed_s=12, now=20) == pytest.approx(10, abs=1)


def test_a_line_forgets_mail_that_was_removed():
    backlog = TrackedBacklog()
    backlog.note_length(count=5, allowed_s=10, now=0)
    backlog.note_length(count=1000, allowed_s=10, now=1)
    backlog.note_departed(count=2)
    backlog.note_length(count=3, allowed_s=10, now=2)
    assert backlog.estimate_wait_s(allowed_s=10, now=2) == pytest.approx(3.33, abs=0.01)


@pytest.mark.parametrize(
    ("shares", "cost", "sent"),
    [
        ((0, 0.05), 10, (190, 10)),
        ((0, 0.05), BACKUP_COST, (190, 10)),
        ((0.7, 0.3), 0, (140, 60)),
        ((0, 1), 10, (1, 199)),
    ],
)
def test_a_host_gets_its_share_whatever_its_tier(shares, cost, sent):
    engine = build(with_terms(CHEAP, share=shares[0]), with_terms(EXPENSIVE, cost=cost, share=shares[1]))
    counted = send(engine, count=200)
    assert (counted["a"], counted["b"]) == pytest.approx(sent, abs=1)
    shown = {item.hop: item.share for item in engine.dry_runs.decide(RouteQuery(CLASS), now=21.0).candidates}
    assert shown[B] == pytest.approx(shares[1])


def test_no_mail_waits_for_a_share_and_only_a_little_is_made_up_for():
    engine = build(CHEAP, with_terms(EXPENSIVE, share=0.5))
    engine.begin(B, CLASS, now=1.0)
    assert send(engine, count=200, per_s=1000) == {"a": 200}
    engine.link(B).inflight = 0
    assert send(engine, count=100) == {"a": 30, "b": 70}


def test_the_graph_and_the_ranking_prefer_the_cheaper_host():
    engine = build(CHEAP, EXPENSIVE, via="abc")
    meet(engine, replace(link(C), cost=20))
    graph = engine.graphs.get(CLASS, now=1.0)
    assert [graph.edges[edge]["weight"] for edge in graph.edges if edge[1].startswith("host:")] == [1, 11, 21]
    shown = [
        (item.hop, item.tier, item.share) for item in engine.dry_runs.decide(RouteQuery(CLASS), now=1.0).candidates
    ]
    assert shown == [(A, 1, 1), (B, 2, 0), (peer(2), 3, 0)]


@pytest.mark.parametrize(
    ("load", "down", "delivered"),
    [(5, (), [4.5, 0, 0.5]), (20, (), [10, 8, 2]), (50, (), [10, 10, 5]), (50, (A, B), [10])],
)
def test_a_forecast_follows_shares_and_tiers(load, down, delivered):
    arcs = [
        Arc("r", A, weight=1, capacity_mmps=10_000),
        Arc("r", B, weight=1, capacity_mmps=10_000, terms=Terms(cost=10)),
        Arc("r", C, weight=1, capacity_mmps=10_000, terms=Terms(cost=BACKUP_COST, share=0.1)),
    ]
    exits = forecast(arcs, {"r": load}, Hypothesis(exits_down=frozenset(down))).exits
    assert [item.delivered_mps for item in exits] == pytest.approx(delivered)


def build_competing_classes(*, via="a", **route):
    """Return a relay whose default route has `a` and `b`, and whose other route waits for `a`, which is free again."""
    exits = [ExitHop(hop, hop.name, window_max=1) for hop in (A, B)]
    engine = build(*exits, via="ab", rules=[RouteRule("one", ("one.test",), tuple(via), **route)])
    for hop in A, B:
        engine.begin(hop, "one", now=1.0)
    assert wait(engine, count=100, until=1, class_id="one") is None
    engine.link(A).inflight = 0
    return engine


def test_a_route_with_a_choice_leaves_an_exit_to_one_without():
    engine = build_competing_classes()
    engine.backlogs.set_own(CLASS, count=100)
    assert engine.pick(RouteQuery(CLASS), now=1.0) == NoHop(Obstacle.NO_SLOT)
    assert "left to another route" in engine.dry_runs.decide(RouteQuery(CLASS), now=1.0).candidates[0].reason
    assert pick_hop(engine, RouteQuery("one"), now=1.0) == A
    assert pick_hop(engine, RouteQuery(CLASS), now=3.5) == A, "the other route has stopped asking"


@pytest.mark.parametrize("query", [RouteQuery(CLASS, urgent=True), RouteQuery(CLASS, avoid=(B,))])
def test_urgent_mail_and_mail_without_another_exit_do_not_give_way(query):
    assert pick_hop(build_competing_classes(), query, now=1.0) == A


@pytest.mark.parametrize("route", [{"via": "ab"}, {"priority": Priority.LOW}])
def test_no_route_gives_way_to_one_with_the_same_exits_or_a_lower_priority(route):
    assert pick_hop(build_competing_classes(**route), RouteQuery(CLASS), now=1.0) == A


def test_a_few_messages_do_not_wait_long_for_the_sake_of_a_large_backlog():
    assert wait(build_competing_classes(), count=1, until=2) is None
    assert wait(build_competing_classes(), count=1, until=5) == (2.5, A, "planned share")
    assert wait(build_competing_classes(), count=50, until=2) is None


def test_a_transfer_for_a_share_also_says_that_the_line_is_late():
    engine = build(CHEAP, via="ab")
    meet(engine, replace(link(B), cost=10, share_ppm=500_000))
    engine.begin(A, CLASS, now=1.0, hint=NO_HINT)
    hint = RoutingHint(cost_max=99, owed_to=B.id)
    assert engine.pick(RouteQuery(CLASS, urgent=True), now=1.0) == Pick(peer(2), Rule.PROMISED, hint)


@pytest.mark.parametrize(("urgent", "count"), [(False, 0), (True, 1)])
def test_mail_claims_no_part_of_the_limit_of_a_host_that_it_may_not_use(urgent, count):
    engine = build(CHEAP, replace(EXPENSIVE, messages_per_minute=1))
    engine.begin(A, CLASS, now=1.0)
    assert pick_hop(engine, RouteQuery(CLASS, urgent=urgent), now=1.0) is None
    assert engine.link(B).limiter.count_waiting(now=1.0) == count


@pytest.mark.parametrize(("backlog_age_ms", "hop"), [(300, A), (900, None)])
def test_a_route_gives_way_to_a_line_at_another_relay_that_has_lasted(backlog_age_ms, hop):
    engine = build_competing_classes()
    load = Load(classes=(ClassLoad("one", backlog_count=5, oldest_s=0, line_ms=backlog_age_ms),))
    engine.apply(Snapshot("s", (record(1), replace(record(2), load=load))), now=4.0)
    engine.link(B).watch.progress_at = 4.0
    assert pick_hop(engine, RouteQuery(CLASS), now=4.0) == hop


def test_the_last_slot_stays_free_for_a_competing_class_with_steady_mail():
    exits = ExitHop(A, "a", window_max=4), ExitHop(B, "b", window_max=1)
    engine = build(*exits, rules=[RouteRule("one", ("one.test",), ("a",))])
    engine.link(A).window.starting = False
    engine.backlogs.track_traffic("one").delivered.add(count=3, now=1.0)
    while (hop := pick_hop(engine, RouteQuery(CLASS), now=1.0)) is not None:
        engine.begin(hop, CLASS, now=1.0)
    assert engine.link(A).inflight == 3
    assert pick_hop(engine, RouteQuery("one"), now=1.0) == A
