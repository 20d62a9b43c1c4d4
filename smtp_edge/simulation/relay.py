"""Simulates the machine on which a relay runs: it starts a real `Node` in a simulated process, and ends it again.

The machine's disk and its wall clock survive when the process is killed and started again.
"""

import asyncio
import dataclasses
import os
import random
import shutil
from collections import deque
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple, cast

from msgspec.structs import replace

from gossip.linkstate import LinkState, NodeId
from router.decision import Hop, HopKind, HopState
from router.engine import RoutingEngine
from router.policy import RouteTable
from smtp_edge.admin.responses.drain_progress import read_progress
from smtp_edge.base.monitoring.counters import Counters
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.base.storage.spool import write_whole
from smtp_edge.config.diff import hold_back
from smtp_edge.config.own_classes import EVENTS_CLASS
from smtp_edge.config.routes import build_table
from smtp_edge.config.settings import Settings
from smtp_edge.config.worker_files import worker_folder
from smtp_edge.config.workers import Worker
from smtp_edge.control.overrides import OrderError
from smtp_edge.control.overrides_file import OrdersError
from smtp_edge.control.queue_commands import QueueOrderError
from smtp_edge.core.hooks import WebhookRefusal
from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.receive.data.writer import KEPT_BYTES_MAX
from smtp_edge.core.send.attempt import DeliveryJob
from smtp_edge.envelope import Client, ReceivedMessage
from smtp_edge.features.feedback.report import FeedbackReport
from smtp_edge.features.senders.stops import StopError
from smtp_edge.node.errors import NodeError
from smtp_edge.node.node import Node
from smtp_edge.reply import DRAINED, Reply
from smtp_edge.setup.retired_workers import find_stranded
from smtp_edge.simulation.machine.calls import Channel, Listener
from smtp_edge.simulation.machine.contents import Content, StoredParcel, read_claims, read_copies, read_queue
from smtp_edge.simulation.machine.disk import Disk
from smtp_edge.simulation.machine.gossip import MachineGossip
from smtp_edge.simulation.machine.loop import VirtualTimeLoop
from smtp_edge.simulation.machine.process import Process
from smtp_edge.simulation.machine.store import SimulatedStore
from smtp_edge.simulation.recording import Recorder
from smtp_edge.simulation.smtp.client import BUSY
from smtp_edge.simulation.smtp.message import Parcel, read_until_hole
from smtp_edge.simulation.smtp.server import ModelledServer
from smtp_edge.simulation.topology import MeshError, RelayPlan
from smtp_edge.simulation.traffic import Passage
from smtp_edge.simulation.world import Environment, build_world

WALL_AT = datetime(2026, 1, 1, tzinfo=UTC)
OPERATOR = "simulation"
RESTART_S = 1.0
"""The time after which a service manager repeats a start that has failed, and an operator an order."""
EMPTY_CHECK_S = 1.0
"""The time between two checks whether a worker that was removed from the configuration can end."""
SESSIONS_GRACE_S = 5.0
"""How long an orderly stop waits for the replies that clients and peers still expect."""


class _Contents(NamedTuple):
    """The results of `SimulatedRelay.read_disk` and `SimulatedRelay.unfinished` at one moment."""

    items: list[StoredParcel]
    claims: list[Claim]


class SimulatedRelay:
    """One simulated machine with a relay on it, which a test can start, stop and inspect.

    This object outlives the relay's simulated process, so its methods can also be called while the relay is down.
    """

    def __init__(self, plan: RelayPlan, environment: Environment, disk: Disk, rng: random.Random) -> None:
        self.node_id = plan.node_id
        self.name = plan.name
        self.exits = plan.exits
        self.address = plan.address
        self.machine = plan.machine
        self.worker = plan.worker
        self._environment = environment
        self.traffic = environment.traffic
        self._rng = rng
        self.settings = plan.settings
        """The configuration that the next process starts with."""
        self.disk = disk
        self.wall_offset_s = 0.0
        self.firewalled: set[NodeId] = set()
        """The relays to which this one cannot open a connection."""
        self.listener: Listener | None = None
        """Answers the calls of other relays while the node gossips."""
        self.channels: dict[Channel, None] = {}
        """The open channels for calls to other relays."""
        self.recordings: list[Recorder] = []
        """The recorded calls of the routing engine, one recording for each start of the relay, if the mesh has
        `records` set.
        """
        self.server = PeerListener(self, random.Random(f"listener {environment.seed} {plan.name}"))
        self.alive = False
        """True while the relay's process has finished starting and has not begun to stop."""
        self.silent = False
        """True while the simulated machine is switched off, so that packets to it get no answer."""
        self.node: Node
        """The node of the current process, or of the last one if the relay is down."""
        self.process: Process
        self.running = False
        """True while there is a process, which may be starting, stopping or frozen."""
        self.runs_command = False
        """True while `use_queue` has the queue open."""
        self.ended_at = 0.0
        """When the last process ended."""
        self._counters: list[Counters] = []
        self._orders: deque[Callable[[Node], Awaitable[object]]] = deque()
        self._stopping = False
        self._calls = 0
        self._table = build_table(plan.settings)
        self._table_settings = plan.settings
        """The settings from which `_table` was built."""
        self._capacity_errors: dict[str, float] = {}
        self._last_contents: _Contents | None = None
        """What was on the disk when the mesh was closed. It is None until then."""

    # -- the process ---------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start a process, unless one is running. The relay is `alive` a few virtual milliseconds later.

        A worker that was removed from the configuration is started only if the supervisor would find mail on its disk.
        """
        if self.running:
            return
        self.silent = False
        self.server.silent = False
        self._stopping = False
        if not self.worker.retiring or self._is_stranded():
            self.process = self._create_process()
            self.running = True
            self.process.call_now(self._build_node)

    def stop(self) -> None:
        """Begin an orderly stop, as SIGTERM does. A process that has not finished its start is killed."""
        if self.alive:
            self.alive = False
            self.server.refusing = True
            self._stopping = True
            self.process.spawn(self._stop(self.node, self.process))
        elif not self._stopping:
            self.kill()

    def kill(self) -> None:
        """End the process at once, as `kill -9` does. Its connections are reset."""
        if not self.running:
            return
        self.ended_at = self.now()
        self.running = False
        self.alive = False
        self.server.refusing = True
        self.server.silent = self.silent
        self.server.break_connections()
        self.gossip.end()
        self.process.end(partial(_clean_up, self.node, self.disk.detach()))

    def switch_off(self) -> None:
        """Cut the power. Nothing answers, and writes that were not synced are lost, unless a command has the queue."""
        self.silent = True
        self.server.silent = True
        self.kill()
        self.gossip.end()
        if not self.runs_command:
            self.disk.forget_unsynced()

    def freeze(self, duration_s: float) -> None:
        """Suspend the relay's process for `duration_s` seconds."""
        process = self.process
        clock = self._environment.clock
        if not self.running:
            return
        process.freeze(duration_s)
        clock.catch_up()
        clock.world.freeze(self.node_id, duration_s)
        self.server.silent = True
        process.call_soon(self._answer_again, process)

    def set_workers(self, count: int) -> None:
        """Change `[node] workers` for the next start."""
        self.worker = Worker(self.worker.number, count)
        node = replace(self.settings.node, name=self.worker.name_of(self.machine), workers=count)
        self.settings = replace(self.settings, node=node)

    def close(self) -> None:
        """End the process, and remember what is on the disk, which is about to be removed."""
        self._last_contents = _Contents(self.read_disk(), self.unfinished())
        self.kill()
        self.disk.close()

    async def call[T](self, work: Callable[[Node], Awaitable[T]]) -> T | None:
        """Run `work` in the process and return its result. Returns None if the relay is not alive, or dies first."""
        if not self.alive:
            return None
        node = self.node
        process = self.process
        answer: asyncio.Future[T | None] = asyncio.get_running_loop().create_future()

        def finish(result: T | None = None) -> None:
            if finish in process.on_end:
                del process.on_end[finish]
                self._calls -= 1
            if not answer.done():
                answer.set_result(result)

        async def run() -> None:
            finish(await work(node))

        self._calls += 1
        process.on_end[finish] = None
        process.spawn(run())
        return await answer

    async def use_queue[T](self, work: Callable[[SimulatedStore], Awaitable[T]]) -> T:
        """Open the queue of the stopped relay for `work`, as an offline command does. Raises StoreError."""
        process = self._create_process()
        store = SimulatedStore(self.disk, self.settings.queue, incarnation="command", clock=self.wall)
        answer: asyncio.Future[asyncio.Task[T]] = asyncio.get_running_loop().create_future()

        async def run() -> T:
            try:
                await store.open()
                return await work(store)
            finally:
                await store.close()

        async def clean_up() -> None:
            store.close_files()

        process.create_task(run()).add_done_callback(lambda task: None if answer.done() else answer.set_result(task))
        self.runs_command = True
        try:
            return (await answer).result()
        finally:
            self.runs_command = False
            process.end(clean_up)

    def _create_process(self) -> Process:
        world = self._environment.clock.loop
        assert isinstance(world, VirtualTimeLoop)
        return Process(world, self.disk, self.name)  # type: ignore[abstract]  # it has no sockets

    def _locate(self, settings: Settings) -> Settings:
        """Return the settings with the current folder of the disk, and the address of this machine."""
        folder = self.disk.folder
        return replace(
            settings,
            node=replace(settings.node, data_dir=folder),
            cluster=replace(settings.cluster, revocations=folder / "revocations"),
            mesh=replace(settings.mesh, advertise=self.address),
        )

    def is_emptied(self) -> bool:
        """Return True for a removed worker that has no mail, and is not started any more."""
        return self.worker.retiring and not self.running and not self._is_stranded()

    def _is_stranded(self) -> bool:
        """Return True if the supervisor would find mail on the disk of this worker, which is no longer configured."""
        with TemporaryDirectory(dir=self.disk.folder.parent) as data_dir:
            worker_folder(Path(data_dir), self.worker.number).symlink_to(self.disk.folder)
            settings = replace(self.settings, node=replace(self.settings.node, data_dir=Path(data_dir)))
            return bool(find_stranded(settings))

    def _build_node(self) -> None:
        world = build_world(self, self._environment, random.Random(self._rng.getrandbits(64)), self.recordings)
        self.node = Node(self._locate(self.settings), world, self.worker)
        self._counters.append(self.node.counters)
        self.process.spawn(self._start(self.node, self.process))

    async def _start(self, node: Node, process: Process) -> None:
        """Start the node and carry out the waiting orders. A start that fails on a faulty disk is repeated.

        For a worker that was removed from the configuration, this goes on until it is empty, and then stops it.
        """
        try:
            await node.store.open()
            await node.start()
        except NodeError, StoreError:
            if self.disk.works and node.store.trouble is None:
                raise
            await asyncio.sleep(RESTART_S)
            self.kill()
            process.world.call_soon(self.start)
            return
        for link in node.engine.measured_links():
            if link.hop.name == EVENTS_CLASS:
                continue
            modelled = self._environment.topology.link_to(self.name, link.hop.id)
            if modelled.missing and not modelled.is_firewalled:
                node.routing.act(node.engine.orders.drain_hop(link.hop, "there is no link", self.now()))
        await self._carry_out_orders(node, process)
        if not process.ended:
            self.alive = True
            self.server.refusing = False
        while node.worker.retiring and self.alive and not process.ended:
            if (await read_progress(node)).done and not process.ended:
                self.stop()
            await asyncio.sleep(EMPTY_CHECK_S)

    async def _stop(self, node: Node, process: Process) -> None:
        """Wait a while for the calls that are under way, stop the node, and end its process."""
        until = self.now() + SESSIONS_GRACE_S
        while self._calls and self.now() < until:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await node.stop()
        if not process.ended:
            self.kill()

    def _answer_again(self, process: Process) -> None:
        """Let the relay answer again after a freeze, and wake the transactions that were stalled by it."""
        if not process.ended:
            self.server.silent = False
            for other in self._environment.machines.values():
                self._environment.topology.link(other.name, self.name).retransmit()

    # -- what an operator orders ---------------------------------------------------------------------------------------

    def order(self, work: Callable[[Node], Awaitable[object]]) -> None:
        """Have the node carry out an order after the earlier ones. A relay that is down does so when it starts."""
        self._orders.append(work)
        if self.alive and len(self._orders) == 1:
            self.process.spawn(self._carry_out_orders(self.node, self.process))

    def drain(self, draining: bool) -> None:
        """Begin or end a drain, in which the relay refuses mail and hands its queue to peers."""

        async def drain(node: Node) -> None:
            if not node.worker.retiring:  # such a worker drains anyway
                await (node.overrides.drain_node if draining else node.overrides.undrain_node)(OPERATOR)

        self.order(drain)

    def reload(self, settings: Settings) -> None:
        """Change the configuration, as `smtpmesh reload` does. What needs a restart takes effect at the next one."""
        self.settings = settings
        self.order(lambda node: node.reconfigure(hold_back(node.settings, self._locate(self.settings))))

    async def _carry_out_orders(self, node: Node, process: Process) -> None:
        """Carry out the waiting orders, and repeat one that fails on a faulty disk. Raises MeshError for a refusal."""
        while self._orders and not self._stopping and not process.ended:
            try:
                await self._orders[0](node)
            except (OrderError, OrdersError, QueueOrderError, StopError, StoreError) as error:
                if self._stopping:
                    return
                if not self.disk.works:
                    await asyncio.sleep(RESTART_S)
                    continue
                raise MeshError(f"{self.name} has refused an order: {error}") from error
            if not process.ended:  # otherwise the next process repeats the order
                self._orders.popleft()

    # -- incoming mail -------------------------------------------------------------------------------------------------

    async def accept(self, message: ReceivedMessage) -> Reply | None:
        """Submit a client's message to the relay, and return the reply to its final dot.

        Return None if the relay is down, or dies before it replies.
        """
        if self.alive and not message.client.peer_id:
            refusal = DRAINED if self.draining else self.node.acceptor.admit(message.data.size_bytes)
            if refusal is not None:
                return refusal
        return await self.call(partial(_receive, message))

    async def take_report(self, report: FeedbackReport) -> bool:
        """Post a report to the relay's webhook, and return True if the relay has stored it."""
        return bool(await self.call(partial(_store_report, report)))

    async def accept_transfer(self, job: DeliveryJob, peer: str) -> Reply | None:
        """Accept a message from another relay."""
        client = Client("192.0.2.1", helo=peer[:8], protocol="ESMTPS", peer_id=peer)
        data = job.data
        if data.path is not None:  # the spool file belongs to the sender
            data = dataclasses.replace(data, inline=read_until_hole(data.path), path=None)
        return await self.accept(ReceivedMessage(client, job.envelope, data, job.transfer))

    # -- state ---------------------------------------------------------------------------------------------------------

    def now(self) -> float:
        """Return the virtual time in seconds."""
        return self._environment.clock.now()

    def wall(self) -> datetime:
        """Return the time on the wall clock of the machine."""
        return WALL_AT + timedelta(seconds=self.now() + self.wall_offset_s)

    @property
    def engine(self) -> RoutingEngine:
        """The routing engine of the current process, or of the last one."""
        return self.node.engine

    @property
    def gossip(self) -> MachineGossip:
        return cast(MachineGossip, self.node.gossip)

    @property
    def draining(self) -> bool:
        return self.node.overrides.draining

    @property
    def counters(self) -> Counters:
        """The counts of messages and takeovers, added up over all processes of the relay."""
        names = (item.name for item in dataclasses.fields(Counters) if item.default == 0)
        sums: dict[str, Any] = {name: sum(getattr(counters, name) for counters in self._counters) for name in names}
        return Counters(**sums)

    @property
    def table(self) -> RouteTable:
        """The routes of the configuration."""
        if self._table_settings is not self.settings:
            self._table = build_table(self.settings)
            self._table_settings = self.settings
        return self._table

    def find_passage(self, there: str) -> Passage:
        """Return the lines that this relay's calls to another one have to pass."""
        link = self._environment.topology.link(self.name, there)
        return Passage((*link.lines, link.copies_line))

    def edge_state(self, hop: str) -> HopState | None:
        """Return the state of the link to a next hop as the engine sees it, or None if there is no such link."""
        return self.engine.adjacency.state_of(Hop.parse(hop))

    def read_disk(self) -> list[StoredParcel]:
        """Return the mail, bounces and events that are in the queue or among the copies."""
        if self._last_contents is not None:
            return self._last_contents.items
        return read_queue(self.disk) + read_copies(self.disk)

    def read_queue(self) -> list[StoredParcel]:
        """Return the mail and the bounces that wait in the queue."""
        items = read_queue(self.disk) if self._last_contents is None else self._last_contents.items
        return [item for item in items if not item.is_copy and item.content is not Content.EVENT]

    def read_copies(self) -> set[Parcel]:
        """Return the mail of other relays of which this one keeps copies."""
        return {item.parcel for item in self.read_disk() if item.is_copy and item.content is not Content.EVENT}

    def unfinished(self) -> list[Claim]:
        """Return the stored deliveries that are not final."""
        return read_claims(self.disk) if self._last_contents is None else self._last_contents.claims

    def inflight(self, hop: str) -> int:
        """Return the number of transactions under way with a next hop."""
        return self.node.dispatcher.inflight_count(hop)

    def backlog(self) -> int:
        """Return the number of deliveries in the queue, without those of delivery events."""
        if self.alive:
            return sum(count for name, count in self.node.store.backlog_counts().items() if name != EVENTS_CLASS)
        return sum(claim.delivery.class_id != EVENTS_CLASS for claim in self.unfinished())

    def distort(self, link: LinkState) -> LinkState:
        """Return a link as the relay advertises it, with the mesh's `capacity_noise`."""
        noise = self._environment.capacity_noise
        if not noise:
            return link
        if link.hop not in self._capacity_errors:
            self._capacity_errors[link.hop] = self._rng.lognormvariate(0, noise)
        return dataclasses.replace(link, capacity_mmps=round(link.capacity_mmps * self._capacity_errors[link.hop]))


class PeerListener(ModelledServer):
    """The listener on which a relay accepts mail from other relays."""

    def __init__(self, relay: SimulatedRelay, rng: random.Random) -> None:
        super().__init__(Hop(HopKind.PEER, relay.node_id), refusing=True, rng=rng)
        self._relay = relay

    @property
    def has_hung_disk(self) -> bool:
        return self._relay.disk.is_hung

    async def accept(self, job: DeliveryJob, client: str) -> Reply | None:
        """Hand a peer's message to the relay. Returns None if the relay dies before it replies."""
        return await self._relay.accept_transfer(job, client)


async def _receive(message: ReceivedMessage, node: Node) -> Reply:
    """Hand a message to the acceptor as a session does, which writes very large mail to a spool file as it arrives."""
    size_bytes = message.data.size_bytes
    if size_bytes > max(KEPT_BYTES_MAX, node.settings.queue.inline_bytes_max):
        try:
            data = await write_whole(node.settings.node.data_dir / "queue", message.data)
        except StoreError:
            return BUSY
        assert data.path is not None
        os.truncate(data.path, size_bytes)  # this adds the hole, if the message has one
        message = dataclasses.replace(message, data=dataclasses.replace(data, size_bytes=size_bytes))
    return await node.acceptor.accept(message)


async def _store_report(report: FeedbackReport, node: Node) -> bool:
    try:
        await node.feedback.store([report])
    except WebhookRefusal:
        return False
    return True


async def _clean_up(node: Node, folder: Path) -> None:
    """Close and remove the files of a process that has ended. The simulated disk keeps its own copy."""
    cast(SimulatedStore, node.store).close_files()
    node.senders.journal.close()
    node.book.journal.close_file()
    if node.feedback.running is not None:
        node.feedback.running.journal.close_file()
    try:
        await node.copies.keeper.close()
    finally:
        shutil.rmtree(folder, ignore_errors=True)
