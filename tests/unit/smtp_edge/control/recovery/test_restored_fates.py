"""What the neighbours' memos decide about each delivery of a restored queue, at the start or later."""

from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from gossip.transport.recall import Recalled
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.config.own_classes import EXPANSION
from smtp_edge.control.recovery import restored_queue
from smtp_edge.control.recovery.restored_queue import KeptMemo, LateMemos, RestoreAction, begin_run, decide, order_hold
from smtp_edge.core.queue.entry import Claim, DeliveryState
from smtp_edge.core.queue.queue_ids import RUN_DIGITS, run_digits
from smtp_edge.core.queue.search.selection import Selection
from smtp_edge.core.queue.sql.queue_memo import QueueMemo, Run, encode_memo, list_waiting
from smtp_edge.core.queue.sqlite.store import SQLiteStore
from smtp_edge.core.queue.wait import AFTER_RESTORE, BY_OPERATOR, NO_WAIT
from smtp_edge.envelope import Recipient
from tests.unit.smtp_edge.core.queue.builders import AT, IDS, build_new
from tests.unit.smtp_edge.core.queue.sqlite.stores import open_local

ADDRESSES = ("ann@example.org", "bob@example.org", "sue@example.org")
ANN, BOB, SUE = map(Recipient, ADDRESSES)
LATER = AT + timedelta(minutes=5)
NEWER = (Run(IDS.run, 9),)
"""The runs in a memo that was written after the backup, whose run has the number `IDS.run`."""
BRANCH = (Run(IDS.run, 0), Run(5, 1))
"""The runs in a memo of an older backup that has run meanwhile."""


def build_claim(class_id: str = "default", **fields: object) -> Claim:
    new = build_new(class_id, addresses=ADDRESSES)
    return Claim(new.entry, new.deliveries[0].but(**fields), 1)


def remember(claim: Claim, left: Sequence[Recipient] | None, keeper: str = "mx2", *, held: bool = False) -> KeptMemo:
    """Return a memo by which these recipients are left. With None it cannot tell."""
    listed = [] if left == [] else [(claim.entry.queue_id, left, held)]
    return KeptMemo(keeper, QueueMemo(NEWER, list_waiting(listed)))


@pytest.mark.parametrize("order", [1, -1])
def test_the_memo_with_the_fewest_recipients_counts(order: int) -> None:
    claim = build_claim(state=DeliveryState.DEFERRED, next_attempt_at=LATER)
    memos = [remember(claim, None), remember(claim, [ANN, BOB]), remember(claim, [BOB], "mx3"), remember(claim, None)]
    fate, decision = decide(claim, memos[::order], AT, hold="")
    change = decision.settlement
    assert (fate, change.recipients, change.next_attempt_at) == (RestoreAction.WAITING, (BOB,), LATER)
    assert change.notes[0].detail == f"for 2 of 3: {restored_queue.ENDED.format('mx3')}"


def test_mail_for_a_list_is_never_taken_for_ended_but_may_be_known_to_wait() -> None:
    claim = build_claim(EXPANSION)
    assert decide(claim, [remember(claim, [])], AT, hold="")[0] is RestoreAction.HELD
    assert decide(claim, [remember(claim, []), remember(claim, [ANN, BOB, SUE])], AT, hold="") == (
        RestoreAction.WAITING,
        None,
    )


@pytest.mark.parametrize(
    ("left", "was_held", "hold", "holds", "detail"),
    [
        (None, False, "", (AFTER_RESTORE,), restored_queue.UNKNOWN),
        ([ANN, BOB, SUE], True, "", (BY_OPERATOR,), restored_queue.WAS_HELD),
        ([ANN, BOB, SUE], False, "ordered", (AFTER_RESTORE,), "ordered"),
    ],
)
def test_the_history_says_why_restored_mail_is_held(left, was_held, hold, holds, detail) -> None:
    claim = build_claim()
    fate, decision = decide(claim, [remember(claim, left, held=was_held)], AT, hold=hold)
    assert (fate, decision.settlement.wait.holds, decision.settlement.notes[0].detail) == (
        RestoreAction.HELD,
        holds,
        detail,
    )


def test_mail_that_an_earlier_restore_has_held_gets_no_second_hold() -> None:
    claim = build_claim(state=DeliveryState.HELD, wait=NO_WAIT.hold([AFTER_RESTORE]))
    assert decide(claim, [remember(claim, [ANN, BOB, SUE], held=True)], AT, hold="") == (RestoreAction.HELD, None)


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[SQLiteStore]:
    opened = await open_local(tmp_path / "queue")
    yield opened
    await opened.close()


def recall_empty(runs: tuple[Run, ...]) -> list[Recalled]:
    """Return the answers of neighbours without a readable memo, and of one by whose memo no mail waits."""
    useless = [Recalled("mx3", b""), Recalled("mx4", b"\xff")]
    return [*useless, Recalled("mx2", encode_memo(QueueMemo(runs, list_waiting([]))))]


async def read_states(store: SQLiteStore) -> list[str]:
    page = await store.find(Selection(states=tuple(DeliveryState)), 10)
    return [claim.delivery.state.value for claim in page.found]


@pytest.mark.parametrize(
    ("has_run", "has_mail", "has_copies", "asks"),
    [(True, True, False, True), (True, False, True, True), (True, False, False, False), (False, True, True, False)],
)
async def test_a_start_waits_for_memos_only_if_it_could_send_something_again(
    store: SQLiteStore, tmp_path: Path, has_run: bool, has_mail: bool, has_copies: bool, asks: bool
) -> None:
    if has_run:
        await store.runs.begin(IDS.run)
    if has_mail:
        await store.put(build_new(), claim=False)
    copies = AsyncMock(**{"has_copies.return_value": has_copies})
    late = await begin_run(tmp_path, store, AsyncMock(return_value=recall_empty(NEWER)), run=7, copies=copies)
    assert (copies.note_restore.called, late is not None) == (asks, has_run)
    assert await read_states(store) == ["relayed" if asks else "queued"] * has_mail


@pytest.mark.parametrize("is_ordered", [True, False])
async def test_only_a_start_with_hold_holds_the_mail_of_other_relays(
    store: SQLiteStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_ordered: bool
) -> None:
    monkeypatch.setattr(store, "hold_stopped_relays", AsyncMock())
    monkeypatch.setattr(store.runs, "read", AsyncMock(return_value=(Run(IDS.run, 3),)))
    queue_id = (await store.put(build_new())).claims[0].entry.queue_id
    if is_ordered:
        order_hold(tmp_path)
    await begin_run(tmp_path, store, AsyncMock(return_value=recall_empty(BRANCH)), run=7)
    assert store.hold_stopped_relays.called is is_ordered
    note = (await store.history(queue_id)).notes[-1]
    assert note.detail == (restored_queue.ORDERED if is_ordered else restored_queue.UNKNOWN)


async def build_late(store: SQLiteStore) -> LateMemos:
    await store.runs.begin(7)
    return LateMemos(store, (Run(IDS.run, 3),), set(), 7, AsyncMock(), lambda: AT)


@pytest.mark.parametrize(("runs", "state"), [(NEWER, "relayed"), (BRANCH, "held"), ((Run(IDS.run, 3),), "queued")])
async def test_a_late_memo_sorts_older_mail_once_and_leaves_new_and_adopted_mail_alone(
    store: SQLiteStore, runs: tuple[Run, ...], state: str
) -> None:
    late = await build_late(store)
    old, adopted, new = (IDS.new(AT) for _ in range(3))
    for queue_id in (old, adopted, new[:-RUN_DIGITS] + run_digits(7)):
        await store.put(build_new(queue_id=queue_id), claim=False)
    is_restored = state != "queued"
    assert await late.sort(recall_empty(runs), {adopted}) == ({(old, 0)} if is_restored else set())
    assert await late.sort(recall_empty(runs), ()) == set()
    assert await read_states(store) == [state, "queued", "queued"]
    assert late.copies.note_restore.called is is_restored


async def test_a_late_memo_is_used_again_if_mail_has_changed_meanwhile(
    store: SQLiteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    late = replace(await build_late(store), copies=None)
    await store.put(build_new(), claim=False)
    with monkeypatch.context() as patch:
        patch.setattr(store, "change", AsyncMock(return_value=[False]))
        with pytest.raises(StoreError, match="has changed"):
            await late.sort(recall_empty(NEWER), ())
    await late.sort(recall_empty(NEWER), ())
    assert await read_states(store) == ["relayed"]


async def test_mail_that_still_waits_by_a_late_memo_is_not_held(store: SQLiteStore) -> None:
    late = await build_late(store)
    new = build_new(addresses=ADDRESSES)
    await store.put(new, claim=False)
    memo = QueueMemo(NEWER, list_waiting([(new.entry.queue_id, [ANN, BOB, SUE], False)]))
    assert await late.sort([Recalled("mx2", encode_memo(memo))], ()) == set()
