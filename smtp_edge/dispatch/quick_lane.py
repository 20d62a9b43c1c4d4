"""The usual way of a delivery, without a task: a next hop is free, takes it at once, and that settles it.

What turns out otherwise goes on in a task from where it stands: no hop is usable, a sink needs time to answer, no
connection is open, the hop refuses.

The deliveries of one turn of the event loop take each step together (`runtime.end_of_turn`), and the router is
asked and told once for those that are alike.
"""

from __future__ import annotations

import enum
import random
from collections.abc import Callable, Coroutine, Sequence
from datetime import datetime
from functools import partial
from itertools import groupby, takewhile
from operator import attrgetter
from typing import Protocol, runtime_checkable

from router.choice.forwarding import NO_SLOT
from smtp_edge.client.attempt import AttemptResult, DeliveryJob, DeliveryTarget
from smtp_edge.client.delivery_client import Unfinished
from smtp_edge.dispatch.attempts import Acceptance, Attempter, AttemptObserver, Attempts
from smtp_edge.dispatch.class_queues import WaitingDelivery
from smtp_edge.dispatch.commit import ClaimCommitter
from smtp_edge.dispatch.settlement import plan_settlement
from smtp_edge.dispatch.tasks import Tasks
from smtp_edge.queue.classify import OWN_CLASSES
from smtp_edge.queue.entry import Settlement
from smtp_edge.queue.store import MessageStore
from smtp_edge.runtime.end_of_turn import Batch
from smtp_edge.sinks.engine.chain import SinkChain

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


class Start(enum.Enum):
    """What `QuickLane.begin` has done."""

    BEGUN = enum.auto()
    NO_SLOT = enum.auto()
    """Nothing: fresh mail of this class and trace has to wait until an attempt ends."""
    ASK = enum.auto()
    """Nothing: a task has to ask the route sinks."""


BEGUN = Start.BEGUN
_LINE_AND_HOP = attrgetter("waiting.line", "hop.id")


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
        self._client = client if isinstance(client, QuickAttempter) else None
        self._accepted = Batch(self._settle_all)

    def begin(self, waiting: WaitingDelivery) -> Start:
        """Attempt a delivery now, if that is simple."""
        return self._begin_first([waiting]) if self._is_simple(waiting) else Start.ASK

    def begin_all(self, alike: list[WaitingDelivery]) -> list[WaitingDelivery]:
        """The same for several of one class and trace, until it is not simple; those that are left."""
        simple = list(takewhile(self._is_simple, alike))
        others = alike[len(simple) :]
        while simple and self._begin_first(simple) is BEGUN:
            pass
        return simple + others

    def attempt(self, waiting: WaitingDelivery, target: DeliveryTarget) -> bool:
        """Attempt a fresh delivery in a slot that was taken. False: that needs a task."""
        if self._client is None or target.sink:
            return False
        job = self._attempts.prepare(waiting, target)
        return self._client.begin(target, job, partial(self._end, waiting, target, job, waiting.hop_since))

    def settle_accepted(self) -> None:
        """Do not wait for the end of the turn with what hops have accepted."""
        self._accepted.flush()

    def hand_over(self) -> None:
        """Have all attempts without a task end in one."""
        self.settle_accepted()  # first: it may begin others
        if self._client is not None:
            self._client.hand_over()

    def _is_simple(self, waiting: WaitingDelivery) -> bool:
        return is_fresh(waiting) and self._store.may_attempt(waiting.key[0])

    def _begin_first(self, alike: list[WaitingDelivery]) -> Start:
        """Attempt the first one, and as many more as its hop takes with it; they leave the list."""
        mesh, claim = self._sinks().mesh, alike[0].claim
        if mesh is None:
            return Start.ASK
        self._observer.note_backlog(claim.delivery.class_id)
        hop, rule = mesh.pick(claim.delivery.class_id, claim.entry.trace)
        if rule == NO_SLOT:
            return Start.NO_SLOT
        target = self._target_of(hop.id) if hop is not None else None
        if target is None or (free := target.connections_max - self._attempts.inflight.get(target.hop.id, 0)) <= 0:
            return Start.ASK
        burst = alike[: min(free, mesh.burst(target.hop, rule)) if len(alike) > 1 else 1]
        del alike[: len(burst)]
        self._attempts.take_slots(burst, target)
        for waiting in burst:
            if not self.attempt(waiting, target):
                self._tasks.spawn(self._finish(waiting, target, self._attempts.run(waiting, target, self._sinks())))
        return BEGUN

    def _end(
        self,
        waiting: WaitingDelivery,
        target: DeliveryTarget,
        job: DeliveryJob,
        began: float,
        end: AttemptResult | Unfinished,
    ) -> None:
        if isinstance(end, AttemptResult):
            self._accepted.add(Acceptance(waiting, target.hop, end, began))
            return
        assert self._client is not None
        rest = self._attempts.await_end(waiting, target, self._client.go_on(target, job, end), began)
        self._tasks.spawn(self._finish(waiting, target, rest))

    def _settle_all(self, ends: Sequence[Acceptance]) -> None:
        """Free their slots, fill these with waiting mail, and settle them."""
        groups, at = [], self._clock()
        for _, group in groupby(ends, _LINE_AND_HOP):
            groups.append(alike := list(group))
            self._attempts.end_accepted(alike, at)
        for alike in groups:
            self._ask_again(alike[0].waiting.line[0])
            self._endings.settle_relayed([(end.waiting, self._plan(end, at)) for end in alike])

    def _plan(self, end: Acceptance, at: datetime) -> Settlement:
        waiting, reporting = end.waiting, self._endings.reporting
        settlement = plan_settlement(
            waiting.claim, end.hop, end.result, tries=1, notes=waiting.notes, reporting=reporting, at=at, rng=self._rng
        )
        assert settlement is not None
        return settlement
