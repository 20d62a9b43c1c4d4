"""How much mail a wake-up may wake, and when."""

from dataclasses import replace

import pytest

from router.priority import NORMAL, Priority
from router.waiting import NoHop, Obstacle, WaitReason
from smtp_edge.core.dispatch.wake.progress import Progress, is_in_vain
from smtp_edge.core.queue.entry import QueuedDelivery
from smtp_edge.core.queue.wait import Wait
from smtp_edge.core.queue.waking import LaneStep
from smtp_edge.sinks.engine.blocked import Blocked
from tests.unit.smtp_edge.core.queue.builders import build_new

REFUSED = Wait(WaitReason.EXITS_REFUSE)
NO_PATH = Wait(WaitReason.NO_PATH)


def build_delivery(lane: int) -> QueuedDelivery:
    return build_new(lane=lane).deliveries[0]


def find(progress: Progress, *lanes: int) -> list[int]:
    """Answer a search as a store with these lanes would, and return those that it finds."""
    count = progress.take_search_count(200)
    found = [lane for among in progress.list_unseen(NORMAL) for lane in lanes if lane in among][:count]
    for priority in Priority:
        progress.note_found(priority, found if priority is NORMAL else [], count)
    return found


def take_turns(progress: Progress) -> dict[int, int]:
    """Use up all turns as endless lanes would, and return how many deliveries each has woken."""
    turns = progress.list_turns(200)
    progress.note_steps(LaneStep(turn.lane, turn.count_max, turn.after) for turn in turns)
    return {turn.lane.number: turn.count_max for turn in turns}


def begin(*lanes: int) -> Progress:
    progress = Progress(0.0, {})
    find(progress, *lanes)
    assert take_turns(progress) == dict.fromkeys(lanes, 50 // len(lanes))
    return progress


def test_mail_that_leaves_wakes_more_of_its_own_sender_only() -> None:
    progress = begin(1, 2)
    progress.note_left(build_delivery(2))
    assert take_turns(progress) == {2: 4}


def test_a_delivery_that_is_deferred_for_itself_passes_its_turn_on_once() -> None:
    progress = begin(1)
    delivery = build_delivery(1)
    progress.note_kept(delivery, queued_at=0)
    progress.note_kept(delivery, queued_at=0)
    assert take_turns(progress) == {1: 1}


def test_a_slow_exit_gets_more_mail_each_second() -> None:
    progress = begin(1)
    progress.grant_if_due(0.9)
    assert take_turns(progress) == {}
    progress.grant_if_due(1.0)
    assert take_turns(progress) == {1: 50}


def test_grants_become_rare_while_the_way_is_closed_and_then_yield_to_the_schedule() -> None:
    progress = begin(1)
    granted_at = []
    for now in range(1000):
        delivery = build_delivery(1)
        progress.note_in_vain(delivery)
        progress.note_kept(delivery, queued_at=0)
        if progress.is_over(retry_max_s=60):
            break
        progress.grant_if_due(now)
        if take_turns(progress):
            granted_at.append(now)
    assert granted_at == [10, 30, 70]


def test_short_openings_reach_all_senders_in_turn() -> None:
    progress = Progress(0.0, {})
    assert find(progress, *range(80)) == [*range(50)]
    progress = Progress(0.0, progress.next_lanes)
    assert find(progress, *range(80)) == [*range(50, 80), *range(20)]
    progress.grant_if_due(1.0)
    assert find(progress, *range(80)) == [*range(20, 50)]


@pytest.mark.parametrize(
    ("before", "after", "obstacle", "whole_class", "expected"),
    [
        (REFUSED, REFUSED, Obstacle.SUSPENDED, False, True),
        (NO_PATH, REFUSED, Obstacle.SUSPENDED, True, True),
        (NO_PATH, REFUSED, Obstacle.SUSPENDED, False, False),
        (NO_PATH, NO_PATH, Obstacle.NO_PATH, True, True),
        (NO_PATH, NO_PATH, Obstacle.DECLINED, True, False),
        (NO_PATH, replace(NO_PATH, named=("host:a",)), Obstacle.NAMED_HOP_DOWN, False, False),
        (Wait(server="table"), Wait(server="table"), Obstacle.NO_SLOT, False, True),
        (Wait(server="table"), Wait(server="other"), Obstacle.NO_SLOT, False, False),
    ],
)
def test_only_an_obstacle_of_the_whole_lane_slows_a_wake_up(
    before: Wait, after: Wait, obstacle: Obstacle, whole_class: bool, expected: bool
) -> None:
    assert is_in_vain(before, after, Blocked.by(NoHop(obstacle), whole_class=whole_class)) is expected
