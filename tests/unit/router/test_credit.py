"""How much a relay takes from a neighbour, and how much it sends to its neighbours and exits."""

from dataclasses import replace

import pytest

from gossip.linkstate import ClassLoad, Load, Snapshot
from router.choice.load.traffic import Rate
from router.decision import AttemptOutcome, CandidateVerdict, Credit, ExitHop, OutcomeKind, RouteQuery, Source
from router.policy import RouteRule
from tests.support.simulation.example_meshes import (
    CLASS,
    host,
    link,
    node_id,
    peer,
    pick_hop,
    receive_credit,
    record,
    with_peers,
)

MAIL, FROM_2 = RouteQuery(CLASS), RouteQuery(CLASS, trace=(node_id(2),))


def build_sender(hosts=(), load=None):
    other = replace(record(2, [link(host("b"), capacity_mmps=3000)]), load=load or Load())
    engine = with_peers(other, hosts=hosts, via=("a", "b"))
    engine.adjacency.get(peer(2)).window.size = 50
    return engine


def send_all(engine, now: float, query: RouteQuery = MAIL) -> list:
    hops = []
    while len(hops) < 100 and (hop := pick_hop(engine, query, now)) is not None:
        engine.begin(hop, CLASS, now, source=Source(node_id="", urgent=query.urgent))
        hops.append(hop)
    return hops


def deliver(engine, name: str, latency_s: float, until: float) -> None:
    """Let a host accept one message after the other."""
    for step in range(int(until / latency_s)):
        began = step * latency_s
        engine.begin(host(name), CLASS, now=began, source=Source(node_id(2), urgent=False))
        engine.record(AttemptOutcome(host(name), OutcomeKind.ACCEPTED, began, latency_s), CLASS, now=began + latency_s)


def test_a_sender_keeps_no_more_in_flight_than_its_credit() -> None:
    engine = build_sender()
    receive_credit(engine, peer(2), Credit(backlog=3, count=7), now=0)
    assert len(send_all(engine, now=0)) == 7
    decision = engine.dry_runs.decide(MAIL, now=0)
    assert (decision.rule, decision.awaited) == ("hold: no room", (host("b"),))
    assert decision.candidates[0].verdict is CandidateVerdict.NO_ROOM


def test_after_the_pause_one_message_asks_again_without_any_gossip() -> None:
    engine = build_sender()
    receive_credit(engine, peer(2), Credit(backlog=9, count=0, pause_s=0.4), now=0)
    assert (send_all(engine, now=0.3), engine.next_timer(now=0.3)) == ([], pytest.approx(0.4, abs=0.11))
    assert engine.on_timer(now=0.4).slots_freed
    assert send_all(engine, now=0.4) == [peer(2)]


def test_urgent_mail_has_credit_of_its_own() -> None:
    engine, urgent = build_sender(), RouteQuery(CLASS, urgent=True)
    receive_credit(engine, peer(2), Credit(backlog=900, count=0, pause_s=5.0), now=0)
    assert (send_all(engine, now=1), send_all(engine, now=1, query=urgent)) == ([], [peer(2)] * 2)


@pytest.mark.parametrize(
    ("delivered_mps", "forwarded_mps", "its_exit_mmps", "its_onward_mmps", "is_used"),
    [
        pytest.param(10, 0, 10_000, 0, False, id="equal exits"),
        pytest.param(10, 0, 30_000, 0, True, id="it has a quicker exit"),
        pytest.param(10, 20, 30_000, 0, True, id="its quicker exit is in use"),
        pytest.param(10, 0, 0, 30_000, True, id="it leads to a quicker exit"),
        pytest.param(10, 20, 10_000, 20_000, False, id="both only pass mail around"),
        pytest.param(0.3, 0, 1_000, 0, False, id="both send single messages"),
        pytest.param(0, 1, 1_000, 0, True, id="no exit works here"),
    ],
)
def test_a_relay_with_a_backlog_gets_mail_only_from_one_that_is_far_slower(
    delivered_mps: float, forwarded_mps: float, its_exit_mmps: int, its_onward_mmps: int, is_used: bool
) -> None:
    backlog = ClassLoad(CLASS, 900, oldest_s=0, exit_mmps=its_exit_mmps, onward_mmps=its_onward_mmps, waiting_count=890)
    engine = build_sender(hosts=("a",), load=Load(classes=(backlog,)))
    traffic = engine.backlogs.track_traffic(CLASS)
    traffic.delivered = Rate(delivered_mps, updated_at=5)
    traffic.forwarded = Rate(forwarded_mps, updated_at=5)
    engine.backlogs.set_own(CLASS, count=900)
    assert (peer(2) in send_all(engine, now=5)) is is_used


@pytest.mark.parametrize(("per_minute", "hop"), [(30, None), (2, peer(2))])
def test_mail_waits_for_a_near_turn_at_a_low_rate_instead_of_joining_a_backlog(per_minute, hop) -> None:
    backlog = ClassLoad(CLASS, 30, oldest_s=0, exit_mmps=300, waiting_count=30)
    engine = build_sender(hosts=("a",), load=Load(classes=(backlog,)))
    rules = [RouteRule(CLASS, ("*",), ("a", "b"))]
    engine.reconfigure(rules, [ExitHop(host("a"), "a", messages_per_minute=per_minute)], now=0)
    engine.begin(host("a"), CLASS, now=60)
    assert pick_hop(engine, MAIL, now=60.5) == hop


@pytest.mark.parametrize(("refusing", "advertised"), [("a", 0), ("b", 30)])
def test_refused_mail_counts_as_a_backlog_unless_it_leaves_an_own_exit_unused(refusing, advertised) -> None:
    engine = build_sender(hosts=("a",))
    engine.backlogs.set_own(CLASS, count=30)
    query = RouteQuery(CLASS, refused_by=(host(refusing),))
    sent = send_all(engine, now=1, query=query)
    engine.backlogs.set_own(CLASS, count=30 + len(sent))
    assert engine.load(now=1).classes[0].waiting_count == advertised


def test_a_few_messages_wait_for_a_quick_exit_instead_of_making_a_transfer() -> None:
    engine = build_sender(hosts=("a",))
    deliver(engine, "a", latency_s=0.01, until=2)
    engine.backlogs.set_own(CLASS, count=5)
    assert set(send_all(engine, now=2)) == {host("a")}
    engine.backlogs.set_own(CLASS, count=500)
    assert set(send_all(engine, now=2)) == {peer(2)}


def test_a_relay_takes_what_it_passes_on_in_a_second_from_each_neighbour() -> None:
    engine = with_peers(record(2), record(3))
    deliver(engine, "a", latency_s=0.05, until=10)
    assert engine.grant_credit(FROM_2, waiting=0, now=10).count == pytest.approx(21, abs=1)
    none = engine.grant_credit(FROM_2, waiting=30, now=10)
    assert (none.count, none.pause_s) == (0, pytest.approx(0.5, abs=0.1))
    engine.backlogs.set_own(CLASS, count=5000)
    assert engine.grant_credit(RouteQuery(CLASS, trace=(node_id(3),)), waiting=0, now=10).count == 1


def test_a_neighbour_that_has_sent_little_pauses_only_until_the_exit_is_through_with_its_mail() -> None:
    engine = with_peers(record(2))
    deliver(engine, "a", latency_s=0.25, until=10)
    engine.backlogs.set_own(CLASS, count=3)
    assert engine.grant_credit(FROM_2, waiting=3, now=30).pause_s == pytest.approx(0.6, abs=0.05)
    engine.backlogs.set_own(CLASS, count=900)
    assert engine.grant_credit(FROM_2, waiting=3, now=30).pause_s == 5


@pytest.mark.parametrize(("backlog", "most"), [(5000, 2), (30, 1)])
def test_a_slow_exit_gets_what_it_can_finish_while_the_cluster_has_mail(backlog: int, most: int) -> None:
    engine = build_sender(hosts=("a",))
    deliver(engine, "a", latency_s=1.5, until=20)
    engine.adjacency.get(host("a")).window.size = 20
    others = replace(record(2), load=Load(classes=(ClassLoad(CLASS, backlog, oldest_s=0, exit_mmps=20_000),)))
    engine.apply(Snapshot("s", (record(1), others)), now=20)
    assert send_all(engine, now=20) == [host("a")] * most


def test_a_host_that_always_takes_long_is_not_left_with_one_connection() -> None:
    engine = build_sender(hosts=("a",))
    deliver(engine, "a", latency_s=8.0, until=80)
    engine.backlogs.set_own(CLASS, count=5000)
    assert send_all(engine, now=80).count(host("a")) > 1


@pytest.mark.parametrize(("latency_s", "most"), [(0.125, 10), (1, 2), (4, 2)])
def test_an_exit_gets_what_it_finishes_in_a_second_or_in_two_replies(latency_s: float, most: int) -> None:
    """The speed of a host with one message at a time is estimated a fifth too high."""
    engine = build_sender(hosts=("a",))
    deliver(engine, "a", latency_s, until=20)
    engine.adjacency.get(host("a")).window.size = 50
    engine.backlogs.set_own(CLASS, count=900)
    assert send_all(engine, now=20).count(host("a")) == most


@pytest.mark.parametrize(("transit", "backlog"), [(True, 530), (False, 30)])
def test_the_backlog_of_other_relays_counts_only_if_mail_may_go_to_them(transit: bool, backlog: int) -> None:
    of_peer = ClassLoad(CLASS, backlog_count=500, oldest_s=0, exit_mmps=20_000)
    engine = build_sender(hosts=("a",), load=Load(classes=(of_peer,)))
    wanted = engine.views.get_class(CLASS)
    engine.views.classes[CLASS] = replace(wanted, policy=replace(wanted.policy, transit=transit))
    engine.views.invalidate()
    engine.backlogs.set_own(CLASS, count=30)
    decision = engine.dry_runs.decide(MAIL, now=0)
    assert (decision.cluster_backlog, decision.cluster_mps) == (backlog, 20 * transit)


def test_only_mail_that_would_not_leave_within_a_second_asks_for_a_part_of_a_limit() -> None:
    engine = build_sender(hosts=("a",))
    deliver(engine, "a", latency_s=0.125, until=20)
    engine.backlogs.set_own(CLASS, count=3)
    assert engine.backlogs.count_excess(CLASS, now=20) <= 0
    assert engine.backlogs.count_excess(CLASS, now=60) == 3
