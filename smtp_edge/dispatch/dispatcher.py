"""Delivers claimed mail: builds the parts that do so, and passes them what the rest of the node wants.

    submit (fresh mail) ─┐
    fetch (from disk) ───┴─> waiting, per class ──route sinks──> attempt ──> settle ──> store
                                  ^       │ nothing allowed: hold                │
                                  └───────┴── a slot, link, backlog changed ─────┘

A draining relay also hands over deliveries that are not due (`submit_early`). They wait apart from the others, and only
peers may take them. Those that no peer takes go back to disk with their time, attempts and last reply unchanged.

What is in memory may be lost at any time: the store still holds every delivery, and the restarted node claims it again.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime

import structlog

from router.decision import PEER
from smtp_edge.client.attempt import DeliveryTarget
from smtp_edge.dispatch.active_set import ActiveSet
from smtp_edge.dispatch.attempts import Attempter, AttemptObserver, Attempts
from smtp_edge.dispatch.class_queues import ClassQueues, QueuePosition, WaitingDelivery, explain_standing
from smtp_edge.dispatch.commit import ClaimCommitter
from smtp_edge.dispatch.fetch import ClaimFetcher
from smtp_edge.dispatch.next_hop import make_request
from smtp_edge.dispatch.originator import Originator
from smtp_edge.dispatch.running_expansions import RunningExpansions
from smtp_edge.dispatch.scheduler import Assigner
from smtp_edge.dispatch.settlement import Reporting
from smtp_edge.dispatch.tasks import Tasks
from smtp_edge.queue.entry import Claim, HistoryNote, utc_now
from smtp_edge.queue.store import MessageStore, StoreError
from smtp_edge.runtime.counters import Counters
from smtp_edge.runtime.end_of_turn import Batch
from smtp_edge.sinks.api import RouteRequest
from smtp_edge.sinks.engine.chain import SinkChain
from smtp_edge.sinks.engine.reports import Reports
from smtp_edge.sinks.engine.rules import MessageFacts

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class DispatcherLimits:
    """Bounds, from [queue] of the configuration."""

    active_max: int
    in_doubt_hold_s: float
    park_retry_s: float


class Dispatcher:
    """Delivers claimed mail. Belongs to one event loop; `start` it once, `stop` it once."""

    def __init__(
        self,
        store: MessageStore,
        sinks: SinkChain,
        client: Attempter,
        observer: AttemptObserver,
        *,
        node_id: str,
        target_of: Callable[[str], DeliveryTarget | None],
        reporting: Reporting,
        limits: DispatcherLimits,
        counters: Counters,
        now: Callable[[], float],
        rng: random.Random,
        clock: Callable[[], datetime] = utc_now,
        on_late: Callable[[], None] = lambda: None,
    ) -> None:
        """`on_late` is called if the routes changed while a report was being stored."""
        self._store = store
        self.sinks = sinks
        """May be replaced at any time; the next question goes to the new sinks."""
        self._in_doubt_hold_s = limits.in_doubt_hold_s
        self._now = now
        self._clock = clock
        self.originator: Originator | None = None
        """Makes entries of expansions; set before the start, where a sink expands."""
        self._tasks = Tasks()
        self._lines = ClassQueues()
        self._places = ActiveSet(limits.active_max)
        self._refill = ClaimFetcher(store, self._places, self.submit, clock)
        self._attempts = Attempts(store, client, observer, node_id, now, clock)
        self._endings = ClaimCommitter(
            store, self._places, self._refill, self._tasks, observer, counters, clock, reporting, limits.park_retry_s
        )
        self._endings.on_late = on_late
        self._expansions = RunningExpansions(self._endings, clock, rng)
        self.reports = self._endings.reports = Reports(lambda: self.sinks)
        """Reports results of deliveries and changes of links to sinks."""
        self._endings.sinks = lambda: self.sinks
        self._assigner = Assigner(
            store,
            client,
            self._lines,
            self._places,
            self._tasks,
            observer,
            self._attempts,
            self._endings,
            sinks=lambda: self.sinks,
            target_of=target_of,
            begin_expansion=self._begin_expansion,
            now=now,
            clock=clock,
            rng=rng,
        )
        self._arrived = Batch(self._assigner.append_all)

    def configure(self, reporting: Reporting, limits: DispatcherLimits) -> None:
        """Use these settings from the next result of an attempt on."""
        self._endings.reporting, self._endings.park_retry_s = reporting, limits.park_retry_s
        self._places.limit, self._in_doubt_hold_s = limits.active_max, limits.in_doubt_hold_s

    # -- from outside --------------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Begin to deliver the mail in the store."""
        self._tasks.background.start("fetch", self._refill.run)
        self._tasks.background.start("sweep", self._assigner.sweep)
        self._tasks.background.start("outcome sinks", self.reports.run)

    async def finish(self, grace_s: float) -> None:
        """Start nothing more, and let attempts in flight finish within `grace_s`. May be repeated before `stop`."""
        self._assigner.quick.hand_over()
        await self._tasks.finish(grace_s)

    async def stop(self, grace_s: float) -> None:
        """Start nothing more, let attempts in flight finish within `grace_s`, abandon the rest (they stay claimed)."""
        self._assigner.quick.hand_over()
        await self._tasks.stop(grace_s)

    def abandon(self) -> None:
        """Drop everything at once, as a kill would: for simulations of one."""
        self._tasks.abandon()

    def has_room(self, class_ids: Iterable[str]) -> bool:
        """True if new mail of these classes may be stored as claimed; else it waits on disk until it is fetched."""
        return not self._tasks.stopping and self._places.admits(class_ids)

    def early_room(self) -> int:
        """How many more deliveries that are not due may be submitted."""
        return 0 if self._tasks.stopping else self._places.early_free()

    def submit(self, claims: Iterable[Claim]) -> None:
        """Take over claims."""
        for claim in claims:
            self._admit(WaitingDelivery(claim, self._now()))

    def submit_soon(self, claim: Claim) -> None:
        """Take over the claim of a new message, to be routed with the others of this turn of the event loop."""
        waiting = WaitingDelivery(claim, self._now())
        self._places.enter(waiting)
        self._arrived.add(waiting)

    def submit_early(self, claims: Iterable[Claim]) -> None:
        """Take over claims of deliveries that are not due, for peers only."""
        for claim in claims:
            self._admit(WaitingDelivery(claim, self._now(), early=True))

    def hand_over(self, claims: Iterable[Claim], hop: str, note: HistoryNote) -> None:
        """Take over claims that the operator moves to a peer; those that it does not take go back to disk unchanged."""
        for claim in claims:
            self._admit(WaitingDelivery(claim, self._now(), notes=[note], early=True, only=hop))

    def return_early(self) -> None:
        """The node no longer drains: deliveries that are not due and not under way go back to disk."""
        for waiting in self._lines.take_early():
            self._tasks.spawn(self._endings.give_back(waiting))

    def take_out(self, unwanted: Callable[[Claim], bool]) -> list[WaitingDelivery]:
        """Give up unwanted deliveries that wait: the caller takes over their claims. Attempts under way continue."""
        self._arrived.flush()
        taken = self._lines.take(unwanted)
        for waiting in taken:
            self._places.leave(waiting)
        return taken

    def forget(self, lost: Callable[[Claim], bool]) -> None:
        """Other relays have taken over these deliveries. Attempts under way send no final dot."""
        self.forget_doubts(self.take_out(lost))
        for waiting in self._places:
            waiting.lost = lost(waiting.claim)
        self._refill.note_unclaimed()

    def take_back(self, taken: Iterable[WaitingDelivery]) -> None:
        """Take back deliveries from `take_out` that could not be put elsewhere."""
        for waiting in taken:
            self._places.enter(waiting)
            self._assigner.requeue(waiting)

    def forget_doubts(self, taken: Iterable[WaitingDelivery]) -> None:
        """Deliveries from `take_out` have ended: forget the hops that may have their messages."""
        self._places.forget_doubts(waiting.key for waiting in taken)

    def holds(self, unwanted: Callable[[Claim], bool]) -> bool:
        """True if an unwanted delivery is in memory, waiting or under way."""
        return self._places.holds(unwanted)

    def note_unclaimed(self) -> None:
        """Mail was stored without being claimed."""
        self._refill.note_unclaimed()

    def ask_again(self, *, news: bool = False, back: Collection[str] = ()) -> None:
        """A slot or a link changed: try blocked deliveries again (`BlockedQueues.ask_again`)."""
        self._assigner.blocked.ask_again(news=news, back=back)

    async def wake(self, class_ids: Sequence[str]) -> None:
        """A hop that serves these classes is up again: their deferred mail is due now."""
        self._endings.note_wake(class_ids, self._now())
        try:
            woken = await self._store.wake(class_ids, self._clock())
        except StoreError as error:  # it is due at its old time
            log.error("queue.wake_failed", classes=list(class_ids), reason=str(error))
            return
        if woken:
            log.info("queue.woken", classes=list(class_ids), deliveries=woken)
        self._refill.note_unclaimed()

    def request_of(self, claim: Claim) -> RouteRequest:
        """The question to route sinks about a delivery, whether or not it is in memory."""
        now = self._now()
        found = self._places.find((claim.delivery.queue_id, claim.delivery.copy))
        return make_request(found if found is not None else WaitingDelivery(claim, now), now)

    def expanders_of(self, facts: MessageFacts) -> tuple[str, ...]:
        """Sinks that may replace the recipients of such a message."""
        return self.sinks.names_of("expand", facts)

    def standing(self, queue_id: str, copy: int) -> QueuePosition | None:
        """Where a delivery in memory is, and why; None for one that is not."""
        waiting = self._places.find((queue_id, copy))
        return explain_standing(waiting, self._lines.get(waiting.line), self._now()) if waiting else None

    @property
    def active_count(self) -> int:
        """Deliveries in memory."""
        return len(self._places)

    def count_of(self, class_id: str) -> int:
        """Deliveries of a class in memory."""
        return self._places.count(class_id)

    def inflight_count(self, hop_id: str) -> int:
        """Transactions in flight on a hop."""
        return self._attempts.inflight.get(hop_id, 0)

    # -- inside --------------------------------------------------------------------------------------------------------

    def _admit(self, waiting: WaitingDelivery) -> None:
        if waiting.claim.delivery.in_doubt_hop.startswith(PEER):
            waiting.prefer_until = self._places.doubt(waiting.key, waiting.since + self._in_doubt_hold_s)
        self._places.enter(waiting)
        self._assigner.append(waiting)

    def _begin_expansion(self, waiting: WaitingDelivery) -> bool:
        if not self._expansions.take_place():
            return False
        self._tasks.spawn(self._expand(waiting))
        return True

    async def _expand(self, waiting: WaitingDelivery) -> None:
        assert self.originator is not None
        await self._expansions.run(waiting, self.sinks, self.originator)
        self.ask_again()
