"""The use of quotas and what hosts have revealed outlive the process, and operators hear of limits."""

import errno
import json
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from gossip.linkstate import LimitUse
from router.decision import AttemptOutcome, ExitHop, OutcomeKind, RouteQuery
from router.limits.limit import parse_limit
from router.reading import About, Reading, Stage
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.control.limit_keeper import LimitKeeper
from smtp_edge.core.send.transaction.result import find_recipients_max
from smtp_edge.reply import Reply
from tests.support.simulation.example_meshes import CLASS, build, host, pick_hop, succeed
from tests.unit.router.limits.limited_hosts import receive_uses, send_to, throttle

OK, MANY, FULL = Reply(250, "ok", "2.1.5"), Reply(452, "too many recipients", "4.5.3"), Reply(452, "later", "")


class Node:
    """An engine with one host, and its keeper."""

    def __init__(self, folder: Path, *limits: str, now: float = 1.0, reserve: float = 0.0) -> None:
        self.engine = build(ExitHop(host("a"), "a", limits=tuple(map(parse_limit, limits)), urgent_reserve=reserve))
        self.now, self.applied = now, list[Mapping[str, int]]()
        self.problems = Problems(lambda: self.now)
        self.keeper = LimitKeeper(
            folder,
            self.engine,
            self.problems,
            now=lambda: self.now,
            clock=lambda: datetime.fromtimestamp(1.8e9 + self.now, UTC),
            apply=self.applied.append,
        )

    def send(self, count: int) -> None:
        for _ in range(count):
            succeed(self.engine, host("a"), self.now)

    def used(self) -> int:
        (quota,) = self.engine.limits.quotas.values()
        return quota.used

    def health(self) -> list[str]:
        self.keeper.check()
        return [problem.text for problem in self.problems.current()]


async def test_a_limit_on_recipients_is_written_after_a_change_and_read_at_the_start(tmp_path: Path) -> None:
    node = Node(tmp_path)
    assert node.applied == [{}]
    node.engine.begin(host("a"), CLASS, 1.0)
    outcome = AttemptOutcome(host("a"), OutcomeKind.ACCEPTED, 1.0, 0.1, recipients_max=50)
    assert node.engine.record(outcome, CLASS, 1.1).limits_changed
    await node.keeper.save()
    assert Node(tmp_path).applied == [{"host:a": 50}]


def test_a_rate_that_an_earlier_release_learned_does_not_bind(tmp_path: Path) -> None:
    known = {"messages_per_minute": 10, "finding": 3, "confirmed": 2, "connections_max": 1, "recipients_max": 50}
    (tmp_path / "limits.json").write_text(json.dumps({"host:a": known}))
    node = Node(tmp_path)
    assert (node.applied, node.engine.limits.limiters) == ([{"host:a": 50}], {})


@pytest.mark.parametrize(
    ("change", "slots"),
    [({}, 18), ({"count": -1}, 5), ({"count": 2**40}, 5), ({"count": "x"}, 5), ({"at": 1e999}, 5), ({"since": -1}, 5)],
)
def test_saved_connections_are_used_unless_they_are_damaged(
    tmp_path: Path, change: dict[str, object], slots: int
) -> None:
    taken = {"count": 18, "since": 1_799_999_000, "at": 1_799_999_100, "account": ""} | change
    (tmp_path / "limits.json").write_text(json.dumps({"host:a": {"recipients_max": 0, "taken": taken}}))
    engine = Node(tmp_path).engine
    engine.on_timer(1.0)
    assert engine.adjacency.free_slots(host("a"), 1.0) == slots


@pytest.mark.parametrize("text", ["[{", "[1]", '{"host:a": 5, "host:a messages/day": {"counts": {"x": [[1e999, 1]]}}}'])
def test_damaged_files_do_not_stop_mail(tmp_path: Path, text: str) -> None:
    for name in ("limits.json", "quotas.json"):
        (tmp_path / name).write_text(text)
    node = Node(tmp_path, "10/day")
    assert pick_hop(node.engine, RouteQuery(CLASS), 1.0) == host("a")
    assert ["was damaged" in line for line in node.health()] == [True]


async def test_a_quota_warns_at_four_fifths_and_outlives_a_restart_with_another_count(tmp_path: Path) -> None:
    node = Node(tmp_path, "10/day")
    node.send(7)
    assert node.health() == []
    node.send(1)
    assert node.health() == ["a has used 8 of its quota of 10/day"]
    await node.keeper.save()
    again = Node(tmp_path, "8/day")
    assert again.health() == ["a has used 8 of its quota of 8/day; its mail uses other smart hosts or waits"]
    assert pick_hop(again.engine, RouteQuery(CLASS), 1.0) is None


async def test_a_message_that_was_saved_in_flight_is_saved_again_when_it_has_been_sent(tmp_path: Path) -> None:
    node = Node(tmp_path, "10 recipients/2 minutes")
    node.engine.begin(host("a"), CLASS, 1.0, recipients=10)
    await node.keeper.save()
    node.engine.record(AttemptOutcome(host("a"), OutcomeKind.ACCEPTED, 1.0, 0.1, recipients=10), CLASS, 1.1)
    await node.keeper.save()
    assert [Node(tmp_path, "10 recipients/2 minutes", now=now).used() for now in (100.0, 130.0)] == [10, 0]


async def test_a_message_in_flight_during_a_crash_counts_at_the_time_of_the_crash(tmp_path: Path) -> None:
    node = Node(tmp_path, "10/hour")
    node.engine.begin(host("a"), CLASS, 1.0)
    await node.keeper.save()
    assert [Node(tmp_path, "10/hour", now=now).used() for now in (3600.0, 7200.0)] == [1, 0]


async def test_a_relay_that_was_down_for_days_still_sets_room_aside_for_the_others(tmp_path: Path) -> None:
    node = Node(tmp_path, "10 recipients/month")
    receive_uses(node.engine, [LimitUse("host:a recipients/month")], now=1.0)
    await node.keeper.save()
    again = Node(tmp_path, "10 recipients/month", now=300_000.0)
    again.keeper.expect_others()
    again.now += 4
    again.engine.on_timer(again.now)
    send_to(again.engine, 5, again.now)
    assert pick_hop(again.engine, RouteQuery(CLASS), again.now) is None


@pytest.mark.parametrize(("answers", "waits_s"), [(True, 1.0), (False, 30.0)])
def test_a_relay_that_is_joining_waits_for_the_counts_of_the_others(
    tmp_path: Path, answers: bool, waits_s: float
) -> None:
    node = Node(tmp_path, "10/day")
    node.keeper.expect_others()
    node.engine.on_timer(1.5)
    assert pick_hop(node.engine, RouteQuery(CLASS), 0.9 + waits_s) is None
    if answers:
        receive_uses(node.engine, [LimitUse("host:a messages/day")], now=2.0)
    assert pick_hop(node.engine, RouteQuery(CLASS), 1.0 + waits_s) == host("a")


def test_the_warning_counts_messages_in_flight_and_names_the_reserve(tmp_path: Path) -> None:
    node = Node(tmp_path, "10/day", reserve=0.1)
    node.send(8)
    node.engine.begin(host("a"), CLASS, 1.0)
    assert node.health() == [
        "a has used 9 of its quota of 10/day; the rest is kept for high priority, "
        "and other mail uses other smart hosts or waits"
    ]


def test_a_message_that_does_not_fit_is_a_warning_also_below_four_fifths(tmp_path: Path) -> None:
    node = Node(tmp_path, "10 recipients/hour")
    node.engine.link(host("a")).limiter.may_divide = False  # as for an API that takes only whole messages
    send_to(node.engine, 6, node.now)
    assert node.health() == []
    assert pick_hop(node.engine, RouteQuery(CLASS, recipients=5), node.now) is None
    used = "a has used 6 of its quota of 10 recipients/hour"
    assert node.health() == [f"{used}; a message that needs 5 found no room"]
    node.now = 3661.0
    node.engine.on_timer(node.now)
    assert node.health() == []


async def test_counts_that_cannot_be_saved_are_a_warning(tmp_path: Path) -> None:
    node = Node(tmp_path / "missing", "10/day")
    node.send(1)
    await node.keeper.save()
    assert ["cannot be written" in line for line in node.health()] == [True]
    (tmp_path / "missing").mkdir()
    await node.keeper.save()
    assert node.health() == []


async def test_counts_are_saved_when_no_new_file_can_be_made(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_args: object, **_keys: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    node = Node(tmp_path, "100/hour")
    node.send(1)
    await node.keeper.save()
    monkeypatch.setattr("smtp_edge.control.limit_keeper.replace_file", refuse)
    for node.now, count, used in ((100.0, 20, 21), (7200.0, 2, 2)):  # the content grows, and then it shrinks
        assert node.health() == []
        node.send(count)
        await node.keeper.save()
        assert Node(tmp_path, "100/hour", now=node.now).used() == used


def test_a_learned_limit_is_logged_and_is_a_warning_while_mail_waits_for_it(tmp_path: Path) -> None:
    node = Node(tmp_path)
    with capture_logs() as lines:
        for node.now in (1.0, 3.0, 5.0):
            throttle(node.engine, node.now)
        assert node.health() == []
        assert pick_hop(node.engine, RouteQuery(CLASS), 5.1) is None
        assert node.health()[0].startswith("mail waits because a refuses it because of a limit; set `limits`")
        node.now = 20.0
        node.send(1)
        assert node.health() == []
    assert [line["event"] for line in lines] == ["limit.paused", "limit.resumed"]


@pytest.mark.parametrize(
    ("replies", "found"),
    [
        ([OK, OK, MANY, MANY], 2),
        ([OK, OK, MANY], 2),
        ([OK, MANY, OK], 0),
        ([OK, OK, FULL, FULL], 2),
        ([OK, OK, FULL], 0),
        ([OK, OK], 0),
    ],
)
def test_the_replies_to_recipients_show_how_many_a_message_may_have(replies: list[Reply], found: int) -> None:
    assert find_recipients_max(replies) == found


def test_a_test_for_more_connections_does_not_raise_the_limit_that_is_shown(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.send(1)
    node.engine.begin(host("a"), CLASS, 1.0, count=3)
    throttle(node.engine, 1.0, Reading(About.CONNECTIONS, Stage.DOT))
    node.now, limiter = 3.5, node.engine.limits.limiters[host("a")]
    node.engine.on_timer(node.now)
    node.engine.begin(host("a"), CLASS, node.now)
    limiter.note_waiting(10, node.now)
    assert limiter.connections.most == 4
    assert "was seen to take only 3 connections" in node.health()[0]
    assert limiter.explain(node.now) == "it was seen to take only 3 connections from this node"
    assert node.engine.limits.describe(host("a")) == "learned limits: 3 connections"
