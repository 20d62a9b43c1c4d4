"""One relay of a simulated mesh: the real acceptor, queue logic, dispatcher, routing shell and engine, connected as in
`smtp_edge.node`, with a store in memory, modelled SMTP and simulated gossip.

`kill` loses what a process loses: tasks, connections, estimates, its view of the cluster. The store stays, like a disk.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from gossip.linkstate import LinkState, NodeId
from router.decision import Hop, HopKind, HopState, Pin
from router.engine import RoutingEngine
from router.planning.plan import JointPlan
from router.planning.plan_input import PlanInput
from smtp_edge.client.attempt import DeliveryJob, DeliveryTarget
from smtp_edge.config.routes import find_classes
from smtp_edge.dispatch.acceptor import QueueAcceptor
from smtp_edge.dispatch.dispatcher import Dispatcher, DispatcherLimits
from smtp_edge.dispatch.drain import DrainHandover, may_leave
from smtp_edge.dispatch.routing_shell import RoutingShell
from smtp_edge.dispatch.settlement import Reporting
from smtp_edge.dsn import Reporter
from smtp_edge.envelope import Client, ReceivedMessage
from smtp_edge.queue.classify import Classifier
from smtp_edge.queue.queue_ids import QueueIds
from smtp_edge.queue.retry_schedule import RetryPolicy
from smtp_edge.queue.spool import Spool
from smtp_edge.reply import Reply
from smtp_edge.runtime.counters import Counters
from smtp_edge.server.listeners.listener_socket import DRAINED
from smtp_edge.simulation.adapters import SimulatedGossip, WorldClock
from smtp_edge.simulation.message import read_name
from smtp_edge.simulation.modelled_client import ModelledClient
from smtp_edge.simulation.modelled_server import ModelledLink, ModelledServer
from smtp_edge.simulation.recording import Origin, Recorder
from smtp_edge.simulation.relay_configuration import RelayConfiguration
from smtp_edge.simulation.store import MemoryStore
from smtp_edge.simulation.topology import RelayPlan
from smtp_edge.sinks.api import Sink
from smtp_edge.sinks.engine.chain import Binding, SinkChain
from smtp_edge.sinks.engine.mesh_router import MeshRouter

Strategy = Callable[[RoutingEngine, Callable[[], float], random.Random], Sink]
"""Builds a routing sink to compare with the product's, from a relay's engine, clock and random generator."""
WALL_AT = datetime(2026, 1, 1, tzinfo=UTC)
COMMIT_S = 0.002
"""Duration of one group commit on the modelled disk."""
PRUNE_S = 3600.0
"""Time between two removals of finished messages whose history has expired."""
NOWHERE = Path("/nonexistent")
"""No spool folder: a simulated relay keeps mail data inline."""


@dataclass(frozen=True, slots=True)
class RelayEnvironment:
    """The clock, servers and links that all relays of a mesh share."""

    clock: WorldClock
    configuration: RelayConfiguration
    """Of relays that have none of their own."""
    find_server: Callable[[str], ModelledServer | None]
    """By hop id."""
    find_link: Callable[[str, str], ModelledLink]
    """From a relay (name) to a next hop (id)."""
    on_attempt: Callable[[NodeId, str, float], None]
    on_transfer: Callable[[NodeId, DeliveryJob], None]
    """A relay accepted a message from another one."""
    on_unanswered: Callable[[str, DeliveryJob], None]
    """A next hop accepted a message, and its reply did not reach the relay."""
    strategy: Strategy | None = None
    records: bool = False
    """Keep the calls and answers of every engine (`smtp_edge.simulation.recording`)."""
    capacity_noise: float = 0.0
    """Error of advertised capacities: standard deviation of its logarithm."""
    solved: dict[PlanInput, JointPlan] = field(default_factory=dict)
    """Joint plans computed so far: the relays share them, because all compute the same ones."""


class SimulatedRelay:
    """`start` begins a process, `kill` ends it."""

    def __init__(self, plan: RelayPlan, environment: RelayEnvironment, rng: random.Random) -> None:
        self.node_id, self.name, self.exits, self.tags = plan.node_id, plan.name, plan.exits, plan.tags
        self.alive = False
        self.draining = False
        self.drained: set[str] = set()
        """Hosts that an operator took out of service. Like `draining` and `pins` this survives a kill."""
        self.pins: dict[str, Pin] = {}
        self._environment, self._rng = environment, rng
        self._configuration = plan.configuration or environment.configuration
        self._starts = 0
        self.is_new = True
        """It has no state that a process could find."""
        self._capacity_errors: dict[str, float] = {}
        """Hop id -> factor on the capacity that the relay advertises."""
        self._tasks: set[asyncio.Task[None]] = set()
        self.store = self._new_store()
        self.counters = Counters()
        self.recordings: list[Recorder] = []
        """One for each start, if the mesh keeps recordings."""
        self.server = PeerListener(self)

    # -- the process ---------------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start the process, for the first time or after a kill."""
        self._starts += 1
        self.is_new = False
        await self.store.open()
        self._build_process()
        self.alive, self.server.refusing = True, False
        self._spawn(self._shell.run())
        self._spawn(self._handover.run())
        self._spawn(self._prune_regularly())
        await self._dispatcher.start()
        self._restore()
        self._shell.on_snapshot(self._gossip.snapshot())
        self._drain_missing_links()
        self._publish_info()
        self._gossip.publish_links(self.engine.links(self.now()))

    def kill(self) -> None:
        """kill -9."""
        self.alive, self.server.refusing = False, True
        self.server.break_connections()
        self._dispatcher.abandon()
        for task in self._tasks:
            task.cancel()
        self._gossip.close()
        self.store.crash()

    def lose_disk(self) -> None:
        """The queue is gone, and all that an operator ordered: the next start is that of a new machine."""
        self.store = self._new_store()
        self.draining, self.drained, self.pins, self.is_new = False, set(), {}, True

    # -- what an operator orders ---------------------------------------------------------------------------------------

    def drain(self, draining: bool) -> None:
        """Accept no mail and hand the queue to other relays; False ends it."""
        self.draining = draining
        if not self.alive:
            return
        self._apply_drain()
        self._publish_info()
        self._dispatcher.ask_again(news=True)

    def drain_host(self, name: str, drained: bool) -> None:
        """Send nothing new to a host; False ends it."""
        (self.drained.add if drained else self.drained.discard)(name)
        if self.alive:
            change = self.engine.drain_hop if drained else self.engine.undrain_hop
            self._shell.act(change(Hop(HopKind.SMART_HOST, name), "by the scenario", self.now()))

    def pin(self, class_id: str, hop: Hop, for_s: float) -> None:
        """Send all mail of the class to this hop."""
        self.pins[class_id] = Pin(hop, self.now() + for_s)
        if self.alive:
            self._shell.act(self.engine.pin(class_id, hop, self.now() + for_s, self.now()))

    def _restore(self) -> None:
        for name in sorted(self.drained):
            self.drain_host(name, True)
        for class_id, pin in self.pins.items():
            self._shell.act(self.engine.pin(class_id, pin.hop, pin.until, self.now()))
        self._apply_drain()

    def _drain_missing_links(self) -> None:
        """Never try peers without a link to them, as if the operator had drained them here."""
        for edge in self.engine.edges():
            if self._environment.find_link(self.name, edge.hop.id).missing:
                self._shell.act(self.engine.drain_hop(edge.hop, "there is no link", self.now()))

    def _apply_drain(self) -> None:
        self.engine.draining = self._acceptor.draining = self.draining
        (self._handover.begin if self.draining else self._handover.end)()

    def _publish_info(self) -> None:
        """Advertise tags and draining, if that is news."""
        current = next(node.info for node in self._gossip.snapshot().nodes if node.node_id == self.node_id)
        info = replace(current, tags=self.tags, draining=self.draining)
        if info != current:
            self._gossip.publish_info(info)

    # -- building ------------------------------------------------------------------------------------------------------

    def now(self) -> float:
        """Virtual seconds."""
        return self._environment.clock.now()

    def wall(self) -> datetime:
        """Virtual wall clock."""
        return WALL_AT + timedelta(seconds=self.now())

    def _new_store(self) -> MemoryStore:
        return MemoryStore(self._configuration.queue, name=self.name, clock=self.wall)

    def _build_process(self) -> None:
        environment, configuration = self._environment, self._configuration
        origin = Origin(
            node_id=self.node_id,
            node_name=self.name,
            rules=configuration.table.rules,
            exits=tuple(configuration.exit_hops[host] for host in self.exits),
            settings=configuration.router,
            seed=self._rng.getrandbits(64),
            now=self.now(),
            tags=self.tags,
        )
        if environment.records:
            self.recordings.append(Recorder(origin))
            self.engine = self.recordings[-1].engine
        else:
            self.engine = origin.build()
            self.engine.planning.solved = environment.solved
        self._client = ModelledClient(
            self.node_id,
            environment.find_server,
            lambda hop: environment.find_link(self.name, hop),
            random.Random(self._rng.getrandbits(64)),
            connect_timeout_s=configuration.queue.connect_timeout_s,
            attempt_timeout_s=configuration.queue.attempt_timeout_s,
            on_attempt=lambda hop, at: environment.on_attempt(self.node_id, hop, at),
            on_unanswered=environment.on_unanswered,
        )
        self._shell = RoutingShell(
            self.engine,
            ServerDirectory(environment.find_server),
            self._client,
            backlogs=self.store.moving,
            classes_of=lambda hop: find_classes(configuration.table, hop, self.store.backlog_counts()),
            now=self.now,
        )
        self._gossip = SimulatedGossip(
            environment.clock,
            self.node_id,
            on_change=self._shell.on_snapshot,
            on_session=self._shell.on_session,
            distort=self._distort if environment.capacity_noise else lambda link: link,
        )
        self._build_queue()

    def _build_queue(self) -> None:
        environment, configuration = self._environment, self._configuration
        queue = configuration.queue
        ids = QueueIds(self.node_id, random.Random(self._starts))
        if environment.strategy is None:
            sink: Sink = MeshRouter(self.engine, self.now)
        else:
            sink = environment.strategy(self.engine, self.now, random.Random(self._rng.getrandbits(64)))
            self.engine.planning.relays_max = 0
        classifier = Classifier(configuration.table, "")
        self._dispatcher = Dispatcher(
            self.store,
            SinkChain([Binding("mesh", sink)]),
            self._client,
            self._shell,
            node_id=self.node_id,
            target_of=ServerDirectory(environment.find_server).find,
            reporting=Reporting(
                policy=RetryPolicy.from_settings(queue),
                reporter=Reporter(
                    hostname=f"{self.name}.test",
                    node_id=self.node_id,
                    new_queue_id=ids.new,
                    class_of=lambda recipient: classifier.class_of(recipient.domain),
                    lifetime=timedelta(seconds=queue.lifetime_s),
                ),
            ),
            limits=DispatcherLimits(queue.active_max, queue.in_doubt_hold_s, queue.retry_first_s),
            counters=self.counters,
            now=self.now,
            clock=self.wall,
            rng=random.Random(self._rng.getrandbits(64)),
        )
        self._shell.connect(self._dispatcher, self._gossip)
        self._handover = DrainHandover(
            self.store,
            self._dispatcher,
            may_leave=lambda class_id: may_leave(self.engine, class_id, self.now()),
            clock=self.wall,
        )
        self._acceptor = QueueAcceptor(
            self.store,
            Spool(NOWHERE),
            configuration.table,
            self._dispatcher,
            self._shell,
            node_id=self.node_id,
            hostname=f"{self.name}.test",
            settings=queue,
            counters=self.counters,
            backlogs=self.store.moving,
            new_queue_id=ids.new,
            refuse=lambda _: None,
            now=self.now,
            clock=self.wall,
        )

    # -- mail in -------------------------------------------------------------------------------------------------------

    async def accept(self, message: ReceivedMessage) -> Reply | None:
        """The reply to the final dot; None if the process died before it."""
        if not self.alive:
            return None
        start = self._starts
        await asyncio.sleep(COMMIT_S)
        if not self.alive or start != self._starts:
            return None
        if self.draining and not message.client.peer_id:
            return DRAINED
        return await self._acceptor.accept(message)

    async def accept_transfer(self, job: DeliveryJob, peer: str) -> Reply | None:
        """Accept a message of another relay."""
        client = Client("192.0.2.1", helo=peer[:8], protocol="ESMTPS", peer_id=peer)
        reply = await self.accept(ReceivedMessage(client, job.envelope, job.data, job.transfer))
        if reply is not None and reply.positive:
            self._environment.on_transfer(self.node_id, job)
        return reply

    # -- state ---------------------------------------------------------------------------------------------------------

    def edge_state(self, hop: str) -> HopState | None:
        """State of the link to a hop, as the engine sees it; None if it has none."""
        return self.engine.state_of(Hop.parse(hop))

    def messages(self) -> list[str]:
        """Names of the stored messages that are not finished."""
        return [read_name(claim.entry.envelope, claim.entry.data) for claim in self.store.unfinished()]

    def inflight(self, hop: str) -> int:
        """Transactions in flight there; of a relay that died: at that moment."""
        return self._dispatcher.inflight_count(hop)

    def backlog(self) -> int:
        """Deliveries in the queue."""
        return sum(self.store.backlog_counts().values())

    def _distort(self, link: LinkState) -> LinkState:
        factor = self._capacity_errors.get(link.hop)
        if factor is None:
            factor = self._capacity_errors[link.hop] = self._rng.lognormvariate(0, self._environment.capacity_noise)
        return replace(link, capacity_mmps=round(link.capacity_mmps * factor))

    async def _prune_regularly(self) -> None:
        while True:
            await asyncio.sleep(PRUNE_S)
            await self.store.prune(self.wall())

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._finish)

    def _finish(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        with contextlib.suppress(asyncio.CancelledError):
            task.result()


class PeerListener(ModelledServer):
    """The listener on which a relay accepts mail from other relays."""

    def __init__(self, relay: SimulatedRelay) -> None:
        super().__init__(Hop(HopKind.PEER, relay.node_id), refusing=True)
        self._relay = relay

    async def accept(self, job: DeliveryJob, client: str) -> Reply | None:
        """Hand a peer's message to the relay; None if that died before its reply."""
        return await self._relay.accept_transfer(job, client)


class ServerDirectory:
    """Delivery targets by hop id. Modelled servers have no address."""

    def __init__(self, find_server: Callable[[str], ModelledServer | None]) -> None:
        self._find_server = find_server

    def learn(self, snapshot: object) -> None:
        """There are no addresses to learn."""

    def find(self, hop_id: str) -> DeliveryTarget | None:
        """The target of a hop id."""
        server = self._find_server(hop_id)
        if server is None:
            return None
        return DeliveryTarget(server.hop, server.hop.name, 25, connections_max=server.connections_max)
