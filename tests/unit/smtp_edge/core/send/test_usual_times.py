"""The patience with a hop follows the times that the hop usually takes."""

import pytest

from router.decision import Hop, HopKind
from router.reading import Step
from smtp_edge.core.send.patience import OPENING_STEPS, Patience, PatienceTable


@pytest.mark.parametrize(
    ("times_s", "expected_s"),
    [
        ([], 20),
        ([0.1], 5.5),
        ([2], 20),
        ([10], 60),
        ([30], 20),
        ([30] * 3, 90),
        ([0.1] + [30] * 4, 5.5),
        ([0.1] * 20 + [30] * 5, 90),
        ([30] * 20 + [0.1], 90),
        ([30] * 20 + [0.1] * 3, 5.5),
    ],
)
def test_patience_follows_lasting_changes_only(times_s: list[float], expected_s: float) -> None:
    patience = Patience()
    for took_s in times_s:
        patience.note_message(0.1, took_s)
    assert patience.allow(Step.DOT) == expected_s
    assert patience.allow(Step.RCPT) == 5.5


@pytest.mark.parametrize("step", Step)
@pytest.mark.parametrize(("kind", "floor_s"), [(HopKind.SMART_HOST, 5.5), (HopKind.PEER, 3)])
def test_quick_hop_gets_the_floor(step: Step, kind: HopKind, floor_s: float) -> None:
    table = PatienceTable()
    table.get(Hop(kind, "a")).note_reply(step, 0.01)
    assert table.get(Hop(kind, "a")).allow(step) == (2.5 if step in OPENING_STEPS else floor_s)


def test_size_counts_from_the_mail_data_on() -> None:
    assert [Patience().allow(step, 1_000_000) for step in (Step.RCPT, Step.MAIL_DATA, Step.DOT)] == [5.5, 9.5, 24]


@pytest.mark.parametrize(("times_s", "expected_s"), [([0.9, 0.1], 2.5), ([1], 6.5), ([10], 30)])
def test_a_message_that_can_leave_waits_only_seconds_longer_than_usual(times_s: list[float], expected_s: float) -> None:
    patience = Patience()
    for took_s in times_s:
        patience.note_reply(Step.STARTTLS, took_s)
    assert patience.allow(Step.STARTTLS) == expected_s


@pytest.mark.parametrize(("took_s", "expected_s"), [(1, 2.5), (3, 4.5), (30, 5.5)])
def test_a_step_that_has_just_been_a_little_slow_may_be_so_again(took_s: float, expected_s: float) -> None:
    patience = Patience()
    patience.note_reply(Step.GREETING, 0.01)
    patience.note_reply(Step.GREETING, took_s)
    assert patience.allow(Step.GREETING) == expected_s


def test_the_steps_of_opening_a_session_share_one_time() -> None:
    patience = Patience()
    patience.note_reply(Step.GREETING, 5)
    assert {patience.allow(step) for step in OPENING_STEPS} == {15}


def test_a_late_reply_of_a_peer_does_not_become_its_usual_time() -> None:
    patience = Patience(is_peer=True)
    patience.note_reply(Step.MAIL, 0.01)
    patience.note_reply(Step.MAIL, 4)
    assert patience.allow(Step.MAIL) == 3


@pytest.mark.parametrize(("recipient_count", "expected_s"), [(1, 5.5), (3, 11.5), (500, 14.5)])
def test_an_envelope_gets_time_for_each_recipient(recipient_count: int, expected_s: float) -> None:
    assert Patience().allow(Step.MAIL, recipient_count=recipient_count) == expected_s


@pytest.mark.parametrize(("times_s", "expected_s"), [([6.5], 7), ([6.5, 8], 7), ([7], 7.5), ([8], 5.5)])
def test_first_replies_that_are_a_little_late_are_expected_again(times_s: list[float], expected_s: float) -> None:
    patience = Patience()
    for took_s in times_s:
        patience.note_reply(Step.RCPT, took_s)
    assert patience.allow(Step.RCPT) == expected_s
