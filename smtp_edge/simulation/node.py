"""Builds, starts and stops the components of one simulated relay process, as `smtp_edge.node` does for a real one.

The queue, second copies, cut-through, the dispatcher, the routing engine and the gossip protocol are production code.
SMTP is modelled.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import shutil
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Any, Protocol, cast

from gossip.linkstate import LinkState, NodeId
from gossip.transport.recall import Recalled
from router.decision import Hop, HopKind, Pin
from router.engine import RoutingEngine
from router.planning.plan import JointPlan
from router.planning.plan_input import PlanInput
from smtp_edge.base.monitoring.counters import Counters
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.replies.reader import ReplyReader
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.base.storage.spool import Spool
from smtp_edge.config.routes import find_classes
from smtp_edge.control.doubtful_transfers import DoubtfulTransfers, FindReceived
from smtp_edge.control.limit_keeper import LimitKeeper
from smtp_edge.control.memo_writer import MemoWriter
from smtp_edge.control.queue_commands import QueueCommands
from smtp_edge.control.refusal_watch import watch_refusals
from smtp_edge.control.restored_queue import begin_run
from smtp_edge.control.stuck_mail import watch_stuck_mail
from smtp_edge.core.dispatch.accept.acceptor import QueueAcceptor
from smtp_edge.core.dispatch.context import Configuration, Context
from smtp_edge.core.dispatch.dispatcher import Dispatcher
from smtp_edge.core.dispatch.dsn import Reporter, Reporting
from smtp_edge.core.dispatch.routing.drain import DrainHandover, may_leave
from smtp_edge.core.dispatch.routing.reclassify import Reclassifier
from smtp_edge.core.dispatch.routing.routing_shell import RoutingShell
from smtp_edge.core.dispatch.routing.site_shell import SiteShell
from smtp_edge.core.queue.classify import ROUTES_FILE
from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.queue.queue_ids import QueueIds
from smtp_edge.core.queue.retry_schedule import RetryPolicy
from smtp_edge.core.send.attempt import DeliveryTarget
from smtp_edge.features.copies.record import CopiesRecord, load_record
from smtp_edge.features.copies.second_copies import SecondCopies
from smtp_edge.simulation.gossip.adapters import SimulatedGossip, WorldClock
from smtp_edge.simulation.machine.calls import Host, SimulatedCluster
from smtp_edge.simulation.machine.disk import Disk
from smtp_edge.simulation.machine.process import Process
from smtp_edge.simulation.machine.store import SimulatedCopiedStore, SimulatedStore
from smtp_edge.simulation.recording import Origin, Recorder
from smtp_edge.simulation.relay_configuration import RelayConfiguration
from smtp_edge.simulation.smtp.client import AttemptWatcher, ModelledClient
from smtp_edge.simulation.smtp.server import ModelledLink, ModelledServer
from smtp_edge.sinks.api import Sink
from smtp_edge.sinks.engine.chain import Binding, SinkChain
from smtp_edge.sinks.engine.mesh_router import MeshRouter

Strategy = Callable[[RoutingEngine, Callable[[], float], random.Random], Sink]
"""Builds a routing sink to compare with the product's, from a relay's engine, clock and random generator."""
PRUNE_S = 3600.0
"""The time between two removals of finished messages whose history has expired."""
STOP_GRACE_S, SETTLE_S = 10.0, 3.0
"""How long a stopping relay waits for running attempts, and then for their outcomes to be stored."""


class Machine(Host, Protocol):
    """The state of a simulated relay that survives a restart of its process: disk, configuration, drains and pins."""

    exits: tuple[str, ...]
    tags: tuple[str, ...]
    configuration: RelayConfiguration
    disk: Disk
    counters: Counters
    recordings: list[Recorder]
    draining: bool
    drained: set[str]
    pins: dict[str, Pin]
    memo: bytes

    def wall(self) -> datetime:
        """Return the time on the wall clock of the machine."""

    def distort(self, link: LinkState) -> LinkState:
        """Return a link's measurements as the relay advertises them, with any simulated error in the capacity."""


@dataclass(frozen=True, slots=True)
class RelayEnvironment:
    """The clock, servers and links that all relays of a mesh share."""

    clock: WorldClock
    machines: Mapping[NodeId, Machine]
    find_server: Callable[[str], ModelledServer | None]
    """Finds a server by its hop id."""
    find_link: Callable[[str, str], ModelledLink]
    """Finds the link from a relay (by name) to a next hop (by id)."""
    watcher: AttemptWatcher
    strategy: Strategy | None = None
    records: bool = False
    """True if every call of a routing engine is recorded with its result, for `smtp_edge.simulation.recording`."""
    capacity_noise: float = 0.0
    """The error of advertised capacities, as the standard deviation of its logarithm."""
    solved: dict[PlanInput, JointPlan] = field(default_factory=dict)
    """A cache of solved routing plans by their input. It saves time, because all relays compute the same plans."""


class SimulatedNode:
    """The real components (queue, dispatcher, router and others) of one process of a simulated relay.

    Create and use it with `process` as the running loop.
    """

    def __init__(self, machine: Machine, process: Process, environment: RelayEnvironment, rng: random.Random) -> None:
        self._machine, self.process, self._environment, self._rng = machine, process, environment, rng
        self._configuration, self._folder = machine.configuration, machine.disk.folder
        self._now = environment.clock.now
        self._ids = QueueIds(machine.node_id, self._derive_rng())
        self._loops: list[asyncio.Task[None]] = []
        self.recalled: list[bytes] = []
        """The summaries of this relay's queue (memos) that its neighbours returned when it started."""
        self._memo = b""
        self._build_routing()
        self._build_dispatch()
        self._build_copies()

    # -- building ------------------------------------------------------------------------------------------------------

    def _derive_rng(self) -> random.Random:
        return random.Random(self._rng.getrandbits(64))

    def _build_routing(self) -> None:
        machine, environment, queue = self._machine, self._environment, self._configuration.queue
        self._record = load_record(self._folder / "queue")
        if queue.copies > 1 and self._record is None:
            self._record = CopiesRecord(queue=f"{self._rng.getrandbits(128):032x}")
        copied = queue.copies > 1 or (self._record is not None and bool(self._record.keepers))
        kind = SimulatedCopiedStore if copied else SimulatedStore
        self.store = kind(machine.disk, queue, incarnation=f"{self._ids.run:08x}", clock=machine.wall)
        origin = Origin(
            node_id=machine.node_id,
            node_name=machine.name,
            rules=self._configuration.table.rules,
            exits=tuple(self._configuration.find_exits(machine.exits)),
            settings=self._configuration.router,
            seed=self._rng.getrandbits(64),
            now=self._now(),
            tags=machine.tags,
        )
        if environment.records:
            machine.recordings.append(Recorder(origin))
            self.engine = machine.recordings[-1].engine
        else:
            self.engine = origin.build()
            self.engine.planning.solved = environment.solved
        self.engine.configure_sites(self._configuration.sites)
        self._client = ModelledClient(
            machine.node_id,
            environment.find_server,
            lambda hop: environment.find_link(machine.name, hop),
            self._derive_rng(),
            environment.watcher,
            connect_timeout_s=queue.connect_timeout_s,
            attempt_timeout_s=queue.attempt_timeout_s,
        )
        self._targets = ServerDirectory(environment.find_server)
        self._shell = RoutingShell(
            self.engine,
            self._targets,
            self._client,
            backlogs=self.store.moving,
            classes_of=lambda hop: find_classes(self._configuration.table, hop, self.store.backlog_counts()),
            now=self._now,
            on_limits=lambda: self._limits.note_change(),
            after_mx_attempts=lambda: self._sites.after_attempts(),
        )
        self.problems = Problems(self._now)
        self._limits = LimitKeeper(
            self._folder,
            self.engine,
            self.problems,
            now=self._now,
            clock=machine.wall,
            forgotten=lambda: self.gossip.standing().forgotten,
        )
        self.gossip = SimulatedGossip(
            environment.clock,
            machine.node_id,
            on_change=self._shell.on_snapshot,
            on_session=self._on_session,
            distort=machine.distort,
        )
        self._memos = MemoWriter(self.store.runs, lambda: self.store.commits_count, self._leave_memo)

    def _build_dispatch(self) -> None:
        machine, strategy, queue = self._machine, self._environment.strategy, self._configuration.queue
        if strategy is None:
            sink: Sink = MeshRouter(self.engine, self._now)
        else:
            sink = strategy(self.engine, self._now, self._derive_rng())
            self.engine.planning.relays_max = 0
        reporting = self._build_reporting()
        sinks, hostname = SinkChain([Binding("mesh", sink)]), f"{machine.name}.test"
        self._in_use = Configuration(
            self._configuration.table, sinks, hostname=hostname, queue=queue, reporting=reporting
        )
        self._in_use.reader = ReplyReader(self._configuration.replies)
        self._context = context = Context(
            node_id=machine.node_id,
            configuration=self._in_use,
            store=self.store,
            spool=Spool(self.store.directory),
            client=self._client,
            observer=self._shell,
            target_of=self._targets.find,
            new_queue_id=self._ids.new,
            counters=machine.counters,
            now=self._now,
            clock=machine.wall,
            rng=self._derive_rng(),
            reclassify=self._reclassify,
            problems=self.problems,
        )
        self.dispatcher = Dispatcher(context)
        self._shell.connect(self.dispatcher, self.gossip)
        self._sites = SiteShell(self.engine, self._client, self.dispatcher, self.problems, self._now)
        self.commands = QueueCommands(context, self.dispatcher)
        self._handover = DrainHandover(
            context, self.dispatcher, may_leave=lambda class_id: may_leave(self.engine, class_id, self._now())
        )
        self.acceptor = QueueAcceptor(context, self.dispatcher, lambda _: None)
        self._reclassifier = Reclassifier(context, self.dispatcher, self._folder / ROUTES_FILE)

    def _build_reporting(self) -> Reporting:
        queue = self._configuration.queue
        reporter = Reporter(
            hostname=f"{self._machine.name}.test",
            node_id=self._machine.node_id,
            new_queue_id=self._ids.new,
            class_of=lambda recipient: self.acceptor.class_of(recipient),
            lifetime=timedelta(seconds=queue.lifetime_s),
        )
        return Reporting(policy=RetryPolicy.from_settings(queue), reporter=reporter)

    def _build_copies(self) -> None:
        machine, environment = self._machine, self._environment
        network = environment.clock.world.network
        self.cluster = SimulatedCluster(self.process, self.gossip, network, machine, environment.machines)
        self._doubts = DoubtfulTransfers(self.store, self.dispatcher)
        self.copies = SecondCopies(
            cast(Any, self.cluster),
            self.store,
            self,
            name=machine.name,
            data_dir=self._folder,
            source=self.store if isinstance(self.store, SimulatedCopiedStore) else None,
            record=self._record,
            settings=lambda: self._configuration.queue,
            clock=machine.wall,
            problems=self.problems,
        )

    # -- starting and stopping -----------------------------------------------------------------------------------------

    async def start(self, start_gossip: Callable[[], None]) -> None:
        """Open the queue, join the cluster and begin to deliver. Raises StoreError or OSError."""
        machine = self._machine
        await self.store.open()
        await begin_run(self._folder, self.store, self._recall, run=self._ids.run, clock=machine.wall)
        start_gossip()
        if any(other.configuration.queue.copies > 1 for other in self._environment.machines.values()):
            self.copies.start()  # otherwise a keeper has nothing to do, and would only cost time
        if machine.configuration.table is not self._configuration.table:  # it was changed during this start
            self.reload()
        for name in sorted(machine.drained):
            self.drain_host(name, True)
        for class_id, pin in machine.pins.items():
            self.pin(class_id, pin)
        if len(self._environment.machines) > 1:
            self._limits.expect_others()
        self._shell.on_snapshot(self.gossip.snapshot())
        for edge in self.engine.edges():
            if self._environment.find_link(machine.name, edge.hop.id).missing:
                self._shell.act(self.engine.drain_hop(edge.hop, "there is no link", self._now()))
        self.apply_drain()
        self.gossip.publish_links(self.engine.links(self._now()))
        for work in (self._shell.run, self._handover.run, self._reclassifier.run, self._memos.run, self._prune):
            self._loops.append(self.spawn(work()))
        self._loops.append(self.spawn(self._limits.run()))
        self._loops.append(self.spawn(self._sites.run()))
        self._loops += [self.spawn(watch(self._context)) for watch in (watch_refusals, watch_stuck_mail)]
        await self._reclassifier.begin_if_changed()
        await self.dispatcher.start()

    async def stop(self, stop_gossip: Callable[[], None]) -> None:
        """Stop in an orderly way: wait for running delivery attempts, leave the cluster and close the queue."""
        await self.dispatcher.finish(STOP_GRACE_S)
        await self.dispatcher.stop(SETTLE_S)
        for loop in self._loops:
            loop.cancel()
        await asyncio.gather(*self._loops, return_exceptions=True)
        await self._limits.save()
        await self._memos.write()
        await self.copies.stop()
        await self._doubts.stop()
        stop_gossip()
        await self.copies.keeper.close()
        await self.store.close()

    async def clean_up(self) -> None:
        """Close and remove the queue files after the simulated process has ended.

        The simulated disk keeps its own copy.
        """
        self.store.close_files()
        try:
            await self.copies.keeper.close()
        finally:
            shutil.rmtree(self._folder, ignore_errors=True)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task whose exception ends the run of the mesh."""
        task = self.process.create_task(work)
        task.add_done_callback(lambda done: done.cancelled() or done.result())
        return task

    async def _prune(self) -> None:
        while True:
            await asyncio.sleep(PRUNE_S)
            with contextlib.suppress(StoreError):
                await self.store.prune(self._machine.wall())

    # -- what an operator orders ---------------------------------------------------------------------------------------

    def apply_drain(self) -> None:
        """Begin or end draining to match `Machine.draining`, and advertise the new state by gossip."""
        machine = self._machine
        self.engine.draining = machine.draining
        self.acceptor.set_draining(machine.draining)
        (self._handover.begin if machine.draining else self._handover.end)()
        current = self.gossip.find_info(machine.node_id)
        assert current is not None
        direct = any(rule.direct for rule in self._configuration.table.rules)
        info = replace(current, tags=machine.tags, draining=machine.draining, direct_mx=direct)
        if info != current:
            self.gossip.publish_info(info)
        self.dispatcher.ask_again(news=True)

    def drain_host(self, name: str, drained: bool) -> None:
        """Stop sending new mail to the smart host `name` if `drained` is True, and otherwise resume."""
        change = self.engine.drain_hop if drained else self.engine.undrain_hop
        self._shell.act(change(Hop(HopKind.SMART_HOST, name), "by the scenario", self._now()))

    def pin(self, class_id: str, pin: Pin) -> None:
        """Send all mail of a class to one next hop."""
        if self._configuration.table.find_class(class_id) is not None:
            self._shell.act(self.engine.pin(class_id, pin.hop, pin.until, self._now()))

    def reload(self) -> None:
        """Apply the routes of the current `Machine.configuration`, as `smtpmesh reload` does."""
        machine = self._machine
        self._configuration = configuration = replace(machine.configuration, queue=self._configuration.queue)
        reporting = self._build_reporting()
        queue = configuration.queue
        self._in_use.update(configuration.table, hostname=f"{machine.name}.test", queue=queue, reporting=reporting)
        self._in_use.reader = ReplyReader(configuration.replies)
        exits = configuration.find_exits(machine.exits)
        self._shell.act(self.engine.reconfigure(configuration.table.rules, exits, self._now(), tags=machine.tags))
        self._reclassify()

    @property
    def keepers(self) -> Sequence[NodeId]:
        """The relays that may have copies of this relay's mail."""
        return self._record.keepers if self._record is not None else ()

    def _reclassify(self) -> None:
        self._reclassifier.begin()

    # -- memos, by which a restored queue is recognised ----------------------------------------------------------------

    def _on_session(self, node: NodeId, up: bool, reason: str) -> None:
        self._shell.on_session(node, up, reason)
        if up and self._memo:
            self._leave_memo(self._memo)

    def _leave_memo(self, body: bytes) -> None:
        if self.process.ended:
            return
        self._memo = self._machine.memo = body
        for node in self.gossip.find_listeners():
            self._environment.machines[node].disk.memos[self._machine.node_id] = body

    async def _recall(self) -> list[Recalled]:
        here = self._machine.node_id
        others = [machine for machine in self._environment.machines.values() if machine.node_id != here]

        async def ask(other: Machine) -> bytes:
            async with self.cluster.connect(other.node_id):
                return other.disk.memos.get(here, b"")

        answers = await asyncio.gather(*map(ask, others), return_exceptions=True)
        self.recalled = [body for body in answers if isinstance(body, bytes)]
        return [
            Recalled(other.name, body) for other, body in zip(others, answers, strict=True) if isinstance(body, bytes)
        ]

    # -- `CopiesObserver` ----------------------------------------------------------------------------------------------

    def taken_over(self, relay: str, count: int, *, done: bool) -> None:
        """Start delivering the `count` messages that this node has taken over from the dead relay `relay`."""
        if not done:
            self._machine.counters.messages_taken_over += count
            self.dispatcher.note_unclaimed()
            return
        self._machine.counters.takeovers += 1
        self._reclassify()

    def regained(self, left: int, lost: Callable[[Claim], bool]) -> None:
        """Stop working on the deliveries that another relay took over while it considered this node dead."""
        self._machine.counters.ownership_lost += 1
        self.dispatcher.forget(lost)

    def resume_sending(self) -> None:
        """Wake the dispatcher, so that it looks in the queue for mail to send."""
        self.dispatcher.ask_again(news=True)

    def resolve_doubts(self, relay: NodeId, find_received: FindReceived) -> None:
        """Find out whether the messages that were sent to the dead `relay` without an answer had arrived there.

        `find_received` asks the relay that has taken over its mail.
        """
        self._doubts.look(relay, find_received)


class ServerDirectory:
    """Looks up the delivery target for a hop id in a simulation, where servers have no network addresses."""

    def __init__(self, find_server: Callable[[str], ModelledServer | None]) -> None:
        self._find_server = find_server

    def learn(self, snapshot: object) -> None:
        """Ignore a gossip update, because simulated servers have no network addresses that could change."""

    def find(self, hop_id: str) -> DeliveryTarget | None:
        """Return the target for a hop id, or None if there is no such server."""
        server = self._find_server(hop_id)
        if server is None:
            return None
        return DeliveryTarget(Hop.parse(hop_id), server.hop.name, 25, connections_max=server.connections_max)
