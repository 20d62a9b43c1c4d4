"""What a relay measures of one of its links, and the adjacency that holds all of them."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.linkstate import LinkStatus
from router.decision import AttemptOutcome, ExitHop, Hop, HopKind, HopState, OutcomeKind, RouteQuery, Unanswered
from router.health.reliability import Failure
from router.links.adjacency import Adjacency
from router.links.advertisement import compute_levels, describe_link
from router.links.measured_link import MeasuredLink, build_link
from router.policy import RouteRule, RouteTable
from router.reading import Step
from router.settings import RouterSettings
from tests.support.simulation.example_meshes import CLASS, peer, record, with_peers

A = Hop(HopKind.SMART_HOST, "a")
OK, REFUSED, TIMEOUT = OutcomeKind.ACCEPTED, OutcomeKind.CONNECT_FAILED, OutcomeKind.TIMEOUT


def build(hop: Hop = A, window_max: int = 20) -> MeasuredLink:
    return build_link(hop, hop.name, window_max=window_max, settings=RouterSettings(), rng=random.Random(1), now=0.0)


def end(
    link: MeasuredLink, kind: OutcomeKind, now: float, *, began: float | None = None, latency_s: float = 0.01
) -> None:
    before = link.breaker.state
    link.record(AttemptOutcome(link.hop, kind, now if began is None else began, latency_s), now)
    if link.breaker.state is not before:
        link.note_state(now)


def test_every_begun_transaction_takes_a_slot_until_its_end() -> None:
    link = build()
    link.begin(now=0, count=5)
    assert link.free_slots(now=0) == 0
    for _ in range(4):
        end(link, OK, now=0.1)
    end(link, TIMEOUT, now=0.2)
    assert link.inflight == 0


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from(list(OutcomeKind)), st.booleans(), st.floats(0, 20)), max_size=120))
def test_link_estimates_stay_within_bounds_for_random_outcomes(story: list[tuple[OutcomeKind, bool, float]]) -> None:
    link, now = build(), 0.0
    for kind, begins, pause in story:
        now += pause
        if begins:
            link.begin(now)
        else:
            end(link, kind, now, began=now - pause, latency_s=pause)
        if link.breaker.on_timer(now):
            link.note_state(now)
        state = describe_link(link, classes=(), now=now)
        assert link.inflight >= 0
        assert 1 <= link.window.size <= 20
        assert 0 <= state.availability_permille <= 1000
        assert 0 <= state.reliability_permille <= 1000
        assert state.capacity_mmps >= 0
        assert 1 <= link.weight(now) <= 20
        assert link.compute_balance_weight(now) > 0
        assert 0 < link.delay.compute_weight(unused_s=0.0) <= 1


def test_an_attempt_from_before_the_outage_does_not_close_the_edge_again() -> None:
    link = build()
    end(link, REFUSED, now=1)
    link.breaker.on_timer(now=3)
    link.note_state(now=3)
    end(link, OK, now=3.1)
    end(link, TIMEOUT, now=3.2, began=0.5)
    states = [link.breaker.state]
    assert link.window.size == 2
    end(link, TIMEOUT, now=3.3, began=3.2)
    assert [*states, link.breaker.state] == [HopState.HALF_OPEN, HopState.DOWN]


def test_a_late_success_of_a_dead_edge_starts_a_trial() -> None:
    link = build()
    end(link, REFUSED, now=1)
    end(link, OK, now=1.2, began=0.5)
    assert link.breaker.state is HopState.HALF_OPEN


def test_a_probe_takes_the_one_slot_of_a_trial() -> None:
    link = build()
    end(link, REFUSED, now=1)
    link.breaker.on_timer(now=3)
    assert link.free_slots(now=3) == 1
    link.probing = True
    assert link.free_slots(now=3) == 0


def test_a_link_on_trial_is_advertised_as_down() -> None:
    link = build()
    end(link, REFUSED, now=1)
    advertised = [describe_link(link, classes=(), now=3)]
    link.breaker.on_timer(now=3)
    link.note_state(now=3)
    advertised.append(describe_link(link, classes=(), now=3))
    end(link, OK, now=3)
    assert link.breaker.state is HopState.HALF_OPEN
    advertised.append(describe_link(link, classes=(), now=3))
    assert {(state.status, state.capacity_mmps) for state in advertised} == {(LinkStatus.DOWN, 0)}
    end(link, OK, now=3)
    end(link, OK, now=3)
    assert describe_link(link, classes=(), now=3).status is LinkStatus.UP


def test_one_slot_on_trial_does_not_prove_the_capacity() -> None:
    link = build()
    link.breaker.suspect("reported", now=0)
    for second in range(5):
        link.begin(now=second)
        link.capacity.observe_accepted(now=second + 0.5)
    assert not link.capacity.proven(now=6)


def test_a_growing_window_does_not_prove_the_capacity() -> None:
    link = build()
    end(link, OK, now=0)
    for second in range(1, 5):
        link.begin(now=second, count=5)
        link.capacity.observe_accepted(now=second + 0.5)
        link.inflight = 1
    assert not link.capacity.proven(now=6)


def test_a_slow_link_weighs_less_until_what_is_known_of_it_is_old() -> None:
    link = build()
    first = link.compute_balance_weight(now=0)
    link.begin(now=1)
    end(link, OK, now=3, latency_s=2.0)
    assert link.compute_balance_weight(now=3) < 0.001 * first
    assert link.compute_balance_weight(now=40) > 0.1 * first
    link.begin(now=40)
    assert link.compute_balance_weight(now=40) < 0.001 * first, "one message is enough to find out"


def test_the_latency_that_is_shown_is_the_typical_one_after_a_few_slow_replies() -> None:
    engine = with_peers(record(2))
    for second, latency_s in enumerate([0.5] * 20 + [5.0, 0.5, 5.0, 0.5]):
        engine.begin(A, CLASS, now=second)
        engine.record(AttemptOutcome(A, OK, began=second, latency_s=latency_s), CLASS, now=second + 0.5)
    shown = [
        next(link.latency_us / 1e6 for link in engine.links(now=24) if link.hop == A.id),
        next(it.latency_s for it in engine.dry_runs.decide(RouteQuery(CLASS), now=24).candidates if it.hop == A),
        engine.graphs.get(CLASS, now=24).edges[peer(1).id, A.id]["latency_s"],
    ]
    assert shown == pytest.approx([0.83] * 3, abs=0.01)


def test_small_changes_of_capacity_are_not_advertised() -> None:
    link = build()
    link.capacity._valid_until = 1e9
    keys = []
    for link.capacity._mps in (40.0, 45.0, 38.0, 80.0, 75.0):
        keys.append(compute_levels(link, keys[-1] if keys else None, now=1))
    assert keys[0] == keys[1] == keys[2] != keys[3] == keys[4]


def test_a_link_is_advertised_again_when_its_typical_latency_has_changed() -> None:
    link, keys = build(), []
    for link.latency.typical in (0.002, 0.01, 1.0, 1.1, 0.5):
        keys.append(compute_levels(link, keys[-1] if keys else None, now=1))
    assert keys[0] == keys[1] != keys[2] == keys[3] != keys[4]


def test_draining_takes_nothing_new_and_ends_with_a_trial() -> None:
    link = build()
    breaker = link.breaker
    assert breaker.drain("by hand", now=1) == "by hand"
    assert breaker.drain("again", now=1) is None
    assert link.free_slots(now=1) == 0
    assert breaker.record(REFUSED, reason="", now=2) is None
    assert breaker.force_down("session lost", now=2) is None
    assert breaker.undrain("by hand", now=3)
    assert breaker.undrain("again", now=3) is None
    assert breaker.state is HopState.HALF_OPEN


def build_adjacency() -> Adjacency:
    return Adjacency(
        RouteTable([RouteRule("x", ("*",), ("mx",))]),
        exits=(),
        settings=RouterSettings(),
        rng=random.Random(1),
        now=0.0,
    )


def test_exchangers_of_domains_are_never_probed() -> None:
    adjacency = build_adjacency()
    link = adjacency.add(Hop.parse("mx:a.example"), "a.example", now=0)
    link.breaker.record(REFUSED, reason="", now=0)
    link.breaker.on_timer(now=5)
    assert adjacency.probes.take_due(now=1000) == ()
    assert not link.awaits_probe


def test_news_of_an_edge_that_is_gone_changes_nothing() -> None:
    adjacency = build_adjacency()
    assert not adjacency.record(AttemptOutcome(A, OK, began=0), now=0)
    assert not adjacency.note_session("f" * 32, up=True, now=0)
    assert adjacency.next_timer() is None


# -- silence and single messages ---------------------------------------------------------------------------------------


def build_watched_link() -> tuple[Adjacency, MeasuredLink]:
    rules = RouteTable([RouteRule("r", ("*",), ("a",))])
    adjacency = Adjacency(rules, [ExitHop(A, "a")], RouterSettings(), random.Random(1), now=0.0)
    link = adjacency.get(A)
    assert link is not None
    for moment in range(3):
        link.begin(now=moment)
        adjacency.record(AttemptOutcome(A, OK, began=moment, latency_s=0.01), now=moment + 0.01)
    assert link.breaker.state is HopState.UP
    adjacency.probes.watch(link)  # as the engine does when it begins an attempt
    return adjacency, link


def test_silence_from_what_is_in_flight_is_suspected_and_probed() -> None:
    adjacency, link = build_watched_link()
    link.begin(now=10.0, count=2)
    assert adjacency.next_timer() == pytest.approx(11.0)
    assert not adjacency.on_timer(now=10.9)
    (change,) = adjacency.on_timer(now=11.0)
    assert (change.after, link.free_slots(now=11.0)) == (HopState.SUSPECT, -1)
    assert "nothing came back for 1.0 s from 2 in flight" in change.reason
    assert adjacency.probes.take_due(now=11.0) == (A,)
    (change,) = adjacency.record(AttemptOutcome(A, REFUSED, began=11.0, probe=True), now=11.5).transitions
    assert change.after is HopState.DOWN


def test_one_slow_reply_causes_a_probe_but_no_suspicion() -> None:
    adjacency, link = build_watched_link()
    link.begin(now=10.0)
    usual = link.compute_turn(now=10.9)
    link.begin(now=10.9)
    assert not adjacency.on_timer(now=11.0)
    assert adjacency.probes.take_due(now=11.0) == (A,)
    assert link.free_slots(now=11.0) == 0, "two messages are enough to show whether it hangs"
    assert not adjacency.record(AttemptOutcome(A, OK, began=11.0, latency_s=0.01, probe=True), now=11.1).transitions
    assert link.compute_turn(now=11.1) > 1e6 * usual, "with two messages unanswered, it may have become slow for all"
    adjacency.record(AttemptOutcome(A, OK, began=10.9, latency_s=0.3), now=11.2)
    assert link.compute_turn(now=11.2) < 1e6


def test_a_host_that_answers_neither_a_message_nor_the_probe_is_suspect() -> None:
    adjacency, link = build_watched_link()
    link.begin(now=10.0)
    adjacency.on_timer(now=11.0)
    adjacency.probes.take_due(now=11.0)
    assert adjacency.next_timer() == pytest.approx(12.0)
    assert [change.after for change in adjacency.on_timer(now=12.0)] == [HopState.SUSPECT]


def test_the_first_message_has_time_to_open_a_connection() -> None:
    link = build()
    link.begin(now=0.0)
    assert link.stall_at() == 3.0


def come_back_with_unanswered(count: int) -> tuple[Adjacency, MeasuredLink]:
    """The host vanished after so many final dots; it answers each probe from 13 s on, for a second."""
    adjacency, link = build_watched_link()
    for _ in range(count):
        link.begin(now=10.0)
    adjacency.record(AttemptOutcome(A, REFUSED, began=11.0, probe=True), now=11.5)
    for now in (13.0, 13.4, 13.8):
        adjacency.on_timer(now)
        for hop in adjacency.probes.take_due(now):
            adjacency.record(AttemptOutcome(hop, OK, now, latency_s=0.01, probe=True), now)
    return adjacency, link


def test_a_host_that_is_back_gets_mail_although_replies_from_before_its_outage_never_come() -> None:
    adjacency, link = come_back_with_unanswered(count=4)
    assert (link.breaker.state, link.free_slots(now=14.0), link.stall_at()) == (HopState.UP, 2, None)
    link.begin(now=609.0)
    for _ in range(4):
        adjacency.record(AttemptOutcome(A, OutcomeKind.IN_DOUBT, began=10.0), now=610.0)
    assert (link.breaker.state, link.free_slots(now=610.0), link.open_count) == (HopState.UP, 1, 1)


def test_replies_that_an_outage_has_delayed_do_not_take_the_share_of_a_host_that_is_back() -> None:
    adjacency, link = come_back_with_unanswered(count=3)
    for _ in range(3):
        adjacency.record(AttemptOutcome(A, OK, began=10.0, latency_s=15.0), now=25.0)
    assert (link.delay.mean, link.latency.typical) == pytest.approx((0.01, 0.01))


def test_their_connections_count_against_the_limit_all_the_same() -> None:
    _, link = come_back_with_unanswered(build_watched_link()[1].window.size_max)
    assert (link.free_slots(now=599.0), link.compute_turn(now=599.0)) == (0, float("inf"))


def test_a_probe_does_not_end_a_stall_but_a_reply_does() -> None:
    adjacency, link = build_watched_link()
    link.begin(now=10.0)
    adjacency.on_timer(now=11.0)
    adjacency.probes.take_due(now=11.0)
    adjacency.record(AttemptOutcome(A, OK, began=11.0, latency_s=0.01, probe=True), now=11.1)
    assert link.breaker.state is HopState.UP
    assert link.free_slots(now=11.1) == 1
    link.begin(now=11.1)
    assert (link.stalled, adjacency.next_timer()) == (True, None)
    adjacency.record(AttemptOutcome(A, OK, began=11.1, latency_s=0.9), now=12.0)
    assert not link.stalled


def test_unanswered_messages_leave_their_slots_to_other_mail() -> None:
    adjacency, link = build_watched_link()
    link.begin(now=10.0, count=6)
    for _ in range(6):
        adjacency.note_unanswered(Unanswered(A, Step.DOT, began=10.0), now=15.5)
    assert (link.free_slots(now=15.5), link.open_count) == (link.window.size, 6)
    for _ in range(6):
        adjacency.record(AttemptOutcome(A, OK, began=10.0, latency_s=25.0, was_unanswered=True), now=35.0)
    assert link.open_count == 0
    assert link.delay.mean > 1, "the host may have become slow for all mail"


def test_a_wait_behind_other_messages_does_not_raise_the_least_latency() -> None:
    adjacency, link = build_watched_link()
    link.begin(now=10.0, count=4)
    adjacency.on_timer(now=11.0)
    adjacency.probes.take_due(now=11.0)
    adjacency.record(AttemptOutcome(A, OK, began=11.0, latency_s=0.01, probe=True), now=11.1)
    link.begin(now=11.1)
    for second in (12, 13, 14):
        adjacency.record(AttemptOutcome(A, OK, began=10.0, latency_s=second - 10.0), now=second)
    adjacency.record(AttemptOutcome(A, OK, began=10.0, latency_s=5.0), now=15.0)
    adjacency.record(AttemptOutcome(A, OK, began=11.1, latency_s=4.9), now=16.0)
    assert link.latency.least_s == pytest.approx(0.01), "the last message has waited behind the others"


def test_large_mail_and_slow_hops_have_their_time() -> None:
    _, link = build_watched_link()
    link.begin(now=10.0, size_bytes=1_250_000)
    assert link.stall_at() == pytest.approx(10 + 1 + 10), "at a megabit a second"
    link.record(AttemptOutcome(A, OK, began=10.0, latency_s=4.0, size_bytes=1_250_000), now=14.0)
    for _ in range(60):
        end(link, OK, now=15.0, latency_s=4.0)
    link.begin(now=20.0)
    assert link.stall_at() == pytest.approx(20 + 16, abs=0.1), "four of its latencies"


def test_strangers_are_not_suspected_for_their_silence() -> None:
    link = build(Hop(HopKind.MX, "example.org"))
    link.begin(now=0)
    assert link.stall_at() is None


def test_one_message_that_fails_again_and_again_does_not_take_its_hop_down() -> None:
    link = build()
    for moment in range(20):
        link.begin(now=moment)
        link.record(AttemptOutcome(A, OutcomeKind.DISCONNECTED, began=moment, message="poison"), now=moment + 0.1)
    assert link.breaker.state is HopState.UNKNOWN
    for moment in range(20, 25):
        link.begin(now=moment)
        link.record(AttemptOutcome(A, OutcomeKind.DISCONNECTED, began=moment, message=f"m{moment}"), now=moment + 0.1)
    assert link.breaker.state is HopState.DOWN


@pytest.mark.parametrize(
    ("loss", "suspected", "down"), [(0.0, 3, 5), (0.15, 4, 7), (0.5, 9, 15)], ids=["sound", "lossy", "hardly works"]
)
def test_as_many_failures_in_a_row_are_suspicious_as_chance_does_not_bring(
    loss: float, suspected: int, down: int
) -> None:
    link, rng = build(), random.Random(1)
    for _ in range(2000):
        if rng.random() >= loss:
            link.reliability.record_success(now=0.0)
        else:
            link.reliability.record_failure(Failure.HARMLESS, now=0.0)
    states = []
    for number in range(1, 20):
        end(link, OutcomeKind.DISCONNECTED, now=float(number) / 10)
        states.append(link.breaker.state)
    assert states.index(HopState.SUSPECT) + 1 == suspected
    assert states.index(HopState.DOWN) + 1 == down


@pytest.mark.slow
def test_a_lossy_way_is_not_closed_by_chance() -> None:
    link, rng, states = build(), random.Random(1), set[HopState]()
    for number in range(20_000):
        end(link, OK if rng.random() >= 0.15 else OutcomeKind.DISCONNECTED, now=number / 30)
        states.add(link.breaker.state)
    assert HopState.DOWN not in states


# -- pipelining --------------------------------------------------------------------------------------------------------


def keep_full(link: MeasuredLink, round_trip_s: float, latency_s: float = 0.5, count: int = 5) -> None:
    """Keep `count` transactions in flight for three seconds."""
    link.begin(now=0.0, count=count)
    for tenth in range(1, 31):
        end(link, OK, now=tenth / 10, latency_s=latency_s)
        link.begin(now=tenth / 10)
        link.note_pipelining(round_trip_s)


@pytest.mark.parametrize(
    ("window_max", "count", "round_trip_s", "latency_s", "extra"),
    [(5, 5, 0.1, 0.5, 5), (5, 4, 0.1, 0.5, 0), (50, 5, 0.1, 0.5, 0), (5, 5, 0.001, 0.5, 0), (5, 5, 0.1, 2.0, 0)],
    ids=["far and full", "not full", "may get more connections", "near", "slow"],
)
def test_connections_are_shared_only_if_all_are_busy_and_a_round_trip_matters(
    window_max: int, count: int, round_trip_s: float, latency_s: float, extra: int
) -> None:
    link = build(window_max=window_max)
    keep_full(link, round_trip_s, latency_s, count)
    assert link.extra_slots == extra


def test_a_shared_connection_is_the_last_choice_and_trouble_ends_the_sharing() -> None:
    link = build(window_max=5)
    keep_full(link, round_trip_s=0.1)
    assert link.free_slots(now=3.0) == 5
    assert build().compute_turn(now=3.0) < 1e6 < link.compute_turn(now=3.0) < float("inf")
    end(link, OutcomeKind.DISCONNECTED, now=3.1)
    assert link.extra_slots == 0


def test_earlier_failures_do_not_excuse_mx_hosts_that_fail_the_tls_policy() -> None:
    link = build(Hop(HopKind.MX, "a.test"))
    history = [OutcomeKind.TLS_FAILED, OutcomeKind.TLS_FAILED, OutcomeKind.MESSAGE_REFUSED] * 3
    for number, kind in enumerate(history + [OutcomeKind.TLS_FAILED] * RouterSettings().down_after):
        end(link, kind, now=10.0 * number)
    assert link.breaker.state is HopState.DOWN
