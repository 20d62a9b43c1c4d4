"""The usual way of a delivery, without a task: a next hop is free, takes it at once, and that settles it.

What turns out otherwise goes on in a task from where it stands: no hop is usable, a sink needs time to answer, no
connection is open, the hop refuses.

The deliveries of one turn of the event loop take each step together (`runtime.end_of_turn`).
"""

from __future__ import annotations

import enum
import random
from collections.abc import Callable, Coroutine, Iterable, Sequence
from datetime import datetime
from functools import partial
from typing import Protocol, runtime_checkable

import msgspec

from router.forwarding import NO_SLOT
from smtp_edge.client.attempt import AttemptResult, DeliveryJob, DeliveryTarget
from smtp_edge.client.delivery_client import Unfinished
from smtp_edge.dispatch.attempts import Attempter, AttemptObserver, Attempts
from smtp_edge.dispatch.class_queues import WaitingDelivery
from smtp_edge.dispatch.commit import ClaimCommitter
from smtp_edge.dispatch.settlement import plan_settlement
from smtp_edge.dispatch.tasks import Tasks
from smtp_edge.queue.classify import OWN_CLASSES
from smtp_edge.queue.store import MessageStore
from smtp_edge.runtime.end_of_turn import Batch
from smtp_edge.sinks.chain import SinkChain

Finish = Callable[[WaitingDelivery, DeliveryTarget, Coroutine[None, None, AttemptResult]], Coroutine[None, None, None]]


@runtime_checkable
class QuickAttempter(Protocol):
    """An outbound client that can also do without tasks."""

    def begin(
        self, target: DeliveryTarget, job: DeliveryJob, on_end: Callable[[AttemptResult | Unfinished], None]
    ) -> bool:
        """Try once. `on_end` gets the acceptance later, or what has to go on in a task. False: nothing was done."""
        ...

    async def go_on(self, target: DeliveryTarget, job: DeliveryJob, begun: Unfinished) -> AttemptResult:
        """Finish an attempt that needs a task."""
        ...

    def hand_over(self) -> None:
        """Let all attempts need one."""
        ...


class QuickAttempt(msgspec.Struct, eq=False):
    """An attempt without a task."""

    waiting: WaitingDelivery
    target: DeliveryTarget
    job: DeliveryJob
    began: float


class Start(enum.Enum):
    """What `QuickLane.begin` has done."""

    BEGUN = enum.auto()
    NO_SLOT = enum.auto()
    """Nothing: fresh mail of this class and trace has to wait until an attempt ends."""
    ASK = enum.auto()
    """Nothing: a task has to ask the route sinks."""


BEGUN = Start.BEGUN


def are_alike(deliveries: Sequence[WaitingDelivery]) -> bool:
    """True if all of them are fresh and have come the same way, so that the router has one answer for them."""
    return all(map(is_fresh, deliveries)) and len({waiting.claim.entry.trace for waiting in deliveries}) == 1


def is_fresh(waiting: WaitingDelivery) -> bool:
    """True for ordinary mail that is due and has not been tried."""
    delivery = waiting.claim.delivery
    tried = waiting.tries or delivery.attempts or delivery.last_reply or delivery.in_doubt_hop
    return not (tried or waiting.early or delivery.class_id in OWN_CLASSES)


class QuickLane:
    """Attempts deliveries that have not failed yet. `finish` is the task for an attempt that needs one."""

    def __init__(
        self,
        store: MessageStore,
        client: Attempter,
        attempts: Attempts,
        observer: AttemptObserver,
        endings: ClaimCommitter,
        tasks: Tasks,
        *,
        sinks: Callable[[], SinkChain],
        target_of: Callable[[str], DeliveryTarget | None],
        ask_again: Callable[[str], None],
        finish: Finish,
        now: Callable[[], float],
        clock: Callable[[], datetime],
        rng: random.Random,
    ) -> None:
        """`ask_again` is called with the class of a delivery whose slot is free."""
        self._store = store
        self._attempts = attempts
        self._observer = observer
        self._endings = endings
        self._tasks = tasks
        self._sinks = sinks
        self._target_of = target_of
        self._ask_again = ask_again
        self._finish = finish
        self._now = now
        self._clock = clock
        self._rng = rng
        self._client = client if isinstance(client, QuickAttempter) else None
        self._accepted = Batch(self._settle_all)

    def begin(self, waiting: WaitingDelivery) -> Start:
        """Attempt a delivery now, if that is simple."""
        self._observer.note_backlog(waiting.line[0])
        target = self._take_slot(waiting)
        if not isinstance(target, DeliveryTarget):
            return target
        self._attempt_anyhow(waiting, target)
        return BEGUN

    def begin_all(self, deliveries: Iterable[WaitingDelivery]) -> int:
        """The same for several, until it is not simple; how many were attempted."""
        self._accepted.flush()  # their slots are free
        chosen, class_id = [], ""
        for waiting in deliveries:
            if waiting.line[0] != class_id:
                class_id = waiting.line[0]
                self._observer.note_backlog(class_id)
            target = self._take_slot(waiting)
            if not isinstance(target, DeliveryTarget):
                break
            chosen.append((waiting, target))
        for waiting, target in chosen:
            self._attempt_anyhow(waiting, target)
        return len(chosen)

    def attempt(self, waiting: WaitingDelivery, target: DeliveryTarget) -> bool:
        """Attempt a fresh delivery in a slot that was taken. False: that needs a task."""
        if self._client is None or target.sink:
            return False
        job = self._attempts.prepare(waiting, target)
        return self._client.begin(target, job, partial(self._end, QuickAttempt(waiting, target, job, self._now())))

    def hand_over(self) -> None:
        """Have all attempts without a task end in one."""
        self._accepted.flush()  # first: it may begin others
        if self._client is not None:
            self._client.hand_over()

    def _end(self, attempt: QuickAttempt, end: AttemptResult | Unfinished) -> None:
        if isinstance(end, AttemptResult):
            self._accepted.add((attempt, end))
            return
        assert self._client is not None
        waiting, target = attempt.waiting, attempt.target
        rest = self._attempts.await_end(waiting, target, self._client.go_on(target, attempt.job, end), attempt.began)
        self._tasks.spawn(self._finish(waiting, target, rest))

    def _settle_all(self, ends: Sequence[tuple[QuickAttempt, AttemptResult]]) -> None:
        """Free their slots, fill these with waiting mail, and settle them."""
        attempts, endings, now, at = self._attempts, self._endings, self._now(), self._clock()
        class_ids, settlements = dict[str, None](), []
        for attempt, result in ends:
            attempts.free_slot(attempt.waiting, attempt.target.hop, result, attempt.began)
            class_ids[attempt.waiting.line[0]] = None
        for attempt, result in ends:
            attempts.log(attempt.waiting, attempt.target.hop, result, now - attempt.began, at)
        for class_id in class_ids:
            self._ask_again(class_id)
        for attempt, result in ends:
            waiting = attempt.waiting
            settlement = plan_settlement(
                waiting.claim,
                attempt.target.hop,
                result,
                tries=waiting.tries,
                notes=waiting.notes,
                reporting=endings.reporting,
                at=at,
                rng=self._rng,
            )
            assert settlement is not None
            settlements.append((waiting, settlement))
        for waiting, settlement in settlements:
            if not endings.settle_relayed(waiting, settlement):
                self._tasks.spawn(endings.settle(waiting, settlement))

    def _take_slot(self, waiting: WaitingDelivery) -> DeliveryTarget | Start:
        """The hop in which it has a slot now, or why it has none."""
        entry, delivery, mesh = waiting.claim.entry, waiting.claim.delivery, self._sinks().mesh
        if mesh is None or not is_fresh(waiting) or not self._store.may_attempt(delivery.queue_id):
            return Start.ASK
        hop, rule = mesh.pick(delivery.class_id, entry.trace, entry.data.size_bytes)
        if rule == NO_SLOT:
            return Start.NO_SLOT
        target = self._target_of(hop.id) if hop is not None else None
        if target is None or self._attempts.inflight.get(target.hop.id, 0) >= target.connections_max:
            return Start.ASK
        self._attempts.take_slot(waiting, target)
        return target

    def _attempt_anyhow(self, waiting: WaitingDelivery, target: DeliveryTarget) -> None:
        if not self.attempt(waiting, target):
            self._tasks.spawn(self._finish(waiting, target, self._attempts.run(waiting, target, self._sinks())))
