"""Gives the sender one bounce for the deliveries of a message that fail within a few minutes.

Limits and `route` sinks divide a message, and each delivery would cause a bounce of its own. While others are under
way, an outcome is therefore stored with a *draft*: its bounce, deferred for some minutes. When the others have ended,
one joint bounce replaces the drafts. After a crash, the drafts are sent as they are.

Warnings of delay and notices of success are joined in the same way, but wait only for deliveries of their own class.
"""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta

from router.waiting import WaitReason
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.dsn import build_dsn
from smtp_edge.core.dispatch.originator import Originator
from smtp_edge.core.dispatch.settle.settlement import plan_replacement
from smtp_edge.core.queue.entry import (
    Claim,
    DeliveryState,
    Key,
    NewEntry,
    QueueEntry,
    RecipientAction,
    RecipientResult,
    Settlement,
)
from smtp_edge.core.queue.restriction import Restriction
from smtp_edge.core.queue.search.selection import Selection
from smtp_edge.core.queue.wait import Wait

GATHER = timedelta(minutes=3)
"""The longest wait for further failures. With a higher value, the sender hears later of the first one."""
OTHER_ROUTES = timedelta(seconds=5)
"""The longest wait for the deliveries of other routes or domains, which may have trouble of their own."""
DRAFT_MARGIN = timedelta(minutes=1)
"""A draft that has not been replaced is sent this long after the wait has ended."""
PAUSE_FIRST_S = 0.5
"""The first pause between two checks for deliveries that are still under way. Each further one is twice as long."""
PAUSE_MAX_S = 4.0
MESSAGES_MAX = 200
"""Most messages whose bounces wait at once. The failures of further messages get a bounce each."""
RESULTS_MAX = 1000
"""A bounce waits for no further failures once it names this many recipients."""
CHECKED_MAX = 4
"""Most deliveries without a draft that one check reads."""
UNDER_WAY = (DeliveryState.QUEUED, DeliveryState.CLAIMED)
AWAITS_OTHERS = Wait(WaitReason.NO_HOP, "this bounce waits for the other recipients of its message")


@dataclass(slots=True)
class Failures:
    """The failures of one message for which no bounce has been sent yet."""

    first: Claim
    entry: QueueEntry
    """The message that the bounce returns."""
    until_at: datetime
    first_id: str
    queue_ids: set[str]
    """The ids of the message before and after the expansion of its aliases."""
    awaits_other_routes: bool
    told: set[Key] = field(default_factory=set)
    """The deliveries that have a draft."""
    drafts: dict[Key, tuple[RecipientResult, ...]] = field(default_factory=dict)
    writes: list[asyncio.Event] = field(default_factory=list)
    """For each draft, an event that is set when its write has ended."""
    restrictions: set[Restriction] = field(default_factory=set)
    """Those of the deliveries that have a draft."""

    def add(self, claim: Claim, settlement: Settlement) -> Settlement:
        """Record an outcome, and return it with a draft in place of its bounce."""
        bounce, *events = settlement.reports
        draft = _build_draft(bounce, self.until_at + DRAFT_MARGIN)
        self.drafts[draft.entry.queue_id, 0] = settlement.told
        self.told.add((settlement.queue_id, settlement.copy))
        self.queue_ids.add(settlement.queue_id)
        self.restrictions.add(claim.delivery.restriction)
        return replace(settlement, reports=(draft, *events))


class JointBounces:
    """Collects the failures of each message. `store` commits an update of the queue, and insists on it."""

    def __init__(self, context: Context, store: Callable[[Settlement], Awaitable[None]]) -> None:
        self._context = context
        self._store = store
        self._open: dict[tuple[str, str], Failures] = {}
        """The failures by the message's sender, and its queue id before aliases were expanded."""

    async def write(self, claim: Claim, settlement: Settlement, write: Callable[[Settlement], Awaitable[None]]) -> None:
        """Store a delivery's outcome through `write`, with a draft in place of its bounce if others may fail too."""
        has_failed = any(result.action is RecipientAction.FAILED for result in settlement.told)
        failures = await self._open_failures(claim, has_failed=has_failed) if settlement.told else None
        if failures is None:
            await write(settlement)
            return
        if claim.entry.parent_id:  # its bounce conceals the targets of aliases
            failures.entry = claim.entry
        written = asyncio.Event()
        failures.writes.append(written)
        try:
            await write(failures.add(claim, settlement))
        finally:
            written.set()

    def will_replace(self, claim: Claim) -> bool:
        """Return True if a delivery is a draft whose joint bounce is still being collected."""
        return claim.entry.is_unedited and any(claim.key in failures.drafts for failures in self._open.values())

    @contextlib.asynccontextmanager
    async def joining(self, endings: Sequence[tuple[Claim, Settlement]]) -> AsyncIterator[list[Settlement]]:
        """Yield outcomes for the caller to store in one commit, and then join the bounces of each message's parts."""
        at = self._context.clock()
        settlements = [settlement for _, settlement in endings]
        groups = defaultdict[tuple[str, str, str], list[int]](list)
        for index, (claim, settlement) in enumerate(endings):
            if settlement.reports and not settlement.reports[0].entry.has_events:
                groups[claim.entry.queue_id, claim.entry.envelope.sender, claim.delivery.class_id].append(index)
        joined = []
        for indexes in groups.values():
            if len(indexes) < 2 or sum(len(settlements[index].told) for index in indexes) > RESULTS_MAX:
                continue
            first, _ = endings[indexes[0]]
            failures = Failures(first, first.entry, at, first.entry.queue_id, set(), awaits_other_routes=False)
            for index in indexes:
                settlements[index] = failures.add(*endings[index])
            joined.append(failures)
        yield settlements
        for failures in joined:
            with contextlib.suppress(StoreError):  # the drafts are then sent when they are due
                await self._replace_drafts(failures)

    async def _open_failures(self, claim: Claim, *, has_failed: bool) -> Failures | None:
        """Return the failures that a delivery's failure joins, or None if it bounces by itself."""
        entry = claim.entry
        first_id = entry.parent_id or entry.queue_id
        key = entry.envelope.sender, first_id
        is_part = claim.is_part or first_id != entry.queue_id
        if is_part and key not in self._open and len(self._open) < MESSAGES_MAX:
            failures = Failures(
                claim, entry, self._context.clock() + GATHER, first_id, {first_id, entry.queue_id}, has_failed
            )
            if await self._may_fail_soon(failures) and key not in self._open:
                self._open[key] = failures
                self._context.tasks.spawn(self._gather(key, failures))
        return self._open.get(key)

    async def _may_fail_soon(self, failures: Failures) -> bool:
        """Return True if another delivery of the message, or of what its aliases have become, may end in time."""
        try:
            if await self._has_open_delivery(failures):
                return True
            history = await self._context.store.history(failures.first_id)
            expansions = {queue_id for note in history.notes for queue_id in note.facts.children} if history else set()
            if expansions <= failures.queue_ids:
                return False
            failures.queue_ids |= expansions
            return await self._has_open_delivery(failures)
        except StoreError:
            return False

    async def _has_open_delivery(self, failures: Failures) -> bool:
        """Return True if one of the known messages has another delivery that may end in time. Raises StoreError.

        Deferred deliveries count only if the first failure had been deferred too, as when the message expires.
        """
        first = failures.first
        states = (*UNDER_WAY, DeliveryState.DEFERRED) if first.delivery.wait.reason else UNDER_WAY
        is_early = self._context.clock() < failures.until_at - GATHER + OTHER_ROUTES
        class_ids = () if failures.awaits_other_routes and is_early else (first.delivery.class_id,)
        selection = Selection(queue_ids=tuple(sorted(failures.queue_ids)), class_ids=class_ids, states=states)
        told = {first.key, *failures.told}
        found = (await self._context.store.find(selection, CHECKED_MAX + len(told))).found
        # With VERP, each delivery has a sender of its own.
        return any(
            other.key not in told and other.entry.envelope.sender == first.entry.envelope.sender for other in found
        )

    async def _gather(self, key: tuple[str, str], failures: Failures) -> None:
        """Wait for further failures of a message, and then replace their drafts."""
        pause_s = PAUSE_FIRST_S
        try:
            while True:
                await self._context.tasks.pause(pause_s)
                pause_s = min(2 * pause_s, PAUSE_MAX_S)
                if self._is_due(failures) or not await self._may_fail_soon(failures):
                    break
        finally:
            del self._open[key]
        for written in failures.writes:
            await written.wait()
        with contextlib.suppress(StoreError):  # the drafts are then sent when they are due
            await self._replace_drafts(failures)

    def _is_due(self, failures: Failures) -> bool:
        is_full = sum(map(len, failures.drafts.values())) >= RESULTS_MAX
        return is_full or self._context.tasks.stopping or self._context.clock() >= failures.until_at

    async def _replace_drafts(self, failures: Failures) -> None:
        """Store one bounce in place of the drafts that are still deferred. Raises StoreError.

        The first draft is replaced in one commit. The others end only when the joint bounce is seen in the queue,
        because the claim on the first may have become void.
        """
        context = self._context
        drafts = await context.store.claim_these(list(failures.drafts), context.clock())
        if not drafts:
            return
        endings = [Settlement(*draft.key, draft.token, DeliveryState.QUEUED) for draft in drafts]
        try:
            joint = await self._build_joint(failures, drafts)
            first, *others = [plan_replacement(draft, [joint], "by one bounce", context.clock()) for draft in drafts]
            await self._store(first)
            if await context.store.history(joint.entry.queue_id):
                endings = [replace(other, reports=()) for other in others]
        except Exception:
            await asyncio.gather(*map(self._store, endings))
            raise
        await asyncio.gather(*map(self._store, endings))

    async def _build_joint(self, failures: Failures, drafts: Sequence[Claim]) -> NewEntry:
        context = self._context
        results = [result for draft in drafts for result in failures.drafts[draft.key]]
        reporter = context.configuration.reporting.reporter
        bounce = build_dsn(reporter, failures.entry, results, failures.restrictions, at=context.clock())
        assert bounce is not None  # each failure had a bounce of its own
        (finished,) = await Originator(context).finish([bounce])
        return finished


def _build_draft(bounce: NewEntry, due_at: datetime) -> NewEntry:
    """Return a bounce that is deferred until `due_at`, and passes the sinks for own mail only then."""
    deferred = bounce.deliveries[0].but(state=DeliveryState.DEFERRED, next_attempt_at=due_at, wait=AWAITS_OTHERS)
    return NewEntry(bounce.entry.but(is_unedited=True), (deferred,))
