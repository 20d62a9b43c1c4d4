"""The process that is killed, or whose disk fails: all parts that handle a message, connected as in `smtp_edge.node`.

Listener, acceptor, store, dispatcher and outbound client are the product's; only routing is a sink that knows one next
hop: a smart host, or a peer. Names of spool files are counted instead of random, so that a tracer can be told of them
beforehand.

It says `port N M` once it serves (M: for peers), or `cannot start`, obeys lines, and answers each with a line:

    empty    when nothing is left in the queue        prune    forget what is finished
    stop     stop in the order of a node, and end
"""

from __future__ import annotations

import asyncio
import itertools
import random
import socket
import sys
import uuid
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_network
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from msgspec.structs import replace

from gossip.pki.identity import Identity
from router.decision import Hop, HopKind
from router.policy import RouteRule, RouteTable
from router.refusals import Evidence, ExitRecord, Refusal
from smtp_edge.base.monitoring.counters import Counters
from smtp_edge.base.monitoring.logs import configure_logs
from smtp_edge.base.storage import spool as spool_module
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.base.storage.spool import Spool
from smtp_edge.config.settings import ListenerSettings, QueueSettings
from smtp_edge.core.dispatch.accept.acceptor import QueueAcceptor
from smtp_edge.core.dispatch.class_queues import Attempt, WaitingDelivery
from smtp_edge.core.dispatch.context import Configuration, Context
from smtp_edge.core.dispatch.dispatcher import Dispatcher
from smtp_edge.core.dispatch.dsn import Reporter, Reporting
from smtp_edge.core.queue import cut_through as cut_through_module
from smtp_edge.core.queue.queue_ids import QueueIds
from smtp_edge.core.queue.retry_schedule import RetryPolicy
from smtp_edge.core.queue.sqlite import writer as writer_module
from smtp_edge.core.queue.sqlite.store import SQLiteStore
from smtp_edge.core.receive.data.receive_memory import ReceiveMemory
from smtp_edge.core.receive.listeners.listener import Listener, MeshListener, SharedListenerOptions
from smtp_edge.core.send.attempt import DeliveryTarget
from smtp_edge.sinks.api import NextHop, Route, RouteRequest, Sink
from smtp_edge.sinks.engine.chain import Binding, SinkChain
from tests.unit.smtp_edge.core.send.clients import build_client

INLINE_BYTES_MAX = 4096
HOP = Hop(HopKind.SMART_HOST, "out")
POLL_S = 0.01
TRIAL_S = 0.1
"""Instead of a second: pause before a failed disk is tested."""
PASS_S = 2.0
"""A traced process is slow."""
EXIT_CANNOT_START = 78
QUEUE = QueueSettings(
    inline_bytes_max=INLINE_BYTES_MAX, history_s=0, free_bytes_min=0, retry_first_s=0.05, retry_max_s=0.1
)


@dataclass(frozen=True, slots=True)
class Mesh:
    """The settings of a relay that concern peers."""

    ca: Path
    certificate: Path
    key: Path
    port: int = 0
    """Where it listens for peers."""
    peer: str = ""
    """Node id to which everything goes, instead of to a smart host; at the same port as that."""

    @classmethod
    def of(cls, words: dict[str, Any]) -> Mesh:
        """From JSON."""
        return cls(
            **{name: Path(value) if name in ("ca", "certificate", "key") else value for name, value in words.items()}
        )


class OneHop(Sink):
    """Routes everything to one hop."""

    def __init__(self, hop: Hop) -> None:
        self._hop = hop

    async def route(self, delivery: RouteRequest) -> Route | None:
        """Always the same hop; failed mail waits on disk."""
        return Route((NextHop(self._hop.id),))


class SilentObserver:
    """Ignores the results of attempts."""

    def began(self, alike: Sequence[WaitingDelivery], hop: Hop) -> None: ...
    def arrived(self, class_id: str) -> None: ...
    def note_backlog(self, class_id: str) -> None: ...
    def ended(self, attempts: Sequence[Attempt]) -> None: ...
    def free_slots(self, hop: Hop) -> int:
        return 1

    def has_alternative(self, waiting: WaitingDelivery, hop: Hop, *, any_relay: bool = False) -> bool:
        return False

    def has_untried_exit(self, waiting: WaitingDelivery, *, returned: bool) -> bool:
        return False

    def has_larger_exit(self, waiting: WaitingDelivery, hop: Hop) -> bool:
        return False

    def weigh(self, hop: Hop, class_id: str, refusal: Refusal) -> Evidence:
        return Evidence(proven=True, others_pass=True)

    def restore_refusal(self, hop: Hop, class_id: str, refusal: Refusal) -> None: ...

    def list_refusals(self) -> list[tuple[Hop, str, ExitRecord]]:
        return []


class Relay:
    """The relay of this process."""

    def __init__(self, directory: Path, host_port: int, mesh: Mesh | None = None, *, cut_through: bool = False) -> None:
        table = RouteTable([RouteRule("default", ("*",), ("out",))])
        identity = Identity.load(mesh.ca, mesh.certificate, mesh.key) if mesh is not None else None
        node_id = identity.node_id if identity is not None else "relay"
        ids, counters, observer = QueueIds(node_id), Counters(), SilentObserver()
        target = DeliveryTarget(HOP, "127.0.0.1", host_port, tls="none")
        if mesh is not None and mesh.peer:
            target = DeliveryTarget(Hop(HopKind.PEER, mesh.peer), "127.0.0.1", host_port, tls="mesh")
        queue = replace(QUEUE, cut_through=cut_through)
        self.store = SQLiteStore(directory, queue, incarnation=uuid.uuid4().hex, clock=lambda: datetime.now(UTC))
        self._client = build_client(identity=identity, connect_timeout_s=5, attempt_timeout_s=10)
        reporting = Reporting(
            policy=RetryPolicy.from_settings(QUEUE),
            reporter=Reporter(
                hostname="relay.test",
                node_id=node_id,
                new_queue_id=ids.new,
                class_of=lambda recipient: "default",
                lifetime=timedelta(days=5),
            ),
        )
        sinks, limits = (
            SinkChain([Binding("one", OneHop(target.hop))]),
            replace(QUEUE, active_max=100, in_doubt_hold_s=1),
        )
        context = Context(
            node_id=node_id,
            configuration=Configuration(table, sinks, hostname="relay.test", queue=limits, reporting=reporting),
            store=self.store,
            spool=Spool(directory),
            client=self._client,
            observer=observer,
            target_of=lambda hop: target,
            new_queue_id=ids.new,
            counters=counters,
            rng=random.Random(1),
        )
        self.dispatcher = Dispatcher(context)
        self._acceptor = QueueAcceptor(context, self.dispatcher, lambda size_bytes: None)
        settings = ListenerSettings(listen="127.0.0.1:0", allow_networks=(ip_network("127.0.0.0/8"),))
        surroundings = SharedListenerOptions(hostname="relay.test", queue=queue)
        self._listener = Listener(settings, self._acceptor, surroundings)
        self._listener.apply(self._listener.prepare(settings, surroundings))
        self._mesh: MeshListener | None = None
        if identity is not None and mesh is not None:
            shared = SharedListenerOptions("relay.test", queue, memory=ReceiveMemory(2**24))
            self._mesh = MeshListener(f"127.0.0.1:{mesh.port}", identity, self._acceptor.for_peers(), shared, 2**20)

    async def start(self) -> tuple[str, str]:
        """Start in the order of a node; returns the ports for clients and for peers."""
        await self.store.open()
        await self.dispatcher.start()
        peers = await self._mesh.start() if self._mesh is not None else ""
        clients = await self._listener.start()
        return clients.rpartition(":")[2], peers.rpartition(":")[2]

    async def stop(self) -> None:
        """Stop in the order of a node."""
        await self._listener.stop(1)
        if self._mesh is not None:
            await self._mesh.stop(1)
        await self.dispatcher.stop(1)
        await self._client.close()
        await self.store.close()


async def run(
    directory: Path, host_port: int, channel: socket.socket, mesh: Mesh | None, *, cut_through: bool = False
) -> int:
    """Run a relay and obey commands; returns the exit code."""
    commands, answers = await asyncio.open_connection(sock=channel)

    def say(line: str) -> None:
        answers.write(f"{line}\n".encode())

    relay = Relay(directory, host_port, mesh, cut_through=cut_through)
    try:
        ports = await relay.start()
    except StoreError as error:
        print(f"cannot start: {error}", file=sys.stderr)
        return EXIT_CANNOT_START
    say(f"port {' '.join(ports)}")
    while True:
        match (await commands.readline()).decode().strip():
            case "empty":
                while (summary := await relay.store.summary()).classes:  # noqa: ASYNC110  (there is no event for it)
                    await asyncio.sleep(POLL_S)
                say(f"empty {summary.corrupt}")
            case "prune":
                say(f"pruned {await prune(relay.store)}")
            case "stop" | "":
                await relay.stop()
                say("stopped")
                await answers.drain()
                return 0


async def prune(store: SQLiteStore) -> int:
    """How many rows were removed; -1 if the disk failed."""
    try:
        return await store.prune(datetime.now(UTC) + timedelta(seconds=1))
    except StoreError:
        return -1


def run_relay(
    directory: Path,
    host_port: int,
    names: str,
    channel: socket.socket,
    mesh: dict[str, Any] | None,
    *,
    cut_through: bool = False,
) -> int:
    """Run until it is told to stop. `names` is the prefix of the names of spool files."""
    numbers = itertools.count(1)
    counted = SimpleNamespace(uuid4=lambda: SimpleNamespace(hex=f"{names}{next(numbers)}"))
    spool_module.uuid = counted  # type: ignore[assignment]
    writer_module.TRIAL_S = TRIAL_S
    cut_through_module.PASS_S = PASS_S
    configure_logs("json", "warning", "relay")
    channel.setblocking(False)
    peers = Mesh.of(mesh) if mesh else None
    return asyncio.run(run(directory, host_port, channel, peers, cut_through=cut_through))
