"""A whole mail mesh in virtual time: relays with their real engines and queues, smart hosts, mail, and failures.

    from smtp_edge.simulation import Mesh

    with Mesh(seed=1) as mesh:
        mesh.host("s1", capacity_mps=40)
        mesh.host("s2", capacity_mps=80)
        mesh.relay("a", exits=["s1", "s2"])
        mesh.relay("b", exits=["s2"])
        mesh.load("a", rate_mps=60)
        mesh.kill("s2", at=10.0)
        mesh.restart("s2", at=20.0)
        mesh.run(40)
        assert mesh.lost == 0
        assert mesh.reroute_s < 1

Times are virtual seconds since the first mail could flow; `at=None` means now. Same seed and calls, same run.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Callable, Iterable
from pathlib import Path
from tempfile import TemporaryDirectory

from gossip.linkstate import NodeId
from router.decision import Hop
from router.settings import RouterSettings
from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation.adapters import WorldClock
from smtp_edge.simulation.clients import ClientLoad, LoadGenerator
from smtp_edge.simulation.declaration import MeshDeclaration
from smtp_edge.simulation.faults import FaultInjector
from smtp_edge.simulation.gossip import GossipWorld
from smtp_edge.simulation.machine.disk import create_root
from smtp_edge.simulation.measurements import ROUNDING_S, MeshSample
from smtp_edge.simulation.modelled_host import HostReply
from smtp_edge.simulation.network import Network
from smtp_edge.simulation.node import RelayEnvironment, Strategy
from smtp_edge.simulation.relay import SimulatedRelay
from smtp_edge.simulation.relay_configuration import QUEUE
from smtp_edge.simulation.rerouting import RerouteTimer
from smtp_edge.simulation.runner import Runner
from smtp_edge.simulation.topology import MeshError, check_number

WARM_UP_S = 3.0
"""Before the first mail: sessions are measured, probes are back."""
SAMPLE_S = 0.5
WATCH_S = 0.01
"""Between two looks of `run_until` at its condition."""


class Mesh(MeshDeclaration):
    """Declare hosts, relays, links, routes and loads; plan failures; `run`; read what happened (`Measurements`)."""

    def __init__(
        self,
        *,
        seed: int = 1,
        strategy: Strategy | None = None,
        gossip_delay_s: tuple[float, float] = (0.001, 0.001),
        capacity_noise: float = 0.0,
        router: RouterSettings | None = None,
        queue: QueueSettings = QUEUE,
        records: bool = False,
        sample_s: float = SAMPLE_S,
        logs: bool = False,
    ) -> None:
        """`capacity_noise`: error of the capacities that relays advertise (standard deviation of its logarithm).

        `records`: each relay keeps the calls and answers of its engine (`SimulatedRelay.recordings`).
        `sample_s`: time between two `samples`; 0 = take none. `logs`: relays log as structlog is configured.
        """
        super().__init__(router=router, queue=queue)
        self._records, self._sample_s, self._capacity_noise = records, sample_s, capacity_noise
        self._rng = random.Random(seed)
        self._seed, self._strategy, self._gossip_delay_s = seed, strategy, gossip_delay_s
        self._plan: list[tuple[float, Callable[[], None]]] = []
        self._runner = Runner(logs=logs)
        self._began = 0.0
        self._root: TemporaryDirectory[str] | None = None

    # -- failures ------------------------------------------------------------------------------------------------------

    def kill(self, name: str, *, at: float | None = None) -> None:
        """kill -9 of a relay or a host: its connections are reset, new ones refused."""
        known = self._topology.check_name(name)
        self._at(at, lambda: self._faults.kill(known), f"kill {name}", fails=True)

    def restart(self, name: str, *, at: float | None = None) -> None:
        """Start it again; a relay finds its queue as it was."""
        known = self._topology.check_name(name)
        self._at(at, lambda: self._faults.restart(known), f"restart {name}")

    def destroy(self, relay: str, *, at: float | None = None) -> None:
        """The machine of a relay is gone with its disk, and so is the mail in its queue (`destroyed`).

        `restart` starts a new machine of that name with an empty queue.
        """
        known = self._topology.check_relay(relay)

        def act() -> None:
            self.ledger.destroyed.update(item.parcel.name for item in self.relays[known].read_queue())
            self.ledger.destroyed.update(parcel.name for parcel in self.relays[known].read_copies())
            self._faults.destroy(known)

        self._at(at, act, f"destroy {relay}", fails=True)

    def silence(self, name: str, *, at: float | None = None) -> None:
        """The machine or its network is gone: packets to it are dropped, and nothing answers."""
        known = self._topology.check_name(name)
        self._at(at, lambda: self._faults.silence(known), f"silence {name}", fails=True)

    def degrade(
        self, name: str, *, to: str = "", speed: float = 0.2, error_rate: float = 0.5, at: float | None = None
    ) -> None:
        """A gray failure: a share of the speed, and errors. `speed=1, error_rate=0` ends it.

        Of a host, whose errors are 451 replies; with `to` of the link from a relay to a next hop, whose errors are
        connections that break before the final dot.
        """
        if (self._topology.check_name(name) in self._topology.relays) != bool(to):
            raise MeshError(f"{name}: degrade a host, or the link from a relay to a next hop")
        if to:
            self._topology.check_link(name, to)
        if speed == 0:
            raise MeshError(f"what has no speed is silent: use {'block' if to else 'silence'}")
        check_number(speed, "speed", high=100)
        check_number(error_rate, "error_rate", high=1)
        text = f"degrade {name}{f' -> {to}' if to else ''} to {speed:.0%}, {error_rate:.0%} errors"
        self._at(at, lambda: self._faults.degrade(name, to, speed, error_rate), text)

    def answer(self, host: str, *replies: HostReply, at: float | None = None) -> None:
        """From now on a host refuses what these replies say, and nothing else: without any it accepts all mail."""
        if host not in self._topology.hosts:
            raise MeshError(f"{host!r} is no host: only hosts have replies")
        text = f"{host} answers {', '.join(f'{item.reply} at {item.at}' for item in replies) or 'all mail with 250'}"
        self._at(at, lambda: self._faults.answer(host, replies), text)

    def partition(self, one: Iterable[str], other: Iterable[str], *, at: float | None = None) -> None:
        """Cut two groups of relays and hosts from each other, gossip and mail."""
        west, east = self._topology.check_group(one), self._topology.check_group(other)
        if both := sorted(set(west) & set(east)):
            raise MeshError(f"{', '.join(both)} cannot be on both sides of a partition")
        text = f"partition {' '.join(west)} | {' '.join(east)}"
        self._at(at, lambda: self._faults.partition(west, east), text, fails=True)

    def heal(self, *, at: float | None = None) -> None:
        """End all partitions and blocks."""
        self._at(at, lambda: self._faults.heal(), "heal")

    def block(self, here: str, there: str, *, at: float | None = None) -> None:
        """Drop all packets of mail from a relay to one next hop."""
        self._topology.check_link(here, there)
        self._at(at, lambda: self._faults.block(here, there), f"block {here} -> {there}", fails=True)

    def unblock(self, here: str, there: str, *, at: float | None = None) -> None:
        """End a `block`."""
        self._topology.check_link(here, there)
        self._at(at, lambda: self._faults.unblock(here, there), f"unblock {here} -> {there}")

    # -- what an operator orders ---------------------------------------------------------------------------------------

    def drain(self, name: str, *, at: float | None = None) -> None:
        """Drain a relay (it takes no mail and hands its queue to others), or a host on all relays.

        The order holds until `undrain`, over kills and restarts.
        """
        known = self._topology.check_name(name)
        self._at(at, lambda: self._drain(known, True), f"drain {name}")

    def undrain(self, name: str, *, at: float | None = None) -> None:
        """End a `drain`."""
        known = self._topology.check_name(name)
        self._at(at, lambda: self._drain(known, False), f"undrain {name}")

    def pin(self, relay: str, class_id: str, hop: str, *, for_s: float = 3600.0, at: float | None = None) -> None:
        """Send all mail of a class (the name of a route, or `default`) from one relay to one host or relay."""
        here, there = self._topology.check_relay(relay), self._topology.check_name(hop)
        self._topology.check_link(here, there)
        check_number(for_s, "for_s", above=True)
        self._check_when_built(lambda: self._check_pin(here, class_id, there))

        def act() -> None:
            self.relays[here].pin(class_id, Hop.parse(self._topology.hop_id(there)), for_s)

        self._at(at, act, f"pin {class_id} to {hop} at {relay}")

    def _check_pin(self, relay: str, class_id: str, hop: str) -> None:
        table = self._table_of(relay)
        found = table.find_class(class_id)
        if found is None:
            raise MeshError(
                f"there is no class {class_id!r}; {relay} has {', '.join(rule.name for rule in table.rules)}"
            )
        if hop in self._topology.hosts and self._topology.hop_id(hop) not in found.exits:
            raise MeshError(f"mail of {class_id} does not leave by {hop}")

    # -- running -------------------------------------------------------------------------------------------------------

    def run(self, duration_s: float) -> Mesh:
        """Let virtual time pass. An exception of a rate function, a strategy or a relay ends it and is raised."""
        if not math.isfinite(duration_s) or duration_s < 0:
            raise MeshError(f"a mesh cannot run for {duration_s:g} s")
        if not self._built:
            self._configuration = self._build_configuration()
            self._topology.check()
            for check in self._checks:
                check()
            self._runner.run(self._build())
        self._runner.run(asyncio.sleep(duration_s))
        return self

    def run_until(self, condition: Callable[[], bool], limit_s: float = 60.0) -> bool:
        """Let virtual time pass until a condition holds; False if it does not within the limit."""
        if condition():
            return True
        self.run(0)
        end, found = self.now + limit_s, False

        async def watch() -> None:
            nonlocal found
            while not (found := condition()) and self.now < end:  # noqa: ASYNC110  (nothing tells when it holds)
                await asyncio.sleep(WATCH_S)

        self._runner.run(watch())
        return found

    def close(self) -> None:
        """End all tasks. What a closed mesh measured can still be read."""
        if self._runner.closed:
            return
        for relay in self.relays.values():
            relay.close()
        if self._built:
            self._clock.close()
        self._runner.close()
        if self._root is not None:
            self._root.cleanup()

    def __enter__(self) -> Mesh:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def now(self) -> float:
        """Virtual seconds since mail could flow."""
        return self._runner.loop.time() - self._began if self._built else 0.0

    # -- building ------------------------------------------------------------------------------------------------------

    async def _build(self) -> None:
        world = GossipWorld.converged(
            len(self._topology.relays),
            seed=self._seed,
            network=Network(random.Random(self._seed), delay_s=self._gossip_delay_s),
        )
        world.keeps_events = False
        self._clock = WorldClock(world)
        machines: dict[NodeId, SimulatedRelay] = {}
        environment = self._build_environment(machines)
        self._root = create_root()
        for plan in self._topology.relays.values():
            configuration, rng = plan.configuration or self._configuration, random.Random(self._rng.getrandbits(64))
            relay = SimulatedRelay(plan, configuration, environment, Path(self._root.name), rng)
            self.relays[plan.name] = machines[plan.node_id] = relay
            self._topology.servers[relay.server.hop.id] = relay.server
        spawn = self._runner.spawn
        reroutes = RerouteTimer(self.relays, self.rerouted, self._leaving, now=lambda: self.now, spawn=spawn)
        self._faults = FaultInjector(self._topology, self.relays, self._clock, reroutes)
        for relay in self.relays.values():
            relay.start()
        await asyncio.sleep(WARM_UP_S)
        self._built, self._began = True, self._runner.loop.time()
        for load in self._loads:
            self._start_load(load)
        for at, act in self._plan:
            self._runner.loop.call_at(self._began + at, act)
        if self._sample_s:
            spawn(self._take_samples())

    def _build_environment(self, machines: dict[NodeId, SimulatedRelay]) -> RelayEnvironment:
        return RelayEnvironment(
            self._clock,
            machines,
            self._topology.servers.get,
            self._topology.link_to,
            self.ledger,
            strategy=self._strategy,
            records=self._records,
            capacity_noise=self._capacity_noise,
        )

    def _start_load(self, load: ClientLoad) -> None:
        self._sources.update(load.relays)
        for name in load.relays:
            found = self._table_of(name).classify(load.domain)
            self._destinations.update(hop.partition(":")[2] for hop in (found.exits if found is not None else ()))
        self._bound = None
        relays = [self.relays[name] for name in load.relays]
        rng = random.Random(self._rng.getrandbits(64))
        clients = LoadGenerator(load, relays, self.ledger, rng, now=lambda: self.now, spawn=self._runner.spawn)
        self._runner.spawn(clients.run())

    def _drain(self, name: str, draining: bool) -> None:
        if name in self.relays:
            self.relays[name].drain(draining)
            return
        for relay in self.relays.values():
            if name in relay.exits:
                relay.drain_host(name, draining)

    async def _take_samples(self) -> None:
        while True:
            queues = {name: relay.backlog() for name, relay in self.relays.items()}
            self.samples.append(MeshSample(self.now, self.bound_mps(), sum(queues.values()), queues))
            await asyncio.sleep(self._sample_s)

    def _at(self, at: float | None, act: Callable[[], None], text: str, *, fails: bool = False) -> None:
        """`fails`: relays should leave something because of it."""
        now = self.now
        if at is not None and not now <= at + ROUNDING_S:
            raise MeshError(f"{text} at {at:g} s: it is {now:g} s already")

        def act_and_note() -> None:
            self.events.append((self.now, text))
            self._bound = None
            act()

        self._failures += fails
        if not self._built:
            self._plan.append((at or 0.0, act_and_note))
            return
        self._runner.loop.call_at(self._began + (now if at is None else at), act_and_note)
        if at is None:
            self.run(0)
