"""Relays keep to a quota together, whatever happens to gossip, and can use nearly all of it."""

import json
import random
from collections.abc import Collection
from dataclasses import replace

import pytest

from gossip.linkstate import Kind, LimitUse, Load, RelayCounts
from gossip.wire.payloads import WireError, decode_payload, encode_payload
from gossip.wire.sharding import fit
from router.limits.limit import parse_limit
from router.limits.quota import FIRST_NEWS_S, RETURNING_S, SILENT_KEPT_S, Quota
from smtpmesh.gossip.v1 import gossip_pb2

DAY_S = 86_400.0
START = 20_000 * DAY_S


class Cluster:
    """Relays that share one quota. Each second they send all that they may, and then exchange their reports."""

    def __init__(self, limit: str, names: str = "abc") -> None:
        self.limit, self.wall, self.sent = parse_limit(limit), START, 0
        self.quotas = {name: Quota("key", self.limit, name) for name in names}
        self.reports: dict[str, dict[str, LimitUse | None]] = {
            name: {other: None for other in names if other != name} for name in names
        }
        """What each relay has last received from each of the others."""
        for _ in range(2):
            self.gossip()

    def gossip(self, cut_off: str = "") -> None:
        adverts = {name: quota.advertise() for name, quota in self.quotas.items()}
        for name, quota in self.quotas.items():
            for other in self.reports[name]:
                self.reports[name][other] = None if cut_off in (name, other) else adverts[other]
            quota.merge_reports(self.reports[name], gone=(), wall=self.wall)

    def send(self, name: str, most: int = 10**6, cost: int = 1, *, urgent: bool = False) -> None:
        quota = self.quotas[name]
        while most and quota.admits(cost, self.wall, urgent=urgent):
            quota.begin(cost)
            quota.end(cost, self.wall, sent=True)
            self.sent, most = self.sent + cost, most - 1

    def run(self, seconds: int, busy: Collection[str], cut_off: str = "", cost: int = 1) -> int:
        for _ in range(seconds):
            for name in busy:
                self.send(name, cost=cost)
            self.wall += 1
            self.gossip(cut_off)
        return self.sent


@pytest.mark.parametrize("busy", ["abc", "c"])
def test_busy_relays_use_exactly_the_quota(busy: str) -> None:
    cluster = Cluster("200/day")
    assert cluster.run(seconds=60, busy=busy) == 200
    assert all(quota.is_used_up() for quota in cluster.quotas.values())


def test_a_rolling_quota_has_room_again_after_its_period_and_not_before() -> None:
    cluster = Cluster("200/day", "a")
    cluster.run(seconds=1, busy="a")
    cluster.wall = START + DAY_S - 2
    assert cluster.run(seconds=2, busy="a") == 200
    cluster.wall = START + DAY_S * 61 / 60
    assert cluster.run(seconds=2, busy="a") == 400


def test_a_calendar_quota_begins_anew_at_midnight() -> None:
    cluster = Cluster("50/calendar day", "a")
    cluster.wall = START + DAY_S - 3
    assert cluster.run(seconds=3, busy="a") == 50
    assert cluster.run(seconds=1, busy="a") == 100


def test_a_partition_that_nobody_has_noticed_does_not_exceed_the_quota() -> None:
    cluster = Cluster("300/day")
    for _ in range(20):
        cluster.wall += 1
        for name, quota in cluster.quotas.items():
            cluster.send(name)
            quota.merge_reports(cluster.reports[name], gone=(), wall=cluster.wall)
    assert cluster.sent == 300


def test_each_side_of_a_partition_uses_its_part() -> None:
    cluster = Cluster("300/day")
    assert cluster.run(seconds=60, busy="a", cut_off="c") == 200
    assert cluster.run(seconds=60, busy="c", cut_off="c") == 300
    assert cluster.run(seconds=60, busy="abc") == 300


@pytest.mark.parametrize("seed", range(10))
def test_late_and_lost_gossip_never_exceeds_the_quota(seed: int) -> None:
    cluster, rng = Cluster("300/day"), random.Random(seed)
    for _ in range(300):
        name, other = rng.sample("abc", 2)
        cluster.wall += 0.5
        cluster.send(name, most=rng.choice((0, 1, 30)))
        cluster.reports[name][other] = cluster.quotas[other].advertise() if rng.random() < 0.8 else None
        cluster.quotas[name].merge_reports(cluster.reports[name], gone=(), wall=cluster.wall)
    assert 290 <= cluster.sent <= 302


def test_the_part_of_a_relay_that_is_gone_is_released() -> None:
    quota = Quota("key", parse_limit("90/month"), "a")
    quota.merge_reports({"b": None, "c": None}, gone=(), wall=START)
    assert not quota.admits(cost=1, wall=START), "their counts may be about to arrive"
    assert quota.admits(cost=30, wall=START + FIRST_NEWS_S)
    assert quota.is_used_up(cost=31)
    quota.merge_reports(others={}, gone=["b"], wall=START + 5)
    assert (quota.silent, quota.is_used_up(cost=45), quota.is_used_up(cost=46)) == (["c"], False, True)
    quota.merge_reports(others={}, gone=(), wall=START + SILENT_KEPT_S + 1)
    assert not quota.is_used_up(cost=90)


def test_messages_that_are_larger_than_a_share_are_sent_in_turns() -> None:
    assert Cluster("100 recipients/day").run(seconds=30, busy="abc", cost=45) == 90


def test_a_message_that_is_larger_than_the_quota_is_sent_when_that_is_unused() -> None:
    assert Cluster("100 recipients/day").run(seconds=30, busy="abc", cost=150) == 150


def test_only_urgent_mail_uses_the_reserve() -> None:
    cluster = Cluster("100/day", "a")
    cluster.quotas["a"].reserve = 0.1
    assert cluster.run(seconds=3, busy="a") == 90
    cluster.send("a", urgent=True)
    assert cluster.sent == 100


def test_a_refused_message_does_not_count() -> None:
    quota = Quota("key", parse_limit("1/day"), "a")
    quota.begin(cost=1)
    assert not quota.admits(cost=1, wall=START)
    quota.end(cost=1, wall=START, sent=False)
    assert quota.admits(cost=1, wall=START)


def test_a_restart_keeps_the_counts_the_messages_in_flight_and_the_other_relays() -> None:
    cluster = Cluster("100/day")
    cluster.send("a", most=30)
    cluster.run(seconds=3, busy="")
    cluster.quotas["a"].begin(cost=4)
    again = Quota("key", cluster.limit, "a")
    again.restore(json.loads(json.dumps(cluster.quotas["a"].dump(cluster.wall))), cluster.wall)
    assert (again.used, again.silent) == (34, ["b", "c"])
    assert (again.is_used_up(cost=20), again.is_used_up(cost=21)) == (False, True)


def test_a_relay_that_lost_its_disk_gets_its_counts_from_the_others() -> None:
    cluster = Cluster("100/day")
    cluster.run(seconds=60, busy="a")
    cluster.quotas["a"] = Quota("key", cluster.limit, "a")
    cluster.gossip()
    assert cluster.run(seconds=10, busy="a") == 100


def test_reports_survive_the_wire() -> None:
    counts = (RelayCounts("ab" * 16, slots=((1_200_000, 7), (1_200_003, 1))),)
    rate = LimitUse("b", demand=9, part=4, rate_micro=5, paused=True, refused_after=(0, 1), accepted_most=(7, 8))
    uses = (LimitUse("host:a messages/day", pending=2, counts=counts), rate)
    load, body = Load(limits=uses, beat=3), gossip_pb2.Body()
    assert fit(replace(load, limits=(*uses, LimitUse("line\nbreak"))))[0] == load
    encode_payload(body, load, b"")
    assert decode_payload(body, Kind.LOAD)[0] == load
    body.load.limits[0].counts[0].counts.pop()
    with pytest.raises(WireError, match="bad counts"):
        decode_payload(body, Kind.LOAD)


def restart_alone(*, siblings: tuple[str, ...]) -> Quota:
    """Return the quota of a relay that has stopped while `b` was running, and has started again without reaching it."""
    before = Quota("key", parse_limit("100/day"), "a")
    before.merge_reports({"b": LimitUse("key")}, gone=(), wall=START)
    before.close(START, siblings)
    after = Quota("key", parse_limit("100/day"), "a")
    after.restore(before.dump(START), wall=START + 60)
    return after


def test_a_relay_that_has_given_up_its_share_takes_it_back_if_it_stays_alone() -> None:
    quota = restart_alone(siblings=())
    assert quota.is_used_up()
    quota.advance(wall=START + 60 + RETURNING_S)
    assert [quota.is_used_up(cost) for cost in (50, 51)] == [False, True]


def test_a_worker_does_not_wait_for_the_other_workers_of_its_machine() -> None:
    assert [restart_alone(siblings=("b",)).is_used_up(cost) for cost in (50, 51)] == [False, True]


def test_the_share_of_a_silent_relay_does_not_shrink_when_another_joins() -> None:
    quota = Quota("key", parse_limit("90/day"), "a")
    quota.merge_reports({"b": LimitUse("key")}, gone=(), wall=START)
    quota.merge_reports({"b": None, "c": LimitUse("key")}, gone=(), wall=START)
    assert [quota.is_used_up(cost) for cost in (45, 46)] == [False, True]


def test_relays_that_appear_one_by_one_without_reports_leave_this_one_its_share() -> None:
    quota = Quota("key", parse_limit("80/day"), "a")
    for count in range(1, 8):
        quota.merge_reports(dict.fromkeys("bcdefgh"[:count]), gone=(), wall=START)
    assert [quota.is_used_up(cost) for cost in (10, 11)] == [False, True]


@pytest.mark.parametrize("days", [0, 40, 70], ids=["October", "November", "December"])
@pytest.mark.parametrize("period", ["day", "90 minutes", "calendar day", "calendar month"])
def test_a_quota_has_room_again_at_the_time_that_it_names(period, days):
    quota = Quota("key", parse_limit(f"2/{period}"), "a")
    for number in range(3):  # one too many, as after the limit was lowered
        assert (quota.find_renewal() is None) == (number < 2)
        quota.end(1, START + days * DAY_S + 2000 * number, sent=True)
    renewal_s = quota.find_renewal().timestamp()
    quota.advance(renewal_s - 1)
    assert quota.is_used_up()
    quota.advance(renewal_s)
    assert not quota.is_used_up()
