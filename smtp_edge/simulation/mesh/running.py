"""Starts the relays and clients of a declared mesh, runs them in virtual time, and schedules events."""

import asyncio
import math
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import permutations, product
from typing import Literal, NamedTuple, Self

from msgspec.structs import replace

from gossip.linkstate import NodeId, NodeInfo
from router.class_ids import DIRECT_PREFIX
from router.policy import DestinationClass, Submission
from router.settings import RouterSettings
from smtp_edge.config.settings import (
    QueueSettings,
)
from smtp_edge.core.receive.data.writer import KEPT_BYTES_MAX
from smtp_edge.core.send.attempt import DeliveryJob
from smtp_edge.features.canary.post import CANARY_ID
from smtp_edge.simulation.clients import DOMAIN, ClientLoad, LoadGenerator, Rate, submit
from smtp_edge.simulation.faults.audit import Audit
from smtp_edge.simulation.faults.history import FaultHistory
from smtp_edge.simulation.faults.injector import FaultInjector
from smtp_edge.simulation.faults.rerouting import RerouteTime, RerouteTimer
from smtp_edge.simulation.faults.schedule import Fault
from smtp_edge.simulation.gossip.adapters import WorldClock
from smtp_edge.simulation.gossip.network import Network
from smtp_edge.simulation.gossip.world import GossipWorld
from smtp_edge.simulation.ledger import Ledger
from smtp_edge.simulation.machine.disk import COMMIT_S, Disk
from smtp_edge.simulation.mesh.declarations import MeshDeclarations, as_names
from smtp_edge.simulation.relay import SimulatedRelay
from smtp_edge.simulation.runner import Runner
from smtp_edge.simulation.settings import QUEUE
from smtp_edge.simulation.smtp.late_bounces import LateBounces, Post
from smtp_edge.simulation.smtp.message import build_data, build_message, is_report, read_name, reports_failure
from smtp_edge.simulation.smtp.onward import Accept, Onward
from smtp_edge.simulation.topology import MeshError, check_number
from smtp_edge.simulation.traffic import Buffer, Line, Traffic
from smtp_edge.simulation.world import Environment, Strategy

WARM_UP_S = 3.0
"""The time before the first mail, in which the relays measure their sessions and probe their next hops."""
SAMPLE_S = 0.5
"""The default time between two samples of the queues."""
WATCH_S = 0.01
"""The time between two checks of the condition of `run_until`."""
ROUNDING_S = 1e-6
"""Times that differ by less than this count as equal, because sums of floating-point numbers are not exact."""


@dataclass(frozen=True, slots=True)
class MeshSample:
    """The queue lengths and other figures of a simulated mesh at one moment."""

    at: float
    bound_mps: float
    """The most messages a second that the mesh could carry; see `Mesh.bound_mps`."""
    queued: int
    queues: dict[str, int] = field(default_factory=dict)
    """Deliveries in the queue of each relay."""


class _CachedBound(NamedTuple):
    """A result of `Mesh.bound_mps`, with the running relays and their drained next hops for which it holds."""

    avoided: dict[str, set[str]]
    mps: float


class RunningMesh(MeshDeclarations):
    """The relays, clients, clock and timeline of a mesh."""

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
        commit_s: float = COMMIT_S,
        copies: Literal[1, 2, "auto"] | None = None,
        copies_takeover: Literal["majority", "alone"] | None = None,
        delivery_events: bool = False,
        bandwidth_mbps: float = math.inf,
        socket_buffer_bytes: int = 0,
    ) -> None:
        """Create an empty mesh.

        `copies` and `copies_takeover` are those of `[queue]` in a node's configuration, and override the values in
        `queue`. `capacity_noise` is the error of the capacities that relays advertise, as the standard deviation of its
        logarithm. With `records`, each relay keeps the calls and answers of its engine (`SimulatedRelay.recordings`).
        `sample_s` is the time between two `samples`; 0 takes none. With `logs`, relays log as structlog is configured.
        `commit_s` is the time that a relay's disk needs for a commit. With `delivery_events`, relays have `[events]`.
        `bandwidth_mbps` is the megabits a second with which one relay can send second copies to another. For lines
        that carry mail too, see `way` and `uplink`. With `socket_buffer_bytes`, a relay writes the final dot when so
        much of the message has yet to pass its lines, and a cut may then leave the message in doubt.
        """
        check_number(socket_buffer_bytes, "socket_buffer_bytes")
        if not bandwidth_mbps > 0:
            raise MeshError("bandwidth_mbps must be above 0")
        check_number(commit_s, "commit_s", high=0.1, above=True)
        if copies not in (None, 1, 2, "auto") or copies_takeover not in (None, "majority", "alone"):
            raise MeshError('copies must be 1, 2 or "auto", and copies_takeover "majority" or "alone"')
        queue = replace(queue, copies=copies or queue.copies, copies_takeover=copies_takeover or queue.copies_takeover)
        super().__init__(seed, queue, router, delivery_events=delivery_events)
        self._sources: dict[DestinationClass, set[str]] = {}
        """The relays to which clients submit mail of each class."""
        self._leaving: dict[tuple[str, str], float] = {}
        """For each relay that still uses a failed next hop, the time of the failure."""
        self._bound: _CachedBound | None = None
        """A cache for `bound_mps`. Each event resets it to None."""
        self.relays: dict[str, SimulatedRelay] = {}
        self.ledger = Ledger()
        self.rerouted: list[RerouteTime] = []
        self.events: list[tuple[float, str]] = []
        """The time and the text of each event, for timelines."""
        self.samples: list[MeshSample] = []
        """Snapshots of the mesh's queues and capacity, taken at intervals of `sample_s` virtual seconds."""
        self._router = router
        self._loads: list[ClientLoad] = []
        self._records = records
        self._sample_s = sample_s
        self._capacity_noise = capacity_noise
        self._rng = random.Random(seed)
        self._strategy = strategy
        self._network = Network(random.Random(seed), delay_s=gossip_delay_s)
        self._copies_mbps = bandwidth_mbps
        self._plan: list[tuple[float, Callable[[], None]]] = []
        self._runner = Runner(logs=logs)
        self._traffic = Traffic(self._runner.loop, socket_buffer_bytes)
        self._onward = Onward(random.Random(f"onward {seed}"), self._runner.spawn, self._list_canary_mx)
        self._late = LateBounces(random.Random(f"late bounces {seed}"), self._runner.spawn, self._list_webhooks)
        self._began = 0.0
        self._commit_s = commit_s
        self._history = FaultHistory(lambda: self.now)
        self._audit = Audit(self._topology, self.relays, self.ledger, self._history)
        self._clients: list[asyncio.Task[None]] = []
        self.failures_to_come: list[str] = []
        """The failures that are planned and have not happened yet."""
        self.played: list[Fault] = []
        """The random faults that the last call of `play_faults` has scheduled."""

    def way(
        self,
        here: str,
        there: str,
        *,
        capacity_mps: float = float("inf"),
        bandwidth_mbps: float = math.inf,
        latency_s: float = 0.002,
        loss: float = 0.0,
        lost_replies: float = 0.0,
        buffer_s: float = 0.0,
        forget_idle_s: float = math.inf,
    ) -> None:
        """Describe the link from a relay to a next hop.

        `latency_s` is for one direction. `loss` and `lost_replies` are the shares of connections that break before and
        after the final dot. The messages and second copies that are on the link share `bandwidth_mbps` equally.

        While the line is full, all packets wait in its buffer, for which the line needs `buffer_s`. A firewall forgets
        connections that are idle for longer than `forget_idle_s`. With either, gossip has the link's latency too.
        """
        ends = f"of the link from {here} to {there}"
        check_number(capacity_mps, f"capacity_mps {ends}", above=True)
        check_number(bandwidth_mbps, f"bandwidth_mbps {ends}", above=True)
        check_number(latency_s, f"latency_s {ends}", high=60)
        check_number(loss, f"loss {ends}", high=1)
        check_number(lost_replies, f"lost_replies {ends}", high=1)
        self._check_when_built(lambda: self._topology.check_link(here, there))
        link = self._topology.link(here, there)
        self._equip(link.line, ends, bandwidth_mbps, buffer_s, forget_idle_s)
        link.capacity_mps = capacity_mps
        link.line.bandwidth_mbps = bandwidth_mbps
        link.latency_s = latency_s
        link.loss = loss
        link.lost_replies = lost_replies
        self._bound = None

    def uplink(
        self,
        relays: Sequence[str],
        bandwidth_mbps: float,
        *,
        to: Sequence[str] = (),
        buffer_s: float = 0.0,
        forget_idle_s: float = math.inf,
    ) -> None:
        """Let the links from one or more relays share a line, in addition to their own.

        It carries what they send to the next hops in `to`, or else all that they do not send to each other.
        The other arguments are those of `way`.
        """
        names = as_names(relays)
        if not names:
            raise MeshError("an uplink needs a relay")
        whose = f"of the uplink of {', '.join(names)}"
        check_number(bandwidth_mbps, f"bandwidth_mbps {whose}", above=True)
        line = Line(bandwidth_mbps)
        self._equip(line, whose, bandwidth_mbps, buffer_s, forget_idle_s)
        self._check_when_built(partial(self._topology.add_uplink, line, names, as_names(to)))

    def change_line(
        self,
        relay: str,
        *,
        to: str = "",
        bandwidth_mbps: float | None = None,
        other_uploads: int | None = None,
        other_downloads: int | None = None,
        at: float | None = None,
    ) -> None:
        """Change the uplink of a relay, or its line to the next hop `to`. What is not given stays as it is.

        `other_uploads` is the number of connections on which other people send as much as they can. Each gets twice as
        much of the line as a message does. `other_downloads` take none of it, but fill the buffer of the way back.
        """
        changes = {"bandwidth_mbps": bandwidth_mbps, "other_uploads": other_uploads, "other_downloads": other_downloads}
        given = {key: value for key, value in changes.items() if value is not None}
        name = f"the line of {relay}{f' to {to}' if to else ''}"
        if not given:
            raise MeshError(f"a change of {name} needs one of {', '.join(changes)}")
        for key, value in given.items():
            check_number(value, f"{key} of {name}", high=1e6, above=key == "bandwidth_mbps")

        def find_line() -> Line:
            line = self._topology.find_line(relay, to)
            if other_downloads and line.buffer_back is None:
                raise MeshError(f"other_downloads only fill a buffer: give {name} a buffer_s")
            return line

        def change() -> None:
            line = find_line()
            line.bandwidth_mbps = bandwidth_mbps or line.bandwidth_mbps
            if other_uploads is not None:
                line.other_uploads = other_uploads
            if other_downloads is not None and line.buffer_back is not None:
                line.buffer_back.offer(math.inf if other_downloads else 0.0, other_downloads)
            self._traffic.note_change(line)

        self._check_when_built(partial(self._check_when_built, find_line))  # after uplinks that are declared later
        self._at(at, change, f"{name}: {', '.join(f'{key} = {value:g}' for key, value in given.items())}")

    def _equip(self, line: Line, whose: str, bandwidth_mbps: float, buffer_s: float, forget_idle_s: float) -> None:
        """Give a line its buffers and its firewall, if it has any. Raises MeshError."""
        check_number(buffer_s, f"buffer_s {whose}", high=60)
        check_number(forget_idle_s, f"forget_idle_s {whose}", above=True)
        if not buffer_s and forget_idle_s == math.inf:
            return
        if self._built:
            raise MeshError(f"the mesh runs already: declare buffer_s and forget_idle_s {whose} before `run`")
        if buffer_s and bandwidth_mbps == math.inf:
            raise MeshError(f"buffer_s {whose} needs a bandwidth_mbps, or the buffer never fills")
        line.forget_idle_s = forget_idle_s
        if buffer_s:
            line.buffer = Buffer(buffer_s, self._runner.loop.time)
            line.buffer_back = Buffer(buffer_s, self._runner.loop.time)

    def load(
        self,
        relay: str,
        rate_mps: Rate,
        *,
        domain: str = DOMAIN,
        since: float = 0.0,
        until: float = float("inf"),
        size_bytes: int = 0,
        even: bool = False,
        sender: str = "",
        recipient: str = "",
        fallback: Sequence[str] = (),
        domains: int = 1,
        user: str = "",
        stranger: bool = False,
    ) -> None:
        """Make clients submit `rate_mps` messages a second to a relay, at random times or evenly spaced.

        `rate_mps` may be a function of the mesh's time. `size_bytes` is the size of each message; 0 means a short one.
        Without `sender`, each message has its own address at client.test. Without `recipient`, mail goes to an address
        at `domain`. When the relay is dead or answers 4yz, clients try the relays in `fallback`, in order.
        With `domains` above 1, the messages go in turn to that many subdomains: `d0.DOMAIN`, `d1.DOMAIN` and so on.
        With `user`, the clients have logged in with that name. With `stranger`, they may not relay, as at a gateway.
        """
        to = recipient or f"r@{domain}"
        load = ClientLoad(
            (relay, *as_names(fallback)), rate_mps, sender, to, since, until, size_bytes, even, domains, user, stranger
        )
        if self._built and until <= self.now:
            raise MeshError(f"a load until {until:g} s is over: it is {self.now:g} s")
        self._check_when_built(lambda: self._check_load(load))
        self._loads.append(load)
        if self._built:
            self._start_load(load)

    def send(
        self,
        relay: str,
        recipients: Sequence[str],
        *,
        size_bytes: int = 0,
        at: float | None = None,
        sender: str = "",
        user: str = "",
        fallback: Sequence[str] = (),
    ) -> None:
        """Let a client submit one message for one or more recipients. The other arguments are those of `load`."""
        relays = (relay, *as_names(fallback))
        to = [recipients] if isinstance(recipients, str) else list(recipients)
        if not to or (at is not None and not self.now <= at + ROUNDING_S):
            raise MeshError("a message needs a recipient, and a time that has not passed")
        loads = [ClientLoad(relays, 1.0, "", address, 0.0, math.inf, size_bytes, False) for address in to]
        for load in loads:
            self._check_when_built(partial(self._check_load, load))

        def act() -> None:
            self.ledger.offered += 1
            name = f"{relay}-{self.ledger.offered}"
            data = build_data(size_bytes, self._find_filled_bytes_max())
            message = build_message(name, sender or f"{name}@client.test", to, data, user, size_bytes=size_bytes)
            workers = [self._list_workers(each) for each in relays]
            self._runner.spawn(submit(message, workers, self.ledger, self._audit, self.now))

        self._schedule(at, act)

    def run(self, duration_s: float) -> Self:
        """Run the simulation for `duration_s` virtual seconds, and return the mesh.

        An exception in a rate function, a routing strategy or a relay ends the run and is raised here.
        """
        if not math.isfinite(duration_s) or duration_s < 0:
            raise MeshError(f"a mesh cannot run for {duration_s:g} s")
        if not self._built:
            self._complete()
            self._runner.run(self._build())
        self._runner.run(asyncio.sleep(duration_s))
        return self

    def run_until(self, condition: Callable[[], bool], limit_s: float = 60.0) -> bool:
        """Let virtual time pass until a condition holds. Returns False if it does not hold within `limit_s`."""
        if condition():
            return True
        self.run(0)
        end = self.now + limit_s

        async def watch() -> bool:
            while not (holds := condition()) and self.now < end:  # noqa: ASYNC110  (nothing tells when it holds)
                await asyncio.sleep(WATCH_S)
            return holds

        return self._runner.run(watch())

    def close(self) -> None:
        """End all tasks and remove the disks. The results can still be read."""
        if self._runner.closed:
            return
        for relay in self.relays.values():
            relay.close()
        if self._built:
            self._clock.close()
        self._runner.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        """Close the mesh. Raises MeshError if the run has ended before a planned failure."""
        has_run_well = error_type is None and self._built and not self._runner.closed
        missed = self.failures_to_come if has_run_well else []
        now = self.now
        self.close()
        if missed:
            raise MeshError(f"{missed[0]} never happened: the mesh ran for {now:g} s; run it longer, or fail earlier")

    @property
    def now(self) -> float:
        """The current virtual time, in seconds since the relays finished starting and mail could first be submitted."""
        return self._runner.loop.time() - self._began if self._built else 0.0

    def bound_mps(self) -> float:
        """Return the most messages a second that the mesh could carry now.

        This is the maximum flow over all working links, from the relays that clients use to the exits of their mail,
        within the policies of the routes. It ignores bandwidths.
        """
        draining = {name for name, relay in self.relays.items() if relay.draining}
        avoided = {
            name: {*relay.node.overrides.orders.hosts, *draining} for name, relay in self.relays.items() if relay.alive
        }
        if self._bound is None or self._bound.avoided != avoided:
            sources = {wanted: names & avoided.keys() - draining for wanted, names in self._sources.items()}
            self._bound = _CachedBound(avoided, self._topology.compute_bound_mps(sources, avoided))
        return self._bound.mps

    def _check_load(self, load: ClientLoad) -> None:
        """Raise MeshError unless each relay of a load has a route for its mail, with an exit that some relay has."""
        for name in load.relays:
            self._topology.check_relay(name)
            destination = self._table_of(name).classify(load.domain)
            if destination is None:
                raise MeshError(f"{name} has no route for mail to {load.domain}: declare one, or one for '*'")
            reachable = {
                self._topology.hop_id(host) for relay in self._topology.relays.values() for host in relay.exits
            }
            if not (reachable.intersection(destination.exits) or destination.class_id.startswith(DIRECT_PREFIX)):
                wanted = ", ".join(hop.partition(":")[2] for hop in destination.exits)
                raise MeshError(
                    f"mail to {load.domain} leaves by {wanted or 'no host'}, which no relay has for an exit"
                )

    def _find_filled_bytes_max(self) -> float:
        """Return the size above which mail data can be a hole in a spool file. Second copies read every byte."""
        queues = [plan.settings.queue for plan in self._topology.relays.values()]
        if any(queue.may_copy for queue in queues):
            return math.inf
        return max(KEPT_BYTES_MAX, *(queue.inline_bytes_max for queue in queues))

    def _list_node_ids(self, relay: str) -> list[NodeId]:
        return [self._topology.relays[name].node_id for name in self._topology.expand(relay)]

    def _list_workers(self, relay: str) -> list[SimulatedRelay]:
        return [self.relays[name] for name in self._topology.expand(relay)]

    def _record_arrival(self, host: str, job: DeliveryJob) -> str:
        """Enter a canary, a message or a bounce that a host has accepted into the ledger.

        Return the host's id of a message that it will report as failed, and otherwise an empty string.
        """
        name = read_name(job.envelope, job.data)
        delay_s = self._onward.draw_delay_s(host)
        if job.queue_id == CANARY_ID:
            self.ledger.canaries.setdefault(host, []).append(self.now)
            self._onward.forward(host, job, delay_s)
        elif not is_report(job.envelope):
            addresses = [recipient.address for recipient in job.envelope.recipients]
            self.ledger.delivered(name, addresses, host, self.now, delay_s)
            if provider_id := self._late.bounce(host, addresses):
                self.ledger.bounced_later.append(self.now)
                return provider_id
        elif reports_failure(job.data):
            self.ledger.bounced.setdefault(name, self.now)
        return ""

    def _list_webhooks(self, host: str) -> list[Post]:
        """Return the webhooks of the relays to which a host can post a report now."""
        relays = (relay for relay in self.relays.values() if relay.alive and not relay.server.silent)
        return [relay.take_report for relay in relays if not self._topology.link(relay.name, host).blocked]

    def _list_canary_mx(self, host: str) -> list[Accept]:
        """Return the `accept` methods of the relays to which a host can deliver a canary now."""
        relays = [worker for name in self._canary_mx for worker in self._list_workers(name)] or self.relays.values()
        return [
            relay.accept
            for relay in relays
            if not relay.server.silent and not self._topology.link(relay.name, host).blocked
        ]

    async def _build(self) -> None:
        """Create and start the relays, let them warm up, and then begin the loads and the planned events."""
        plans = self._topology.relays.values()
        for one, other in self._separated:
            self._network.separate(self._list_node_ids(one), self._list_node_ids(other))
        self._topology.spread_lines()
        for here, there, link in self._topology.list_wide_links():
            for ends in product(self._list_node_ids(here), self._list_node_ids(there)):
                self._network.wide_links[ends] = link
        if self._copies_mbps < math.inf:
            for here, there in permutations(self._topology.relays, 2):
                self._topology.link(here, there).copies_line.bandwidth_mbps = self._copies_mbps
        world = GossipWorld.converged(
            len(plans),
            infos=[NodeInfo(plan.name, plan.address, plan.address, zone=plan.settings.node.zone) for plan in plans],
            seed=self._seed,
            network=self._network,
        )
        world.keeps_events = False
        self._clock = WorldClock(world)
        environment = Environment(
            self._clock,
            self._topology,
            self._traffic,
            self._audit,
            self._strategy,
            self._router,
            self._records,
            self._capacity_noise,
            self._seed,
        )
        for plan in plans:
            disk = Disk(self._runner.syncs, self._commit_s)
            relay = SimulatedRelay(plan, environment, disk, random.Random(self._rng.getrandbits(64)))
            self.relays[plan.name] = relay
            environment.machines[plan.node_id] = relay
            self._topology.servers[relay.server.hop.id] = relay.server
        spawn = self._runner.spawn
        self._reroutes = RerouteTimer(self.relays, self.rerouted, self._leaving, now=lambda: self.now, spawn=spawn)
        self._faults = FaultInjector(
            self._topology, self.relays, self._clock, self._reroutes, self._audit, self._history
        )
        for relay in self.relays.values():
            relay.start()
        await asyncio.sleep(WARM_UP_S)
        self._built = True
        self._began = self._runner.loop.time()
        for load in self._loads:
            self._start_load(load)
        for at, act in self._plan:
            self._runner.loop.call_at(self._began + at, act)
        if self._sample_s:
            spawn(self._take_samples())

    def _start_load(self, load: ClientLoad) -> None:
        """Start the clients of a load, and count their relays as sources for `bound_mps`."""
        for name in load.relays:
            destination = self._table_of(name).classify(
                load.domain, load.size_bytes, Submission(load.sender, load.user)
            )
            if destination is not None:
                self._sources.setdefault(destination, set()).update(self._topology.expand(name))
        self._bound = None
        relays = [self._list_workers(name) for name in load.relays]
        rng = random.Random(self._rng.getrandbits(64))
        clients = LoadGenerator(
            load,
            relays,
            self.ledger,
            self._audit,
            rng,
            now=lambda: self.now,
            spawn=self._runner.spawn,
            filled_bytes_max=self._find_filled_bytes_max(),
        )
        self._clients.append(self._runner.spawn(clients.run()))

    def _at_each(
        self, name: str, at: float | None, act: Callable[[str], None], text: str, *, fails: bool = False
    ) -> None:
        """Call `act` as `_at` does, with the name of a host or relay, or with that of each worker of a relay."""
        names = self._topology.expand(name)
        self._at(at, lambda: list(map(act, names)), text, fails=fails)

    async def _take_samples(self) -> None:
        while True:
            queues = {name: relay.backlog() for name, relay in self.relays.items()}
            self.samples.append(MeshSample(self.now, self.bound_mps(), sum(queues.values()), queues))
            await asyncio.sleep(self._sample_s)

    def _note_happened(self, planned: str) -> None:
        if planned in self.failures_to_come:
            self.failures_to_come.remove(planned)

    def _note_event(self, text: str) -> None:
        self.events.append((self.now, text))
        self._bound = None

    def _at(self, at: float | None, act: Callable[[], object], text: str, *, fails: bool = False) -> None:
        """Schedule `act` for the time `at`, or for now if that is None, and show it as `text` in the timeline.

        `fails` marks the event as a failure. It is an error if the run ends before such an event has happened.
        """
        now = self.now
        if at is not None and not now <= at + ROUNDING_S:
            raise MeshError(f"{text} at {at:g} s: it is {now:g} s already")

        planned = f"{text} at {now if at is None else at:g} s"

        def act_and_note() -> None:
            self._note_happened(planned)
            self._note_event(text)
            act()

        if fails:
            self.failures_to_come.append(planned)
        self._schedule(at, act_and_note)

    def _schedule(self, at: float | None, act: Callable[[], None]) -> None:
        """Call `act` at the time `at`. With None it is called now, or at the start if the mesh has not run yet."""
        if not self._built:
            self._plan.append((at or 0.0, act))
            return
        self._runner.loop.call_at(self._began + (self.now if at is None else at), act)
        if at is None:
            self.run(0)
