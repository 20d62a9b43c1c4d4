"""Writes the new state of a delivery to disk after an attempt or a wait, and tries again if the disk refuses."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from datetime import datetime, timedelta

import structlog

from router.choice.forwarding import NO_PATH
from smtp_edge.dispatch.active_set import ActiveSet
from smtp_edge.dispatch.attempts import AttemptObserver
from smtp_edge.dispatch.class_queues import WaitingDelivery
from smtp_edge.dispatch.fetch import ClaimFetcher
from smtp_edge.dispatch.settlement import UNTOLD, Reporting, plan_parking
from smtp_edge.dispatch.tasks import Tasks
from smtp_edge.dsn import complete_bounces, is_report
from smtp_edge.queue.entry import IS_RELAYED, DeliveryState, NewEntry, Reclassification, Settlement
from smtp_edge.queue.store import MessageStore, StoreError
from smtp_edge.runtime.counters import Counters
from smtp_edge.sinks.api import DeliveryOutcome
from smtp_edge.sinks.engine.chain import SinkChain, SinkFailure
from smtp_edge.sinks.engine.originated import edit_inline
from smtp_edge.sinks.engine.reports import Reports

log = structlog.get_logger()

REPORTS_HELD_MAX = 1000
"""Undeliverable reports are held for the operator, unless so many messages are held already: then they are dropped."""
GATHER_S = 0.5
"""Messages that a host defers again are written to disk together: each commit costs other mail some time. If the node
is killed before, they are tried once more."""
RETRY_S = 2.0
"""If the store refuses a settlement (disk trouble), it is kept in memory and tried again after this time."""


class Gathered:
    """Settlements that are committed together."""

    def __init__(self) -> None:
        self.settlements: list[Settlement] = []
        self.written = asyncio.Event()
        self.error: StoreError | None = None


class ClaimCommitter:
    """Commits settlements. `reporting` and `park_retry_s` may be changed at any time; the next settlement uses them."""

    def __init__(
        self,
        store: MessageStore,
        places: ActiveSet,
        refill: ClaimFetcher,
        tasks: Tasks,
        observer: AttemptObserver,
        counters: Counters,
        clock: Callable[[], datetime],
        reporting: Reporting,
        park_retry_s: float,
    ) -> None:
        self.reporting, self.park_retry_s = reporting, park_retry_s
        self.on_late: Callable[[], None] = lambda: None
        """Called if `reporting` was replaced while a report was being stored."""
        self.reports: Reports | None = None
        self.sinks: Callable[[], SinkChain] | None = None
        self._store = store
        self._places = places
        self._refill = refill
        self._tasks = tasks
        self._observer = observer
        self._counters = counters
        self._clock = clock
        self._woken_at: dict[str, float] = {}
        """Class id -> monotonic seconds."""
        self._gathered: Gathered | None = None

    async def settle(self, waiting: WaitingDelivery, settlement: Settlement) -> None:
        """Commit the end of a claim. Tries again if the disk refuses: the attempt must not be repeated."""
        reporting = self.reporting
        if settlement.reports and self.sinks is not None:
            settlement = replace(settlement, reports=await _edit_reports(settlement.reports, self.sinks()))
        notes = settlement.notes
        untold = len(notes) > 1 and UNTOLD in [note.event for note in notes]  # it follows that of the attempt
        if untold and not settlement.state.final and (await self._store.summary()).held >= REPORTS_HELD_MAX:
            settlement = replace(settlement, state=DeliveryState.FAILED)
        while True:
            try:
                if waiting.retry and _may_wait(settlement):
                    await self._settle_together(settlement)
                else:
                    await self._store.settle([settlement])
                break
            except StoreError as error:
                log.error("queue.settle_failed", queue_id=settlement.queue_id, reason=str(error))
                if self._tasks.stopping:
                    return
                await asyncio.sleep(RETRY_S)
        self._note_settled(waiting, settlement)
        if untold:
            log.warning("dsn.nobody_told", queue_id=settlement.queue_id, reply=settlement.reply)
        if settlement.reports and reporting is not self.reporting:
            self.on_late()

    def settle_relayed(self, alike: Sequence[tuple[WaitingDelivery, Settlement]]) -> None:
        """The same for fresh deliveries of one class that were relayed; without a task for those never stored."""
        reports = self.reports if self.reports is not None and self.reports.wanted("outcome") else None
        for waiting, settlement in alike:
            if not self._store.settle_relayed(settlement):
                self._tasks.spawn(self.settle(waiting, settlement))
                continue
            self._places.leave(waiting)
            self._counters.relayed += 1
            if reports is not None:
                reports.tell(_outcome(waiting, settlement))
        self._refill.note_room(alike[0][0].line[0])

    def _note_settled(self, waiting: WaitingDelivery, settlement: Settlement) -> None:
        self._places.leave(waiting)
        if not settlement.in_doubt_hop and settlement.state is not DeliveryState.QUEUED:
            self._places.forget_doubts([waiting.key])
        if settlement.state is IS_RELAYED:
            self._counters.relayed += 1
        else:
            self._count(settlement.state)
        if self.reports is not None and self.reports.wanted("outcome"):
            self.reports.tell(_outcome(waiting, settlement))
        if settlement.reports:
            self._refill.note_unclaimed()
            return
        if settlement.next_attempt_at is not None:
            self._refill.note_deferred(settlement.next_attempt_at)
        self._refill.note_room(waiting.claim.delivery.class_id)

    async def _settle_together(self, settlement: Settlement) -> None:
        """Commit it with the others of the next `GATHER_S`. StoreError."""
        group = self._gathered
        if group is not None:
            group.settlements.append(settlement)
            await group.written.wait()
        else:
            group = self._gathered = Gathered()
            group.settlements.append(settlement)
            await self._tasks.pause(GATHER_S)
            self._gathered = None
            try:
                await self._store.settle(group.settlements)
            except StoreError as error:
                group.error = error
            group.written.set()
        if group.error is not None:
            raise group.error

    async def regroup(self, waiting: WaitingDelivery, regrouping: Reclassification) -> None:
        """Move its recipients to other classes, which ends the claim."""
        while True:
            try:
                await self._store.regroup([regrouping])
                break
            except StoreError as error:
                log.error("queue.settle_failed", queue_id=regrouping.queue_id, reason=str(error))
                if self._tasks.stopping:
                    return
                await asyncio.sleep(RETRY_S)
        self._places.leave(waiting)
        self._refill.note_unclaimed()

    def note_wake(self, class_ids: Iterable[str], now: float) -> None:
        """Deferred mail of these classes is due now, also deliveries that are just being written to disk."""
        self._woken_at.update(dict.fromkeys(class_ids, now))

    async def park(
        self, waiting: WaitingDelivery, reason: str, asked_at: float, for_good: str = "", retry_s: float | None = None
    ) -> None:
        """Defer a delivery without a next hop, or bounce it with status `for_good`. One not due goes back unchanged.

        `asked_at`: when no hop was found. If its class was woken after that, the delivery was not on disk yet and is
        due at once.
        """
        if waiting.early:
            await self.give_back(waiting)
            return
        at = self._clock()
        pause = timedelta(seconds=retry_s if retry_s is not None else self.park_retry_s)
        if reason == NO_PATH:  # its class is woken when a hop is up again
            age_s = (at - waiting.claim.entry.received_at).total_seconds()
            pause = timedelta(seconds=self.reporting.policy.pause_at_age_s(age_s, self._store.entries_count))
        if self._woken_at.get(waiting.claim.delivery.class_id, -math.inf) >= asked_at:
            pause = timedelta()
        settlement = plan_parking(
            waiting.claim,
            reason or "no next hop",
            for_good=for_good,
            notes=waiting.notes,
            next_attempt_at=at + pause,
            reporting=self.reporting,
            at=at,
        )
        await self.settle(waiting, settlement)

    async def give_back(self, waiting: WaitingDelivery) -> None:
        """No peer took a delivery that is not due: write it back to disk unchanged."""
        token = waiting.claim.token
        await self.settle(waiting, Settlement(*waiting.key, token, DeliveryState.QUEUED, notes=tuple(waiting.notes)))

    def _count(self, state: DeliveryState) -> None:
        match state:
            case DeliveryState.DEFERRED:
                self._counters.deferred += 1
            case DeliveryState.FAILED | DeliveryState.EXPIRED:
                self._counters.failed += 1
            case _:
                pass


def _may_wait(settlement: Settlement) -> bool:
    """A host has put the message off once more: nothing depends on it until the next attempt."""
    again = settlement.state is DeliveryState.DEFERRED and settlement.attempted
    return again and not (settlement.in_doubt_hop or settlement.reports)


def _outcome(waiting: WaitingDelivery, settlement: Settlement) -> DeliveryOutcome:
    entry, delivery = waiting.claim.entry, waiting.claim.delivery
    return DeliveryOutcome(
        settlement.queue_id,
        entry.origin,
        entry.envelope.sender,
        settlement.hop,
        settlement.state.value,
        settlement.reply,
        delivery.recipients if settlement.recipients is None else settlement.recipients,
    )


async def _edit_reports(reports: Sequence[NewEntry], chain: SinkChain) -> tuple[NewEntry, ...]:
    """Delivery reports after the `originate` sinks. If a sink fails they are sent as they are."""
    edited = []
    for new in await complete_bounces(reports):
        entry = new.entry
        if is_report(entry):
            try:
                entry = replace(entry, data=await edit_inline(chain, entry.envelope, entry.data))
            except SinkFailure as failure:
                log.warning("dsn.not_edited", queue_id=entry.queue_id, reason=str(failure))
        edited.append(replace(new, entry=entry))
    return tuple(edited)
