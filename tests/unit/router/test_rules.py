"""The choice of a hop in trouble: trials, suspects, draining, limits, and what only gossip knows."""

import random
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossip.linkstate import LinkStatus, Load, NodeInfo, NodeRecord, Snapshot
from router.choice.views import class_views
from router.decision import AttemptOutcome, CandidateVerdict, Hop, HopState, OutcomeKind, RouteQuery
from router.engine import RoutingEngine
from router.explain.reports import Candidate, Decision
from router.settings import RouterSettings
from tests.support.simulation.example_meshes import (
    CLASS,
    build_engine,
    fail,
    host,
    link,
    node_id,
    peer,
    record,
    succeed,
    with_peers,
)

DOWN = LinkStatus.DOWN


def candidate(decision: Decision, hop: Hop) -> Candidate:
    return next(found for found in decision.candidates if found.hop == hop)


def back_on_trial(engine: RoutingEngine, hop: Hop, now: float) -> None:
    fail(engine, hop, now - 2)
    assert [change.after for change in engine.on_timer(now).transitions] == [HopState.HALF_OPEN]


def probe(engine: RoutingEngine, hop: Hop, now: float, kind: OutcomeKind = OutcomeKind.ACCEPTED) -> None:
    engine.record(AttemptOutcome(hop, kind, now, latency_s=0.01, probe=True), class_id="", now=now)


# -- trials ------------------------------------------------------------------------------------------------------------


def test_an_exit_on_trial_waits_for_its_probe_while_another_takes_the_mail() -> None:
    engine = build_engine(1, hosts=("a", "b"))
    back_on_trial(engine, host("a"), now=2)
    decision = engine.dry_runs.decide(RouteQuery(CLASS), now=2)
    assert decision.chosen == host("b")
    assert candidate(decision, host("a")).verdict is CandidateVerdict.NO_SLOT
    assert "probe" in candidate(decision, host("a")).reason


def test_a_peer_takes_the_mail_before_an_exit_on_trial_does() -> None:
    engine = with_peers(record(2, [link(host("a"))]))
    back_on_trial(engine, host("a"), now=2)
    assert engine.dry_runs.decide(RouteQuery(CLASS), now=2).chosen == peer(2)


def test_mail_waits_for_the_probe_of_its_only_exit() -> None:
    engine = build_engine(1)
    back_on_trial(engine, host("a"), now=2)
    assert engine.dry_runs.decide(RouteQuery(CLASS), now=2).rule == "hold: no slot"
    assert engine.dry_runs.decide(RouteQuery(CLASS, avoid=(host("a"),)), now=2).rule == "hold: backing off"
    assert engine.probes_due(now=2) == (host("a"),)
    probe(engine, host("a"), now=2)
    assert engine.dry_runs.decide(RouteQuery(CLASS), now=2).chosen == host("a")


def test_after_one_good_probe_the_exit_takes_one_message_at_a_time() -> None:
    engine = build_engine(1, hosts=("a", "b"), via=("a",))
    back_on_trial(engine, host("a"), now=2)
    assert candidate(engine.dry_runs.decide(RouteQuery(CLASS), now=2), host("a")).rank_here is None
    probe(engine, host("a"), now=2.1)
    decision = engine.dry_runs.decide(RouteQuery(CLASS), now=2.2)
    assert (decision.rule, candidate(decision, host("a")).rank_here) == ("planned share", 1)
    engine.begin(host("a"), CLASS, now=2.2)
    assert engine.dry_runs.decide(RouteQuery(CLASS), now=2.2).chosen is None


def test_a_recovered_exit_is_trusted_with_two_messages_at_first() -> None:
    engine = build_engine(1, hosts=("a", "b"))
    succeed(engine, host("b"))
    back_on_trial(engine, host("a"), now=2)
    for now in (2.1, 2.5, 2.9):
        probe(engine, host("a"), now)
    found = candidate(engine.dry_runs.decide(RouteQuery(CLASS), now=3), host("a"))
    assert found.state is HopState.UP
    assert engine.adjacency.free_slots(host("a"), now=3) == 2


def test_a_peer_on_trial_gets_no_mail_before_its_probe() -> None:
    engine = with_peers(record(2, [link(host("a"))]), hosts=(), via=("a",))
    engine.peer_session(node_id(2), up=False, now=1)
    engine.peer_session(node_id(2), up=True, now=2)
    assert engine.dry_runs.decide(RouteQuery(CLASS), now=2).chosen is None
    assert engine.probes_due(now=2) == (peer(2),)
    probe(engine, peer(2), now=2.1)
    assert engine.dry_runs.decide(RouteQuery(CLASS), now=2.1).chosen == peer(2)


def test_the_trial_of_a_domain_is_a_message() -> None:
    engine = build_engine(1, hosts=(), direct=True)
    hop = Hop.parse("mx:example.org")
    assert engine.dry_runs.decide(RouteQuery("mx:example.org"), now=0).chosen == hop
    back_on_trial(engine, hop, now=2)
    assert engine.dry_runs.decide(RouteQuery("mx:example.org"), now=2).chosen == hop


def test_every_change_that_may_free_held_mail_says_so() -> None:
    engine = with_peers(record(2, [link(host("a"))]))
    engine.on_timer(now=0)
    fail(engine, host("a"), now=0)
    assert not engine.on_timer(now=2).routes_changed, "a probe goes first"
    assert engine.record(
        AttemptOutcome(host("a"), OutcomeKind.ACCEPTED, began=2, probe=True), class_id="", now=2
    ).recovered == (host("a"),)
    assert engine.peer_session(node_id(2), up=False, now=3).routes_changed
    assert engine.peer_session(node_id(2), up=True, now=3).routes_changed
    assert engine.apply(Snapshot("s", (record(1), record(2), record(3))), now=3).links_changed


def test_a_reliability_that_fell_changes_the_routes() -> None:
    engine = build_engine(1)
    succeed(engine, host("a"))
    engine.on_timer(now=0.1)
    assert not engine.on_timer(now=0.2)
    assert engine.dry_runs.decide(RouteQuery(CLASS), now=0.2).candidates[0].rank_here == 1
    for number in range(12):
        engine.begin(host("a"), CLASS, now=0.3)
        kind = OutcomeKind.ACCEPTED if number % 2 else OutcomeKind.HOP_TEMPFAIL
        engine.record(AttemptOutcome(host("a"), kind, began=0.3, latency_s=0.01), CLASS, now=0.3)
    assert engine.on_timer(now=0.4).routes_changed
    assert engine.dry_runs.decide(RouteQuery(CLASS), now=0.4).candidates[0].rank_here == 1.75


# -- suspects ----------------------------------------------------------------------------------------------------------


def test_one_suspect_among_sound_exits_gets_one_message_at_a_time() -> None:
    engine = build_engine(1, hosts=("a", "b"), via=("a", "b"))
    engine.apply(Snapshot("r", (record(1), *(record(n, [link(host("a"), DOWN)]) for n in (2, 3)))), now=0)
    engine.begin(host("a"), CLASS, now=0)
    engine.begin(host("b"), CLASS, now=0)
    engine.begin(host("b"), CLASS, now=0)
    assert engine.dry_runs.decide(RouteQuery(CLASS), now=0).rule == "hold: no slot"


# -- peers -------------------------------------------------------------------------------------------------------------


def test_a_relay_that_drains_gives_its_mail_away() -> None:
    engine = with_peers(record(2, [link(host("a"))]))
    engine.backlogs.set_own(CLASS, count=8)
    engine.begin(host("a"), CLASS, now=0)
    engine.begin(host("a"), CLASS, now=0)
    assert engine.dry_runs.decide(RouteQuery(CLASS), now=0).rule == "hold: no slot"
    engine.orders.draining = True
    assert engine.dry_runs.decide(RouteQuery(CLASS), now=0).chosen == peer(2)
    assert (engine.orders.draining, engine.load(now=0).headroom_permille) == (True, 0)


@pytest.mark.parametrize(
    "info",
    [
        NodeInfo("r2", "g", "m", overloaded=True),
        NodeInfo("r2", "g", "m", draining=True),
        NodeInfo("r2", "g", "m", no_transit=True),
    ],
)
def test_a_peer_that_takes_nothing_is_named_and_not_used(info: NodeInfo) -> None:
    engine = with_peers(NodeRecord(record(2).node_id, info, (link(host("a")),), age_s=0.1))
    fail(engine, host("a"))
    decision = engine.dry_runs.decide(RouteQuery(CLASS), now=0.1)
    assert decision.chosen is None
    assert candidate(decision, peer(2)).verdict is CandidateVerdict.NO_TRANSIT


def with_headroom(permille: int) -> RoutingEngine:
    load = Load(headroom_permille=permille)
    engine = with_peers(replace(record(2, [link(host("a"))]), load=load))
    fail(engine, host("a"))
    return engine


def test_a_peer_without_headroom_gets_nothing_but_what_it_may_have_already() -> None:
    engine = with_headroom(permille=0)
    decision = engine.dry_runs.decide(RouteQuery(CLASS), now=0.1)
    assert decision.chosen is None
    assert candidate(decision, peer(2)).reason == "it accepts no more: its disk, its queue or its memory is full"
    assert engine.dry_runs.decide(RouteQuery(CLASS, in_doubt_hop=peer(2)), now=0.1).chosen == peer(2)


@pytest.mark.parametrize(("permille", "at_once"), [(1000, 2), (600, 2), (500, 1), (100, 1)])
def test_a_peer_with_little_headroom_gets_that_part_of_its_window(permille: int, at_once: int) -> None:
    engine = with_headroom(permille)
    began = 0
    while engine.dry_runs.decide(RouteQuery(CLASS), now=0.1).chosen == peer(2):
        engine.begin(peer(2), CLASS, now=0.1)
        began += 1
    assert began == at_once


def test_a_busy_peer_is_waited_for_and_a_peer_that_failed_is_left_alone() -> None:
    engine = with_peers(record(2, [link(host("a"))]), hosts=(), via=("a",))
    assert engine.dry_runs.decide(RouteQuery(CLASS, avoid=(peer(2),)), now=0).rule == "hold: backing off"
    engine.begin(peer(2), CLASS, now=0)
    engine.begin(peer(2), CLASS, now=0)
    assert engine.dry_runs.decide(RouteQuery(CLASS), now=0).rule == "hold: no slot"


def test_of_equal_paths_the_lowest_id_wins_and_the_other_gets_a_reason() -> None:
    engine = with_peers(record(3, [link(host("b"))]), record(2, [link(host("a"))]), hosts=(), via=("a", "b"))
    decision = engine.dry_runs.decide(RouteQuery(CLASS), now=0)
    assert decision.chosen == peer(2)
    assert candidate(decision, peer(3)).reason == "the path through another node is shorter, or less mail waits there"


def test_transfers_of_one_message_are_bounded() -> None:
    engine = with_peers(record(2, [link(host("a"))]), hosts=(), via=("a",))
    trace = tuple(f"{number:032x}" for number in range(4))
    decision = engine.dry_runs.decide(RouteQuery(CLASS, trace), now=0)
    assert decision.rule == "hold: too many transfers"
    assert candidate(decision, peer(2)).verdict is CandidateVerdict.POLICY


def test_gossip_alone_turns_mail_away_from_a_peer_whose_exits_died() -> None:
    engine = with_peers(record(2, [link(host("a"))]), record(3, [link(host("b"))]), hosts=(), via=("a", "b"))
    assert engine.dry_runs.decide(RouteQuery(CLASS), now=0).chosen == peer(2)
    engine.apply(Snapshot("s", (record(1), record(2, [link(host("a"), DOWN)]), record(3, [link(host("b"))]))), now=1)
    decision = engine.dry_runs.decide(RouteQuery(CLASS), now=1)
    assert decision.chosen == peer(3)
    assert candidate(decision, peer(2)).verdict is CandidateVerdict.NO_PATH


def test_a_peer_that_needs_us_to_reach_an_exit_gets_nothing_however_deep_our_backlog() -> None:
    engine = with_peers(record(2, [link(peer(1))]))
    engine.backlogs.set_own(CLASS, count=1000)
    engine.begin(host("a"), CLASS, now=0)
    engine.begin(host("a"), CLASS, now=0)
    assert engine.dry_runs.decide(RouteQuery(CLASS), now=0).rule == "hold: no slot"


def test_a_peer_that_others_reach_an_exit_through_is_two_steps_away() -> None:
    engine = with_peers(record(2, [link(peer(3))]), record(3, [link(host("a"))]), hosts=(), via=("a",))
    ranks = {
        found.hop.name[0]: found.rank_there for found in engine.dry_runs.decide(RouteQuery(CLASS), now=0).candidates
    }
    assert ranks == {"2": 2, "3": 1}


def test_a_step_back_waits_for_a_slot_and_a_message_from_elsewhere_steps_to_its_sender() -> None:
    engine = with_peers(record(2, [link(host("a"))]))
    fail(engine, host("a"))
    query = RouteQuery(CLASS, trace=(node_id(2),))
    assert engine.dry_runs.decide(query, now=0.1).rule == "step back"
    assert (
        engine.dry_runs.decide(RouteQuery(CLASS, trace=(node_id(2),), avoid=(peer(2),)), now=0.1).rule
        == "hold: backing off"
    )


def test_a_message_at_a_dead_end_takes_a_detour_before_it_goes_back() -> None:
    """Relay 2 has the exit and sent it here, in a moment when it was cut off; relay 4 leads to 3, which has it too."""
    others = record(2, [link(host("a")), link(peer(4))]), record(3, [link(host("a"))]), record(4, [link(peer(3))])
    engine = with_peers(*others, hosts=(), via=("a",))
    engine.peer_session(node_id(3), up=False, now=0)
    seen = RouteQuery(CLASS, trace=(node_id(2),))
    decision = engine.dry_runs.decide(seen, now=0)
    assert (decision.chosen, decision.rule) == (peer(4), "detour")
    assert engine.dry_runs.decide(RouteQuery(CLASS), now=0).chosen == peer(2)
    assert engine.dry_runs.decide(replace(seen, avoid=(peer(4),)), now=0).rule == "hold: backing off"
    engine.begin(peer(4), CLASS, now=0)
    engine.begin(peer(4), CLASS, now=0)
    assert engine.dry_runs.decide(seen, now=0).rule == "hold: no slot"


# -- what is shown -----------------------------------------------------------------------------------------------------


def test_reasons_say_since_when_why_and_until_when() -> None:
    engine = build_engine(1, hosts=("a", "b"))
    fail(engine, host("a"), now=10)
    reason = candidate(engine.dry_runs.decide(RouteQuery(CLASS), now=10.5), host("a")).reason
    assert reason.startswith("down for 0.5 s (refused), next trial in 0.")


def test_the_winner_is_named_to_the_losers() -> None:
    engine = with_peers(record(2, [link(host("c"))]), hosts=("a", "b"), via=("a", "b", "c"))
    engine.backlogs.set_own(CLASS, count=100)
    decision = engine.dry_runs.decide(RouteQuery(CLASS), now=0)
    assert decision.chosen == host("a")
    assert candidate(decision, host("b")).reason == "another smart host is next in turn"
    assert candidate(decision, peer(2)).reason == "this node can send it itself"
    doubt = engine.dry_runs.decide(RouteQuery(CLASS, in_doubt_hop=host("b")), now=0)
    assert candidate(doubt, host("a")).reason == "another hop may have the message already"


def test_a_message_waits_for_a_hop_in_doubt_that_is_down() -> None:
    engine = build_engine(1, hosts=("a", "b"))
    fail(engine, host("b"))
    assert engine.dry_runs.decide(RouteQuery(CLASS, in_doubt_hop=host("b")), now=0.1).chosen is None


def test_a_drained_exit_says_so() -> None:
    engine = build_engine(1, hosts=("a", "b"))
    measured = engine.adjacency.get(host("a"))
    assert measured is not None
    measured.breaker.drain("maintenance", now=0)
    found = candidate(engine.dry_runs.decide(RouteQuery(CLASS), now=0), host("a"))
    assert (found.verdict, found.reason) == (CandidateVerdict.DRAINING, "it is being drained: maintenance")


# -- bounds ------------------------------------------------------------------------------------------------------------


def test_cached_views_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(class_views, "CLASSES_MAX", 5)
    engine = build_engine(1, hosts=(), direct=True)
    for number in range(20):
        engine.dry_runs.decide(RouteQuery(f"unroutable:d{number}.example"), now=0)
    assert len(engine.views) <= 5


def test_a_class_that_nobody_knows_is_held() -> None:
    assert build_engine(1).dry_runs.decide(RouteQuery("unroutable:x"), now=0).rule == "hold: no path"


def test_a_hop_of_a_users_sink_is_measured_too() -> None:
    engine = build_engine(1)
    succeed(engine, Hop.parse("mx:chosen.example"))
    assert engine.adjacency.state_of(Hop.parse("mx:chosen.example")) is HopState.UP


def test_a_peer_that_leaves_in_mid_transaction_is_kept_until_its_end() -> None:
    engine = with_peers(record(2, [link(host("a"))], age_s=0), hosts=(), via=("a",))
    engine.begin(peer(2), CLASS, now=0)
    engine.apply(Snapshot("s", (record(1),)), now=1)
    assert {state.hop for state in engine.links(now=1)} == {peer(2).id}
    engine.record(AttemptOutcome(peer(2), OutcomeKind.DISCONNECTED, began=0), CLASS, now=2)
    engine.apply(Snapshot("t", (record(1),)), now=3)
    assert engine.links(now=3) == ()
    assert engine.load(now=3) == Load()


def test_a_new_edge_is_looked_at_before_mail_has_to_find_out() -> None:
    engine = with_peers(record(2))
    assert engine.probes_due(now=0.1) == ()
    assert engine.probes_due(now=0.5) == (host("a"), peer(2))
    probe(engine, host("a"), now=0.6)
    assert candidate(engine.dry_runs.decide(RouteQuery(CLASS), now=0.7), host("a")).state is HopState.UP


def test_idle_peers_are_checked_in_turn_and_at_most_one_in_a_second() -> None:
    engine = with_peers(record(2), record(3))
    for hop in (host("a"), peer(2), peer(3)):
        succeed(engine, hop)
    assert [engine.probes_due(now) for now in (14, 15, 15.5, 16, 17)] == [(), (peer(2),), (), (peer(3),), ()]
    probe(engine, peer(2), now=17)
    assert [engine.probes_due(now) for now in (29, 30)] == [(), (peer(2),)]
    probe(engine, peer(2), now=30, kind=OutcomeKind.CONNECT_FAILED)
    assert engine.adjacency.state_of(peer(2)) is HopState.DOWN


def test_a_slow_check_of_an_idle_peer_changes_nothing_that_is_advertised() -> None:
    engine = with_peers(record(2))
    succeed(engine, host("a"))
    probe(engine, peer(2), now=0)
    assert engine.probes_due(now=15) == (peer(2),)
    before = engine.links(now=16)
    engine.record(
        AttemptOutcome(peer(2), OutcomeKind.ACCEPTED, began=15, latency_s=0.9, probe=True), class_id="", now=16
    )
    assert engine.links(now=16) == before


def test_a_failed_check_is_ignored_if_the_peer_has_taken_mail_since_it_began() -> None:
    engine = with_peers(record(2))
    succeed(engine, host("a"))
    succeed(engine, peer(2))
    assert engine.probes_due(now=15) == (peer(2),)
    succeed(engine, peer(2), now=20)
    engine.record(
        AttemptOutcome(peer(2), OutcomeKind.CONNECT_FAILED, began=15, latency_s=10, probe=True), class_id="", now=25
    )
    assert engine.adjacency.state_of(peer(2)) is HopState.UP


def test_an_idle_exit_is_probed_now_and_then() -> None:
    engine = with_peers()
    succeed(engine, host("a"))
    assert engine.probes_due(now=59) == ()
    assert engine.probes_due(now=60) == (host("a"),)
    assert engine.probes_due(now=200) == ()  # still being probed
    probe(engine, host("a"), now=201)
    assert engine.probes_due(now=261) == (host("a"),)


def test_reports_that_are_old_or_unsure_count_for_nothing() -> None:
    engine = build_engine(1)
    old = [record(n, [link(host("a"), DOWN)], age_s=6) for n in (2, 3)]
    unsure = [record(n, [link(host("a"), LinkStatus.UNKNOWN)]) for n in (4, 5)]
    assert engine.apply(Snapshot("r", (record(1), *old, *unsure)), now=0).transitions == ()


def test_the_next_timer_is_the_end_of_the_shortest_pause() -> None:
    engine = build_engine(1, hosts=("a", "b"))
    assert engine.next_timer(now=0) is None
    fail(engine, host("a"), now=0)
    fail(engine, host("b"), now=0.5)
    assert engine.next_timer(now=0.5) == pytest.approx(0.8, abs=0.17)
    engine.on_timer(now=1.1)
    assert engine.next_timer(now=1.1) == pytest.approx(1.1, abs=0.17)  # the trial's probe


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(st.integers(2, 7), st.integers(0, 2**32))
def test_walks_end_within_twice_the_relays_however_views_differ(count: int, seed: int) -> None:
    """Views and states change at random between any two steps of the message."""
    rng = random.Random(seed)
    engines = {n: build_engine(n, ("a",), via=("a",), settings=RouterSettings()) for n in range(1, count + 1)}
    names = {node_id(n): n for n in engines}
    trace: tuple[str, ...] = ()
    here, transfers, now = 1, 0, 0.0
    for _ in range(6 * count):
        now += rng.random() * 3
        records = [
            record(m, [link(peer(k)) for k in engines if k != m] + [link(host("a"), rng.choice(list(LinkStatus)))])
            for m in engines
            if m == here or rng.random() < 0.9
        ]
        engines[here].apply(Snapshot(f"at {now}", tuple(records)), now)
        if rng.random() < 0.8:
            fail(engines[here], host("a"), now)
        decision = engines[here].dry_runs.decide(RouteQuery(CLASS, trace), now)
        assert (decision.chosen is None) == decision.rule.startswith("hold: ")
        if decision.chosen is not None and decision.chosen.kind.value == "peer":
            assert decision.rule == "step back" or decision.chosen.name not in trace
            assert candidate(decision, decision.chosen).verdict is CandidateVerdict.CHOSEN
            trace, here, transfers = (*trace, node_id(here)), names[decision.chosen.name], transfers + 1
    assert transfers <= 2 * count
