"""Tells sinks about finished delivery attempts and state changes of next hops, in order and without delaying mail.

Each sink has its own queue, so that a slow one delays no other. When a queue is full, new notifications are counted and
dropped.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

import structlog

from smtp_edge.base.runtime.breadcrumbs import working_on
from smtp_edge.sinks.api import DeliveryOutcome, LinkOutcome
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain, SinkFailure
from smtp_edge.sinks.engine.rules import MessageFacts

log = structlog.get_logger()

WAITING_MAX = 10_000
Report = DeliveryOutcome | LinkOutcome


class Reports:
    """The `outcome` and `link` events that wait to be passed to sinks. `chain` returns the current sinks."""

    def __init__(self, chain: Callable[[], SinkChain]) -> None:
        self._chain = chain
        self._waiting: dict[str, asyncio.Queue[Report]] = {}
        self._opened = asyncio.Event()
        """Set when a sink has got a queue, which needs a task."""
        self.dropped = 0
        """The number of events that sinks never received because their queue was full."""

    def wanted(self, event: str) -> bool:
        """Return True if some sink handles the event, so that a notification is worth building."""
        return bool(self._chain().of(event))

    def tell(self, report: Report) -> None:
        """Queue a notification for each sink whose rule selects it, unless `WAITING_MAX` wait for that sink."""
        for configured in _select(self._chain(), report):
            try:
                self._open(configured.name).put_nowait(report)
            except asyncio.QueueFull:
                self.dropped += 1
                if self.dropped % WAITING_MAX == 1:
                    # Event sink.reports_dropped: Notifications for a sink were dropped, because too many wait.
                    log.warning("sink.reports_dropped", sink=configured.name, count=self.dropped)

    async def run(self) -> None:
        """Deliver notifications until cancelled, with one task for each sink."""
        for configured in (*self._chain().of("outcome"), *self._chain().of("link")):
            self._open(configured.name)
        served: set[str] = set()
        async with asyncio.TaskGroup() as tasks:
            while True:
                for name in self._waiting:
                    if name not in served:
                        served.add(name)
                        tasks.create_task(self._serve(name))
                self._opened.clear()
                await self._opened.wait()

    def _open(self, name: str) -> asyncio.Queue[Report]:
        """Return the queue of a sink. It belongs to the name, so that a reload loses no notification."""
        if name not in self._waiting:
            self._waiting[name] = asyncio.Queue(WAITING_MAX)
            self._opened.set()
        return self._waiting[name]

    async def _serve(self, name: str) -> None:
        while True:
            report = await self._waiting[name].get()
            await working_on("" if isinstance(report, LinkOutcome) else report.queue_id, self._tell(name, report))

    async def _tell(self, name: str, report: Report) -> None:
        """Notify a sink, unless a reload has removed it or it keeps hanging. A failure is only logged."""
        chain = self._chain()
        configured = chain.find("link" if isinstance(report, LinkOutcome) else "outcome", name)
        if configured is None or not configured.breaker.permits(asyncio.get_running_loop().time()):
            return
        chain.acquire()
        try:
            with suppress(SinkFailure):
                if isinstance(report, LinkOutcome):
                    await configured.ask("link", configured.sink.link(report), ())
                else:
                    await configured.ask("outcome", configured.sink.outcome(report), ())
        finally:
            chain.release()


def _select(chain: SinkChain, report: Report) -> list[ConfiguredSink]:
    """Return the sinks that handle a notification, and whose rules match it."""
    if isinstance(report, LinkOutcome):
        return [configured for configured, _ in chain.matching("link", MessageFacts)]
    facts = MessageFacts(None, report.sender, report.recipients)
    return [configured for configured, _ in chain.matching("outcome", lambda: facts)]
