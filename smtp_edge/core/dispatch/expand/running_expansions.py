"""Runs the expansion of aliases and mailing lists in background tasks, only a few at a time."""

from collections.abc import Callable
from functools import partial

import structlog

from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.runtime.outside_server import on_slow_call
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.base.storage.spool import MailDataLost
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.expand.expansion import expand, postpone
from smtp_edge.core.dispatch.originator import Originator
from smtp_edge.core.dispatch.settle.commit import FAULT_SHOWN_S, ClaimCommitter
from smtp_edge.core.dispatch.waiting_delivery import WaitingDelivery
from smtp_edge.sinks.engine.chain import AwaitsServer, SinkFailure, SinkOutage, TableMistake

log = structlog.get_logger()

AT_ONCE_MAX = 8
"""Most expansions that run at the same time, because each may look up thousands of recipients."""
STALLED_MAX = 500
"""Most further expansions that have had to wait for an outside server. They do not keep other mail waiting."""


class RunningExpansions:
    """Expands the recipients of deliveries (aliases, mailing lists) in background tasks, and stores the results."""

    def __init__(self, context: Context, committer: ClaimCommitter, on_room: Callable[[], None]) -> None:
        """Start with no running expansions. `on_room` is called whenever one ends, so that another may start."""
        self._context = context
        self._committer = committer
        self._on_room = on_room
        self._originator = Originator(context)
        self._running: set[WaitingDelivery] = set()
        self._stalled: set[WaitingDelivery] = set()

    def start(self, waiting: WaitingDelivery) -> bool:
        """Start to expand a delivery. Returns False if `AT_ONCE_MAX` expansions are running."""
        if len(self._running) >= AT_ONCE_MAX:
            return False
        self._running.add(waiting)
        self._committer.run_for(waiting, self._run(waiting))
        return True

    def _set_aside(self, waiting: WaitingDelivery) -> None:
        """Stop counting an expansion that waits for a slow server as running, so that another one can start."""
        if len(self._stalled) < STALLED_MAX and waiting in self._running:
            self._running.remove(waiting)
            self._stalled.add(waiting)
            self._on_room()

    async def _run(self, waiting: WaitingDelivery) -> None:
        """Expand the aliases and lists of one delivery and store the result, or defer the delivery if that fails."""
        context = self._context
        claim = waiting.claim
        sinks = context.configuration.sinks
        reporting = context.configuration.reporting
        at = context.clock()
        classifier = context.configuration.classifier
        sinks.acquire()
        on_slow_call.set(partial(self._set_aside, waiting))
        try:
            ending = await expand(claim, sinks, self._originator, reporting.reporter, at)
        except SinkOutage as outage:
            if isinstance(outage, TableMistake):
                text = f"mail waits until a table is corrected: {outage.__cause__}"
                context.problems.show(Cause.SINK_FAILED, "expand", text, lasts_s=FAULT_SHOWN_S)
            self._committer.park(waiting, AwaitsServer.of(outage))
            return
        except (SinkFailure, StoreError, MailDataLost) as error:
            # Event queue.expansion_failed: The recipients of a waiting message could not be expanded by the sinks.
            log.error("queue.expansion_failed", queue_id=claim.entry.queue_id, reason=str(error))
            self._committer.warn(waiting, str(error))
            ending = postpone(claim, str(error), reporting.policy, at, context.rng)
        finally:
            sinks.release()
            self._stalled.discard(waiting)
            self._running.discard(waiting)
            self._on_room()
        await self._committer.write(waiting, ending, classifier)
