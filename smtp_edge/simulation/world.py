"""Builds the `World` in which one process of a simulated relay runs the real `Node`.

The clocks are virtual, the random generators are seeded, and the queue is on a simulated disk. Gossip and the calls
between relays cross a simulated network. SMTP is modelled on both sides, so the node has neither listeners nor keys.
"""

import random
import ssl
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, cast

from gossip.linkstate import NodeId
from gossip.pki.identity import Identity
from router.engine import RoutingEngine
from router.policy import RouteTable
from router.settings import RouterSettings
from smtp_edge.base.monitoring.overload_monitor import Resources
from smtp_edge.config.settings import QueueSettings, Settings
from smtp_edge.core.receive.inbound import Inbound
from smtp_edge.core.send.outbound import Outbound
from smtp_edge.node.world import World
from smtp_edge.simulation.gossip.adapters import WorldClock
from smtp_edge.simulation.machine.calls import Machine
from smtp_edge.simulation.machine.disk import DiskFault
from smtp_edge.simulation.machine.gossip import MachineGossip
from smtp_edge.simulation.machine.store import SimulatedCopiedStore, SimulatedStore
from smtp_edge.simulation.recording import Recorder
from smtp_edge.simulation.smtp.client import AttemptWatcher, ModelledClient
from smtp_edge.simulation.topology import Topology
from smtp_edge.simulation.traffic import Traffic
from smtp_edge.sinks.api import Sink
from smtp_edge.sinks.engine.mesh_router import MeshRouter

Strategy = Callable[[RoutingEngine, Callable[[], float], random.Random], Sink]
"""Builds a routing sink to compare with the product's, from a relay's engine, clock and random generator."""
FREE_BYTES = 2**40
"""The free space on a simulated disk that is not full."""


@dataclass(frozen=True, slots=True)
class Environment:
    """What all relays of a mesh share. `Mesh` describes the fields that are its arguments."""

    clock: WorldClock
    topology: Topology
    traffic: Traffic
    watcher: AttemptWatcher
    strategy: Strategy | None
    router: RouterSettings | None
    records: bool
    capacity_noise: float
    seed: int
    machines: dict[NodeId, Machine] = field(default_factory=dict)


class KeylessIdentity(Identity):
    """The identity of a simulated relay, which has no keys because TLS is not simulated."""

    def __init__(self, machine: Machine) -> None:
        self.node_id = machine.node_id
        self.name = machine.name
        self.cluster = "simulated"
        self.ca_pem = self.certificate_pem = b""

    def server_context(self) -> ssl.SSLContext:
        return ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)


class ModelledInbound(Inbound):
    """Opens no socket. Modelled clients and peers hand their messages to the node's acceptor."""

    async def start_mesh(self) -> str:
        return ""


def build_world(machine: Machine, environment: Environment, rng: random.Random, recordings: list[Recorder]) -> World:
    """Build the world for a new process on `machine`. A recording of its routing engine is added to `recordings`."""
    clock = environment.clock
    topology = environment.topology
    strategy = environment.strategy

    workers = topology.expand(topology.relays[machine.name].machine)
    siblings = [topology.relays[name].node_id for name in workers]

    def derive_rng() -> random.Random:
        return random.Random(rng.getrandbits(64))

    def create_store(_directory: Path, settings: QueueSettings, *, copied: bool, **_: object) -> SimulatedStore:
        kind = SimulatedCopiedStore if copied else SimulatedStore
        return kind(machine.disk, settings, incarnation=f"{rng.getrandbits(32):08x}", clock=machine.wall)

    def build_outbound(settings: Settings, **arguments: Any) -> Outbound:
        outbound = Outbound(settings, **arguments)
        find_link = partial(topology.link_to, machine.name)
        client = ModelledClient(
            settings,
            machine.node_id,
            topology.find_server,
            find_link,
            derive_rng(),
            environment.watcher,
            machine.traffic,
        )
        outbound.client = cast(Any, client)
        return outbound

    def build_engine(
        table: RouteTable, settings: RouterSettings, rng: random.Random, **arguments: Any
    ) -> RoutingEngine:
        settings = environment.router or settings
        engine = RoutingEngine(table=table, settings=settings, rng=random.Random(rng.getrandbits(64)), **arguments)
        if environment.records:
            recordings.append(Recorder(engine))
        return engine

    def build_router(engine: RoutingEngine, now: Callable[[], float]) -> Sink:
        if strategy is None:
            return MeshRouter(engine, now)
        return strategy(engine, now, derive_rng())

    return World(
        now=clock.now,
        clock=machine.wall,
        rng=derive_rng,
        create_key=lambda: rng.randbytes(16).hex(),
        load_identity=lambda *_: KeylessIdentity(machine),
        read_node_ids=lambda _: siblings,
        list_emptied_workers=lambda *_: [
            it.node_id for it in environment.machines.values() if it.node_id in siblings and it.is_emptied()
        ],
        create_store=create_store,
        read_machine=lambda _: Resources(0 if machine.disk.fault is DiskFault.FULL else FREE_BYTES, 0),
        inbound=ModelledInbound,
        outbound=cast(Any, build_outbound),
        gossip=cast(Any, partial(MachineGossip, machine, environment.machines, clock)),
        call_url=_call_no_url,
        engine=cast(Any, build_engine),
        router=build_router,
    )


async def _call_no_url(_url: str, _notice: object) -> str:
    return "a simulation calls no URL"
