"""Transactions under way: passes a delivery and its hop to the client and returns the result. The slot is taken from
the choice of the hop until the result; the observer is notified of both."""

from __future__ import annotations

import math
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Protocol

import msgspec
import structlog

from router.decision import ACCEPTED, CANCELLED, MX, PEER, Hop, OutcomeKind, Standing
from smtp_edge.client.attempt import AttemptResult, DeliveryJob, DeliveryTarget
from smtp_edge.dispatch.attempt_record import describe_attempt
from smtp_edge.dispatch.class_queues import WaitingDelivery
from smtp_edge.dispatch.retry_lanes import RetryLanes
from smtp_edge.dispatch.sink_delivery import deliver
from smtp_edge.envelope import Transfer
from smtp_edge.queue.spool_read import MailDataLost
from smtp_edge.queue.store import MessageStore
from smtp_edge.runtime.logs import record_writer
from smtp_edge.sinks.engine.chain import SinkChain

log = structlog.get_logger()

MAY_HAVE_IT = frozenset({ACCEPTED, OutcomeKind.IN_DOUBT})
"""Results after which the hop may have the message; the settlement says more."""
ABANDONED = AttemptResult(CANCELLED, reason="abandoned")


class Acceptance(msgspec.Struct, eq=False):
    """A hop has accepted a delivery at its first attempt, for all recipients."""

    waiting: WaitingDelivery
    hop: Hop
    result: AttemptResult
    began: float


class Attempter(Protocol):
    """The outbound client."""

    async def attempt(self, target: DeliveryTarget, job: DeliveryJob) -> AttemptResult:
        """Try once. Network errors and refusals are results, not exceptions."""
        ...


class AttemptObserver(Protocol):
    """Is notified of attempts (the routing engine, through `RoutingShell`)."""

    def began(self, alike: Sequence[WaitingDelivery], hop: Hop) -> None:
        """Transactions of one class start, and take slots of the hop."""
        ...

    def ended(self, waiting: WaitingDelivery, hop: Hop, result: AttemptResult, began: float) -> None:
        """One has ended; its slot is free."""
        ...

    def accepted(self, ends: Sequence[Acceptance]) -> None:
        """The same for several of one class and hop."""
        ...

    def free_slots(self, hop: Hop) -> int:
        """Further transactions that may begin with a hop now."""
        ...

    def has_alternative(self, waiting: WaitingDelivery, hop: Hop) -> bool:
        """An exit other than this one, that has not refused the delivery, could take it."""
        ...

    def standing(self, waiting: WaitingDelivery, hop: Hop, since: float) -> Standing:
        """What a hop that refused the delivery at `since` did with the mail of others after it."""
        ...

    def arrived(self, class_id: str) -> None:
        """A client (not a peer) submitted a message of a class."""
        ...

    def note_backlog(self, class_id: str) -> None:
        """A next hop is wanted for mail of a class: note how much of it is stored."""
        ...


class Attempts:
    """`inflight`: hop id -> transactions under way there."""

    def __init__(
        self,
        store: MessageStore,
        client: Attempter,
        observer: AttemptObserver,
        node_id: str,
        now: Callable[[], float],
        clock: Callable[[], datetime],
    ) -> None:
        self.inflight: dict[str, int] = {}
        self._retries = RetryLanes()
        self._store = store
        self._client = client
        self._observer = observer
        self._node_id = node_id
        self._now = now
        self._clock = clock
        self._info = record_writer(log)

    def yields(self, waiting: WaitingDelivery, target: DeliveryTarget) -> bool:
        """The delivery leaves the hop's free connections to other mail."""
        if not waiting.retry or target.hop.kind is PEER:
            return False
        inflight, free = self.inflight.get(target.hop.id, 0), self._observer.free_slots(target.hop)
        return not self._retries.admits(target.hop.id, inflight=inflight, free=free)

    def take_slots(self, alike: Sequence[WaitingDelivery], target: DeliveryTarget) -> None:
        """Call this before the task of an attempt runs, so that the next choice counts its slot as taken."""
        hop_id, now = target.hop.id, self._now()
        self.inflight[hop_id] = self.inflight.get(hop_id, 0) + len(alike)
        for waiting in alike:
            if waiting.retry:
                self._retries.begin(hop_id)
            waiting.hop, waiting.hop_since = hop_id, now
        self._observer.began(alike, target.hop)

    async def run(self, waiting: WaitingDelivery, target: DeliveryTarget, sinks: SinkChain) -> AttemptResult:
        """One transaction in a slot that was taken. MailDataLost: the hop has not accepted anything."""
        if target.sink:
            return await self.await_end(waiting, target, deliver(sinks, target.sink, waiting.claim))
        return await self.await_end(waiting, target, self._client.attempt(target, self.prepare(waiting, target)))

    async def await_end(
        self,
        waiting: WaitingDelivery,
        target: DeliveryTarget,
        attempt: Coroutine[None, None, AttemptResult],
        began: float | None = None,
    ) -> AttemptResult:
        """The result of a transaction; whatever happens, its slot is free afterwards."""
        began, result = self._now() if began is None else began, ABANDONED
        try:
            result = await attempt
        except MailDataLost as error:  # the next claim sets it aside if it is damaged
            log.error("queue.mail_data_lost", queue_id=waiting.claim.delivery.queue_id, reason=str(error))
            raise
        finally:
            self._free_slot(waiting, target.hop, result, began)
            if result is not ABANDONED:
                self._info(describe_attempt(waiting.claim, target.hop, result, self._now() - began, self._clock()))
        return result

    def end_accepted(self, ends: Sequence[Acceptance], at: datetime) -> None:
        """Transactions of one class and hop have ended without a task: free their slots, and log them."""
        hop, now = ends[0].hop, self._now()
        self.inflight[hop.id] -= len(ends)
        for end in ends:
            waiting = end.waiting
            waiting.hop, waiting.tries = "", 1
            self._info(describe_attempt(waiting.claim, hop, end.result, now - end.began, at))
        self._observer.accepted(ends)

    def _free_slot(self, waiting: WaitingDelivery, hop: Hop, result: AttemptResult, began: float) -> None:
        self.inflight[hop.id] -= 1
        if waiting.retry:
            self._retries.end(hop.id)
        if waiting.retry or result.kind is not ACCEPTED:
            self._retries.learn(hop.id, result, retry=waiting.retry)
        waiting.hop = ""
        self._observer.ended(waiting, hop, result, began)
        if result is ABANDONED:
            return
        if hop.kind is PEER and result.kind not in MAY_HAVE_IT:
            self._store.withdraw_offer(*waiting.key)
        waiting.tries += result.kind is not CANCELLED

    def prepare(self, waiting: WaitingDelivery, target: DeliveryTarget) -> DeliveryJob:
        """What the client is to send now. The store hears if a peer may get it."""
        entry, delivery = waiting.claim.entry, waiting.claim.delivery
        envelope, transfer = entry.envelope, None
        if target.hop.kind is PEER:
            self._store.note_offer(delivery.queue_id, delivery.copy, target.hop.id)
            transfer = self._transfer(waiting)
        if envelope.recipients != delivery.recipients:
            envelope = replace(envelope, recipients=delivery.recipients)
        last_resort = target.hop.kind is MX or target.hop.id in waiting.avoid
        return DeliveryJob(
            delivery.queue_id,
            envelope,
            entry.data,
            entry.received_field,
            transfer,
            last_resort,
            is_own=lambda: not waiting.lost and self._store.owns(delivery.queue_id),
        )

    def _transfer(self, waiting: WaitingDelivery) -> Transfer:
        entry, delivery, at = waiting.claim.entry, waiting.claim.delivery, self._clock()
        age_s = int((at - entry.received_at).total_seconds()) if at > entry.received_at else 0
        due_at = delivery.next_attempt_at
        due_s = math.ceil((due_at - at).total_seconds()) if due_at is not None and due_at > at else 0
        return Transfer(
            delivery.transfer_token,
            (*entry.trace, self._node_id),
            age_s,
            delivery.attempts,
            due_s,
            delivery.delay_notified,
        )
