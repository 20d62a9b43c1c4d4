"""Carries out wake-ups in the store: that of a short queue at once, and that of a long one as `progress` allows.

Mail that has not been woken keeps its retry time, so nothing is lost with a wake-up that fails or ends in a crash.
Wake-ups are not stored. Instead, each process wakes the mail that it inherits (`queue.waking`).
"""

import asyncio
import contextlib
from collections.abc import Collection, Iterable, Sequence

import structlog

from router.priority import Priority
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.fetch import ClaimFetcher
from smtp_edge.core.dispatch.wake.progress import (
    GRANT,
    INHERITED_GRANT,
    InheritedProgress,
    Progress,
    is_sender_deferred,
)
from smtp_edge.core.queue.entry import QueuedDelivery, Settlement
from smtp_edge.core.queue.waking import WakeUp, is_deferred_for_itself

log = structlog.get_logger()

LANES_MAX = 200
"""Most lanes that are looked up or woken in one step."""
GATHER_S = 0.05
"""The pause in which lanes earn their next turns, so that these share a commit."""
INHERITED_DELAY_S = 10.0
"""The pause before inherited mail is woken. With less, a node that keeps crashing soon after its start burdens hosts.

All mail that is handed over in this time shares one wake-up.
"""
INHERITED_CLASSES_PER_S = 50
"""For so many classes a second, a wake-up of inherited mail begins. With direct delivery, each domain is a class."""


class Waker:
    """Makes deferred mail due early. Start it with `run`."""

    def __init__(self, context: Context, fetcher: ClaimFetcher) -> None:
        self._context = context
        self._fetcher = fetcher
        self._running: dict[str, dict[WakeUp, Progress]] = {}
        """The wake-ups of long queues that are not over, by class id."""
        self._unlogged: set[WakeUp] = set()
        """The running wake-ups that have woken nothing yet."""
        self._wanted = asyncio.Event()
        self._inherited: set[str] = set()
        """The ids of the classes with inherited mail whose wake-up has yet to begin."""
        self._has_inherited = asyncio.Event()

    async def wake(self, class_ids: Sequence[str], returned: Collection[str], *, in_route: bool) -> None:
        """Wake the classes whose mail fits into one grant, and begin to wake the others."""
        counts = self._context.store.backlog_counts()
        short = []
        for class_id in class_ids:
            if counts.get(class_id, 0) <= GRANT:
                short.append(class_id)
            else:
                self._begin(WakeUp(class_id, frozenset(returned), in_route), GRANT)
        await self.wake_whole(short, returned, in_route=in_route)

    async def wake_whole(self, class_ids: Sequence[str], returned: Collection[str], *, in_route: bool) -> None:
        """Wake some classes at once, however much mail they have."""
        try:
            count = await self._context.store.wake(class_ids, self._context.clock(), returned, in_route=in_route)
        except StoreError as error:
            _log_failure(class_ids, error)
            return
        if count:
            _log_woken(class_ids, count)
        self._fetcher.note_unclaimed()

    def note_inherited(self, class_ids: Iterable[str]) -> None:
        """Have the mail of some classes woken soon, because another process has deferred some of it."""
        self._inherited.update(class_ids)
        if self._inherited:
            self._has_inherited.set()

    async def run_inherited(self) -> None:
        """Wake the mail that is deferred at the start, and then that of `note_inherited`. Runs until cancelled."""
        summary = await self._context.store.summary()
        self.note_inherited(item.class_id for item in summary.classes if item.deferred)
        while True:
            await self._has_inherited.wait()
            await asyncio.sleep(INHERITED_DELAY_S)
            counts = self._context.store.backlog_counts()
            class_ids = sorted(self._inherited, key=lambda class_id: (-counts.get(class_id, 0), class_id))
            self._inherited.clear()
            self._has_inherited.clear()
            grant = max(1, INHERITED_GRANT // len(class_ids))  # the classes may all use the same host
            for class_id in class_ids:
                self._begin(WakeUp(class_id, frozenset(), in_route=True, is_inherited=True), grant)
                await asyncio.sleep(1 / INHERITED_CLASSES_PER_S)

    def _begin(self, wake_up: WakeUp, grant: int, *, has_mail_left: bool = False) -> None:
        """Begin a wake-up in steps, in place of an earlier one for the same hops."""
        of_class = self._running.setdefault(wake_up.class_id, {})
        earlier = of_class.get(wake_up)
        first_lanes = earlier.next_lanes if earlier is not None else {}
        now = self._context.now()
        if wake_up.is_inherited:
            of_class[wake_up] = InheritedProgress(now, first_lanes, grant, has_mail_left=has_mail_left)
        else:
            of_class[wake_up] = Progress(now, first_lanes, grant)
        self._unlogged.add(wake_up)
        self._wanted.set()

    def note_in_vain(self, delivery: QueuedDelivery) -> None:
        """Record that a delivery goes back to disk because the way of its whole lane is closed."""
        for progress in self._running.get(delivery.class_id, {}).values():
            progress.note_in_vain(delivery)

    def note_settled(self, delivery: QueuedDelivery, settlement: Settlement, queued_at: float) -> None:
        """Have more mail woken because the claim on a delivery has ended.

        `queued_at` is the monotonic time at which the delivery last joined a queue in memory.
        """
        if delivery.class_id not in self._running:
            return
        if settlement.wait is not None and is_sender_deferred(settlement.wait):
            self.note_in_vain(delivery)
        is_own_reason = settlement.wait is not None and is_deferred_for_itself(settlement.wait)
        for wake_up, progress in list(self._running[delivery.class_id].items()):
            if not settlement.state.final:
                if wake_up.is_inherited and not is_own_reason:
                    progress.note_in_vain(delivery)
                progress.note_kept(delivery, queued_at)
            elif isinstance(progress, InheritedProgress) and progress.awaits_success:
                self._begin(wake_up, progress.grant, has_mail_left=True)
            else:
                progress.note_left(delivery)
            if progress.has_work:
                self._wanted.set()

    async def run(self) -> None:
        """Give the running wake-ups their steps in turns. Runs until cancelled."""
        while True:
            self._wanted.clear()
            for wake_up, progress in self._list_running():
                await self._advance(wake_up, progress)
            if not any(progress.has_work for _, progress in self._list_running()):
                await self._wait()

    def _list_running(self) -> list[tuple[WakeUp, Progress]]:
        return [pair for of_class in self._running.values() for pair in of_class.items()]

    async def _wait(self) -> None:
        """Sleep until a wake-up begins, has earned a step, or gets its next grant."""
        grant_at = min((progress.grant_at for _, progress in self._list_running()), default=None)
        if grant_at is None:
            await self._wanted.wait()
            return
        await asyncio.sleep(GATHER_S)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(grant_at - self._context.now()):
                await self._wanted.wait()

    async def _advance(self, wake_up: WakeUp, progress: Progress) -> None:
        """Take one step of a wake-up if it may, and forget the wake-up if it is over or has failed."""
        progress.grant_if_due(self._context.now())
        try:
            await self._find_lanes(wake_up.class_id, progress)
            await self._wake_lanes(wake_up, progress)
        except StoreError as error:
            _log_failure([wake_up.class_id], error)
            self._end(wake_up, progress)
            return
        if progress.is_over(self._context.configuration.queue.retry_max_s):
            self._end(wake_up, progress)

    async def _find_lanes(self, class_id: str, progress: Progress) -> None:
        count = progress.take_search_count(LANES_MAX)
        if not count:
            return
        for priority in Priority:
            numbers: list[int] = []
            for among in progress.list_unseen(priority):
                if among and len(numbers) < count:
                    numbers += await self._context.store.list_lanes(class_id, priority, among, count - len(numbers))
            progress.note_found(priority, numbers, count)

    async def _wake_lanes(self, wake_up: WakeUp, progress: Progress) -> None:
        turns = progress.list_turns(LANES_MAX)
        if not turns:
            return
        steps = await self._context.store.wake_lanes(wake_up, turns, progress.passed, self._context.clock())
        progress.note_steps(steps)
        if count := sum(step.woken_count for step in steps):
            self._fetcher.note_unclaimed()
            if wake_up in self._unlogged:
                self._unlogged.remove(wake_up)
                _log_woken([wake_up.class_id], count)

    def _end(self, wake_up: WakeUp, progress: Progress) -> None:
        of_class = self._running.get(wake_up.class_id, {})
        if of_class.get(wake_up) is not progress:  # it was replaced during its last step
            return
        del of_class[wake_up]
        self._unlogged.discard(wake_up)
        if not of_class:
            del self._running[wake_up.class_id]


def _log_woken(class_ids: Sequence[str], count: int) -> None:
    # Event queue.woken: Deferred mail is retried early, because a next hop for it works again, or may do so after a
    #   start, a takeover or a hand-over. Of a long queue, only the first deliveries are counted. More follow as those
    #   leave.
    log.info("queue.woken", classes=list(class_ids), deliveries=count)


def _log_failure(class_ids: Sequence[str], error: StoreError) -> None:
    # Event queue.wake_failed: Deferred mail could not be made due early. It is retried at its usual time.
    log.error("queue.wake_failed", classes=list(class_ids), reason=str(error))
