"""Loads mail that is due for an attempt from the store into memory, as far as there is space."""

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from datetime import UTC, datetime, timedelta

import structlog

from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.dispatch.active_set import ActiveSet
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.queue.fair_share import LaneKey

log = structlog.get_logger()

BATCH_MAX = 50
"""Most deliveries that are loaded from disk in one transaction, which blocks other writes for some milliseconds."""
IDLE_S = 30.0
"""The store is checked for due mail at least this often, even when nothing has signalled that there is any."""
WAITING_S = 10.0
"""It is checked at least this often while mail is deferred, because the clock may have been wrong at the last check."""
DRY_S = 1.0
"""The shortest pause before the store is checked for due mail again, after a check that could load none.

That happens when all due mail belongs to classes that have used up their share of memory.
"""
LOOKS_APART_S = 0.5
"""The shortest pause before the store is checked for deferred mail that is due. Each check delays other mail."""
FEW = 0.25
"""Loading stops until the next check if no new mail is queued, and a batch is filled to less than this fraction."""
SOON = datetime.max.replace(tzinfo=UTC)
"""A placeholder for the fetcher's wake-up time while that is being read from the store.

It is later than any real time, so that any delivery that is deferred meanwhile wakes the fetcher.
"""
RETRY_S = 2.0
"""The pause before due mail is loaded again after an error of the store."""


class ClaimFetcher:
    """Loads due mail from the store in the background, and passes it to the function `submit`. Start it with `run`."""

    def __init__(self, context: Context, active: ActiveSet, submit: Callable[[Iterable[Claim]], None]) -> None:
        self._store = context.store
        self._clock = context.clock
        self._problems = context.problems
        self._active = active
        self._submit = submit
        self._claiming = asyncio.Lock()
        """Held from the loading of deliveries from the store until they have been passed to the dispatcher."""
        self._unclaimed = True
        """True if the store may hold due mail that has not been loaded into memory."""
        self._dry = False
        """True if the last attempt to load due mail from the store returned none."""
        self._asleep_until = SOON
        """When the fetcher looks at the disk again if nothing wakes it."""
        self._pause: asyncio.TimerHandle | None = None
        """The timer that ends a pause, or None if mail may be loaded."""
        self._wanted = asyncio.Event()
        self._wanted.set()

    def note_unclaimed(self) -> None:
        """Have the store checked for due mail soon, because some was stored without being loaded, or has become due."""
        self._unclaimed = True
        self._wanted.set()

    def note_deferred(self, due_at: datetime) -> None:
        """Wake up in time for a delivery that was deferred until `due_at`."""
        if due_at < self._asleep_until:
            self._wanted.set()

    def note_free(self, lane: LaneKey) -> None:
        """Have more mail loaded if the store may hold some, and several deliveries of a sender fit into memory."""
        if self._unclaimed and self._active.shares().count_room(lane) >= self._batch_min:
            self._wanted.set()

    def pause(self, duration_s: float) -> None:
        """Load nothing for this time, in place of any earlier pause. With 0, go on at once."""
        if self._pause is not None:
            self._pause.cancel()
            self._pause = None
            self.note_unclaimed()
        if duration_s:
            self._pause = asyncio.get_running_loop().call_later(duration_s, self.pause, 0)

    async def wait_submitted(self) -> None:
        """Wait until the deliveries that are being claimed right now have been submitted."""
        async with self._claiming:
            pass

    async def run(self) -> None:
        """Load mail from the store whenever some is due and memory has space for it. Runs until cancelled."""
        while True:
            try:
                await self._wait()
                self._wanted.clear()
                await self._claim_while_free()
            except StoreError as error:
                # Event queue.claim_failed: Mail that is due could not be loaded from the queue.
                log.error("queue.claim_failed", reason=str(error))
                if self._store.trouble is None:  # otherwise `health` already shows the store's fault
                    text = f"due mail cannot be loaded: {error}"
                    self._problems.show(Cause.QUEUE_FAILS, "", text, lasts_s=2 * RETRY_S)
                self._unclaimed = True
                await asyncio.sleep(RETRY_S)
                self._wanted.set()

    async def _claim_while_free(self) -> None:
        """Load due mail from the store until memory is full, or no class with space in memory has any left."""
        # If nothing can be loaded, this flag lengthens the pause before the next check.
        self._dry = True
        while self._pause is None and (free_count := min(BATCH_MAX, self._active.free)) > 0:
            async with self._claiming:
                claims = await self._store.claim(free_count, self._clock(), shares=self._active.shares())
                if not claims:
                    break
                self._dry = False
                self._submit(claims)
            # Only a few retries were due. Further ones wait for the next check, since each query delays other mail.
            if len(claims) < free_count * FEW and not self._store.queued_count:
                break
        self._unclaimed = bool(self._store.queued_count)

    async def _wait(self) -> None:
        """Sleep until deferred mail is due, loading is requested, or it is time to check the store anyway.

        The sleep has a minimum, because each check delays other mail. It is longer if the last check loaded nothing.
        """
        self._asleep_until = SOON
        due_at = await self._store.next_due_at()
        sleep_s = IDLE_S
        if due_at is not None:
            due_in_s = (due_at - self._clock()).total_seconds()
            sleep_s = min(WAITING_S, max(due_in_s, DRY_S if self._dry else LOOKS_APART_S))
        self._asleep_until = self._clock() + timedelta(seconds=sleep_s)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(sleep_s):
                await self._wanted.wait()

    @property
    def _batch_min(self) -> int:
        return max(1, min(BATCH_MAX // 2, self._active.limit() // 16))
