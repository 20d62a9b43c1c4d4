"""Assigns waiting deliveries to next hops as late as possible, and starts their attempts.

The route sinks are asked for a hop when the turn of a delivery comes in the queue of its class, and none is assigned
before a slot is free there. If no hop may take it now, the class waits for a change (`blocked_queues`). If it
makes no progress for `PARK_AFTER_S`, its mail waits on disk, so that one dead destination cannot fill the memory that
others need.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Sequence
from datetime import datetime
from itertools import groupby
from operator import attrgetter

from router.choice.forwarding import NO_PATH, NO_SLOT, OVER_RATE
from smtp_edge.client.attempt import AttemptResult, DeliveryTarget
from smtp_edge.dispatch.active_set import ActiveSet
from smtp_edge.dispatch.attempts import Attempter, AttemptObserver, Attempts
from smtp_edge.dispatch.blocked_queues import BlockedQueues
from smtp_edge.dispatch.class_queues import ClassQueue, ClassQueues, Line, Turn, WaitingDelivery
from smtp_edge.dispatch.commit import ClaimCommitter
from smtp_edge.dispatch.next_hop import answer_order, answer_refusal, choose_free, is_like, make_request
from smtp_edge.dispatch.outcome import AfterAttempt
from smtp_edge.dispatch.quick_lane import BEGUN, QuickLane, Start, are_alike, is_fresh
from smtp_edge.dispatch.retry_lanes import YIELDS, RetryTurns, is_deferral
from smtp_edge.dispatch.settlement import note_of_attempt
from smtp_edge.dispatch.tasks import Tasks
from smtp_edge.queue.classify import EXPANSION, REFUSED
from smtp_edge.queue.spool_read import MailDataLost
from smtp_edge.queue.store import MessageStore
from smtp_edge.sinks.api import Route, RouteRequest, Unreachable
from smtp_edge.sinks.engine.chain import SinkChain

HEADS_SCANNED_MAX = 8
"""Waiting deliveries tried before the class counts as held: those of one class differ only in trace and back-off."""
PARK_AFTER_S = 5.0
SWEEP_S = 1.0
NOT_SURE = "the queue's database does not confirm that the mail is still this relay's"
_LINE_AND_TRACE = attrgetter("line", "claim.entry.trace")


class Assigner:
    """Serves the queues of all classes. `sweep` is its timer loop."""

    def __init__(
        self,
        store: MessageStore,
        client: Attempter,
        lines: ClassQueues,
        places: ActiveSet,
        tasks: Tasks,
        observer: AttemptObserver,
        attempts: Attempts,
        endings: ClaimCommitter,
        *,
        sinks: Callable[[], SinkChain],
        target_of: Callable[[str], DeliveryTarget | None],
        begin_expansion: Callable[[WaitingDelivery], bool],
        now: Callable[[], float],
        clock: Callable[[], datetime],
        rng: random.Random,
    ) -> None:
        """`begin_expansion` is called with a message whose recipients sinks replace; False: not now."""
        self._store = store
        self._lines = lines
        self._places = places
        self._tasks = tasks
        self._observer = observer
        self._attempts = attempts
        self._endings = endings
        self._sinks = sinks
        self._target_of = target_of
        self._begin_expansion = begin_expansion
        self._now = now
        self._clock = clock
        self.blocked = BlockedQueues(lines, tasks, now, self.kick)
        self._turns = RetryTurns(tasks, self.kick)
        self._after = AfterAttempt(endings, observer, tasks, self.requeue, now, clock, rng)
        self.quick = QuickLane(
            store,
            client,
            attempts,
            observer,
            endings,
            tasks,
            sinks=sinks,
            target_of=target_of,
            ask_again=self.blocked.ask_after_attempt,
            finish=self._finish,
            clock=clock,
            rng=rng,
        )

    def append(self, waiting: WaitingDelivery) -> None:
        """Take over a delivery: it waits after the others of its class, if there are any."""
        first = self._lines.get(waiting.line) is None and not self._tasks.stopping
        if first and self.quick.begin(waiting) is BEGUN:
            return
        queue = self._lines.open(waiting.line, waiting.since)
        queue.waiting.append(waiting)
        self.kick(waiting.line, queue)

    def append_all(self, arrived: Sequence[WaitingDelivery]) -> None:
        """The same for deliveries that have come together."""
        self.quick.settle_accepted()  # their slots are free
        for (line, _), group in groupby(arrived, _LINE_AND_TRACE):
            alike = list(group)
            first = self._lines.get(line) is None and not self._tasks.stopping
            for waiting in self.quick.begin_all(alike) if first else alike:
                self.append(waiting)

    def requeue(self, waiting: WaitingDelivery) -> None:
        """Take back a delivery: it waits before the others."""
        if waiting.lost:
            self._places.leave(waiting)
            return
        waiting.since = self._now()
        queue = self._lines.open(waiting.line, waiting.since)
        queue.waiting.appendleft(waiting)
        self.kick(waiting.line, queue)

    def kick(self, line: Line, queue: ClassQueue) -> None:
        """Offer deliveries of the queue to next hops, unless that is being done or its turn comes later."""
        if queue.task is not None:
            queue.again = True
        elif not queue.yields and not self._tasks.stopping:
            while queue.waiting:
                start = self.quick.begin(queue.waiting[0])
                if start is Start.NO_SLOT and are_alike(queue.heads(HEADS_SCANNED_MAX)):
                    queue.held_because = NO_SLOT
                    return
                if start is not BEGUN:
                    queue.task = self._tasks.spawn(self._serve(line, queue))
                    return
                queue.waiting.popleft()
                queue.progress_at = self._now()
            self._lines.close_if_empty(line, queue)

    async def _serve(self, line: Line, queue: ClassQueue) -> None:
        """Start attempts for a class until no hop may take more."""
        try:
            while queue.waiting:
                queue.again = False
                if not await self._serve_heads(queue) and not queue.again:
                    break
        finally:
            queue.task = None
            self._lines.close_if_empty(line, queue)
        last, queue.last = queue.last, None
        if last is not None:
            await self._attempt(*last)

    async def _serve_heads(self, queue: ClassQueue) -> bool:
        """Try the first few deliveries; True if one was started, settled, or set aside."""
        moved, held = False, list[tuple[RouteRequest, Unreachable]]()
        for waiting in queue.heads(HEADS_SCANNED_MAX):
            if not self._store.may_attempt(waiting.claim.delivery.queue_id):
                queue.held_because = NOT_SURE
                queue.back_off(waiting)
                moved = True
                continue
            if waiting.claim.delivery.class_id == EXPANSION:
                return self._expand(waiting, queue)
            answer = await self._ask(waiting, held)
            if waiting not in queue.waiting:  # it left while the sink was asked
                continue
            if isinstance(answer, Route):
                target = choose_free(waiting, answer, self._target_of, self._attempts.inflight, self._now())
                if isinstance(target, DeliveryTarget) and self._attempts.yields(waiting, target):
                    self._yield(waiting.line, queue)
                    return moved
                if isinstance(target, DeliveryTarget):
                    self._begin(waiting, queue, target)
                    return True
                queue.held_because = target or queue.held_because
            else:
                queue.held_because = answer.reason
                if answer.for_good or answer.retry_in_s is not None or _waits_on_disk(waiting, answer.reason):
                    queue.waiting.remove(waiting)
                    for_good = answer.status if answer.for_good else ""
                    parking = self._endings.park(waiting, answer.reason, self._now(), for_good, answer.retry_in_s)
                    self._tasks.spawn(parking)
                    return True
            if waiting.failed is not None:
                queue.waiting.remove(waiting)
                self._tasks.spawn(self._after.end(waiting, *waiting.failed, last=True))
                moved = True
            elif waiting.is_backing_off(self._now()):
                queue.back_off(waiting)
                moved = True
        return moved

    async def _ask(self, waiting: WaitingDelivery, held: list[tuple[RouteRequest, Unreachable]]) -> Route | Unreachable:
        """`held`: questions of the same class, a moment ago, and answers that hold for all of it."""
        if waiting.claim.delivery.class_id == REFUSED:
            return answer_refusal(waiting)
        if waiting.only:
            return answer_order(waiting, self._now())
        request = make_request(waiting, self._now())
        for other, known in held:
            if is_like(request, other):
                return known
        self._observer.note_backlog(waiting.claim.delivery.class_id)
        answer = await self._sinks().route(request)
        if isinstance(answer, Unreachable) and answer.whole_class:
            held.append((request, answer))
        return answer

    def _expand(self, waiting: WaitingDelivery, queue: ClassQueue) -> bool:
        if not self._begin_expansion(waiting):
            queue.held_because = "other messages are being expanded"
            return False
        queue.waiting.remove(waiting)
        queue.progress_at = self._now()
        return True

    def _begin(self, waiting: WaitingDelivery, queue: ClassQueue, target: DeliveryTarget) -> None:
        queue.waiting.remove(waiting)
        queue.progress_at = self._now()
        if waiting.failed is not None:
            waiting.notes.append(note_of_attempt(*waiting.failed, self._clock()))
            waiting.failed = None
        self._attempts.take_slots([waiting], target)
        if is_fresh(waiting) and not self._tasks.stopping and self.quick.attempt(waiting, target):
            return
        if queue.waiting:
            self._tasks.spawn(self._attempt(waiting, target))
        else:
            queue.last = waiting, target

    async def _attempt(self, waiting: WaitingDelivery, target: DeliveryTarget) -> None:
        await self._finish(waiting, target, self._attempts.run(waiting, target, self._sinks()))

    async def _finish(
        self, waiting: WaitingDelivery, target: DeliveryTarget, attempt: Coroutine[None, None, AttemptResult]
    ) -> None:
        try:
            result = await attempt
        except MailDataLost as error:
            await self._endings.park(waiting, str(error), self._now())
            self.blocked.ask_again()
            return
        if waiting.retry and is_deferral(result) and (queue := self._lines.get(waiting.line)) is not None:
            self._turns.wait(waiting.line, queue)
        self.blocked.ask_after_attempt(waiting.line[0])
        await self._after.act(waiting, target.hop, result)

    def _yield(self, line: Line, queue: ClassQueue) -> None:
        """Leave the hop's connections to other mail until the next turn."""
        if self._now() - queue.progress_at >= PARK_AFTER_S:
            self._let_one_first(queue)
        self._turns.wait(line, queue)

    async def sweep(self) -> None:
        """Defer deliveries that found no hop for a while; try those again whose back-off has ended."""
        while True:
            await asyncio.sleep(SWEEP_S)
            now = self._now()
            for line, queue in self._lines.all():
                queue.end_rest(now, everybody=False)
                if now - queue.progress_at < PARK_AFTER_S or queue.held_because in (OVER_RATE, NOT_SURE, YIELDS):
                    pass
                elif line[1] is Turn.RETRY and queue.held_because == NO_SLOT:
                    self._let_one_first(queue)
                else:
                    for waiting in queue.take_since(now - PARK_AFTER_S):
                        self._tasks.spawn(self._endings.park(waiting, queue.held_because, now))
                self.kick(line, queue)
                if queue.task is None:
                    self._lines.close_if_empty(line, queue)

    def _let_one_first(self, queue: ClassQueue) -> None:
        """Other mail takes all connections: one retry may wait among it, or retries would wait as long as it comes."""
        if queue.waiting:
            waiting = queue.waiting.popleft()
            queue.progress_at = self._now()
            waiting.come_first()
            self.requeue(waiting)


def _waits_on_disk(waiting: WaitingDelivery, reason: str) -> bool:
    """It came from disk although there is no path yet: it goes back at once, and is woken when there is one."""
    return reason == NO_PATH and waiting.claim.delivery.last_reply == NO_PATH
