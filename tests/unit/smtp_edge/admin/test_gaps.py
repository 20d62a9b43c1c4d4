"""Which parts of the history are called missing, by what the nodes saw of each other."""

import pytest

from smtp_edge.admin.client.gaps import LATE_S, merge_presences
from smtp_edge.core.queue.sql.finding.presence import RENEW_S
from smtpmesh.admin.v1 import admin_pb2 as pb


def seen(since_s: int, until_s: int, node_id: str = "B", **more: bool) -> pb.Presence:
    return pb.Presence(node_id=node_id, name="b", since_unix_s=since_s, until_unix_s=until_s, **more)


def own(since_s: int, until_s: int, node_id: str = "B") -> pb.Presence:
    return seen(since_s, until_s, node_id, own=True, running=True)


CASES = {
    "gone": ([seen(100, 500), seen(110, 520)], [(100, 520)]),
    "gone at once": ([seen(100, 100)], [(100, 100)]),
    "replaced under its name": ([seen(100, 500), seen(600, 900, "B2"), own(600, 900, "B2")], [(100, 500)]),
    "disk lost": ([seen(100, 9000, running=True), own(5000, 9000)], [(100, 5000)]),
    "restored": ([seen(100, 9000), own(8000, 9000), own(100, 2000)], [(3200, 8000)]),
    "added": ([seen(5000, 9000), own(5000, 9000)], []),
    "its clock is ahead": ([seen(5000, 9000), own(5020, 9020)], []),
    "killed and started again": ([seen(100, 9000), own(100, 2000), own(2900, 8800)], []),
    "down for long": ([seen(100, 2300), seen(8000, 9000), own(100, 2000), own(8000, 9000)], []),
    "not asked": ([seen(100, 9000, running=True)], []),
}


@pytest.mark.parametrize(("presences", "expected"), CASES.values(), ids=CASES)
def test_history_is_missing_where_only_others_saw_the_node(presences: list[pb.Presence], expected: object) -> None:
    assert [
        (gap.since.timestamp(), gap.until.timestamp()) for gap in merge_presences(presences, (), 0, 1e9)
    ] == expected


@pytest.mark.parametrize(("since_s", "until_s", "count"), [(0, 100, 0), (0, 101, 1), (500, 900, 1), (501, 900, 0)])
def test_only_gaps_that_touch_the_period_are_named(since_s: int, until_s: int, count: int) -> None:
    assert len(merge_presences([seen(100, 500)], (), since_s, until_s)) == count


def test_a_node_that_did_not_report_its_own_periods_has_no_gap() -> None:
    assert merge_presences([seen(100, 500)], {"b"}, 0, 1e9) == []


def test_the_tolerance_covers_the_last_minutes_of_a_killed_node_and_a_pause_that_is_not_recorded() -> None:
    assert LATE_S > 3 * RENEW_S
