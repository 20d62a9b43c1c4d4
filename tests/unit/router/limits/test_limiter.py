"""Limiters keep to configured rates, and find the limits of a host for which none are configured."""

import math
import random
from collections import deque
from collections.abc import Callable, Sequence

import pytest

from gossip.linkstate import LimitUse
from router.limits.limit import Demand, parse_limit
from router.limits.limiter import Ending, Limiter
from router.limits.pace import Pace, divide
from router.reading import About, Reading, Stage

Judge = Callable[[float], bool]


def counting(text: str, until: float = math.inf) -> Judge:
    """Return a host that takes a message if its limit for the last period allows it, and everything after `until`."""
    limit, taken = parse_limit(text), deque[float]()

    def take(now: float) -> bool:
        while taken and now - taken[0] >= limit.period_s:
            taken.popleft()
        if len(taken) >= limit.count and now < until:
            return False
        taken.append(now)
        return True

    return take


class Relays:
    """Relays that try one message in each step if their limiters allow it, and report to each other twice a second."""

    def __init__(self, take: Judge, count: int = 1, limit: str = "", step_s: float = 0.02) -> None:
        self.take, self.step_s, self.now = take, step_s, 0.0
        self.limiters = {
            name: Limiter("host", [Pace("key", parse_limit(limit))] if limit else []) for name in "abc"[:count]
        }
        self.name_sender: Callable[[], str] = str
        self.reports: dict[str, LimitUse | None] = dict.fromkeys(self.limiters)
        self.taken, self.refused = list[float](), list[float]()

    def run(self, seconds: float, busy: Sequence[str] = "abc", refusal: Ending = Ending.RATE) -> Relays:
        for step in range(round(seconds / self.step_s)):
            self.now += self.step_s
            for name, limiter in self.limiters.items():
                if step % round(0.5 / self.step_s) == 0:
                    self.share(name, limiter)
                if name in busy and limiter.free_slots(self.now):
                    limiter.begin(self.now)
                    accepted = self.take(self.now)
                    (self.taken if accepted else self.refused).append(self.now)
                    limiter.end(Ending.ACCEPTED if accepted else refusal, self.now, self.now, sender=self.name_sender())
                elif name in busy:
                    limiter.note_waiting(count=100, now=self.now)
        return self

    def share(self, name: str, limiter: Limiter) -> None:
        others = {other: report for other, report in self.reports.items() if other != name}
        limiter.on_timer(self.now, connections_max=50)
        if limiter.paces:
            limiter.paces[0].update_part(name, others, limiter.count_waiting(self.now), self.now, self.now)
            self.reports[name] = limiter.paces[0].advertise()
        else:
            limiter.rate.merge_reports([report for report in others.values() if report], self.now)
            self.reports[name] = limiter.rate.advertise("host") if limiter.rate.active else None

    def count_since(self, since: float) -> tuple[int, int]:
        return sum(at > since for at in self.taken), sum(at > since for at in self.refused)


@pytest.mark.parametrize("busy", ["abc", "c"])
@pytest.mark.parametrize(("limit", "seconds", "step_s"), [("14/second", 30, 0.02), ("30/minute", 200, 0.05)])
def test_a_configured_rate_is_nearly_used_and_never_exceeded(
    limit: str, seconds: int, step_s: float, busy: str
) -> None:
    relays, parsed = Relays(counting(limit), count=3, limit=limit, step_s=step_s).run(seconds, busy), parse_limit(limit)
    assert not relays.refused
    assert len(relays.taken) >= 0.9 * parsed.count * seconds / parsed.period_s


def test_a_relay_gets_its_part_from_a_busy_one_within_seconds() -> None:
    relays = Relays(counting("14/second"), count=3, limit="14/second").run(seconds=5, busy="a")
    assert [limiter.paces[0].part for limiter in relays.limiters.values()] == [14, 0, 0]
    relays.run(seconds=2, busy="ab")
    assert [limiter.paces[0].part for limiter in relays.limiters.values()] == [7, 7, 0]
    assert not relays.refused


def test_more_relays_than_messages_take_turns() -> None:
    relays, holders = Relays(counting("1/second"), count=3, limit="1/second", step_s=0.1).run(seconds=2, busy=""), set()
    for _ in range(3):
        relays.run(seconds=20)
        holders |= {name for name, limiter in relays.limiters.items() if limiter.paces[0].part}
    assert (holders, relays.refused) == (set("abc"), [])


def test_relays_that_report_nothing_keep_the_part_that_earlier_releases_take() -> None:
    pace = Pace("key", parse_limit("10/minute"))
    pace.update_part("c", {"a": None, "b": None}, waiting=100, now=0.0, wall=0.0)
    earlier_parts = [divide(total=10, node_id=name, users="abc") for name in "ab"]
    assert [*earlier_parts, pace.part] == [4, 3, 3]


def test_a_message_with_many_recipients_is_followed_by_a_longer_gap() -> None:
    limiter = Limiter("host", [Pace("key", parse_limit("10 recipients/second"))])
    limiter.begin(now=0.0, recipients=50)
    assert limiter.next_at == pytest.approx(5.275)


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize(
    ("limit", "seconds", "step_s"), [("14/second", 60, 0.02), ("1/second", 200, 0.05), ("30/minute", 600, 0.25)]
)
def test_an_unknown_rate_is_learned_whatever_its_period(limit: str, seconds: int, step_s: float, count: int) -> None:
    relays, parsed = Relays(counting(limit), count, step_s=step_s).run(seconds), parse_limit(limit)
    assert len(relays.taken) >= 0.75 * parsed.count * seconds / parsed.period_s


@pytest.mark.slow
@pytest.mark.parametrize("has_many_senders", [False, True])
def test_a_learned_rate_makes_refusals_rare_and_a_lifted_one_is_left_within_minutes(has_many_senders: bool) -> None:
    relays = Relays(counting("14/second", until=600), count=3, step_s=0.025)
    if has_many_senders:
        relays.name_sender = lambda: f"bounces+{relays.now}"
    taken, refused = relays.run(seconds=600).count_since(since=200)
    assert taken > 0.9 * 14 * 400
    assert refused < 0.01 * taken
    assert relays.run(seconds=420).count_since(since=1010)[0] > 2 * 14 * 10


def test_messages_begin_one_after_another_when_the_first_pause_has_ended() -> None:
    relays = Relays(lambda now: now > 0.1, step_s=0.01).run(seconds=0.7)
    assert 1 < len(relays.taken) < 8
    assert relays.run(seconds=2.3).count_since(since=2.005) == (100, 0)


@pytest.mark.slow
def test_stray_refusals_do_not_wear_a_rate_down() -> None:
    rng = random.Random(1)
    relays = Relays(lambda _: rng.random() > 0.01, step_s=0.05).run(seconds=900)
    assert relays.count_since(since=600)[0] > 0.8 * 20 * 300


def test_a_host_that_takes_more_by_now_is_found_out() -> None:
    relays = Relays(counting("14/second", until=20), step_s=0.025).run(seconds=100)
    assert not relays.limiters["a"].rate.active


def test_relays_that_agree_on_a_low_rate_go_on_raising_it() -> None:
    relays = Relays(counting("6/minute", until=600), count=3, step_s=0.5).run(seconds=1700)
    assert relays.count_since(since=1640)[0] > 12


@pytest.mark.parametrize("refusal", [Ending.RATE, Ending.UNEXPLAINED])
@pytest.mark.parametrize(("fault_s", "late_s"), [(6, 2), (30, 8), (120, 10)])
def test_a_passing_fault_leaves_no_limit(fault_s: int, late_s: int, refusal: Ending) -> None:
    relays = Relays(lambda now: not 5 < now <= 5 + fault_s, step_s=0.1).run(
        seconds=5 + fault_s + late_s, refusal=refusal
    )
    assert not relays.limiters["a"].rate.active
    assert len(relays.refused) <= 40


def test_a_long_pause_closes_the_host_except_for_tests() -> None:
    relays = Relays(lambda _: False, step_s=0.5).run(seconds=80)
    limiter = relays.limiters["a"]
    assert not limiter.lacks_quota(Demand(), now=relays.now)
    relays.run(seconds=40)
    assert limiter.lacks_quota(Demand(), now=limiter.next_at - 0.1)
    assert not limiter.lacks_quota(Demand(), now=limiter.next_at)


def test_a_named_long_period_closes_the_host_at_once() -> None:
    limiter = Relays(lambda _: False).run(seconds=0.1, refusal=Ending.QUOTA).limiters["a"]
    assert limiter.lacks_quota(Demand(), now=5.0)
    limiter.forget()
    assert limiter.free_slots(now=5.0) > 0


def test_occasional_deferrals_are_no_limit() -> None:
    relays = Relays(lambda now: round(now / 0.02) % 10 < 7).run(seconds=10, refusal=Ending.UNEXPLAINED)
    assert len(relays.taken) + len(relays.refused) == 500


@pytest.mark.parametrize(("usual_refusal", "is_about_rate"), [(Ending.RATE, False), (Ending.UNEXPLAINED, True)])
def test_one_deferral_is_about_the_rate_only_at_a_host_that_never_says_so(
    usual_refusal: Ending, is_about_rate: bool
) -> None:
    relays = Relays(counting("14/second")).run(seconds=10, refusal=usual_refusal)
    assert relays.limiters["a"].end(Ending.UNEXPLAINED, began=10.0, now=10.0) == is_about_rate


def test_the_limit_of_one_sender_does_not_slow_down_others() -> None:
    limiter, now = Limiter("host"), 0.0
    for sender, ending in [("eve", Ending.RATE), ("ann", Ending.ACCEPTED)] * 10:
        now = max(now + 0.01, limiter.next_at)
        limiter.begin(now)
        limiter.end(ending, began=now, now=now, sender=sender)
    assert not limiter.rate.active
    assert now < 1.0


def test_connections_are_as_many_as_the_host_keeps_and_one_more_ever_more_rarely() -> None:
    limiter, tests = Limiter("host", open_count=8), []
    for _ in range(3):
        limiter.end(Ending.CONNECTIONS, began=0.0, now=0.1)
    assert limiter.connections.most == 5
    for second in range(1, 70):
        limiter.on_timer(now=second, connections_max=50)
        if limiter.free_slots(now=second):
            tests.append(second)
            limiter.begin(now=second)
            limiter.end(Ending.CONNECTIONS, began=second, now=second + 0.1)
    assert (tests, limiter.connections.most) == ([3, 8, 17, 34, 67], 5)


def test_one_refused_connection_costs_seconds() -> None:
    limiter = Limiter("host", open_count=2)
    limiter.end(Ending.CONNECTIONS, began=0.0, now=0.0)
    for second in range(1, 8):
        limiter.on_timer(now=second, connections_max=50)
        for _ in range(min(limiter.free_slots(now=second), 50 - limiter.open_count)):
            limiter.begin(now=second)
    assert limiter.open_count == 50


def test_relays_that_divide_a_limit_at_the_same_instants_do_not_all_give_up_their_parts() -> None:
    paces = {name: Pace("key", parse_limit("3/second")) for name in "abcd"}
    for second in range(4):
        advertised = {name: pace.advertise() for name, pace in paces.items()}
        for name, pace in paces.items():
            others = {other: use for other, use in advertised.items() if other != name}
            pace.update_part(name, others, waiting=0, now=second, wall=second)
        assert sum(pace.part for pace in paces.values()) == 3


def test_a_single_waiting_message_asks_for_a_part_of_a_low_rate() -> None:
    pace = Pace("key", parse_limit("2/second"))
    pace.update_part("c", {"a": LimitUse("key"), "b": LimitUse("key")}, waiting=1, now=0.0, wall=0.0)
    assert pace.part == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_prolonged", [False, True])
@pytest.mark.parametrize(("limit", "allowed"), [("3/second", 10_800), ("30/minute", 1800)])
def test_half_of_the_rate_is_used_at_a_host_that_locks_out(limit: str, allowed: int, is_prolonged: bool) -> None:
    has_room = counting(limit)
    locked_until = 0.0

    def take(now: float) -> bool:
        nonlocal locked_until
        is_excess = is_prolonged if now < locked_until else not has_room(now)
        if is_excess:
            locked_until = now + 30
        return now >= locked_until

    assert len(Relays(take, step_s=0.1).run(seconds=3600).taken) > allowed / 2


@pytest.mark.parametrize(
    ("counts_recipients", "words"), [(True, "10 recipients a second"), (False, "12 messages a minute")]
)
def test_a_learned_rate_has_the_unit_of_the_provider(counts_recipients: bool, words: str) -> None:
    limiter = Limiter("host")
    limiter.counts_recipients = counts_recipients
    for second in (5, 10):
        limiter.end(Ending.RATE, began=second - 1, now=second - 1, recipients=50)
        limiter.end(Ending.ACCEPTED, began=second, now=second, recipients=50)
    assert limiter.describe_rate() == words
    limiter.begin(now=20.0, recipients=50)
    assert limiter.next_at > 23


def test_the_first_period_of_a_burst_is_longer_by_its_slowest_opening_of_a_session() -> None:
    pace = Pace("key", parse_limit("10/second"))
    pace.spend(cost=1, now=5.0)
    before = pace.next_at
    for began, opening_s in [(5.0, 0.215), (5.1, 0.315), (5.2, 0.1), (7.0, 0.9)]:
        pace.note_opening(began, opening_s)
    assert pace.next_at - before == pytest.approx(0.3)


def test_a_trickle_of_mail_does_not_hide_the_start_of_a_burst() -> None:
    pace = Pace("key", parse_limit("10/second"))
    for now in (5.0, 6.0, 7.0, 7.11):
        pace.spend(cost=1, now=now)
    before = pace.next_at
    pace.note_opening(began=7.11, opening_s=0.315)
    assert pace.next_at - before == pytest.approx(0.3)


def test_a_pause_does_not_count_as_long_if_the_host_has_taken_mail_from_the_sole_user() -> None:
    limiter = Limiter("host")
    limiter.end(Ending.RATE, began=0.0, now=0.0)
    limiter.rate.note_open_elsewhere(now=65.0)
    limiter.end(Ending.RATE, began=130.0, now=130.0)
    assert not limiter.is_quota_spent


def test_a_configured_rate_is_used_at_once_after_a_stray_refusal() -> None:
    relays = Relays(lambda now: now > 0.1, limit="50/second", step_s=0.01).run(seconds=0.7)
    assert len(relays.taken) > 18


def test_a_long_outage_is_not_remembered_as_a_lock_out() -> None:
    relays = Relays(lambda now: 700 < now < 950 or now > 960, step_s=0.5).run(seconds=970)
    assert relays.count_since(since=960)[0] > 0


@pytest.mark.parametrize(("their_demand", "waits"), [(0, False), (10, True)])
def test_the_first_message_of_a_new_part_waits_only_if_others_use_the_whole_rate(their_demand, waits) -> None:
    pace = Pace("key", parse_limit("10/second"))
    pace.give_up_part(now=0.0)
    others = {"b": LimitUse("key", demand=their_demand, part=5)}
    for _ in range(2):
        pace.update_part("a", others, waiting=3, now=1.0, wall=1.0)
        pace.advertise()
    assert pace.part
    assert (pace.next_at > 1.0) == waits


@pytest.mark.parametrize(
    ("limit", "percent", "waits"),
    [("30/minute", 20, False), ("30/minute", 90, True), ("30/minute", 0, True), ("4/second", 50, True)],
)
def test_a_single_message_does_not_wait_for_a_backlog_that_has_only_just_begun(limit, percent, waits) -> None:
    """An earlier release reports no percentage, and a report on a rate for a second is soon out of date."""
    pace = Pace("key", parse_limit(limit))
    pace.give_up_part(now=0.0)
    others = {"b": LimitUse("key", demand=300, part=2, accepted_percent=percent)}
    for _ in range(2):
        pace.update_part("a", others, waiting=1, now=1.0, wall=1.0)
        pace.advertise()
    assert pace.part
    assert (pace.next_at > 1.0) == waits


def test_a_turn_is_left_for_a_node_that_may_have_sent_between_its_last_report_and_its_standby() -> None:
    pace = Pace("key", parse_limit("30/minute"))
    pace.spend(1, now=0.0)
    pace.update_part("a", {"b": LimitUse("key", demand=8)}, waiting=50, now=0.0, wall=0.0)
    pace.update_part("a", {}, waiting=50, now=0.0, wall=0.0)
    assert pace.next_at * pace.cluster_mps == pytest.approx(2, abs=0.05)


@pytest.mark.parametrize(("others", "turns"), [({}, 0.0), ({"b": None}, 0.5)])
def test_a_refused_node_falls_out_of_step_with_those_that_share_its_rate(others, turns) -> None:
    pace = Pace("key", parse_limit("2/second"))
    pace.update_part("a", others, waiting=3, now=0.0, wall=0.0)
    pace.spend(1, now=0.0)
    before = pace.next_at
    pace.step_aside()
    assert (pace.next_at - before) * pace.cluster_mps == pytest.approx(turns)


@pytest.mark.parametrize(("stage", "is_paused"), [(Stage.MAIL, True), (Stage.RCPT, True), (Stage.DOT, False)])
def test_a_refused_test_ends_a_pause_only_if_it_has_passed_the_throttle(stage: Stage, is_paused: bool) -> None:
    limiter = Limiter("host")
    limiter.begin(0)
    limiter.end(Ending.RATE, 0, 0.1)
    limiter.throttled_stage = Stage.RCPT
    limiter.begin(1)
    limiter.note_bad_mail(Reading(About.RECIPIENT, permanent=True, stage=stage), 1, 1.1, "ann@example.org", 1)
    assert (limiter.rate.paused_at is not None) is is_paused
    assert limiter.free_slots(1.1)
