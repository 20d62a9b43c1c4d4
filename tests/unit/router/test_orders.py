"""What the operator orders: drains of hops and of the relay itself, pins of classes."""

import random
from collections.abc import Sequence
from dataclasses import replace

import pytest

from gossip.linkstate import LinkStatus, NodeInfo, Snapshot
from router.decision import (
    AttemptOutcome,
    CandidateVerdict,
    Credit,
    ExitHop,
    Hop,
    HopState,
    OutcomeKind,
    Pin,
    RouteQuery,
)
from router.engine import RoutingEngine
from router.explain.reports import Candidate, Decision
from router.explain.whatif import Hypothesis
from router.policy import RoutePolicy, RouteRule
from router.waiting import NoHop
from tests.long_form import FULL
from tests.support.simulation.example_meshes import (
    CLASS,
    build_engine,
    fail,
    host,
    link,
    node_id,
    peer,
    receive_credit,
    record,
    succeed,
    with_peers,
)
from tests.unit.router.loops import DivergentMesh, Tally


def ask(engine: RoutingEngine, now: float = 0.0, **query: object) -> Decision:
    return engine.dry_runs.decide(replace(RouteQuery(CLASS), **query), now)  # type: ignore[arg-type]


def seen(decision: Decision, hop: Hop) -> Candidate:
    return next(item for item in decision.candidates if item.hop == hop)


def draining(peers: Sequence[int] = ()) -> RoutingEngine:
    """Return relay 1 while it drains. Its peers reach the exit that it has itself."""
    engine = with_peers(*(record(number, [link(host("a"))]) for number in peers))
    engine.orders.draining = True
    return engine


# -- a hop is drained --------------------------------------------------------------------------------------------------


def test_a_drained_hop_gets_no_new_mail_and_the_drain_is_advertised() -> None:
    engine = build_engine(1, hosts=("a", "b"))
    succeed(engine, host("a"))
    changes = engine.orders.drain_hop(host("a"), "ordered by root", now=1.0)
    assert [(move.before, move.after) for move in changes.transitions] == [(HopState.UP, HopState.DRAINING)]
    assert changes.links_changed
    assert engine.links(now=1.0)[0].status is LinkStatus.DRAINING
    decision = ask(engine, now=1.0)
    assert decision.chosen == host("b")
    assert seen(decision, host("a")).verdict is CandidateVerdict.DRAINING
    assert seen(decision, host("a")).reason == "it is being drained: ordered by root"


@pytest.mark.parametrize("kind", [OutcomeKind.ACCEPTED, OutcomeKind.TIMEOUT, OutcomeKind.CONNECT_FAILED])
def test_however_an_attempt_from_before_ends_the_drain_stays(kind: OutcomeKind) -> None:
    engine = build_engine(1)
    engine.begin(host("a"), CLASS, now=0.0)
    engine.orders.drain_hop(host("a"), reason="", now=1.0)
    engine.record(AttemptOutcome(host("a"), kind, began=0.0, latency_s=0.1), CLASS, now=2.0)
    engine.on_timer(now=100.0)
    assert engine.probes_due(now=100.0) == ()
    assert engine.adjacency.state_of(host("a")) is HopState.DRAINING


def test_after_the_drain_a_probe_finds_out_whether_the_hop_is_well() -> None:
    engine = build_engine(1)
    succeed(engine, host("a"))
    engine.orders.drain_hop(host("a"), reason="", now=1.0)
    engine.orders.undrain_hop(host("a"), "ordered by root", now=600.0)
    assert engine.adjacency.state_of(host("a")) is HopState.HALF_OPEN
    assert engine.probes_due(now=600.1) == (host("a"),)
    for _ in range(3):
        engine.record(
            AttemptOutcome(host("a"), OutcomeKind.ACCEPTED, began=600.1, latency_s=0.01, probe=True),
            class_id="",
            now=600.1,
        )
    assert engine.adjacency.state_of(host("a")) is HopState.UP
    assert seen(ask(engine, now=600.2), host("a")).availability > 0.99


@pytest.mark.parametrize("order", ["drain_hop", "undrain_hop"])
def test_a_repeated_order_or_one_for_an_unknown_hop_changes_nothing(order: str) -> None:
    engine = build_engine(1)
    engine.orders.drain_hop(host("a"), reason="", now=0.0)
    if order == "undrain_hop":
        engine.orders.undrain_hop(host("a"), reason="", now=0.0)
    assert not getattr(engine.orders, order)(host("a"), reason="", now=1.0)
    assert not getattr(engine.orders, order)(host("nobody"), reason="", now=1.0)


# -- this relay drains -------------------------------------------------------------------------------------------------


def test_a_relay_that_drains_uses_exits_first_and_then_any_peer_that_reaches_one() -> None:
    engine = draining(peers=[2])
    receive_credit(engine, peer(2), Credit(backlog=5000, count=0, pause_s=5.0, wait_s=50.0), now=0.0)
    assert ask(engine).rule == "planned share"
    for _ in range(2):
        engine.begin(host("a"), CLASS, now=0.0)
    decision = ask(engine)
    assert (decision.chosen, decision.rule) == (peer(2), "shortest path with room")
    engine.orders.draining = False
    assert ask(engine).rule == "hold: no slot"


def test_of_two_peers_it_takes_the_one_with_less_to_do() -> None:
    engine = draining(peers=[2, 3])
    receive_credit(engine, peer(2), Credit(backlog=5000, count=0, pause_s=5.0, wait_s=50.0), now=0.0)
    receive_credit(engine, peer(3), Credit(backlog=4000, count=0, pause_s=5.0, wait_s=40.0), now=0.0)
    assert ask(engine, avoid=(host("a"),)).chosen == peer(3)


def test_mail_that_is_not_due_goes_to_peers_only() -> None:
    engine = draining(peers=[2])
    decision = ask(engine, peers_only=True)
    assert (decision.chosen, seen(decision, host("a")).verdict) == (peer(2), CandidateVerdict.NOT_DUE)
    assert ask(draining(), peers_only=True).rule == "hold: no path"


def test_mail_that_is_not_due_may_go_back_to_the_relay_that_sent_it() -> None:
    engine = draining(peers=[2])
    assert ask(engine, peers_only=True, trace=(node_id(2),)).rule == "step back"
    assert ask(engine, trace=(node_id(2),)).chosen == host("a")
    assert ask(engine, peers_only=True, trace=(node_id(2),), avoid=(peer(2),)).rule == "hold: backing off"


def test_mail_goes_back_only_if_it_has_visited_every_peer() -> None:
    engine = draining(peers=[2, 3])
    trace = (node_id(3), node_id(2))
    assert ask(engine, peers_only=True, trace=trace).chosen == peer(2)
    assert ask(engine, peers_only=True, trace=(node_id(3), node_id(2)), avoid=(peer(2),)).rule == "step back"
    assert ask(engine, peers_only=True, trace=(node_id(2),)).chosen == peer(3)


def test_a_peer_that_drains_itself_gets_nothing() -> None:
    engine = draining()
    leaving = replace(record(2, [link(host("a"))]), info=NodeInfo("r2", "g", "m", draining=True))
    engine.apply(Snapshot("view", (record(1), leaving)), now=0.0)
    assert ask(engine, peers_only=True).rule == "hold: no path"


def test_a_draining_relay_advertises_no_headroom() -> None:
    engine = draining(peers=[2])
    assert engine.load(now=0.0).headroom_permille == 0


# -- pins --------------------------------------------------------------------------------------------------------------


def test_all_mail_of_a_pinned_class_goes_by_one_hop_and_the_others_say_why_not() -> None:
    engine = with_peers(record(2, [link(host("a"))]), hosts=("a", "b"))
    assert engine.orders.pin(CLASS, host("b"), until=3600.0, now=0.0).routes_changed
    for _ in range(2):
        decision = ask(engine)
        assert (decision.chosen, decision.rule) == (host("b"), "pinned")
        engine.begin(host("b"), CLASS, now=0.0)
    decision = ask(engine)
    assert (decision.chosen, decision.rule) == (None, "hold: pinned, no slot")
    for hop in (host("a"), peer(2)):
        assert seen(decision, hop).verdict is CandidateVerdict.PINNED_ELSEWHERE
        assert seen(decision, hop).reason == "the route is pinned to host:b for 3600 s more"


def test_a_class_may_be_pinned_to_a_peer() -> None:
    engine = with_peers(record(2, [link(host("a"))]))
    engine.orders.pin(CLASS, peer(2), until=10.0, now=0.0)
    assert ask(engine).chosen == peer(2)
    assert ask(engine, peers_only=True).chosen == peer(2)


def test_pinned_mail_waits_while_its_hop_is_down() -> None:
    engine = build_engine(1, hosts=("a", "b"))
    engine.orders.pin(CLASS, host("a"), until=100.0, now=0.0)
    fail(engine, host("a"), now=0.0)
    assert ask(engine).rule == "hold: pinned, its hop takes nothing"
    engine.orders.drain_hop(host("a"), reason="", now=0.0)
    assert ask(engine).rule == "hold: pinned, its hop takes nothing"
    assert ask(engine, now=100.0).chosen == host("b")


@pytest.mark.parametrize(
    ("query", "rule"),
    [
        ({"avoid": (host("a"),)}, "hold: pinned, backing off"),
        ({"peers_only": True}, "hold: pinned to an exit, not due"),
        ({"in_doubt_hop": peer(2)}, "in doubt: the same hop first"),
        ({"trace": (node_id(2),)}, "pinned"),
    ],
)
def test_a_pin_bends_no_other_rule(query: dict[str, object], rule: str) -> None:
    engine = with_peers(record(2, [link(host("a"))]))
    engine.orders.pin(CLASS, host("a"), until=10.0, now=0.0)
    assert ask(engine, **query).rule == rule


def test_a_pin_leads_no_message_back_to_where_it_was() -> None:
    engine = with_peers(record(2, [link(host("a"))]))
    engine.orders.pin(CLASS, peer(2), until=10.0, now=0.0)
    assert ask(engine, trace=(node_id(2),)).rule == "hold: pinned, it leads back"


def test_a_pin_ends_by_itself_and_held_mail_is_asked_for_again() -> None:
    engine = build_engine(1, hosts=("a", "b"))
    engine.on_timer(now=0.0)
    engine.orders.pin(CLASS, host("a"), until=50.0, now=0.0)
    assert engine.next_timer(now=0.0) == 50.0
    assert not engine.on_timer(now=49.0)
    over = engine.on_timer(now=50.0)
    assert (over.routes_changed, over.woken) == (True, (CLASS,))
    assert engine.views.pins == {}


def test_a_pin_that_is_taken_back_is_over_at_once() -> None:
    engine = build_engine(1, hosts=("a", "b"))
    engine.orders.pin(CLASS, host("b"), until=50.0, now=0.0)
    taken_back = engine.orders.unpin(CLASS, now=1.0)
    assert (taken_back.routes_changed, taken_back.woken) == (True, (CLASS,))
    assert not engine.orders.unpin(CLASS, now=1.0)
    assert ask(engine, now=1.0).chosen == host("a")


def test_forecasts_bounds_and_paths_respect_a_pin() -> None:
    engine = build_engine(1, hosts=("a", "b"))
    engine.orders.pin(CLASS, host("b"), until=50.0, now=0.0)
    assert engine.dry_runs.explain(RouteQuery(CLASS), now=0.0)().paths == ("r1 -> host:b",)
    (answer,) = engine.explanations.what_if(Hypothesis(), now=0.0, load_mps=5)()
    assert [item.hop for item in answer.now.exits] == [host("b")]
    (answer,) = engine.explanations.what_if(Hypothesis(exits_down=frozenset({host("b")})), now=0.0, load_mps=5)()
    assert answer.then.stranded == (node_id(1),)


def test_a_relay_that_drains_gets_no_load_in_what_if() -> None:
    engine = draining(peers=[2])
    (answer,) = engine.explanations.what_if(Hypothesis(relays_down=frozenset({node_id(2)})), now=0.0, load_mps=5)()
    assert (answer.now.delivered_mps, answer.then.offered_mps, answer.then.delivered_mps) == (5, 5, 0)


def test_a_pin_that_makes_no_sense_is_named() -> None:
    engine = with_peers(record(2, [link(host("a"))]), hosts=("a", "b"), via=("a",))
    assert engine.dry_runs.find_pin_fault(CLASS, host("a"), now=0.0) == ""
    assert engine.dry_runs.find_pin_fault(CLASS, peer(2), now=0.0) == ""
    assert (
        engine.dry_runs.find_pin_fault("nope", host("a"), now=0.0)
        == "there is no route 'nope' here; there are: default"
    )
    expected = "host:b is no smart host of the route default here; there are: host:a"
    assert engine.dry_runs.find_pin_fault(CLASS, host("b"), now=0.0) == expected
    assert engine.dry_runs.find_pin_fault(CLASS, peer(3), now=0.0) == f"there is no link to peer:{node_id(3)} here"


def test_a_pin_may_not_break_the_policy_of_the_route() -> None:
    engine = build_engine(1)
    rule = RouteRule(CLASS, ("*",), ("a",), RoutePolicy(forbid_tags=("us",), transit=False))
    engine.reconfigure([rule], [ExitHop(host("a"), "a")], now=0.0)
    engine.apply(Snapshot("view", (record(1), record(2, [link(host("a"))]))), now=0.0)
    expected = f"the route's policy keeps default from {peer(2).id}: transit no: it is another node"
    assert engine.dry_runs.find_pin_fault(CLASS, peer(2), now=0.0) == expected


# -- explained ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_terms_of_decisions_under_orders_lead_to_the_same_choice() -> None:
    decisions: list[Decision] = []
    handing_over: set[bool] = set()
    for seed in range(60 if FULL else 30):
        mesh = DivergentMesh(random.Random(seed), decisions.append)
        for relay, engine in enumerate(mesh.engines):
            engine.orders.draining = mesh.rng.random() < 0.4
            for name in mesh.attached[relay]:
                if mesh.rng.random() < 0.3:
                    engine.orders.drain_hop(host(name), reason="", now=mesh.now)
            if mesh.rng.random() < 0.3:
                hop = mesh.rng.choice(
                    [item.hop for item in engine.dry_runs.decide(RouteQuery(CLASS), mesh.now).candidates]
                )
                engine.orders.pin(CLASS, hop, until=mesh.now + mesh.rng.choice((0.0, 2.0, 100.0)), now=mesh.now)
            for row in engine.dry_runs.decide(RouteQuery(CLASS), mesh.now).candidates:
                for _ in range(mesh.rng.choice((0, 0, 1, 2, 3))):
                    engine.begin(row.hop, CLASS, mesh.now)
            trace = tuple(node_id(n + 1) for n in range(mesh.count) if mesh.rng.random() < 0.3 and n != relay)
            queries = [RouteQuery(CLASS, trace, peers_only=early) for early in (True, False)]
            decisions += [engine.dry_runs.decide(query, mesh.now) for query in queries]
            handing_over |= {engine.orders.draining for it in decisions[-2:] if it.rule == "shortest path with room"}
        for _ in range(2):
            mesh.walk(Tally())
    assert len(decisions) > 500
    assert all(it.chosen == it.pin.hop for it in decisions if it.rule == "pinned")
    rules = {decision.rule for decision in decisions}
    assert {"pinned", "hold: pinned, its hop takes nothing", "hold: pinned, no slot", "step back"} <= rules, rules
    assert handing_over == {True, False}


def test_a_pin_is_a_value_of_the_decision() -> None:
    engine = build_engine(1)
    engine.orders.pin(CLASS, host("a"), until=5.0, now=0.0)
    assert ask(engine, now=4.9).pin == Pin(host("a"), until=5.0)
    assert ask(engine, now=5.0).pin is None


@pytest.mark.parametrize("is_pinned", [False, True])
def test_a_host_that_the_cluster_has_drained_gets_no_mail_through_a_peer(is_pinned: bool) -> None:
    engine = with_peers(record(2, [link(host("a"))]))
    engine.orders.drain_hop(host("a"), "by sue", 0.0)
    if is_pinned:
        engine.orders.pin(CLASS, peer(2), 100.0, 0.0)
    assert engine.pick(RouteQuery(CLASS), 0.0).hop == peer(2)
    engine.orders.set_drained_hosts([host("a")], 0.0)
    assert isinstance(engine.pick(RouteQuery(CLASS), 0.0), NoHop)
    assert not engine.open_exits.review([CLASS], (), 0.0)
    engine.orders.set_drained_hosts([], 0.0)
    assert engine.open_exits.review([CLASS], (), 0.0) == {CLASS: {host("a")}}
    assert engine.pick(RouteQuery(CLASS), 0.0).hop == peer(2)


def test_a_node_follows_only_the_pins_that_its_configuration_allows() -> None:
    engine = with_peers(record(2, [link(host("a"))]))
    hops = [host("a"), host("elsewhere"), peer(1), peer(2)]
    assert [engine.orders.can_follow_pin(CLASS, hop, 0.0) for hop in hops] == [True, False, False, True]
    assert not engine.orders.can_follow_pin("other", host("a"), 0.0)
