"""The expansions under way: few at once, because each may look up thousands of recipients."""

from __future__ import annotations

import random
from collections.abc import Callable
from datetime import datetime

import structlog

from smtp_edge.dispatch.class_queues import WaitingDelivery
from smtp_edge.dispatch.commit import ClaimCommitter
from smtp_edge.dispatch.expansion import expand, postpone
from smtp_edge.dispatch.originator import Originator
from smtp_edge.queue.entry import Settlement
from smtp_edge.queue.spool_read import MailDataLost
from smtp_edge.queue.store import StoreError
from smtp_edge.sinks.engine.chain import SinkChain, SinkFailure

log = structlog.get_logger()

AT_ONCE_MAX = 8


class RunningExpansions:
    """Replaces the recipients of deliveries as sinks say, and ends their claims."""

    def __init__(self, endings: ClaimCommitter, clock: Callable[[], datetime], rng: random.Random) -> None:
        self._endings, self._clock, self._rng = endings, clock, rng
        self._count = 0

    def take_place(self) -> bool:
        """Take a place for `run`; False if there is none now."""
        if self._count >= AT_ONCE_MAX:
            return False
        self._count += 1
        return True

    async def run(self, waiting: WaitingDelivery, sinks: SinkChain, originator: Originator) -> None:
        """Expand a delivery in a place that was taken, and free it. If a sink fails, the delivery is deferred."""
        claim, at, reporting = waiting.claim, self._clock(), self._endings.reporting
        sinks.hold()
        try:
            ending = await expand(claim, sinks, originator, reporting.reporter, at)
        except (SinkFailure, StoreError, MailDataLost) as error:
            log.error("queue.expansion_failed", queue_id=claim.entry.queue_id, reason=str(error))
            ending = postpone(claim, str(error), reporting.policy, at, self._rng)
        finally:
            sinks.release()
            self._count -= 1
        if isinstance(ending, Settlement):
            await self._endings.settle(waiting, ending)
        else:
            await self._endings.regroup(waiting, ending)
