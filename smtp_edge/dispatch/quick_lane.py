"""The usual way of a delivery, without a task: a next hop is free, takes it at once, and that settles it.

What turns out otherwise goes on in a task from where it stands: no hop is usable, a sink needs time to answer, no
connection is open, the hop refuses.
"""

from __future__ import annotations

import enum
import random
from collections.abc import Callable, Coroutine, Sequence
from datetime import datetime
from functools import partial

from router.decision import ACCEPTED
from router.forwarding import NO_SLOT
from smtp_edge.client.attempt import AttemptResult, DeliveryTarget
from smtp_edge.dispatch.attempts import AttemptObserver, Attempts
from smtp_edge.dispatch.class_queues import WaitingDelivery
from smtp_edge.dispatch.commit import ClaimCommitter
from smtp_edge.dispatch.settlement import plan_settlement
from smtp_edge.dispatch.tasks import Tasks
from smtp_edge.queue.classify import OWN_CLASSES
from smtp_edge.queue.store import MessageStore
from smtp_edge.sinks.chain import SinkChain

Finish = Callable[[WaitingDelivery, DeliveryTarget, Coroutine[None, None, AttemptResult]], Coroutine[None, None, None]]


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
        attempts: Attempts,
        observer: AttemptObserver,
        endings: ClaimCommitter,
        tasks: Tasks,
        *,
        sinks: Callable[[], SinkChain],
        target_of: Callable[[str], DeliveryTarget | None],
        ask_again: Callable[[str], None],
        finish: Finish,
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
        self._clock = clock
        self._rng = rng

    def begin(self, waiting: WaitingDelivery) -> Start:
        """Attempt a delivery now, if that is simple."""
        entry, delivery, mesh = waiting.claim.entry, waiting.claim.delivery, self._sinks().mesh
        if mesh is None or not is_fresh(waiting) or not self._store.may_attempt(delivery.queue_id):
            return Start.ASK
        self._observer.note_backlog(delivery.class_id)
        hop, rule = mesh.pick(delivery.class_id, entry.trace, entry.data.size_bytes)
        if rule == NO_SLOT:
            return Start.NO_SLOT
        target = self._target_of(hop.id) if hop is not None else None
        if target is None or self._attempts.inflight.get(target.hop.id, 0) >= target.connections_max:
            return Start.ASK
        self._attempts.take_slot(waiting, target)
        if not self.attempt(waiting, target):
            self._tasks.spawn(self._finish(waiting, target, self._attempts.run(waiting, target, self._sinks())))
        return BEGUN

    def attempt(self, waiting: WaitingDelivery, target: DeliveryTarget) -> bool:
        """Attempt a fresh delivery in a slot that was taken. False: that needs a task."""
        return self._attempts.begin(waiting, target, partial(self._end, waiting, target))

    def _end(
        self,
        waiting: WaitingDelivery,
        target: DeliveryTarget,
        result: AttemptResult | Coroutine[None, None, AttemptResult],
    ) -> None:
        if not isinstance(result, AttemptResult):
            self._tasks.spawn(self._finish(waiting, target, result))
            return
        assert result.kind is ACCEPTED
        self._ask_again(waiting.line[0])
        settlement = plan_settlement(
            waiting.claim,
            target.hop,
            result,
            tries=waiting.tries,
            notes=waiting.notes,
            reporting=self._endings.reporting,
            at=self._clock(),
            rng=self._rng,
        )
        assert settlement is not None
        if not self._endings.settle_relayed(waiting, settlement):
            self._tasks.spawn(self._endings.settle(waiting, settlement))
