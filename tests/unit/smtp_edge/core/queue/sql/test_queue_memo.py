"""Memos of a queue: what they say of restored mail, and when they say nothing."""

import random
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.core.queue.queue_ids import QueueIds
from smtp_edge.core.queue.sql import queue_memo
from smtp_edge.core.queue.sql.queue_memo import (
    MESSAGES_BYTES_MAX,
    RECIPIENTS_MAX,
    MemoError,
    QueueMemo,
    Run,
    WaitingList,
    decode_memo,
    encode_memo,
    list_waiting,
)
from smtp_edge.envelope import Recipient
from smtpmesh.gossip.v1 import gossip_pb2 as pb
from tests.unit.smtp_edge.core.queue.builders import AT

ANN, BOB, SUE = (Recipient(f"{name}@example.org") for name in ("ann", "bob", "sue"))
FIRST, SECOND, THIRD = Run(11, 4), Run(22, 7), Run(33, 1)
IDS = QueueIds("node", random.Random(1))
OWN = Run(IDS.run, 3)


def memo_of(*waiting: tuple[str, Sequence[Recipient] | None], runs: tuple[Run, ...] = (OWN,)) -> QueueMemo:
    return QueueMemo(runs, list_waiting((*item, False) for item in waiting))


@pytest.mark.parametrize(
    ("copied", "written", "continues"),
    [
        ([FIRST], [FIRST, SECOND], True),  # copied while the node was stopped, and started again
        ([FIRST, SECOND], [FIRST, SECOND], False),  # nothing was written since: an ordinary start
        ([FIRST, Run(22, 6)], [FIRST, SECOND], True),  # copied while the node ran
        ([FIRST, Run(22, 8)], [FIRST, SECOND], False),  # the neighbour has missed the last memo
        ([Run(11, 5)], [FIRST, SECOND], False),  # its first disk is back: it went on after the backup that was used
        ([FIRST, THIRD], [FIRST, SECOND], False),  # it has run since it was restored, while nobody could be asked
        ([], [FIRST], False),
        ([THIRD], [FIRST, SECOND], False),
    ],
)
def test_a_memo_counts_only_if_it_continues_the_restored_queue(
    copied: list[Run], written: list[Run], continues: bool
) -> None:
    assert QueueMemo(tuple(written), WaitingList({})).continues(copied) is continues


def test_an_unlisted_message_has_no_recipients_left() -> None:
    ended, waits = IDS.new(AT), IDS.new(AT)
    memo = memo_of((waits, [ANN]), (waits, [SUE]))
    assert memo.find_left(ended, [ANN]) == ()
    assert memo.find_left(waits, [ANN, BOB, SUE]) == (ANN, SUE)


def test_a_memo_gives_no_answer_for_messages_outside_its_range() -> None:
    """They came to the queue by an import, by a release without memos, or were left out for lack of room."""
    early, late, many = IDS.new(AT), IDS.new(AT), IDS.new(AT)
    crowd = [Recipient(f"{number}@example.org") for number in range(RECIPIENTS_MAX + 10)]
    assert memo_of(runs=(FIRST,)).find_left(early, [ANN]) is None
    assert QueueMemo((OWN,), WaitingList({}, last_id=early)).find_left(late, [ANN]) is None
    assert QueueMemo((OWN,), WaitingList({}, last_id=late)).find_left(early, [ANN]) == ()
    assert memo_of((many, crowd)).find_left(many, [crowd[0]]) is None
    assert memo_of((many, None)).find_left(many, [ANN]) is None


def test_the_oldest_messages_are_listed_as_far_as_there_is_room() -> None:
    ids = [IDS.new(AT) for _ in range(5000)]
    read = []

    def deliveries() -> object:
        for queue_id in ids:
            read.append(queue_id)
            yield queue_id, [ANN], False

    memo = QueueMemo((OWN,), list_waiting(deliveries()))  # type: ignore[arg-type]
    count = len(memo.waiting.messages)
    assert count == MESSAGES_BYTES_MAX // 8
    assert memo.waiting.last_id == ids[count - 1]
    assert len(read) <= count + 2
    assert len(encode_memo(memo)) < 1.1 * MESSAGES_BYTES_MAX


def test_the_marks_of_held_mail_fit_into_a_memo_too() -> None:
    ids = [IDS.new(AT) for _ in range(5000)]
    encoded = encode_memo(QueueMemo((OWN,), list_waiting((queue_id, [ANN], True) for queue_id in ids)))
    assert len(encoded) < 1.1 * MESSAGES_BYTES_MAX
    assert [decode_memo(encoded).contains(ids[0], some) for some in ([BOB, ANN], [BOB])] == [True, False]


def test_two_messages_with_one_digest_both_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_memo, "digest_message", lambda _: 7)
    first, second = IDS.new(AT), IDS.new(AT)
    memo = memo_of((first, [ANN]), (second, [BOB]))
    assert (memo.find_left(first, [ANN]), memo.find_left(second, [BOB])) == ((ANN,), (BOB,))


@pytest.mark.slow
@given(
    st.lists(st.builds(Run, st.integers(0, 2**32 - 1), st.integers(0, 2**32 - 1)), max_size=5),
    st.dictionaries(
        st.integers(0, 2**32 - 1), st.none() | st.frozensets(st.integers(0, 2**24 - 1), min_size=1, max_size=4)
    ),
    st.sampled_from(["", "0abc"]),
)
def test_a_memo_survives_its_bytes(runs: list[Run], messages: dict[int, frozenset[int] | None], last_id: str) -> None:
    memo = QueueMemo(tuple(runs), WaitingList(messages, last_id))
    assert decode_memo(encode_memo(memo)) == memo


@given(st.binary(max_size=200))
def test_arbitrary_bytes_raise_only_memo_error(noise: bytes) -> None:
    try:
        decode_memo(noise)
    except MemoError:
        pass


@pytest.mark.parametrize(
    ("copied", "written", "branches"),
    [
        ([FIRST, Run(44)], [FIRST, SECOND], True),  # mail was imported into the backup
        ([FIRST, Run(44)], [FIRST], False),  # mail was imported, and there was no restore
        ([FIRST, THIRD], [FIRST, SECOND], False),  # the queue has written memos of its own since
        ([FIRST, Run(22)], [FIRST, SECOND], False),  # the memo knows the last start
        ([Run(44)], [FIRST], False),
        ([Run(11, 5)], [FIRST, SECOND], True),  # an older backup has run
        ([Run(11, 5)], [FIRST], False),
        ([FIRST, Run(22, 8)], [FIRST, SECOND, THIRD], True),
        ([Run(33, 9)], [FIRST, SECOND], False),
        ([Run(5, 9)], [FIRST, SECOND], False),
    ],
)
def test_a_memo_knows_when_the_queue_has_a_history_that_it_never_saw(copied, written, branches) -> None:
    assert QueueMemo(tuple(written), WaitingList({})).branches_from(copied) is branches


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("is_same_message", [True, False])
def test_one_unreadable_delivery_makes_all_recipients_under_its_digest_unknown(
    monkeypatch: pytest.MonkeyPatch, order: int, is_same_message: bool
) -> None:
    monkeypatch.setattr(queue_memo, "digest_message", lambda _: 1)
    queue_ids = ["a", "a" if is_same_message else "b"]
    waiting = list_waiting(zip(queue_ids, [None, [ANN]][::order], [True, False][::order], strict=True))
    assert (waiting.messages, waiting.held) == ({1: None}, frozenset())


@pytest.mark.parametrize("room_bytes", [5, 8])
def test_holds_are_listed_only_while_the_memo_has_room(monkeypatch: pytest.MonkeyPatch, room_bytes: int) -> None:
    monkeypatch.setattr(queue_memo, "MESSAGES_BYTES_MAX", room_bytes)
    waiting = list_waiting(("a", [recipient, SUE], True) for recipient in (ANN, BOB, SUE))
    assert waiting.held == {queue_memo.digest_hold("a", recipient) for recipient in (ANN, BOB)}


@pytest.mark.parametrize("fields", [{"messages": [1, 2], "recipients": [0]}, {"runs": [1, 2], "memos": [0]}])
def test_a_memo_whose_lists_do_not_fit_together_is_refused(fields: dict[str, list[int]]) -> None:
    with pytest.raises(MemoError):
        decode_memo(pb.QueueMemo(**fields).SerializeToString())
