"""Simulates the machine on which a relay runs.

The machine's disk, its wall clock, and the operator's drains and pins survive when the relay's process is killed and
started again.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TypeVar

from gossip.linkstate import LinkState, NodeId
from router.decision import Hop, HopKind, HopState, Pin
from router.engine import RoutingEngine
from smtp_edge.base.monitoring.counters import Counters
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.send.attempt import DeliveryJob
from smtp_edge.envelope import Client, ReceivedMessage
from smtp_edge.features.copies.keeper import Keeper
from smtp_edge.reply import DRAINED, Reply
from smtp_edge.simulation.machine.contents import StoredParcel, read_claims, read_copies, read_queue
from smtp_edge.simulation.machine.disk import Backup, Disk
from smtp_edge.simulation.machine.loop import VirtualTimeLoop
from smtp_edge.simulation.machine.process import Process
from smtp_edge.simulation.machine.store import SimulatedStore
from smtp_edge.simulation.node import RelayEnvironment, SimulatedNode
from smtp_edge.simulation.recording import Recorder
from smtp_edge.simulation.relay_configuration import RelayConfiguration
from smtp_edge.simulation.smtp.message import Parcel
from smtp_edge.simulation.smtp.server import ModelledServer
from smtp_edge.simulation.topology import RelayPlan

T = TypeVar("T")
WALL_AT = datetime(2026, 1, 1, tzinfo=UTC)
PEER_CONNECTIONS_MAX = 1000
"""Most connections to a simulated relay from one peer. The peer's `router.window_max` sets a lower limit."""
SLOW_COMMIT_S = 0.05
"""A simulated disk whose commits take at least this long is not expected to record deliveries in time."""
RESTART_S = 1.0
"""The time after which a service manager repeats a start that has failed."""
SESSIONS_GRACE_S = 5.0
"""How long an orderly stop waits for the replies that clients and peers still expect."""


class SimulatedRelay:
    """One simulated machine with a relay on it, which a test can start, stop and inspect.

    This object outlives the relay's simulated process, so its methods can also be called while the relay is down.
    """

    def __init__(
        self,
        plan: RelayPlan,
        configuration: RelayConfiguration,
        environment: RelayEnvironment,
        root: Path,
        rng: random.Random,
    ) -> None:
        self.node_id, self.name, self.exits, self.tags = plan.node_id, plan.name, plan.exits, plan.tags
        self.configuration, self._environment, self._rng = configuration, environment, rng
        self.disk = Disk(root)
        self.wall_offset_s = 0.0
        self.firewalled: set[NodeId] = set()
        self.draining = False
        self.drained: set[str] = set()
        """The hosts that an operator took out of service. Like `draining` and `pins`, this survives a kill."""
        self.pins: dict[str, Pin] = {}
        self.counters = Counters()
        self.recordings: list[Recorder] = []
        """The recorded calls of the routing engine, one recording for each start of the relay, if the mesh has
        `records` set.
        """
        self.server = PeerListener(self)
        self.alive = False
        """True while the relay's process has finished starting and has not begun to stop."""
        self.silent = False
        """True while the simulated machine is switched off, so that packets to it get no answer."""
        self.had_keeper = False
        """True if another relay had copies of all waiting mail when the last process ended or began to stop."""
        self.memo = b""
        """The last summary of its waiting mail that the relay has written for its neighbours to keep."""
        self.can_leave_memos = True
        """False if a fault kept the last process from updating the summaries of its queue before it ended."""
        self.node: SimulatedNode
        """The queue, dispatcher and other components of the relay's current process, or of its last one if it is down.
        """
        self._process: Process | None = None
        self._gossips = True
        self._knows_cluster = True
        self._stopping = False
        self._calls = 0
        self._ended_at = 0.0
        self._capacity_errors: dict[str, float] = {}
        self._last_contents: tuple[list[StoredParcel], set[Parcel], list[Claim]] | None = None

    # -- the process ---------------------------------------------------------------------------------------------------

    @property
    def running(self) -> bool:
        """True while there is a process, which may be starting, stopping or frozen."""
        return self._process is not None

    def start(self) -> None:
        """Start a process, unless one is running. The relay is `alive` a few virtual milliseconds later."""
        if self._process is None:
            self._process = process = self._create_process()
            self.silent = self.server.silent = self._stopping = False
            process.call_now(self._build_node, process)

    def stop(self) -> None:
        """Begin an orderly stop, as SIGTERM does. A process that has not finished its start is killed."""
        if self.alive:
            self.had_keeper = self.has_keeper
            self.alive, self.server.refusing, self._stopping = False, True, True
            self.node.spawn(self._stop(self.node))
        elif not self._stopping:
            self.kill()

    def kill(self) -> None:
        """End the process at once, as `kill -9` does. Its connections are reset."""
        if self._process is None:
            return
        self.had_keeper = self.has_keeper
        self._ended_at = self.now()
        self.can_leave_memos = self.alive and self._is_well() and self.node.store.trouble is None
        process, self._process = self._process, None
        self.alive, self.server.refusing, self.server.silent = False, True, self.silent
        self.server.break_connections()
        self.node.gossip.close()
        self._leave_gossip(self._environment.clock.world.kill)
        self.disk.detach()
        process.end(self.node.clean_up)

    def switch_off(self) -> None:
        """Cut the power. Nothing answers, and writes that were not synced are lost."""
        self.had_keeper = self.has_keeper
        self.silent = self.server.silent = True
        self._gossips = True
        self._leave_gossip(self._environment.clock.world.vanish)
        self.kill()
        self.disk.forget_unsynced()

    def freeze(self, duration_s: float) -> None:
        """Suspend the relay's process for `duration_s` seconds."""
        process, clock = self._process, self._environment.clock
        if process is None:
            return
        process.freeze(duration_s)
        clock.catch_up()
        clock.world.freeze(self.node_id, duration_s)
        self.server.silent = True
        process.call_soon(self._answer_again, process)

    def replace_disk(self, backup: Backup | None = None) -> None:
        """Replace the disk of the stopped relay with `backup`, or with an empty disk. Its drains and pins are lost."""
        self.disk.replace(backup)
        self.draining, self.drained, self.pins, self._knows_cluster = False, set(), {}, backup is not None
        self.had_keeper = False

    def close(self) -> None:
        """End the process, and remember what is on the disk, which is about to be removed."""
        self._last_contents = self.read_queue(), self.read_copies(), self.unfinished()
        self.kill()
        self.disk.close()

    async def call(self, work: Callable[[SimulatedNode], Awaitable[T]]) -> T | None:
        """Run `work` in the process and return its result. Returns None if the relay is not alive, or dies first."""
        if not self.alive:
            return None
        node = self.node
        answer: asyncio.Future[T | None] = asyncio.get_running_loop().create_future()

        def finish(result: T | None = None) -> None:
            if node.process.on_end.pop(finish, True) is None:
                self._calls -= 1
            if not answer.done():
                answer.set_result(result)

        async def run() -> None:
            finish(await work(node))

        self._calls += 1
        node.process.on_end[finish] = None
        node.spawn(run())
        return await answer

    async def use_queue(self, work: Callable[[SimulatedStore], Awaitable[T]]) -> T:
        """Open the queue of the stopped relay for `work`, as an offline command does. Raises StoreError."""
        process = self._create_process()
        store = SimulatedStore(self.disk, self.configuration.queue, incarnation="command", clock=self.wall)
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
        try:
            return (await answer).result()
        finally:
            process.end(clean_up)

    def find_keeper(self) -> tuple[Process, Keeper] | None:
        """Return the relay's running process, and its `Keeper`, which stores second copies for other relays."""
        return (self._process, self.node.copies.keeper) if self._process is not None and self._gossips else None

    def _create_process(self) -> Process:
        world = self._environment.clock.loop
        assert isinstance(world, VirtualTimeLoop)
        return Process(world, self.disk, self.name)  # type: ignore[abstract]  # it has no sockets

    def _build_node(self, process: Process) -> None:
        self.node = SimulatedNode(self, process, self._environment, random.Random(self._rng.getrandbits(64)))
        self.node.spawn(self._start(self.node))

    async def _start(self, node: SimulatedNode) -> None:
        try:
            await node.start(self._join_gossip)
        except (StoreError, OSError):
            if self.disk.fault is None and node.store.trouble is None:
                raise
            await asyncio.sleep(RESTART_S)
            self.kill()
            node.process.world.call_soon(self.start)
        else:
            if not node.process.ended:
                self.alive, self.server.refusing = True, False
                node.apply_drain()  # it may have been ordered during the start

    async def _stop(self, node: SimulatedNode) -> None:
        until = self.now() + SESSIONS_GRACE_S
        while self._calls and self.now() < until:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await node.stop(lambda: None if node.process.ended else self._leave_gossip(self._environment.clock.world.stop))
        if not node.process.ended:
            self.kill()

    def _join_gossip(self) -> None:
        clock = self._environment.clock
        if not self._gossips and self._process is asyncio.get_running_loop():
            clock.catch_up()
            clock.world.restart(self.node_id, keeps_state=self._knows_cluster)
            clock.arm()
            self._gossips = self._knows_cluster = True

    def _leave_gossip(self, leave: Callable[..., None]) -> None:
        if self._gossips:
            self._gossips = False
            self._environment.clock.catch_up()
            leave(self.node_id)
            self._environment.clock.arm()

    def _answer_again(self, process: Process) -> None:
        if process is self._process:
            self.server.silent = False
            for other in self._environment.machines.values():
                self._environment.find_link(other.name, self.server.hop.id).retransmit()

    # -- what an operator orders ---------------------------------------------------------------------------------------

    def drain(self, draining: bool) -> None:
        """Start draining if `draining` is True, and otherwise stop.

        A draining relay refuses mail and hands its queue to peers.
        """
        self.draining = draining
        self._order(lambda node: node.apply_drain())

    def drain_host(self, name: str, drained: bool) -> None:
        """Stop sending new mail to the smart host `name` if `drained` is True, and otherwise resume."""
        (self.drained.add if drained else self.drained.discard)(name)
        self._order(lambda node: node.drain_host(name, drained))

    def pin(self, class_id: str, hop: Hop, for_s: float) -> None:
        """Send all mail of a class to one next hop."""
        self.pins[class_id] = pin = Pin(hop, self.now() + for_s)
        self._order(lambda node: node.pin(class_id, pin))

    def reload(self, configuration: RelayConfiguration) -> None:
        """Change the routes of the relay."""
        self.configuration = configuration
        self._order(lambda node: node.reload())

    def _order(self, apply: Callable[[SimulatedNode], None]) -> None:
        if self._process is not None and self._gossips and not self._stopping:
            self._process.call_now(apply, self.node)

    # -- incoming mail -------------------------------------------------------------------------------------------------

    async def accept(self, message: ReceivedMessage) -> Reply | None:
        """Submit a client's message to the relay, and return the reply to its final dot.

        Return None if the relay is down, or dies before it replies.
        """
        if self.alive and self.draining and not message.client.peer_id:
            return DRAINED
        return await self.call(lambda node: node.acceptor.accept(message))

    async def accept_transfer(self, job: DeliveryJob, peer: str) -> Reply | None:
        """Accept a message from another relay."""
        client = Client("192.0.2.1", helo=peer[:8], protocol="ESMTPS", peer_id=peer)
        data = job.data
        if data.path is not None:  # the spool file belongs to the sender
            data = replace(data, inline=data.path.read_bytes(), path=None)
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
    def has_keeper(self) -> bool:
        """True if another relay has copies of all waiting mail. For a stopped relay, this is its last known state."""
        if self._process is None or self._stopping or not self._gossips:
            return self.had_keeper
        feed = self.node.copies.feed
        return feed is not None and bool(feed.keeper)

    @property
    def last_ran_at(self) -> float:
        """The current time, or the time at which the last process ended."""
        return self.now() if self.running else self._ended_at

    @property
    def can_record(self) -> bool:
        """True if the relay could promptly store that a delivery has ended, on its disk and in all second copies."""
        if not self.running or not self._is_well() or self.node.store.trouble is not None:
            return False
        if self.node.copies.feed is None:
            return True
        network, here = self._environment.clock.world.network, self.node_id
        keepers = [self._environment.machines[node] for node in self.node.keepers]
        return self.has_keeper and all(
            isinstance(keeper, SimulatedRelay)
            and keeper.alive
            and keeper.node_id not in self.firewalled
            and keeper._is_well()
            and not (network.blocked(here, keeper.node_id) or network.blocked(keeper.node_id, here))
            for keeper in keepers
        )

    def _is_well(self) -> bool:
        return self.disk.fault is None and self.disk.commit_s < SLOW_COMMIT_S and not self.node.process.frozen

    def edge_state(self, hop: str) -> HopState | None:
        """Return the state of the link to a next hop as the engine sees it, or None if there is no such link."""
        return self.engine.state_of(Hop.parse(hop))

    def read_queue(self) -> list[StoredParcel]:
        """Return the mail that waits in the queue."""
        return read_queue(self.disk) if self._last_contents is None else self._last_contents[0]

    def read_copies(self) -> set[Parcel]:
        """Return the mail of other relays of which this one keeps copies."""
        return read_copies(self.disk) if self._last_contents is None else self._last_contents[1]

    def unfinished(self) -> list[Claim]:
        """Return the stored deliveries that are not final."""
        return read_claims(self.disk) if self._last_contents is None else self._last_contents[2]

    def inflight(self, hop: str) -> int:
        """Return the number of transactions under way with a next hop."""
        return self.node.dispatcher.inflight_count(hop)

    def backlog(self) -> int:
        """Return the number of deliveries in the queue."""
        return sum(self.node.store.backlog_counts().values()) if self.alive else len(self.unfinished())

    def distort(self, link: LinkState) -> LinkState:
        """Return a link as the relay advertises it, with the mesh's `capacity_noise`."""
        noise = self._environment.capacity_noise
        if not noise:
            return link
        if link.hop not in self._capacity_errors:
            self._capacity_errors[link.hop] = self._rng.lognormvariate(0, noise)
        return replace(link, capacity_mmps=round(link.capacity_mmps * self._capacity_errors[link.hop]))


class PeerListener(ModelledServer):
    """The listener on which a relay accepts mail from other relays."""

    def __init__(self, relay: SimulatedRelay) -> None:
        super().__init__(Hop(HopKind.PEER, relay.node_id), refusing=True, connections_max=PEER_CONNECTIONS_MAX)
        self._relay = relay

    async def accept(self, job: DeliveryJob, client: str) -> Reply | None:
        """Hand a peer's message to the relay. Returns None if the relay dies before it replies."""
        return await self._relay.accept_transfer(job, client)
