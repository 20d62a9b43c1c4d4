"""One relay sends and judges the canaries of several hosts, whose delays a test chooses."""

import heapq
import math
import random
from bisect import bisect_left

import pytest
from msgspec.structs import replace

from router.limits.limit import parse_limit
from smtp_edge.features.canary.plan import build_plan
from smtp_edge.features.canary.record import Arrival, Canary, HostRecord
from smtp_edge.features.canary.watch import Watch
from tests.long_form import FULL

STEP_S, HOUR_S, DAY_S, WEEK_S = 10, 3600, 86_400, 604_800


class Sender:
    """`delay_s(host, now)` says how long a canary takes, and is infinite for one that is lost. Only `a` has mail."""

    def __init__(self, delay_s, hosts="ab", quotas=(), silent_s=0, idle_interval_s=0):
        self.delay_s, self.silent_s, self.now, self.under_way = delay_s, silent_s, 0, []
        self.records = dict.fromkeys(hosts, HostRecord())
        self.watches = {host: Watch() for host in hosts}
        self.plans = {
            host: build_plan(300, 300, map(parse_limit, quotas if host == "a" else ()), idle_interval_s)
            for host in hosts
        }
        self.sent = {host: [] for host in hosts}
        self.changes = []
        self.delays = []

    def run(self, until_s):
        for now in range(self.now, until_s, STEP_S):
            self.now = now
            while self.under_way and self.under_way[0][0] <= now:
                _, host, canary = heapq.heappop(self.under_way)
                self.records[host] = self.records[host].with_arrival(Arrival(canary, 1000 * now - canary.sent_ms))
            earlier = self.records
            self.records = {host: record.with_conclusions(300, 1) for host, record in earlier.items()}
            for host in self.records:
                self.step(host)
                self.note_changes(host, earlier[host], self.records[host])
        return self

    def step(self, host):
        watch, plan, now, before = self.watches[host], self.plans[host], self.now, self.records[host]
        others = {name: record for name, record in self.records.items() if name != host}
        watch.observe(before, plan, now if host == "a" else 0, now, 1000 * now)
        record = watch.review(others, plan, now, silent_s=self.silent_s)
        for _ in range(watch.count_due(others, plan, now, is_sender=True)):
            record = replace(record, sent=Canary(record.sent.number + 1, 1000 * now))
            watch.note_accepted(record.sent.number, now)
            self.sent[host].append(now)
            heapq.heappush(self.under_way, (now + self.delay_s(host, now), host, record.sent))
        self.records[host] = record

    def note_changes(self, host, before, record):
        if record.is_set_aside != before.is_set_aside:
            self.changes.append((host, "aside" if record.is_set_aside else "back", self.now))
        if record.is_late != before.is_late:
            self.delays.append((host, "late" if record.is_late else "punctual", self.now))


def swallowing(since_s, until_s=math.inf):
    return lambda host, now: math.inf if host == "a" and since_s <= now < until_s else 1


def by_chance(rng, otherwise=lambda host, now: 1):
    return lambda host, now: max(
        otherwise(host, now), rng.choices([math.inf, rng.uniform(300, 3600), 1], [2, 5, 93])[0]
    )


def test_each_host_gets_one_canary_in_each_interval():
    assert Sender(swallowing(math.inf)).run(1000).sent == {"a": [0, 300, 600, 900], "b": [0, 300, 600, 900]}


def test_a_swallowing_host_gets_a_volley_is_set_aside_and_returns_after_two_arrivals():
    sender = Sender(swallowing(100, 2000)).run(3000)
    assert sender.sent["a"][:9] == [0, 300, 600, *[610] * 6]
    assert sender.changes == [("a", "aside", 920), ("a", "back", 2130)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20 if FULL else 1))
def test_a_week_of_lost_and_late_canaries_sets_no_healthy_host_aside(seed):
    sender = Sender(by_chance(random.Random(seed)), "abc").run(WEEK_S)
    assert sender.changes == sender.delays == []


@pytest.mark.parametrize("seed", range(500 if FULL else 10))
def test_among_lost_and_late_canaries_a_swallowing_host_is_set_aside_within_20_minutes(seed):
    since_s = HOUR_S + 31 * seed
    sender = Sender(by_chance(random.Random(seed), swallowing(since_s)), "abc").run(since_s + 1200)
    assert [change[:2] for change in sender.changes] == [("a", "aside")]


@pytest.mark.parametrize("late_s", [310, 400, 630])
def test_a_late_canary_from_just_before_the_swallowing_does_not_put_off_the_verdict_much(late_s):
    sender = Sender(lambda host, now: 1 if host == "b" or now < 300 else late_s if now == 300 else math.inf).run(1500)
    assert [change[:2] for change in sender.changes] == [("a", "aside")]


def test_a_host_that_becomes_a_little_too_slow_stays():
    assert Sender(lambda host, now: 400 if host == "a" and now > 100 else 1).run(2 * HOUR_S).changes == []


def test_a_host_that_has_never_delivered_is_not_judged():
    assert Sender(swallowing(0)).run(DAY_S // 4).changes == []


def test_nothing_is_set_aside_while_no_canary_arrives():
    sender = Sender(lambda host, now: 1 if now < 100 else math.inf).run(DAY_S // 4)
    assert (sender.changes, len(sender.sent["a"])) == ([], 72)


@pytest.mark.parametrize("end_s", range(1000, 1600, 50))
def test_a_host_that_retries_later_than_another_after_an_outage_of_the_mailbox_stays(end_s):
    def delay_s(host, now):
        return end_s - now + {"a": HOUR_S, "b": 1}[host] if 100 < now < end_s else 1

    sender = Sender(delay_s).run(2 * HOUR_S)
    assert sender.changes == sender.delays == []


def test_a_host_that_is_always_late_returns_once_and_stays():
    sender = Sender(lambda host, now: HOUR_S if host == "a" and now > 100 else 1).run(DAY_S // 2)
    assert [change[1] for change in sender.changes] == ["aside", "back"]
    assert sender.records["a"].missing == 0


def test_a_canary_from_before_the_verdict_brings_no_host_back():
    sender = Sender(lambda host, now: 1 if host == "b" or now < 100 else HOUR_S if now < 900 else math.inf)
    assert [change[1] for change in sender.run(3 * HOUR_S).changes] == ["aside"]


@pytest.mark.slow
@pytest.mark.parametrize(("quota", "most"), [("100/day", 5), ("200/day", 10), ("30/day", 1), ("1000/hour", 50)])
def test_canaries_use_at_most_a_twentieth_of_a_quota_also_in_trouble(quota, most):
    period_s = parse_limit(quota).period_s
    sender = Sender(swallowing(period_s), quotas=[quota]).run(4 * period_s)
    times = sender.sent["a"]
    assert max(bisect_left(times, at + period_s) - index for index, at in enumerate(times)) <= most
    assert [change[:2] for change in sender.changes] == [("a", "aside")]


def test_there_is_no_inquiry_while_a_relay_is_unreachable():
    sender = Sender(swallowing(100), silent_s=math.inf).run(HOUR_S)
    assert (sender.changes, len(sender.sent["a"])) == ([], 12)


def test_a_verdict_waits_until_every_relay_was_heard_after_the_volley_was_overdue():
    assert Sender(swallowing(100)).run(HOUR_S).changes == [("a", "aside", 920)]
    assert Sender(swallowing(100), silent_s=200).run(HOUR_S).changes == [("a", "aside", 1110)]


@pytest.mark.parametrize("idle_interval_s", [0, HOUR_S])
@pytest.mark.parametrize("late_s", [310, 400, 700, 1200, HOUR_S])
def test_a_host_is_late_from_the_end_of_its_volley_until_two_canaries_are_punctual(late_s, idle_interval_s):
    def delay_s(host, now):
        return late_s if host == "a" and 100 < now < 3 * HOUR_S else 1

    late, punctual = Sender(delay_s, idle_interval_s=idle_interval_s).run(4 * HOUR_S).delays
    assert late == ("a", "late", 920)
    assert 3 * HOUR_S < punctual[2] <= 3 * HOUR_S + 330


def test_a_delay_that_grows_slowly_makes_a_host_late():
    sender = Sender(lambda host, now: now / 20 if host == "a" else 1).run(3 * HOUR_S)
    assert (sender.changes, sender.delays) == ([], [("a", "late", 6920)])


def test_a_late_host_that_begins_to_swallow_is_set_aside():
    sender = Sender(lambda host, now: 1 if host == "b" or now < 100 else 400 if now < HOUR_S else math.inf)
    assert [change[1] for change in sender.run(2 * HOUR_S).changes] == ["aside"]


@pytest.mark.parametrize("idle_interval_s", [0, HOUR_S])
@pytest.mark.parametrize(
    "delay_s",
    [
        lambda host, now: 1200 if (host, now) == ("a", 300) else 1,
        lambda host, now: 1200 if 100 < now < 5000 else 1,
        lambda host, now: 4000 - now if 400 < now < 4000 else 1,
        lambda host, now: 900 if now < 300 else 1,
    ],
    ids=["one canary", "slow mailbox", "mailbox away", "greylisting"],
)
def test_no_host_is_late_by_chance_or_by_its_mailbox(delay_s, idle_interval_s):
    sender = Sender(delay_s, idle_interval_s=idle_interval_s).run(3 * HOUR_S)
    assert sender.changes == sender.delays == []


def test_an_idle_host_gets_a_canary_an_hour_and_more_when_that_of_another_is_overdue():
    sender = Sender(swallowing(7600), idle_interval_s=HOUR_S).run(8200)
    assert sender.sent["a"][:3] == [0, 300, 600]
    assert sender.sent["b"] == [0, 3600, 7200, 8100, 8100]


def test_an_idle_host_that_has_never_delivered_gets_its_first_three_canaries_soon():
    sender = Sender(lambda host, now: math.inf if host == "b" else 1, idle_interval_s=HOUR_S)
    assert sender.run(5000).sent["b"] == [0, 300, 600, 4200]


def test_a_host_is_late_instead_of_set_aside_once_all_its_missed_canaries_have_arrived():
    sender = Sender(lambda host, now: 1200 if host == "a" and now > 100 else 1).run(HOUR_S)
    assert sender.changes == [("a", "aside", 920), ("a", "back", 2110)]
    assert sender.records["a"].punctuality == "late"
