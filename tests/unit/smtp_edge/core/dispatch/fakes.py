"""Fakes that remember, around the real store: a client that answers as told, an observer, a clock of hand."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from router.decision import Hop, OutcomeKind
from router.policy import RouteRule, RouteTable
from router.refusals import Evidence, ExitRecord, Refusal
from smtp_edge.base.monitoring.counters import Counters
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.storage.spool import Spool
from smtp_edge.config.settings import QueueSettings
from smtp_edge.control.stuck_mail import watch_stuck_mail
from smtp_edge.core.dispatch.accept.acceptor import QueueAcceptor
from smtp_edge.core.dispatch.class_queues import Attempt, WaitingDelivery
from smtp_edge.core.dispatch.context import Attempter, Configuration, Context
from smtp_edge.core.dispatch.dispatcher import Dispatcher
from smtp_edge.core.dispatch.dsn import Reporter, Reporting
from smtp_edge.core.queue.retry_schedule import RetryPolicy
from smtp_edge.core.queue.sqlite.store import SQLiteStore
from smtp_edge.core.send.attempt import AttemptHandle, AttemptResult, AttemptTask, DeliveryJob, DeliveryTarget, OnResult
from smtp_edge.core.send.readings import add_readings
from smtp_edge.envelope import Client, Envelope, MailData, ReceivedMessage, Recipient, Transfer
from smtp_edge.reply import Reply
from smtp_edge.sinks.api import NextHop, Route, RouteRequest, Sink, Unreachable
from smtp_edge.sinks.engine.chain import Binding, SinkChain

NODE = "a" * 32
OK = Reply(250, "ok", "2.0.0")
BODY = b"Subject: hello\r\n\r\nhello\r\n"


class ScriptedClient:
    """Answers attempts by `answer(hop_id, job)`; remembers what was asked."""

    def __init__(self) -> None:
        self.attempts: list[tuple[str, DeliveryJob]] = []
        self.answer: Callable[[str, DeliveryJob], AttemptResult] = accepted
        self.gate: asyncio.Event | None = None
        """While set and not open, attempts hang."""

    def send(self, target: DeliveryTarget, job: DeliveryJob, on_result: OnResult) -> AttemptHandle:
        return AttemptTask(self.attempt(target, job), on_result)

    async def attempt(self, target: DeliveryTarget, job: DeliveryJob) -> AttemptResult:
        self.attempts.append((target.hop.id, job))
        if self.gate is not None:
            await self.gate.wait()
        return add_readings(self.answer(target.hop.id, job), target, job)


def accepted(_hop: str, job: DeliveryJob) -> AttemptResult:
    return AttemptResult(OutcomeKind.ACCEPTED, (OK,) * len(job.envelope.recipients), OK)


def refused(_hop: str, _job: DeliveryJob) -> AttemptResult:
    return AttemptResult(OutcomeKind.CONNECT_FAILED, reason="connection refused")


class Observer:
    """Remembers what the routing engine would learn."""

    def __init__(self, slots: int) -> None:
        self.slots = slots
        """Of each hop."""
        self.busy: dict[str, int] = {}
        self.ends: list[tuple[str, OutcomeKind]] = []

        self.alternative = False

    def began(self, alike: Sequence[WaitingDelivery], hop: Hop) -> int:
        self.busy[hop.id] = self.busy.get(hop.id, 0) + len(alike)
        return 0

    def extra_slots(self, hop: Hop) -> int:
        return 0

    def free_slots(self, hop: Hop) -> int:
        return self.slots - self.busy.get(hop.id, 0)

    def has_alternative(self, waiting: WaitingDelivery, hop: Hop, *, any_relay: bool = False) -> bool:
        return self.alternative and not waiting.refused_by

    def has_larger_exit(self, waiting: WaitingDelivery, hop: Hop) -> bool:
        return False

    def weigh(self, hop: Hop, class_id: str, refusal: Refusal) -> Evidence:
        return Evidence(proven=True, others_pass=True)

    def restore_refusal(self, hop: Hop, class_id: str, refusal: Refusal) -> None:
        pass

    def list_refusals(self) -> list[tuple[Hop, str, ExitRecord]]:
        return []

    def has_untried_exit(self, waiting: WaitingDelivery, *, returned: bool) -> bool:
        return False

    def ended(self, attempts: Sequence[Attempt]) -> None:
        for attempt in attempts:
            self.busy[attempt.hop.id] -= 1
            self.ends.append((attempt.hop.id, attempt.result.kind))

    def arrived(self, class_id: str) -> None:
        pass

    def note_backlog(self, class_id: str) -> None:
        pass


class Ordered(Sink):
    """Routes by a fixed order of hops, skipping those to avoid; `hops` may be changed at any time."""

    def __init__(self, *hops: str) -> None:
        self.hops = list(hops)
        self.requests: list[RouteRequest] = []

    async def route(self, delivery: RouteRequest) -> Route | Unreachable | None:
        self.requests.append(delivery)
        usable = [hop for hop in self.hops if hop not in delivery.avoid]
        if not usable:
            return Unreachable("nothing left")
        return Route(tuple(NextHop(hop) for hop in usable))


class Bench:
    """A queue with everything around it that is not under test."""

    def __init__(
        self,
        directory: Path,
        sink: Sink,
        *,
        active_max: int = 100,
        connections_max: int = 5,
        client: Attempter | None = None,
        retry_first_s: float = 10,
        cut_through: bool = False,
    ) -> None:
        self.sink = sink
        self.client = ScriptedClient()
        self.observer = Observer(connections_max)
        self.counters = Counters()
        self.settings = QueueSettings(
            free_bytes_min=0, cut_through=cut_through, active_max=active_max, in_doubt_hold_s=30
        )
        self.table = RouteTable(
            [RouteRule("default", ("example.org",), ("h",)), RouteRule("other", ("o.test",), ("h",))]
        )
        self.store = SQLiteStore(directory, self.settings, incarnation="one", clock=lambda: datetime.now(UTC))
        self.spool = Spool(directory)
        self.refusal: Reply | None = None
        """Of whatever comes."""
        numbers: Iterator[int] = itertools.count(1)
        self.new_queue_id: Callable[[datetime], str] = lambda at: f"Q{next(numbers):011d}"
        self.targets: dict[str, DeliveryTarget] = {}
        self.connections_max = connections_max
        self.reporting = Reporting(
            policy=RetryPolicy(first_s=retry_first_s, factor=2, max_s=3600, lifetime_s=432000, delay_notice_s=14400),
            reporter=Reporter(
                hostname="relay.test",
                node_id=NODE,
                new_queue_id=self.new_queue_id,
                class_of=lambda recipient: recipient.domain,
                lifetime=timedelta(days=5),
            ),
        )
        self.on_late: Callable[[], None] = lambda: None
        self.problems = Problems()
        sinks = SinkChain([Binding("test", sink)])
        self.configuration = Configuration(
            self.table, sinks, hostname="relay.test", queue=self.settings, reporting=self.reporting
        )
        self.context = Context(
            node_id=NODE,
            configuration=self.configuration,
            store=self.store,
            spool=self.spool,
            client=client or self.client,
            observer=self.observer,
            target_of=self.target_of,
            new_queue_id=lambda at: self.new_queue_id(at),
            counters=self.counters,
            problems=self.problems,
            now=self.now,
            rng=random.Random(1),
            reclassify=lambda: self.on_late(),
        )
        self.dispatcher = Dispatcher(self.context)
        self.acceptor = QueueAcceptor(self.context, self.dispatcher, lambda size_bytes: self.refusal)

    def reload(self, table: RouteTable | None = None) -> None:
        """Use these routes, and `settings` and `reporting` as they are now."""
        self.table = table or self.table
        self.configuration.update(self.table, hostname="relay.test", queue=self.settings, reporting=self.reporting)

    def now(self) -> float:
        return asyncio.get_running_loop().time()

    def target_of(self, hop_id: str) -> DeliveryTarget | None:
        if hop_id.endswith("unknown"):
            return None
        if hop_id in self.targets:
            return self.targets[hop_id]
        return DeliveryTarget(Hop.parse(hop_id), "127.0.0.1", 1, connections_max=self.connections_max)

    async def __aenter__(self) -> Bench:
        await self.store.open()
        await self.dispatcher.start()
        self.context.tasks.background.start("stuck mail", lambda: watch_stuck_mail(self.context))
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.dispatcher.stop(0.1)
        await self.store.close()


def message(
    *addresses: str,
    body: bytes = BODY,
    transfer: Transfer | None = None,
    peer: str = "",
    sender: str = "sue@example.net",
) -> ReceivedMessage:
    """A received message for the addresses."""
    recipients = tuple(Recipient(address) for address in addresses or ("ann@example.org",))
    header = body.partition(b"\r\n\r\n")[0] + b"\r\n\r\n"
    return ReceivedMessage(
        Client("127.0.0.1", 1, helo="client.test", protocol="ESMTP", peer_id=peer),
        Envelope(sender, recipients),
        MailData(len(body), inline=body, header=header),
        transfer,
    )


async def until(condition: Callable[[], bool], *, limit_s: float = 5.0) -> None:
    """Let the loop run until the condition holds; AssertionError after `limit_s`."""
    async with asyncio.timeout(limit_s):
        while not condition():  # noqa: ASYNC110  (conditions of fakes have no event)
            await asyncio.sleep(0.002)
