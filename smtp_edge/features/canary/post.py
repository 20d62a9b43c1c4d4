"""Sends one canary through one smart host.

A canary is edited and signed like other mail that the node creates, and counts towards the host's limits. It is never
queued, so it is not retried, passed to another node, reported or bounced.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace

from router.decision import CANCELLED, AttemptOutcome, OutcomeKind
from router.engine import RoutingEngine
from router.limits.limit import Demand
from router.links.measured_link import MeasuredLink
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.originator import build_data
from smtp_edge.core.dispatch.routing.routing_shell import RoutingShell
from smtp_edge.core.dispatch.schedule.sink_delivery import depart
from smtp_edge.core.send.attempt import AttemptResult, DeliveryJob, DeliveryTarget
from smtp_edge.envelope import Envelope, Notify, Recipient
from smtp_edge.sinks.engine.chain import SinkFailure
from smtp_edge.sinks.engine.originated import edit_own

CANARY_ID = "canary"
"""What a canary has in place of a queue id and a destination class."""
TURN_CHECK_S = 0.05
TURN_WAIT_MAX_S = 60.0


class Post:
    """Sends the canaries of one node."""

    def __init__(self, context: Context, engine: RoutingEngine, routing: RoutingShell) -> None:
        self._context = context
        self._engine = engine
        self._routing = routing

    async def send(self, link: MeasuredLink, sender: str, recipient: str, content: bytes) -> str:
        """Send a canary. Return an empty string if the host has accepted it, and otherwise the reason."""
        chain = self._context.configuration.sinks
        envelope = Envelope(sender, (Recipient(recipient, notify=Notify.NEVER),))
        chain.acquire()
        try:
            envelope, data = await edit_own(chain, envelope, build_data(content))
            leaving = await depart(chain, envelope)
        except SinkFailure as failure:
            return str(failure)
        finally:
            chain.release()
        if isinstance(leaving, AttemptResult):
            return leaving.reason
        target = self._context.target_of(link.hop.id)
        if target is None:
            return "the smart host was removed"
        envelope = replace(leaving, recipients=leaving.recipients[:1])  # an archive wants no copies of canaries
        fields = target.build_fields(data.header)
        job = DeliveryJob(CANARY_ID, envelope, data, fields, reader=self._context.configuration.reader)
        result = await self._attempt(link, target, job)
        return "" if result.kind is OutcomeKind.ACCEPTED else result.reason or result.kind

    async def _attempt(self, link: MeasuredLink, target: DeliveryTarget, job: DeliveryJob) -> AttemptResult:
        """Take the next turn at a link, and make the attempt when that turn has come.

        A canary that waited for a free turn instead would never get one while other mail is in line.
        """
        now = self._context.now
        limiter = link.limiter
        began = now()
        turn_at = limiter.next_at if limiter is not None else 0.0
        if limiter is not None and (turn_at > began + TURN_WAIT_MAX_S or not limiter.admits(Demand(), began)):
            return AttemptResult(CANCELLED, reason=limiter.explain(began))
        self._engine.begin(link.hop, CANARY_ID, began, job.data.size_bytes)
        result = AttemptResult(CANCELLED, reason="all its connections were busy")
        try:
            while now() < turn_at or link.inflight > link.window.size + link.extra_slots:
                if now() > began + TURN_WAIT_MAX_S:
                    return result
                await asyncio.sleep(TURN_CHECK_S)
            result = await self._transact(target, job)
            return result
        finally:
            # A refusal of the canary's own addresses must not count against the host.
            kind = CANCELLED if result.stage is not None and result.reply and not result.reply.positive else result.kind
            outcome = AttemptOutcome(
                link.hop, kind, began, result.latency_s, job.data.size_bytes, message=CANARY_ID, reason=result.reason
            )
            self._routing.act(replace(self._engine.record(outcome, CANARY_ID, now()), slots_freed=True))

    async def _transact(self, target: DeliveryTarget, job: DeliveryJob) -> AttemptResult:
        """Send a message with the node's SMTP client, and wait for the result. Cancelling the wait ends the attempt."""
        answer: asyncio.Future[AttemptResult | Exception] = asyncio.get_running_loop().create_future()
        attempt = self._context.client.send(target, job, answer.set_result)
        try:
            result = await asyncio.shield(answer)
        finally:
            attempt.cancel()
        if isinstance(result, Exception):
            raise result
        return result
