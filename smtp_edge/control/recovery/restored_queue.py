"""Prevents duplicates when a node starts with a queue from a backup, much of whose mail has since been delivered.

    what the neighbours know about a delivery    what happens
    it had ended                                 it is not sent again
    it still waited                              it is delivered, or held with `run --hold`
    an operator held it                          it is held
    nothing, or no neighbour answers             it is held, if the backup was recognised or with `run --hold`
    an older backup ran, or mail was imported    it is held, unless it had ended before that

A restored queue is recognised by a memo that continues its history (`sql.queue_memo`). `run --hold` leaves a file in
the data folder of each worker. A start that is interrupted can be repeated, because the new run is recorded, and the
file removed, only after all mail has been sorted.

A node with second copies asks the other nodes anyway before it sends older mail. It then also gets the memos of those
that could not be reached at the start, and sorts its mail by them (`LateMemos`).
"""

import enum
from collections import Counter
from collections.abc import Awaitable, Callable, Container, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path
from typing import Protocol

import structlog

from gossip.durable_file import create_folder, remove_file, sync_folder
from gossip.transport.recall import Recalled
from smtp_edge.base.storage.errors import StoreError, StoreFull
from smtp_edge.config.file_lookup import exists
from smtp_edge.config.own_classes import EXPANSION
from smtp_edge.core.queue.entry import (
    Claim,
    DeliveryState,
    HistoryNote,
    Key,
    OperatorDecision,
    RestoredMail,
    plan_state,
    utc_now,
)
from smtp_edge.core.queue.history_events import (
    HistoryEvent,
)
from smtp_edge.core.queue.queue_ids import run_digits
from smtp_edge.core.queue.search.selection import FIRST, SearchPosition, Selection
from smtp_edge.core.queue.sql.queue_memo import MemoError, QueueMemo, Run, decode_memo
from smtp_edge.core.queue.sql.runs import QueueRuns
from smtp_edge.core.queue.sql.store import DatabaseStore
from smtp_edge.core.queue.wait import AFTER_RESTORE, BY_OPERATOR
from smtp_edge.envelope import Recipient

log = structlog.get_logger()

FILE = "hold-all"
"""The file in a data folder that tells the next start to hold all mail."""
PAGE = 500
"""How many deliveries are changed in one transaction."""
ENDED = "it had ended before this backup was restored, says {}"
WAS_HELD = "an operator held it before this backup was restored"
UNKNOWN = "a backup was restored, and nobody knows whether this was delivered since"
ORDERED = "it was in the queue when the node was started with --hold"


class RestoreAction(enum.Enum):
    """What is done with a delivery found in a queue that was restored from a backup."""

    ENDED = "ended"
    WAITING = "waiting"
    HELD = "held"


@dataclass(frozen=True, slots=True)
class KeptMemo:
    """A summary of this node's waiting mail that a neighbour has returned at the start, and that neighbour's name."""

    keeper: str
    memo: QueueMemo


class KeptCopies(Protocol):
    """The second copies of other nodes' mail, which a backup of the data folder contains too."""

    async def has_copies(self) -> bool:
        """Return True if there are any."""

    async def note_restore(self) -> None:
        """Record that the copies come from a backup."""


def order_hold(data_dir: Path) -> None:
    """Create the file in `data_dir` that makes the node put all queued mail on hold when it next starts.

    Raises OSError.
    """
    create_folder(data_dir)
    (data_dir / FILE).touch(mode=0o600)
    sync_folder(data_dir)


async def begin_run(
    data_dir: Path,
    store: DatabaseStore,
    recall: Callable[[], Awaitable[list[Recalled]]],
    *,
    run: int,
    copies: KeptCopies | None = None,
    clock: Callable[[], datetime] = utc_now,
) -> LateMemos | None:
    """Record this start of the node under the number `run`, after checking for a queue restored from a backup.

    Restored deliveries are ended, held or left waiting, according to the summaries of the queue that the neighbours
    have kept. Call this before any mail is attempted or accepted. Raises StoreError or OSError.

    The result takes the memos that arrive later. It is None if no memo could matter.
    """
    order = data_dir / FILE
    runs = store.runs
    hold = ORDERED if exists(order) else ""
    if hold:
        await store.hold_stopped_relays(HistoryNote(clock(), HistoryEvent.HELD, detail=hold))
    known = await runs.read() if runs is not None else ()
    recalled = await recall() if known and await _has_mail(runs, copies) else []
    memos, has_branched = _compare_memos(recalled, known)
    if has_branched and not hold:
        hold = UNKNOWN
    restored = RestoredMail()
    if memos or hold:
        if copies is not None:
            await copies.note_restore()
        restored, _ = await _sort(store, memos, clock(), hold=hold)
    if runs is not None:
        try:
            await runs.begin(run, restored)
        except StoreFull as error:  # after a restore, the mail that this run accepts is then held
            # Event queue.run_not_recorded: This start could not be recorded on the full disk. After a restore, the mail
            #   of this run would be held.
            log.warning("queue.run_not_recorded", reason=str(error))
    remove_file(order)
    return LateMemos(store, known, {answer.body for answer in recalled}, run, copies, clock) if known else None


@dataclass(slots=True)
class LateMemos:
    """Sorts the mail of a running node by the memos that it did not get at its start. None of that mail may be sent."""

    store: DatabaseStore
    known: Sequence[Run]
    """The runs that the queue had before this one."""
    seen: set[bytes]
    run: int
    copies: KeptCopies | None
    clock: Callable[[], datetime]

    async def sort(self, recalled: Sequence[Recalled], adopted: Container[str]) -> set[Key]:
        """End or hold what the memos show to be restored, and return the changed deliveries. Raises StoreError.

        The mail that has arrived in this run is left alone, and so are the `adopted` messages.
        """
        news = [answer for answer in recalled if answer.body not in self.seen]
        memos, has_branched = _compare_memos(news, self.known)
        changed: set[Key] = set()

        def is_new(queue_id: str) -> bool:
            return queue_id.endswith(run_digits(self.run)) or queue_id in adopted

        if memos or has_branched:
            if self.copies is not None:
                await self.copies.note_restore()
            hold = UNKNOWN if has_branched else ""
            restored, changed = await _sort(self.store, memos, self.clock(), hold=hold, is_new=is_new)
            assert self.store.runs is not None
            await self.store.runs.note_restored(restored)
        self.seen.update(answer.body for answer in news)
        return changed


async def _has_mail(runs: QueueRuns | None, copies: KeptCopies | None) -> bool:
    """Return True if the node has mail or copies that a restore could send again."""
    has_copies = copies is not None and await copies.has_copies()
    return has_copies or (runs is not None and await runs.has_mail())


def _compare_memos(answers: Sequence[Recalled], known: Sequence[Run]) -> tuple[list[KeptMemo], bool]:
    """Return the memos that are newer than the queue, and whether the queue has a history that some memo never saw."""
    recalled = _decode_memos(answers)
    newer = [item for item in recalled if item.memo.continues(known)]
    return newer, any(item.memo.branches_from(known) for item in recalled)


def _decode_memos(answers: Sequence[Recalled]) -> list[KeptMemo]:
    """Decode the memos in the neighbours' answers. Unreadable ones are logged and left out."""
    memos = []
    for answer in answers:
        if not answer.body:
            continue
        try:
            memos.append(KeptMemo(answer.keeper, decode_memo(answer.body)))
        except MemoError as error:
            # Event queue.memo_unreadable: A neighbour's summary of this node's waiting mail cannot be read.
            log.warning("queue.memo_unreadable", keeper=answer.keeper, reason=str(error))
    return memos


async def _sort(
    store: DatabaseStore,
    memos: Sequence[KeptMemo],
    at: datetime,
    *,
    hold: str,
    is_new: Callable[[str], bool] | None = None,
) -> tuple[RestoredMail, set[Key]]:
    """End, hold or keep each delivery of a restored queue, as `decide` says. Return their counts, and those changed.

    A node that runs already passes `is_new`, and gets StoreError if a delivery has changed meanwhile.
    """
    fates: Counter[RestoreAction] = Counter()
    changed: set[Key] = set()
    after: SearchPosition | None = FIRST
    while after is not None:
        page = await store.find(Selection(), PAGE, after=after)
        decisions = []
        older = [claim for claim in page.found if is_new is None or not is_new(claim.entry.queue_id)]
        for claim in older:
            fate, decision = decide(claim, memos, at, hold=hold)
            fates[fate] += 1
            if decision is not None:
                decisions.append(decision)
                changed.add(claim.key)
        results = await store.change(decisions) if decisions else []
        if is_new is not None and not all(results):
            raise StoreError("restored mail has changed while it was being sorted")
        after = page.after
    restored = RestoredMail(fates[RestoreAction.ENDED], fates[RestoreAction.WAITING], fates[RestoreAction.HELD])
    counts = {"ended": restored.ended, "waiting": restored.waiting, "held": restored.held}
    # Event queue.restored: The queue comes from a [backup](backup.md). The counts say how many deliveries had ended
    #   since, were still waiting, or are now held.
    log.warning("queue.restored", **counts, known_by=[item.keeper for item in memos])
    return restored, changed


# -- pure --------------------------------------------------------------------------------------------------------------


def decide(
    claim: Claim, memos: Sequence[KeptMemo], at: datetime, *, hold: str
) -> tuple[RestoreAction, OperatorDecision | None]:
    """Decide whether a delivery from a backup has already ended, is held for the operator, or is sent.

    `memos` are other nodes' summaries of this queue as it was before the loss. If `hold` gives a reason, nothing
    is sent. The second result is the change to store, or None.
    """
    delivery = claim.delivery
    left, keeper = _find_left(claim, memos)
    if left == ():
        text = ENDED.format(keeper)
        ended = plan_state(claim, DeliveryState.RELAYED, HistoryNote(at, HistoryEvent.ENDED, detail=text))
        return RestoreAction.ENDED, OperatorDecision(delivery.state, replace(ended, reply=text))
    wait = delivery.wait.hold([AFTER_RESTORE]) if hold or left is None else delivery.wait
    was_held = any(item.memo.contains(delivery.queue_id, delivery.recipients) for item in memos)
    if was_held and AFTER_RESTORE not in delivery.wait.holds:
        wait = wait.hold([BY_OPERATOR])
    fate = RestoreAction.HELD if wait.holds else RestoreAction.WAITING
    if left is not None and len(left) < len(delivery.recipients):
        count = len(delivery.recipients) - len(left)
        note = HistoryNote(
            at, HistoryEvent.ENDED, detail=f"for {count} of {len(delivery.recipients)}: {ENDED.format(keeper)}"
        )
        due_at = None if wait.holds else delivery.next_attempt_at or at
        rest = replace(plan_state(claim, DeliveryState.DEFERRED, note, wait), recipients=left, next_attempt_at=due_at)
        return fate, OperatorDecision(delivery.state, rest)
    if wait == delivery.wait:
        return fate, None
    note = HistoryNote(at, HistoryEvent.HELD, detail=hold or (WAS_HELD if was_held else UNKNOWN))
    return fate, OperatorDecision(delivery.state, plan_state(claim, DeliveryState.HELD, note, wait))


def _find_left(claim: Claim, memos: Sequence[KeptMemo]) -> tuple[tuple[Recipient, ...] | None, str]:
    """Return the recipients of a restored delivery that were still undelivered according to the neighbours' memos.

    The first value is None if no memo can tell, and the second names the neighbour whose memo was used. A recipient
    that has ended never waits again, so the memo with the fewest recipients left is the newest.
    """
    delivery = claim.delivery
    left = None
    keeper = ""
    for item in memos:
        waiting = item.memo.find_left(delivery.queue_id, delivery.recipients)
        if waiting is None or (delivery.class_id == EXPANSION and waiting == ()):  # the expanded list may still wait
            continue
        if left is None or len(waiting) < len(left):
            left = waiting
            keeper = item.keeper
    return left, keeper
