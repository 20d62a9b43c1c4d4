"""Single decisions: every rule, every verdict, and every reason for waiting."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossip.linkstate import ClassLoad, LinkStatus, Load, Snapshot
from router.decision import AttemptOutcome, CandidateVerdict, Hop, HopState, OutcomeKind, RouteQuery
from router.explain.reports import Decision
from router.waiting import NoHop
from tests.support.simulation.example_meshes import (
    CLASS,
    build_engine,
    fail,
    host,
    link,
    list_rows,
    node_id,
    peer,
    record,
    succeed,
    with_peers,
)


def verdicts(decision: Decision) -> dict[str, CandidateVerdict]:
    return {candidate.hop.name[:4]: candidate.verdict for candidate in decision.candidates}


def test_an_unknown_exit_is_used_at_once() -> None:
    decision = build_engine(1).dry_runs.decide(RouteQuery(CLASS), now=0.0)
    assert (decision.chosen, decision.rule) == (host("a"), "planned share")


def test_a_refused_connection_closes_the_exit_and_every_candidate_says_why() -> None:
    engine = build_engine(1, hosts=("a", "b"), via=("a",))
    fail(engine, host("a"))
    decision = engine.dry_runs.decide(RouteQuery(CLASS), now=0.5)
    assert (decision.chosen, decision.rule) == (None, "hold: no path")
    assert verdicts(decision) == {"a": CandidateVerdict.EDGE_DOWN, "b": CandidateVerdict.POLICY}
    assert all(candidate.reason for candidate in decision.candidates)


def test_a_dead_exit_is_gone_round_through_a_peer() -> None:
    engine = with_peers(record(2, [link(host("a"))]))
    fail(engine, host("a"))
    decision = engine.dry_runs.decide(RouteQuery(CLASS), now=0.5)
    assert (decision.chosen, decision.rule) == (peer(2), "shortest path with room")


def test_no_peer_is_chosen_that_reaches_the_exit_only_through_us() -> None:
    engine = with_peers(record(2, [link(peer(1))]))
    fail(engine, host("a"))
    decision = engine.dry_runs.decide(RouteQuery(CLASS), now=0.5)
    assert decision.chosen is None
    assert verdicts(decision)["2222"] is CandidateVerdict.NO_PATH


def test_failed_retries_of_a_dead_exit_do_not_recompute_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    engine = with_peers(record(2, [link(host("a"))]))
    fail(engine, host("a"))
    engine.dry_runs.decide(RouteQuery(CLASS), now=0.1)
    made = []
    ranks = "router.planning.topology.Topology.compute_ranks"
    monkeypatch.setattr(ranks, lambda *_, **__: made.append(1) or {node_id(2): 1.0})
    for now in (10.0, 20.0, 30.0):
        assert engine.on_timer(now).transitions, "it is on trial"
        fail(engine, host("a"), now)
        assert engine.dry_runs.decide(RouteQuery(CLASS), now).chosen == peer(2)
    assert not made
    engine.on_timer(now=40.0)
    engine.record(
        AttemptOutcome(host("a"), OutcomeKind.ACCEPTED, began=40.0, latency_s=0.005, probe=True), CLASS, now=40.0
    )
    assert engine.dry_runs.decide(RouteQuery(CLASS), now=40.0).chosen == host("a")
    assert made, "it opened"


def test_the_trace_is_never_entered_again() -> None:
    engine = with_peers(record(2, [link(host("a"))]), record(3, [link(host("a"))]))
    fail(engine, host("a"))
    decision = engine.dry_runs.decide(RouteQuery(CLASS, trace=(node_id(2),)), now=0.5)
    assert decision.chosen == peer(3)
    assert verdicts(decision)["2222"] is CandidateVerdict.IN_TRACE


def test_a_dead_end_steps_back_to_the_relay_that_first_sent_the_message_here() -> None:
    engine = with_peers(record(2, [link(host("a"))]), record(3, [link(host("a"))]))
    fail(engine, host("a"))
    query = RouteQuery(CLASS, trace=(node_id(2), node_id(1), node_id(3)))
    decision = engine.dry_runs.decide(query, now=0.5)
    assert (decision.chosen, decision.rule) == (peer(2), "step back")


def test_locally_submitted_mail_waits_if_every_path_leads_back() -> None:
    engine = with_peers(record(2, [link(host("a"))]))
    fail(engine, host("a"))
    decision = engine.dry_runs.decide(RouteQuery(CLASS, trace=(node_id(1), node_id(2))), now=0.5)
    assert (decision.chosen, decision.rule) == (None, "hold: every way leads back")


def test_a_peer_without_transit_is_not_used() -> None:
    engine = with_peers(record(2, [link(host("a"))], no_transit=True))
    fail(engine, host("a"))
    decision = engine.dry_runs.decide(RouteQuery(CLASS), now=0.5)
    assert decision.chosen is None
    assert verdicts(decision)["2222"] is CandidateVerdict.NO_TRANSIT


def test_a_hop_in_doubt_comes_first() -> None:
    engine = with_peers(record(2, [link(host("a"))]))
    decision = engine.dry_runs.decide(RouteQuery(CLASS, in_doubt_hop=peer(2)), now=0.0)
    assert (decision.chosen, decision.rule) == (peer(2), "in doubt: the same hop first")


def test_a_full_window_holds_and_says_so() -> None:
    engine = build_engine(1)
    engine.begin(host("a"), CLASS, now=0.0)
    engine.begin(host("a"), CLASS, now=0.0)
    decision = engine.dry_runs.decide(RouteQuery(CLASS), now=0.0)
    assert (decision.chosen, decision.rule) == (None, "hold: no slot")
    assert verdicts(decision)["a"] is CandidateVerdict.NO_SLOT


def test_a_hop_that_backs_off_for_this_message_is_not_tried() -> None:
    decision = build_engine(1).dry_runs.decide(RouteQuery(CLASS, avoid=(host("a"),)), now=0.0)
    assert (decision.chosen, decision.rule) == (None, "hold: backing off")
    assert verdicts(decision)["a"] is CandidateVerdict.BACKING_OFF


def test_a_lost_gossip_session_closes_the_peer_at_once_and_a_new_one_opens_it() -> None:
    engine = with_peers(record(2, [link(host("a"))]))
    succeed(engine, peer(2))
    succeed(engine, host("a"))
    changes = engine.peer_session(node_id(2), up=False, now=1.0)
    assert [(t.before, t.after) for t in changes.transitions] == [(HopState.UP, HopState.DOWN)]
    changes = engine.peer_session(node_id(2), up=True, now=2.0)
    assert changes.transitions[0].after is HopState.HALF_OPEN
    assert engine.probes_due(now=2.0) == (peer(2),)


def test_trials_after_a_failure_open_the_hop_again_and_say_so() -> None:
    engine = build_engine(1)
    fail(engine, host("a"))
    assert engine.next_timer(now=0.1) is not None
    assert engine.on_timer(now=1.5).transitions[0].after is HopState.HALF_OPEN
    opened = []
    now = 1.5
    for _ in range(3):
        assert engine.probes_due(now) == (host("a"),)
        changes = engine.record(
            AttemptOutcome(host("a"), OutcomeKind.ACCEPTED, now, latency_s=0.01, probe=True), class_id="", now=now
        )
        opened.append(changes.recovered)
        now += 0.5
    assert opened == [(host("a"),), (), (host("a"),)]
    assert engine.dry_runs.decide(RouteQuery(CLASS), now).chosen == host("a")


def test_most_others_reporting_an_exit_down_makes_us_look_once() -> None:
    engine = build_engine(1)
    succeed(engine, host("a"))
    down = [record(n, [link(host("a"), LinkStatus.DOWN)]) for n in (2, 3)]
    first = engine.apply(Snapshot("r", (record(1), *down)), now=1.0)
    assert [t.after for t in first.transitions] == [HopState.SUSPECT]
    succeed(engine, host("a"), now=1.5)
    assert engine.apply(Snapshot("r", (record(1), *down)), now=2.0).transitions == ()


def test_another_relay_that_finds_an_exit_up_again_makes_us_try_it_at_once() -> None:
    engine = build_engine(1)
    down, up = (record(2, [link(host("a"), status)]) for status in (LinkStatus.DOWN, LinkStatus.UP))
    fail(engine, host("a"), now=10.0)
    engine.apply(Snapshot("1", (record(1), down)), now=10.1)
    changes = engine.apply(Snapshot("2", (record(1), up)), now=10.2)
    assert [t.after for t in changes.transitions] == [HopState.HALF_OPEN]


def test_an_outdated_advertisement_does_not_revive_a_dead_exit() -> None:
    engine = build_engine(1)
    unaware = Snapshot("1", (record(1), record(2, [link(host("a"))])))
    engine.apply(unaware, now=9.0)
    fail(engine, host("a"), now=10.0)
    assert engine.apply(unaware, now=10.1).transitions == ()


def test_a_refused_message_does_not_count_against_the_hop() -> None:
    engine = build_engine(1)
    (before,) = engine.dry_runs.decide(RouteQuery(CLASS), now=0.0).candidates
    for _ in range(20):
        engine.begin(host("a"), CLASS, now=0.0)
        engine.record(AttemptOutcome(host("a"), OutcomeKind.MESSAGE_REFUSED, began=0.0), CLASS, now=0.0)
    (candidate,) = engine.dry_runs.decide(RouteQuery(CLASS), now=0.0).candidates
    assert candidate.state is HopState.UP
    assert candidate.reliability == before.reliability


def test_direct_delivery_gets_an_edge_for_each_domain() -> None:
    engine = build_engine(1, hosts=(), direct=True)
    decision = engine.dry_runs.decide(RouteQuery("mx:example.org"), now=0.0)
    assert decision.chosen == Hop.parse("mx:example.org")


def test_a_node_without_direct_delivery_uses_a_peer_that_has_it() -> None:
    engine = build_engine(1)
    engine.apply(Snapshot("r", (record(1), record(2, direct_mx=True))), now=0.0)
    assert engine.dry_runs.decide(RouteQuery("mx:example.org"), now=0.0).chosen == peer(2)


def test_rows_name_every_class_and_the_view() -> None:
    engine = with_peers(record(2, [link(host("a"))]))
    (row,) = list_rows(engine, now=0.0)
    assert (row.class_id, row.exits, row.decision.view) == (CLASS, ("host:a",), "root")
    assert {candidate.hop for candidate in row.decision.candidates} == {host("a"), peer(2)}


def test_explain_knows_bound_bottleneck_and_paths() -> None:
    engine = with_peers(record(2, [link(host("b"), capacity_mmps=30_000)]), hosts=("a",), via=("a", "b"))
    for now in range(3):
        succeed(engine, host("a"), now=float(now))
    explanation = engine.dry_runs.explain(RouteQuery(CLASS), now=3.0)()
    assert explanation.bound_mps > 0
    assert "r1 -> host:a" in explanation.paths
    assert "r1 -> r2 -> host:b" in explanation.paths
    assert explanation.bottleneck


def test_classes_are_advertised_for_exits_but_not_for_peers() -> None:
    engine = with_peers(record(2))
    found = {state.hop: state.classes for state in engine.links(now=0.0)}
    assert found == {"host:a": (CLASS,), f"peer:{node_id(2)}": ()}


def test_the_advertised_load_includes_the_backlog() -> None:
    engine = build_engine(1)
    engine.backlogs.set_own(CLASS, count=7)
    assert engine.load(now=0.0) == Load(classes=(ClassLoad(CLASS, backlog_count=7, oldest_s=0, waiting_count=7),))


def test_a_vanished_peer_is_no_candidate() -> None:
    engine = with_peers(record(2))
    engine.apply(Snapshot("r", (record(1),)), now=1.0)
    assert [candidate.hop for candidate in engine.dry_runs.decide(RouteQuery(CLASS), now=1.0).candidates] == [host("a")]


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(st.integers(2, 7), st.integers(0, 2**32))
def test_no_message_visits_a_relay_twice_on_random_meshes_with_differing_views(count: int, seed: int) -> None:
    """The exception is a step back, which ends where the message began. Every walk ends."""
    rng = random.Random(seed)
    exits = [n for n in range(1, count + 1) if rng.random() < 0.4]
    engines = {n: build_engine(n, ("a",) if n in exits else (), via=("a",)) for n in range(1, count + 1)}
    for n, engine in engines.items():
        view = [
            record(
                m,
                [link(peer(k)) for k in engines if k != m and rng.random() < 0.6]
                + ([link(host("a"))] if rng.random() < 0.5 else []),
            )
            for m in engines
            if m == n or rng.random() < 0.8
        ]
        engine.apply(Snapshot(f"view of {n}", tuple(view)), now=0.0)
        if n in exits and rng.random() < 0.7:
            fail(engine, host("a"))
    here = rng.choice(list(engines))
    trace: tuple[str, ...] = ()
    for _ in range(2 * count):
        answer = engines[here].pick(RouteQuery(CLASS, trace), now=0.5)
        if isinstance(answer, NoHop) or answer.hop.kind.value != "peer":
            return
        trace = (*trace, node_id(here))
        there = next(n for n in engines if node_id(n) == answer.hop.name)
        assert answer.rule == "step back" or node_id(there) not in trace
        here = there
    pytest.fail(f"the walk did not end: {trace}")
