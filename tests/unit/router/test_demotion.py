"""Which of three hosts of rising cost takes a message, by what is known about the arrival of their mail."""

import random

import pytest

from router.decision import ExitHop, RouteQuery
from router.engine import RoutingEngine
from router.health.deliverability import CanaryResult, Punctuality
from router.policy import RouteRule, RouteTable
from router.settings import RouterSettings
from router.terms import Terms
from tests.support.simulation.example_meshes import host, link, node_id, peer, record, with_peers

NOW = 100.0


def build(states, **settings):
    hops = dict(zip(map(host, "abc"), states.split(), strict=True))
    engine = RoutingEngine(
        node_id=node_id(1),
        node_name="one",
        table=RouteTable([RouteRule("default", ("*",), ("a", "b", "c"))]),
        exits=[ExitHop(hop, hop.name, terms=Terms(cost=10 * place)) for place, hop in enumerate(hops)],
        settings=RouterSettings(**settings),
        rng=random.Random(1),
        now=0.0,
    )
    engine.set_canary_results(
        [CanaryResult(hop, Punctuality(it)) for hop, it in hops.items() if it in set(Punctuality)], NOW
    )
    engine.set_blocklisted([hop for hop, state in hops.items() if state == "listed"], NOW)
    return engine


@pytest.mark.parametrize(
    ("states", "taker"),
    [
        ("late punctual punctual", "b"),
        ("late late punctual", "c"),
        ("late late late", "a"),
        ("late doubtful punctual", "c"),
        ("late doubtful untested", "a"),
        ("late listed listed", "a"),
        ("doubtful punctual punctual", "a"),
        ("listed untested untested", "b"),
        ("listed listed late", "c"),
        ("listed doubtful listed", "a"),
    ],
)
def test_a_host_gives_way_only_to_a_better_one(states, taker):
    assert build(states).pick(RouteQuery("default"), NOW).hop.name == taker


@pytest.mark.parametrize("state", ["late", "listed"])
def test_an_operator_can_forbid_the_expense(state):
    engine = build(f"{state} punctual punctual", harm_outweighs_cost=False)
    assert engine.pick(RouteQuery("default"), NOW).hop.name == "a"


@pytest.mark.parametrize("named", [(), (host("a"), host("b"))], ids=["route", "table"])
@pytest.mark.parametrize(("state", "wait_s"), [("late", 10), ("listed", 300)])
def test_a_message_waits_for_the_busy_better_host_only_for_a_while(state, wait_s, named):
    engine = build(f"{state} punctual {state}")
    engine.begin(host("b"), "default", NOW, count=100)
    queries = [RouteQuery("default", age_s=age_s, named=named) for age_s in (wait_s - 1, wait_s)]
    assert [engine.dry_runs.decide(query, NOW).chosen for query in queries] == [None, host("a")]


def test_mail_that_a_peer_has_given_up_waiting_with_is_not_sent_back():
    engine = with_peers(record(2, [link(host("b")), link(peer(1))]), via=("a", "b"))
    engine.set_canary_results(
        [CanaryResult(host("a"), Punctuality.LATE), CanaryResult(host("b"), Punctuality.PUNCTUAL)], 1.0
    )
    assert engine.dry_runs.decide(RouteQuery("default"), 1.0).chosen == peer(2)
    assert engine.dry_runs.decide(RouteQuery("default", trace=(node_id(2),), age_s=11), 1.0).chosen == host("a")
