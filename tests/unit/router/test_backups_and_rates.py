"""Backups carry nothing while others take mail; what a host takes in a minute is shared by all relays."""

import pytest

from gossip.linkstate import Snapshot
from router.decision import ExitHop, Hop, Pick, RouteQuery
from router.policy import RouteRule
from router.settings import BACKUP_COST
from router.terms import Terms
from router.waiting import NoHop, Obstacle
from tests.support.simulation.example_meshes import (
    CLASS,
    build,
    build_engine,
    fail,
    host,
    link,
    pick_hop,
    record,
    succeed,
)


def test_a_backup_carries_nothing_in_a_burst_and_everything_when_the_others_are_down() -> None:
    engine = build(ExitHop(host("a"), "a"), ExitHop(host("b"), "b", terms=Terms(cost=BACKUP_COST)))
    for name in "ab":
        succeed(engine, host(name))
    while isinstance(chosen := engine.pick(RouteQuery(CLASS), now=1.0), Pick):
        assert chosen.hop == host("a")
        engine.begin(host("a"), CLASS, now=1.0)
    assert chosen == NoHop(Obstacle.NO_SLOT)
    for _ in range(5):
        fail(engine, host("a"), now=2.0)
    assert pick_hop(engine, RouteQuery(CLASS), now=2.1) == host("b")


def test_an_idle_backup_has_no_share_and_is_no_part_of_the_bound() -> None:
    engine = build(ExitHop(host("a"), "a"), ExitHop(host("b"), "b", terms=Terms(cost=BACKUP_COST)))
    for name in "ab":
        succeed(engine, host(name))
    shares = {item.hop: item.share for item in engine.dry_runs.decide(RouteQuery(CLASS), now=1.0).candidates}
    assert shares == {host("a"): 1.0, host("b"): 0.0}
    assert engine.dry_runs.explain(RouteQuery(CLASS), now=1.0)().paths == ("r1 -> host:a", "r1 -> host:b")
    bound = engine.dry_runs.explain(RouteQuery(CLASS), now=1.0)().bound_mps
    fail(engine, host("a"), now=2.0)
    assert {item.hop: item.share for item in engine.dry_runs.decide(RouteQuery(CLASS), now=2.0).candidates}[
        host("b")
    ] == 1.0
    bound_after = engine.dry_runs.explain(RouteQuery(CLASS), now=2.0)().bound_mps
    assert bound_after == pytest.approx(bound, rel=0.1), "of one host, not of two"


def test_mail_beyond_the_rate_says_so_although_a_backup_is_idle() -> None:
    engine = build(
        ExitHop(host("a"), "a", messages_per_minute=1), ExitHop(host("b"), "b", terms=Terms(cost=BACKUP_COST))
    )
    for name in "ab":
        succeed(engine, host(name))
    assert engine.pick(RouteQuery(CLASS), now=1.0) == NoHop(Obstacle.OVER_RATE)


def test_a_message_that_the_others_refused_may_use_the_backup() -> None:
    engine = build(ExitHop(host("a"), "a"), ExitHop(host("b"), "b", terms=Terms(cost=BACKUP_COST)))
    for name in "ab":
        succeed(engine, host(name))
    assert pick_hop(engine, RouteQuery(CLASS, avoid=(host("a"),)), now=1.0) == host("b")


def test_no_minute_has_more_messages_than_the_host_takes() -> None:
    engine, sent, now = build(ExitHop(host("a"), "a", messages_per_minute=10)), list[float](), 0.0
    while now < 300:
        now += 0.25
        answer = engine.pick(RouteQuery(CLASS), now)
        if answer == NoHop(Obstacle.OVER_RATE):
            continue
        succeed(engine, answer.hop, now)
        sent.append(now)
    assert max(sum(at <= other < at + 60 for other in sent) for at in sent) == 10
    assert len(sent) >= 0.95 * 50


def test_relays_that_use_a_host_divide_what_it_takes() -> None:
    engine = build(ExitHop(host("a"), "a", messages_per_minute=10))
    users = [record(number, [link(host("a"))]) for number in (1, 2, 3)]
    engine.apply(Snapshot("s", (*users, record(4))), now=0.0)
    (measured,) = (measured for measured in engine.measured_links() if measured.is_exit)
    assert measured.limiter is not None
    assert measured.limiter.paces[0].part == 4
    engine = build(ExitHop(host("a"), "a", window_max=10, shared_window=True))
    engine.apply(Snapshot("s", (*users, record(4))), now=0.0)
    (measured,) = (measured for measured in engine.measured_links() if measured.is_exit)
    assert measured.window.size_max == 4
    engine.apply(Snapshot("t", (record(1),)), now=1.0)
    assert measured.window.size_max == 10


def test_a_domain_with_limits_is_advertised_among_hundreds_and_loses_them_with_its_section() -> None:
    hop, rules = Hop.parse("mx:slow.test"), [RouteRule(CLASS, ("*",), ("mx",))]
    engine = build_engine(1, hosts=(), direct=True)
    engine.reconfigure(rules, [ExitHop(hop, hop.name, messages_per_minute=1)], now=0.0)
    succeed(engine, hop)
    for number in range(300):
        other = pick_hop(engine, RouteQuery(f"mx:d{number}.test"), now=2.0)
        succeed(engine, other, now=2.0)
    assert hop.id in {item.hop for item in engine.links(now=3.0)}
    assert engine.pick(RouteQuery(hop.id), now=3.0) == NoHop(Obstacle.OVER_RATE)
    engine.reconfigure(rules, exits=[], now=4.0)
    assert pick_hop(engine, RouteQuery(hop.id), now=4.0) == hop
