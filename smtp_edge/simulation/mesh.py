"""Provides `Mesh`, with which a test declares relays, smart hosts, mail and failures, and runs them in virtual time.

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
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Literal, NamedTuple

from msgspec.structs import replace

from gossip.linkstate import NodeInfo
from router.decision import Hop, HopKind
from router.limits.limit import Limit, parse_limit
from router.planning.graph_copy import MeshGraph, copy_read_only
from router.policy import DIRECT_PREFIX, MX_VIA, OVERFLOW_AFTER_S, DestinationClass, RouteTable, Submission
from router.settings import RouterSettings
from smtp_edge.base.monitoring.findings import Finding
from smtp_edge.config.checks import tiers as tier_checks
from smtp_edge.config.event_route import add_event_route
from smtp_edge.config.load import ConfigurationError, load_configuration
from smtp_edge.config.routes import build_table
from smtp_edge.config.sections.canary import CanarySettings
from smtp_edge.config.sections.events import EventSettings
from smtp_edge.config.sections.feedback import FeedbackSettings
from smtp_edge.config.sections.senders import SenderLimitSettings
from smtp_edge.config.sections.sites import SiteSettings
from smtp_edge.config.settings import (
    WORKERS_MAX,
    AdminSettings,
    NodeSettings,
    QueueSettings,
    RouterSection,
    RouteSettings,
    Settings,
    SinkSettings,
    SmartHostSettings,
    sink_names,
)
from smtp_edge.config.values.section import SectionError, parse_section
from smtp_edge.control.overrides import Overrides
from smtp_edge.control.queue_transitions import OrderAction, QueueOrder
from smtp_edge.core.queue.entry import DeliveryState
from smtp_edge.core.queue.selection import Selection
from smtp_edge.core.send.attempt import DeliveryJob
from smtp_edge.features.canary.post import CANARY_ID
from smtp_edge.node.node import Node
from smtp_edge.simulation.clients import DOMAIN, ClientLoad, LoadGenerator, Rate, submit
from smtp_edge.simulation.faults.audit import Audit, Tally
from smtp_edge.simulation.faults.effects import check_hang, check_slowdown
from smtp_edge.simulation.faults.history import FaultHistory
from smtp_edge.simulation.faults.injector import FaultInjector
from smtp_edge.simulation.faults.player import FaultPlayer
from smtp_edge.simulation.faults.rerouting import RerouteTime, RerouteTimer
from smtp_edge.simulation.faults.schedule import Fault, describe_schedule, draw_faults, parse_kinds
from smtp_edge.simulation.gossip.adapters import WorldClock
from smtp_edge.simulation.gossip.network import Network
from smtp_edge.simulation.gossip.world import GossipWorld
from smtp_edge.simulation.health import check_health
from smtp_edge.simulation.ledger import Endpoint, Ledger
from smtp_edge.simulation.machine.disk import COMMIT_S, Disk
from smtp_edge.simulation.relay import OPERATOR, SimulatedRelay
from smtp_edge.simulation.route_sinks import name_sink, simulate_sink
from smtp_edge.simulation.runner import Runner
from smtp_edge.simulation.settings import QUEUE, adapt, adapt_file
from smtp_edge.simulation.smtp.hang import Hang
from smtp_edge.simulation.smtp.host import ModelledHost
from smtp_edge.simulation.smtp.late_bounces import LateBounce, LateBounces, Post
from smtp_edge.simulation.smtp.message import build_data, build_message, is_report, read_name, reports_failure
from smtp_edge.simulation.smtp.mx import ModelledMx
from smtp_edge.simulation.smtp.onward import Accept, Onward
from smtp_edge.simulation.smtp.server import REPLY_SPREAD
from smtp_edge.simulation.topology import MeshError, Topology, check_number
from smtp_edge.simulation.world import Environment, Strategy
from smtp_edge.sinks.api import Sink
from smtp_edge.sinks.engine.chain import SinkError
from smtp_edge.testing.faults import HangStage, HostReply

WARM_UP_S = 3.0
"""The time before the first mail, in which the relays measure their sessions and probe their next hops."""
SAMPLE_S = 0.5
"""The default time between two samples of the queues."""
WATCH_S = 0.01
"""The time between two checks of the condition of `run_until`."""
ROUNDING_S = 1e-6
"""Times that differ by less than this count as equal, because sums of floating-point numbers are not exact."""
OTHER_MX = "other-mx"
"""The name of the MX hosts of all domains for which a mesh with direct delivery declares none."""
TOO_MANY = "Too many messages a minute"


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


class Mesh:
    """A cluster in virtual time. Declare its parts and its clients, plan failures, call `run`, and read the results."""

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
        copies: int | None = None,
        copies_takeover: Literal["majority", "alone"] | None = None,
        delivery_events: bool = False,
        bandwidth_mbps: float = math.inf,
    ) -> None:
        """Create an empty mesh.

        `copies` and `copies_takeover` are those of `[queue]` in a node's configuration, and override the values in
        `queue`. `capacity_noise` is the error of the capacities that relays advertise, as the standard deviation of its
        logarithm. With `records`, each relay keeps the calls and answers of its engine (`SimulatedRelay.recordings`).
        `sample_s` is the time between two `samples`; 0 takes none. With `logs`, relays log as structlog is configured.
        `commit_s` is the time that a relay's disk needs for a commit. With `delivery_events`, relays have `[events]`.
        `bandwidth_mbps` is the megabits a second with which one relay can send second copies to another.
        """
        if not bandwidth_mbps > 0:
            raise MeshError("bandwidth_mbps must be above 0")
        check_number(commit_s, "commit_s", high=0.1, above=True)
        if copies not in (None, 1, 2) or copies_takeover not in (None, "majority", "alone"):
            raise MeshError('copies must be 1 or 2, and copies_takeover "majority" or "alone"')
        queue = replace(queue, copies=copies or queue.copies, copies_takeover=copies_takeover or queue.copies_takeover)
        self._topology = Topology()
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
        self._endpoint = Endpoint()
        self._built = False
        self._shared = Settings(
            NodeSettings("mesh"),
            queue=queue,
            router=RouterSection(
                *(getattr(router or RouterSettings(), key) for key in RouterSection.__struct_fields__)
            ),
            admin=AdminSettings(peers="change"),
            events=EventSettings(url="https://events.test" if delivery_events else ""),
        )
        """The settings of the relays that have no configuration file. Declarations add sections to them."""
        self._declared: list[Settings] = []
        """The relays that have no configuration file."""
        self._only_at: dict[str, tuple[str, ...]] = {}
        """For each route that not all relays have, the relays that have it."""
        self._sinks: list[tuple[SinkSettings, tuple[str, ...]]] = []
        """Each declared sink, with the relays that have it, or with none if all have it."""
        self._loads: list[ClientLoad] = []
        self._checks: list[Callable[[], object]] = []
        """Checks that have to wait for the first run, because they concern names that may be declared later."""
        self._records = records
        self._sample_s = sample_s
        self._capacity_noise = capacity_noise
        self._rng = random.Random(seed)
        self._seed = seed
        self._strategy = strategy
        self._network = Network(random.Random(seed), delay_s=gossip_delay_s)
        self._network.bytes_per_s = bandwidth_mbps * 1e6 / 8
        self._plan: list[tuple[float, Callable[[], None]]] = []
        self._runner = Runner(logs=logs)
        self._onward = Onward(random.Random(f"onward {seed}"), self._runner.spawn, self._list_canary_mx)
        self._late = LateBounces(random.Random(f"late bounces {seed}"), self._runner.spawn, self._list_webhooks)
        self._canary_mx: tuple[str, ...] = ()
        self._began = 0.0
        self._commit_s = commit_s
        self._history = FaultHistory(lambda: self.now)
        self._audit = Audit(self._topology, self.relays, self.ledger, self._history)
        self._clients: list[asyncio.Task[None]] = []
        self.failures_to_come: list[str] = []
        """The failures that are planned and have not happened yet."""
        self.played: list[Fault] = []
        """The random faults that the last call of `play_faults` has scheduled."""

    # -- declaring the cluster and its clients -------------------------------------------------------------------------

    def host(
        self,
        name: str,
        capacity_mps: float = float("inf"),
        *,
        error_rate: float = 0.0,
        tags: Sequence[str] = (),
        size_bytes_max: int = 0,
        greylist_s: float = 0.0,
        messages_per_minute: int = 0,
        limits: Sequence[str] = (),
        hidden_limits: Sequence[str] = (),
        hidden_address_limits: Sequence[str] = (),
        hidden_connections_max: int = 0,
        replies: Sequence[HostReply] = (),
        reply_delay_s: float = 0.0,
        reply_spread: float = REPLY_SPREAD,
        cost: int = 0,
        connections_max: int | None = None,
        backup: bool = False,
        share: float = 0.0,
        tls: Literal["opportunistic", "encrypted"] = "opportunistic",
    ) -> None:
        """Declare a smart host that accepts `capacity_mps` messages a second from all relays together.

        With `greylist_s`, the host defers each pair of sender and recipient for so long after its first attempt. All
        relays together keep to `messages_per_minute`, and the host answers 450 beyond it; 0 means no limit. For a limit
        that the relays do not know, use a reply with `beyond_per_minute`. `replies` says what the host refuses, until
        `answer` changes that. `reply_delay_s` is the time from the final dot to its reply. `cost`, `backup`,
        `share`, `connections_max`, `tags`, `tls` and `size_bytes_max` are those of `[[smart_host]]` in node.toml.

        The times for a message (`reply_delay_s`, and 1 / `capacity_mps`) are means. `reply_spread` is the standard
        deviation of their logarithm; with 0, all messages take equally long.

        The host defers mail beyond its `limits`, such as `["14/second", "2000/day"]`, which the relays have in their
        configuration. They have to learn `hidden_limits`, and that the host works on only `hidden_connections_max`
        messages at a time. `hidden_address_limits` are learned too, but count the mail of each relay separately.
        """
        self._check_not_built()
        check_number(hidden_connections_max, f"hidden_connections_max of {name}")
        known = _parse_limits(limits, name)
        hidden = _parse_limits(hidden_limits, name)
        check_number(capacity_mps, f"capacity_mps of {name}", above=True)
        check_number(error_rate, f"error_rate of {name}", high=1)
        check_number(share, f"share of {name}", high=1)
        check_number(reply_spread, f"reply_spread of {name}", high=3)
        for value, what in ((greylist_s, "greylist_s"), (reply_delay_s, "reply_delay_s"), (cost, "cost")):
            check_number(value, f"{what} of {name}", high=1e9)
        if messages_per_minute:
            limit = HostReply(450, "mail", beyond_per_minute=messages_per_minute, status="4.7.1", text=TOO_MANY)
            replies = (*replies, limit)
        server = ModelledHost(
            Hop(HopKind.SMART_HOST, name),
            capacity_mps=capacity_mps,
            error_rate=error_rate,
            reply_delay_s=reply_delay_s,
            reply_spread=reply_spread,
            rng=random.Random(f"host {self._seed} {name}"),
            deliver=lambda job: self._record_arrival(name, job),
            now=lambda: self.now,
            replies=tuple(replies),
            size_bytes_max=size_bytes_max,
            greylist_s=greylist_s,
            limits=(*known, *hidden),
            address_limits=_parse_limits(hidden_address_limits, name),
            transactions_max=hidden_connections_max,
        )
        section = SmartHostSettings(
            name=name,
            host=f"{name}.test",
            cost=cost,
            backup=backup,
            share=share,
            tls=tls,
            messages_per_minute=messages_per_minute,
            limits=known,
            tags=tuple(tags),
            size_bytes_max=size_bytes_max,
        )
        if connections_max is not None:
            check_number(connections_max, f"connections_max of {name}", 1)
            section = replace(section, connections_max=connections_max, given=frozenset({"connections_max"}))
        self._topology.add_host(server, section)

    def mx(
        self,
        name: str,
        domains: Sequence[str] = ("*",),
        *,
        host_names: Sequence[str] = (),
        capacity_mps: float = float("inf"),
        reply_delay_s: float = 0.0,
        replies: Sequence[HostReply] = (),
        limits: Sequence[str] = (),
        hidden_connections_max: int = 0,
        blocks: Sequence[str] = (),
    ) -> None:
        """Declare the MX hosts of some domains, for routes whose `via` begins with `mx`. Every relay can reach them.

        `domains` are patterns with `*`, and the first declaration that fits a domain counts. Any other domain accepts
        all mail. `host_names` are the names in the MX records, which matter to the `[[site]]` sections of a `node`.
        The other relays have a `[[site]]` with this `name` and these `limits`. The hosts accept only
        `hidden_connections_max` connections from each relay, and refuse the relays in `blocks` for their addresses.
        The other arguments are those of `host`, and `name` can be used wherever that of a host can.
        """
        self._check_not_built()
        check_number(capacity_mps, f"capacity_mps of {name}", above=True)
        check_number(reply_delay_s, f"reply_delay_s of {name}", high=1e9)
        check_number(hidden_connections_max, f"hidden_connections_max of {name}")
        known = _parse_limits(limits, name)
        server = ModelledMx(
            Hop(HopKind.MX, name),
            capacity_mps=capacity_mps,
            reply_delay_s=reply_delay_s,
            deliver=lambda job: self._record_arrival(name, job),
            now=lambda: self.now,
            replies=tuple(replies),
            domains=tuple(domain.lower() for domain in _names(domains)),
            host_names=tuple(host.lower() for host in _names(host_names)) or (f"mx.{name}.test",),
            sessions_max=hidden_connections_max,
        )
        self._topology.add_mx(server)
        self._add("site", SiteSettings(name, server.host_names, known))
        self._check_when_built(lambda: self._set_blocks(name, _names(blocks)))

    def relay(
        self,
        name: str,
        exits: Sequence[str] = (),
        *,
        tags: Sequence[str] = (),
        workers: int = 1,
        zone: str = "default",
        transit: bool = True,
    ) -> None:
        """Declare a relay, and the smart hosts that it can reach.

        Several `workers` are processes named `NAME-1`, `NAME-2` and so on, and `name` then stands for all of them.
        `tags` and `zone` are those of `[node]`, and `transit` is that of `[mesh]`.
        """
        self._check_not_built()
        check_number(workers, f"workers of {name}", 1, WORKERS_MAX)
        node = NodeSettings(name, tags=tuple(tags), workers=workers, zone=zone)
        settings = Settings(node, mesh=replace(self._shared.mesh, transit=transit))
        self._topology.add_relay(settings, _names(exits))
        self._declared.append(settings)

    def node(self, path: str | Path) -> str:
        """Declare a relay with the settings of a `node.toml`, whose certificates need not exist, and return its name.

        A smart host that `host` has not described accepts all mail at once. A warning names the parts of the file
        that are not simulated.
        """
        self._check_not_built()
        try:
            settings = load_configuration(Path(path), files=False)[0]
        except ConfigurationError as error:
            raise MeshError(str(error)) from error
        settings = adapt_file(settings, self._endpoint, self._audit.record_direction)
        hosts = [host for host in settings.smart_host if not (host.elsewhere or host.sink)]
        for host in hosts:
            if host.name not in self._topology.hosts:
                self.host(host.name, cost=host.cost, tags=host.tags, size_bytes_max=host.size_bytes_max)
        self._topology.add_relay(settings, tuple(host.name for host in hosts))
        return settings.node.name

    def route(
        self,
        name: str,
        domains: Sequence[str] = ("*",),
        via: Sequence[str] = (),
        *,
        require_tags: Sequence[str] = (),
        forbid_tags: Sequence[str] = (),
        transit: bool = True,
        tls_min: Literal["none", "encrypted", "verified"] = "none",
        priority: Literal["high", "normal", "low"] | None = None,
        overflow_after_s: float = OVERFLOW_AFTER_S,
        relays: Sequence[str] = (),
    ) -> None:
        """Declare a class of destinations, whose exits are the hosts in `via` or else all hosts.

        With `mx` first in `via`, its mail goes directly to MX hosts (see `mx`), and the hosts after it are fallbacks.
        The first route that matches is used. Without any route, there is one class that leaves by every host.
        If `relays` are named, only they have the route. The other arguments are those of `[[route]]` in node.toml.
        """
        self._check_not_built()
        if name in [route.name for route in self._shared.route]:
            raise MeshError(f"there is a route {name!r} already: give the domains of both to one")
        check_number(overflow_after_s, f"overflow_after_s of {name}", high=604_800)
        route = RouteSettings(_names(via), name, tuple(domain.lower() for domain in _names(domains)), transit=transit)
        route = replace(route, tls_min=tls_min, priority=priority, overflow_after_s=overflow_after_s)
        if relays:
            self._only_at[name] = _names(relays)
            self._check_when_built(lambda: list(map(self._topology.check_relay, self._only_at[name])))
        self._add("route", replace(route, require_tags=tuple(require_tags), forbid_tags=tuple(forbid_tags)))

    def sink(
        self, use: str | Sink | type[Sink], /, *, rule: str = "", relays: Sequence[str] = (), **settings: Any
    ) -> None:
        """Add a `route` sink to all relays, or to those in `relays`. Sinks are asked in the order of these calls.

        `use` is a name as in `[[sink]]`, such as "transport", or a class. Each start of a relay creates a sink of it
        with `settings`. An object is shared by all relays instead, so that the test can look at it and change it.
        """
        self._check_not_built()
        section = SinkSettings(name_sink(use), rule=rule, with_=settings)
        name = sink_names([*(earlier for earlier, _ in self._sinks), section])[-1]
        try:
            section, _ = simulate_sink(use, replace(section, name=name), self._audit.record_direction)
        except SinkError as error:
            raise MeshError(f"the sink {name} cannot be simulated: {error}") from None
        self._sinks.append((section, _names(relays)))
        self._check_when_built(partial(self._check_sink, name, _names(relays)))

    def sender_limit(self, limits: Sequence[str], **keys: Any) -> None:
        """Add a `[[sender_limit]]` section to the relays, such as `sender_limit("5/hour", by="sender")`."""
        self._check_not_built()
        table = {"limits": _names(limits), **{key.removesuffix("_"): value for key, value in keys.items()}}
        try:
            self._add("sender_limit", parse_section(SenderLimitSettings, table))
        except SectionError as error:
            raise MeshError(f"sender_limit: {error}") from None

    def canary(self, *, interval_s: float = 300.0, timeout_s: float = 300.0, mx: Sequence[str] = ()) -> None:
        """Add a `[canary]` section to the relays. Hosts deliver each canary to one of the relays `mx`, or of all."""
        self._check_not_built()
        keys = {"to": "canary@check.test", "from": "canary@mesh.test", "interval_s": interval_s, "timeout_s": timeout_s}
        try:
            self._shared = replace(self._shared, canary=parse_section(CanarySettings, keys))
        except SectionError as error:
            raise MeshError(f"canary: {error}") from None
        self._canary_mx = _names(mx)
        self._check_when_built(lambda: list(map(self._topology.check_relay, self._canary_mx)))

    def feedback(self, **keys: Any) -> None:
        """Add a `[feedback]` section with these keys to the relays, so that they take the reports of `bounce_later`."""
        self._check_not_built()
        try:
            self._shared = replace(self._shared, feedback=parse_section(FeedbackSettings, keys))
        except SectionError as error:
            raise MeshError(f"feedback: {error}") from None

    def way(
        self,
        here: str,
        there: str,
        *,
        capacity_mps: float = float("inf"),
        latency_s: float = 0.002,
        loss: float = 0.0,
        lost_replies: float = 0.0,
    ) -> None:
        """Describe the link from a relay to a next hop.

        `latency_s` is for one direction. `loss` and `lost_replies` are the shares of connections that break before and
        after the final dot.
        """
        ends = f"of the link from {here} to {there}"
        check_number(capacity_mps, f"capacity_mps {ends}", above=True)
        check_number(latency_s, f"latency_s {ends}", high=60)
        check_number(loss, f"loss {ends}", high=1)
        check_number(lost_replies, f"lost_replies {ends}", high=1)
        self._check_when_built(lambda: self._topology.check_link(here, there))
        link = self._topology.link(here, there)
        link.capacity_mps = capacity_mps
        link.latency_s = latency_s
        link.loss = loss
        link.lost_replies = lost_replies
        self._bound = None

    def apart(self, here: str, there: str) -> None:
        """Declare that a relay can never send mail to another one. The two still learn of each other by gossip."""
        self._check_not_built()
        self._check_when_built(lambda: self._topology.check_link(here, there))
        self._topology.link(here, there).missing = True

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
            (relay, *_names(fallback)), rate_mps, sender, to, since, until, size_bytes, even, domains, user, stranger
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
        relays = (relay, *_names(fallback))
        to = [recipients] if isinstance(recipients, str) else list(recipients)
        if not to or (at is not None and not self.now <= at + ROUNDING_S):
            raise MeshError("a message needs a recipient, and a time that has not passed")
        loads = [ClientLoad(relays, 1.0, "", address, 0.0, math.inf, size_bytes, False) for address in to]
        for load in loads:
            self._check_when_built(partial(self._check_load, load))

        def act() -> None:
            self.ledger.offered += 1
            name = f"{relay}-{self.ledger.offered}"
            message = build_message(name, sender or f"{name}@client.test", to, build_data(size_bytes), user)
            workers = [self._list_workers(each) for each in relays]
            self._runner.spawn(submit(message, workers, self.ledger, self._audit, self.now))

        self._schedule(at, act)

    # -- failures ------------------------------------------------------------------------------------------------------

    def kill(self, name: str, *, at: float | None = None) -> None:
        """Kill the process of a relay or host, as `kill -9` does. Its connections are reset, and new ones refused."""
        self._at_each(name, at, lambda each: self._faults.kill(each), f"kill {name}", fails=True)

    def restart(self, name: str, *, at: float | None = None) -> None:
        """Start a relay or host again. A relay finds its queue as it was."""
        self._at_each(name, at, lambda each: self._faults.restart(each), f"restart {name}")

    def destroy(self, relay: str, *, at: float | None = None) -> None:
        """Destroy the machine of a relay with its disk. Mail that has no second copy is lost (see `destroyed`).

        `restart` starts a new machine of that name with an empty queue.
        """
        self._topology.check_relay(relay)
        self._at_each(relay, at, lambda each: self._faults.destroy(each), f"destroy {relay}", fails=True)

    def stop(self, relay: str, *, at: float | None = None) -> None:
        """Stop a relay in an orderly way, as SIGTERM does. `restart` starts it again."""
        self._topology.check_relay(relay)
        self._at_each(relay, at, lambda each: self._faults.stop(each), f"stop {relay}", fails=True)

    def freeze(self, relay: str, for_s: float, *, at: float | None = None) -> None:
        """Suspend the process of a relay for `for_s` seconds, as if its virtual machine were paused."""
        self._topology.check_relay(relay)
        check_number(for_s, "for_s", high=1e9, above=True)
        text = f"freeze {relay} for {for_s:g} s"
        self._at_each(relay, at, lambda each: self._faults.freeze(each, for_s), text, fails=True)

    def silence(self, name: str, *, at: float | None = None) -> None:
        """Switch off a relay or host, so that packets to it are dropped and nothing answers."""
        self._at_each(name, at, lambda each: self._faults.silence(each), f"silence {name}", fails=True)

    def degrade(
        self, name: str, *, to: str = "", speed: float = 0.2, error_rate: float = 0.5, at: float | None = None
    ) -> None:
        """Make a host or a link slow and unreliable. `speed=1, error_rate=0` ends that.

        `speed` is a factor on the capacity. A host fails with 451 replies. With `to`, the link from the relay `name` to
        that next hop is degraded, and it fails by breaking connections before the final dot.
        """
        if (self._topology.check_name(name) in self._topology.hosts) == bool(to):
            raise MeshError(f"{name}: degrade a host, or the link from a relay to a next hop")
        if to:
            self._topology.check_link(name, to)
        if speed == 0:
            raise MeshError(f"what has no speed is silent: use {'block' if to else 'silence'}")
        check_number(speed, "speed", high=100)
        check_number(error_rate, "error_rate", high=1)
        if speed < 1 and not error_rate:
            self._check_when_built(partial(check_slowdown, self._topology, name, to))
        text = f"degrade {name}{f' -> {to}' if to else ''} to {speed:.0%}, {error_rate:.0%} errors"
        self._at(at, lambda: self._faults.degrade(name, to, speed, error_rate), text, fails=speed < 1 or error_rate > 0)

    def hang(
        self,
        name: str,
        at: HangStage = "rcpt",
        *,
        share: float = 1.0,
        sender: str = "*",
        recipient: str = "*",
        relays: Sequence[str] = (),
        delay_s: float = math.inf,
        keeps: bool = True,
        since: float | None = None,
        until: float = math.inf,
    ) -> None:
        """Make a host, or a relay towards its peers, fall silent at the stage `at` of a `share` of its sessions.

        The hang begins at the time `since` or now, and ends at `until` or with `recover`. A session is answered after
        `delay_s` if that is given, and otherwise when the hang ends. `sender` and `recipient` are patterns with `*`
        that select the mail, and `relays` select the clients. With `keeps=False`, a server that hangs at "dot" has the
        message only once it answers. It is an error if no session ever meets the hang.
        """
        topology = self._topology
        for relay in _names(relays):
            topology.check_link(relay, name)
        hang = Hang(at=at, share=share, sender=sender, recipient=recipient, delay_s=delay_s, keeps=keeps, until=until)
        hang.clients = {topology.relays[each].node_id for relay in _names(relays) for each in topology.expand(relay)}
        check_hang(topology, name, hang, self.now if since is None else since)
        text = f"{name} hangs {hang}" + (f" for {', '.join(_names(relays))}" if relays else "")
        planned = f"a session in which {text}"
        hang.on_met = partial(self._note_happened, planned)
        self._at_each(name, since, lambda each: self._faults.hang(each, hang), text, fails=True)
        self.failures_to_come.append(planned)
        if until < math.inf:
            self._at_each(name, until, lambda each: self._faults.end_hang(each, hang), f"{name} answers at {at} again")

    def hang_disk(self, relay: str, *, at: float | None = None) -> None:
        """Make all work on the disk of a relay wait, without an error, until `recover`."""
        self._topology.check_relay(relay)
        self._at_each(relay, at, lambda each: self._faults.hang_disk(each), f"the disk of {relay} hangs", fails=True)

    def recover(self, name: str, *, at: float | None = None) -> None:
        """End all hangs of a host or relay, including that of its disk."""
        self._at_each(name, at, lambda each: self._faults.recover(each), f"{name} recovers")

    def delay_replies(self, host: str, delay_s: float, *, at: float | None = None) -> None:
        """Change the `reply_delay_s` of a host, which is its mean time from the final dot to the reply."""
        if host not in self._topology.hosts:
            raise MeshError(f"{host!r} is no host: slow a relay down with `hang` and its delay_s")
        check_number(delay_s, "delay_s", high=1e9)
        change = partial(setattr, self._topology.hosts[host], "reply_delay_s", delay_s)
        self._at(at, change, f"{host} replies after {delay_s:g} s", fails=delay_s > 0)

    def answer(self, host: str, *replies: HostReply, at: float | None = None) -> None:
        """Set the rules by which a smart host refuses mail, replacing its earlier ones.

        With none, it accepts all mail.
        """
        if host not in self._topology.hosts:
            raise MeshError(f"{host!r} is no host: only hosts have replies")
        text = f"{host} answers {', '.join(f'{item.reply} at {item.at}' for item in replies) or 'all mail with 250'}"
        self._at(at, lambda: self._faults.answer(host, replies), text, fails=bool(replies))

    def swallow(self, host: str, *, share: float = 1.0, at: float | None = None) -> None:
        """Make a smart host answer 250 to a share of its mail, and never deliver it. `share=0` ends that."""
        self._check_onward(host, share)
        text = f"{host} swallows {share:.0%} of its mail"
        self._at(at, lambda: self._onward.swallows.update({host: share}), text, fails=share > 0)

    def deliver_late(self, host: str, delay_s: float, *, share: float = 1.0, at: float | None = None) -> None:
        """Make a smart host deliver a share of its mail `delay_s` after its 250. A delay of 0 ends that."""
        self._check_onward(host, share)
        check_number(delay_s, "delay_s", high=1e9)
        text = f"{host} delivers {share:.0%} of its mail {delay_s:g} s late"
        self._at(at, lambda: self._onward.delays.update({host: (share, delay_s)}), text, fails=share * delay_s > 0)

    def bounce_later(
        self,
        host: str,
        reply: str,
        *,
        recipient: str = "*",
        share: float = 1.0,
        delay_s: float = 5.0,
        at: float | None = None,
    ) -> None:
        """Make a share of the mail for some recipients fail after a smart host's 250. `share=0` ends that.

        `delay_s` later, the host reports `reply` to the webhook of any relay. `*` stands for any characters.
        """
        self._check_onward(host, share)
        check_number(delay_s, "delay_s", high=1e9)
        rule = LateBounce(reply, recipient, share, delay_s)
        text = f"{host} bounces {share:.0%} of its mail to {recipient} later: {reply}"
        self._at(at, lambda: self._late.set_rule(host, rule), text, fails=share > 0)

    def _check_onward(self, host: str, share: float) -> None:
        if host not in self._topology.hosts:
            raise MeshError(f"{host!r} is no host: only hosts swallow or delay mail")
        check_number(share, "share", high=1)

    def blocklist(self, mx: str, relays: Sequence[str] = (), *, at: float | None = None) -> None:
        """Let the MX hosts `mx` refuse these relays because of their addresses, and accept all others."""
        if mx not in self._topology.mx:
            raise MeshError(f"there are no MX hosts {mx!r}; there are: {', '.join(self._topology.mx) or 'none'}")
        names = tuple(map(self._topology.check_relay, _names(relays)))
        text = f"{mx} blocks {', '.join(names) or 'no relay'}"
        self._at(at, lambda: self._set_blocks(mx, names), text, fails=bool(names))

    def _set_blocks(self, mx: str, relays: Sequence[str]) -> None:
        topology = self._topology
        topology.mx[mx].blocked = {
            topology.relays[each].node_id for name in relays for each in topology.expand(topology.check_relay(name))
        }

    def answer_events(self, status: int, *, at: float | None = None) -> None:
        """Let the endpoint for delivery events answer with this HTTP status from now on. With 200 it accepts them."""
        text = f"the endpoint answers {status}"
        self._at(at, lambda: setattr(self._endpoint, "status", status), text, fails=status != 200)

    def partition(self, one: Iterable[str], other: Iterable[str], *, at: float | None = None) -> None:
        """Cut two groups of relays and hosts off from each other, for gossip and for mail."""
        west = self._topology.check_group(one)
        east = self._topology.check_group(other)
        if both := sorted(set(west) & set(east)):
            raise MeshError(f"{', '.join(both)} cannot be on both sides of a partition")
        text = f"partition {' '.join(west)} | {' '.join(east)}"
        self._at(at, lambda: self._faults.partition(west, east), text, fails=True)

    def heal(self, *, at: float | None = None) -> None:
        """Restore the network, undoing all calls of `partition` and `block`."""
        self._at(at, lambda: self._faults.heal(), "heal")

    def block(self, here: str, there: str, *, at: float | None = None) -> None:
        """Drop all packets of mail from a relay to one next hop."""
        self._topology.check_link(here, there)
        self._at(at, lambda: self._faults.block(here, there), f"block {here} -> {there}", fails=True)

    def unblock(self, here: str, there: str, *, at: float | None = None) -> None:
        """Let mail pass again from the relay `here` to the next hop `there`, after `block`."""
        self._topology.check_link(here, there)
        self._at(at, lambda: self._faults.unblock(here, there), f"unblock {here} -> {there}")

    # -- what an operator orders ---------------------------------------------------------------------------------------

    def drain(self, name: str, *, at: float | None = None) -> None:
        """Drain a relay, which then takes no mail and hands its queue to others, or drain a host on all relays.

        The order holds until `undrain`, over kills and restarts.
        """
        self._at_each(name, at, partial(self._drain, True), f"drain {name}")

    def undrain(self, name: str, *, at: float | None = None) -> None:
        """Return a drained relay or host to service."""
        self._at_each(name, at, partial(self._drain, False), f"undrain {name}")

    def pin(self, relay: str, class_id: str, hop: str, *, for_s: float = 3600.0, at: float | None = None) -> None:
        """Send all mail of a class (the name of a route, or `default`) from one relay to one host or relay."""
        self._topology.check_link(relay, hop)
        check_number(for_s, "for_s", above=True)
        here = self._topology.expand(relay)[0]
        there = self._topology.expand(hop)[0]
        self._check_when_built(lambda: self._check_pin(here, class_id, there))
        to = Hop.parse(self._topology.hop_id(there))
        text = f"pin {class_id} to {hop} at {relay}"
        self._order(relay, at, lambda node: node.overrides.pin(class_id, to, for_s, OPERATOR), text)

    def hold(self, relay: str, *, at: float | None = None) -> None:
        """Hold the mail that waits at a relay, as `smtpmesh queue hold --all` does."""
        self._order(relay, at, partial(_order_all, OrderAction.HOLD), f"hold the mail at {relay}")

    def release(self, relay: str, *, at: float | None = None) -> None:
        """Release the held mail of a relay, as `smtpmesh queue release --all` does."""
        self._audit.rules.limits_apply = False
        self._order(relay, at, partial(_order_all, OrderAction.RELEASE), f"release the mail at {relay}")

    def stop_sender(self, relay: str, sender: str, *, at: float | None = None) -> None:
        """Run `smtpmesh sender stop SENDER` at a relay, which tells the others."""
        self._order(relay, at, lambda node: node.senders.stop_sender(sender, OPERATOR, ""), f"stop sender {sender}")

    def resume_sender(self, relay: str, sender: str, *, at: float | None = None) -> None:
        """Run `smtpmesh sender resume SENDER` at a relay, which tells the others."""
        self._order(relay, at, lambda node: node.senders.resume_sender(sender, OPERATOR, ""), f"resume sender {sender}")

    def _check_pin(self, relay: str, class_id: str, hop: str) -> None:
        """Raise MeshError unless `relay` can send mail of a class to `hop`, and the mail can reach an exit then."""
        table = self._table_of(relay)
        wanted = table.find_class(class_id)
        if wanted is None:
            raise MeshError(
                f"there is no class {class_id!r}; {relay} has {', '.join(rule.name for rule in table.rules)}"
            )
        if not self._topology.allows(wanted, hop):
            raise MeshError(f"mail of {class_id} does not leave by {hop}")
        if self._topology.link(relay, hop).missing:
            raise MeshError(f"{relay} cannot send mail to {hop}: they are apart")

        def is_usable(here: str, there: str) -> bool:
            return there != relay and not self._topology.link(here, there).missing

        if not self._topology.find_exits(hop, wanted, is_usable):
            raise MeshError(f"mail of {class_id} that is pinned to {hop} can reach no exit from there")

    # -- running -------------------------------------------------------------------------------------------------------

    def run(self, duration_s: float) -> Mesh:
        """Run the simulation for `duration_s` virtual seconds, and return the mesh.

        An exception in a rate function, a routing strategy or a relay ends the run and is raised here.
        """
        if not math.isfinite(duration_s) or duration_s < 0:
            raise MeshError(f"a mesh cannot run for {duration_s:g} s")
        if not self._built:
            self._configure_relays()
            self._topology.check()
            for check in self._checks:
                check()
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

    def play_faults(
        self,
        count: int = 8,
        duration_s: float = 30.0,
        *,
        kinds: Iterable[str] = (),
        only: Collection[int] | None = None,
    ) -> Mesh:
        """Run under `count` random faults that the seed chooses, and check the delivery guarantees.

        The faults begin within `duration_s` and overlap. When the last one has ended, the loads stop and the mesh runs
        until its queues are empty. `kinds` names the kinds of faults to use; by default the seed chooses a few. `only`
        plays just the faults with these numbers. Raises InvariantError, with the seed and the schedule in its notes.
        """
        check_number(count, "the number of faults", 1, 10_000)
        check_number(duration_s, "duration_s", high=1e9, above=True)
        self.run(0)
        rng = random.Random(f"faults {self._seed} {self.now:.3f}")
        span = (self.now, self.now + duration_s)
        machines = {relay.machine: self._topology.expand(relay.machine) for relay in self.relays.values()}
        faults = draw_faults(rng, count, span, machines, list(self._topology.hosts), parse_kinds(kinds))
        self.played = [fault for fault in faults if only is None or fault.number in only]
        self._reroutes.enabled = False
        self._audit.is_watching = True
        player = FaultPlayer(self._topology, self.relays, self._faults, self._audit, self._history, self._note_event)
        try:
            self._runner.run(player.play(self.played, until=span[1]))
            for task in self._clients:
                task.cancel()
            self._runner.run(player.settle(self._endpoint))
        except Exception as error:
            error.add_note(f"seed {self._seed}, with these faults:\n{describe_schedule(self.played)}")
            raise
        if not self.ledger.offered:
            raise MeshError("no mail was submitted, so the faults prove nothing: declare a load")
        return self

    def close(self) -> None:
        """End all tasks and remove the disks. The results can still be read."""
        if self._runner.closed:
            return
        for relay in self.relays.values():
            relay.close()
        if self._built:
            self._clock.close()
        self._runner.close()

    def __enter__(self) -> Mesh:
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

    # -- results -------------------------------------------------------------------------------------------------------

    @property
    def accepted(self) -> int:
        """The number of messages that a relay has answered with 250."""
        return len(self.ledger.accepted)

    @property
    def delivered(self) -> int:
        """The number of different messages that have reached a smart host."""
        return len(self.ledger.deliveries)

    @property
    def bounced(self) -> int:
        """The number of messages whose sender has received a bounce."""
        return len(self.ledger.bounced)

    @property
    def doubled(self) -> int:
        """The number of times that a message has reached a smart host again."""
        return sum(self.ledger.deliveries.values()) - len(self.ledger.deliveries)

    @property
    def doubled_inside(self) -> int:
        """The number of duplicate deliveries that were not caused by a lost reply of a smart host.

        This is 0 unless a relay died or was cut off just as it sent a message on.
        """
        return self.ledger.doubled_inside

    @property
    def queued(self) -> int:
        """The number of deliveries in the queues of all relays, including dead ones."""
        return sum(relay.backlog() for relay in self.relays.values())

    @property
    def held(self) -> int:
        """The number of recipients whose mail is held, by an operator, a sender's stop or a sender's limit."""
        return sum(item.state == DeliveryState.HELD for relay in self.relays.values() for item in relay.read_queue())

    @property
    def delivery_events(self) -> list[dict[str, Any]]:
        """The delivery events that the endpoint has accepted, each as the JSON object that it has received."""
        return self._endpoint.events

    @property
    def excused(self) -> Tally:
        """How many recipients the faults have excused from each check. `str()` of it is a table."""
        return self._audit.tally()

    @property
    def lost(self) -> int:
        """The number of accepted messages that are neither delivered, bounced, in a queue nor in a second copy.

        Anything beyond `destroyed` is a bug in smtpmesh.
        """
        return len(self._find_lost())

    @property
    def swallowed(self) -> int:
        """The number of messages that a smart host has accepted and will never deliver. `delivered` includes them."""
        return self.ledger.swallowed

    @property
    def late(self) -> int:
        """The number of messages that a smart host has accepted and delivers late. `delivered` includes them."""
        return self.ledger.late

    @property
    def bounced_later(self) -> int:
        """The number of messages that have failed after a smart host accepted them. `delivered` includes them."""
        return len(self.ledger.bounced_later)

    @property
    def in_copies(self) -> int:
        """The number of accepted messages that exist only as a second copy, which no relay has taken over yet."""
        return len(self._find_missing() - self._find_lost())

    @property
    def destroyed(self) -> int:
        """The number of lost messages that were on a disk which the test destroyed. They are included in `lost`."""
        return len(self._find_lost() & self.ledger.destroyed)

    def _find_lost(self) -> set[str]:
        """Return the names of the accepted messages that have not ended, and are in no queue and no second copy."""
        return self._find_missing() - {parcel.name for relay in self.relays.values() for parcel in relay.read_copies()}

    def _find_missing(self) -> set[str]:
        """Return the names of the accepted messages that have not ended, and are in no queue."""
        waiting = {item.parcel.name for relay in self.relays.values() for item in relay.read_queue()}
        ledger = self.ledger
        return ledger.accepted.keys() - ledger.deliveries.keys() - ledger.bounced.keys() - ledger.removed - waiting

    def queue(self, relay: str = "") -> list[tuple[float, int]]:
        """Return the queue length of one relay, or of all, as a pair of time and deliveries for each sample."""
        if not relay:
            return [(sample.at, sample.queued) for sample in self.samples]
        workers = self._topology.expand(self._topology.check_relay(relay))
        return [(sample.at, sum(sample.queues[name] for name in workers)) for sample in self.samples]

    def delay_s(self, percent: float = 50, since: float = 0.0, until: float | None = None) -> float:
        """Return the time within which `percent` of the mail submitted in [since, until) reached a smart host.

        The delay of `deliver_late` is added. A message that has not arrived or was swallowed counts with its age.
        Bounced messages are left out.
        """
        check_number(percent, "percent", high=100)
        since, end = self._check_span(since, until)
        delays = sorted(self.ledger.delays(since, end, self.now))
        if not delays:
            raise MeshError(f"no mail was accepted between {since:g} s and {end:g} s")
        return delays[min(len(delays) - 1, int(percent / 100 * len(delays)))]

    def graph(self, relay: str, class_id: str = "") -> MeshGraph:
        """Return the routing graph that a relay has now, as a read-only `networkx.DiGraph`. Raises MeshError.

        Nodes are the names of the relays and hosts. Edges are the links that the relay believes can carry mail: of the
        class `class_id`, or of any class if that is empty. `docs/routing.md` lists the attributes.
        """
        running = self.relays.get(self._topology.expand(self._topology.check_relay(relay))[0])
        if running is None or not running.alive:
            raise MeshError(f"{relay} has no graph, because it is not running; run the mesh, or ask another relay")
        known = running.engine.class_ids
        if class_id and class_id not in known:
            raise MeshError(f"there is no class {class_id!r}; {relay} has {', '.join(known)}")
        names = {self._topology.hop_id(name): name for name in (*self._topology.relays, *self._topology.hosts)}
        return copy_read_only(running.engine.graph(class_id, running.now()), lambda hop: names.get(hop, hop))

    def health(self, relay: str = "", *, notes: bool = False) -> Sequence[Finding]:
        """Return what `smtpmesh health` finds at one relay, or at all, with the worst first. It takes a moment.

        Each finding has a `cause`, a `subject`, a `text`, the `nodes` that report it, and a `level`: 1 for a warning, 2
        if it is critical. With `notes`, those of level 0 are included.
        """
        self.run(0)
        asked = self._list_workers(self._topology.check_relay(relay)) if relay else self.relays.values()
        return [finding for finding in self._runner.run(check_health(asked)) if notes or finding.level]

    def connections(self, mx: str) -> int:
        """Return how many connections all relays have opened to the MX hosts `mx` so far."""
        if mx not in self._topology.mx:
            raise MeshError(f"there are no MX hosts {mx!r}; there are: {', '.join(self._topology.mx) or 'none'}")
        return self._topology.mx[mx].opened

    def taken(self, here: str, there: str) -> int:
        """Return the number of messages that a next hop has accepted from a relay so far."""
        self._topology.check_link(here, there)
        return self._topology.link(here, there).taken

    def throttled(self, host: str) -> int:
        """Return how many messages a host has deferred because of its limits on rates, quotas and connections."""
        if host not in self._topology.hosts:
            raise MeshError(f"{host!r} is no host: only hosts have limits")
        return self._topology.hosts[host].throttled

    def inflight(self, here: str, there: str) -> int:
        """Return the number of transactions that a relay has under way with a next hop."""
        self._topology.check_link(here, there)
        hops = [self._topology.hop_id(name) for name in self._topology.expand(there)]
        return sum(relay.inflight(hop) for relay in self._list_workers(here) for hop in hops) if self.relays else 0

    @property
    def reroute_s(self) -> float:
        """The longest time for which any relay went on using a next hop that had failed.

        A next hop that is still in use counts until now. Raises MeshError if no relay has had to leave a next hop. A
        slow one is not left, but gets less mail; see `shares`.
        """
        times_s = [item.after_s for item in self.rerouted] + [self.now - at for at in self._leaving.values()]
        if not times_s:
            raise MeshError(
                "there is no reroute_s: nothing that a relay used has failed yet, or it was back before it was left"
            )
        return max(times_s)

    def throughput_mps(self, since: float = 0.0, until: float | None = None) -> float:
        """Return the messages a second that reached the smart hosts in [since, until)."""
        since, end = self._check_span(since, until)
        return self.ledger.count(since, end) / (end - since)

    def rates(self, since: float, until: float) -> dict[str, float]:
        """Return the messages a second that reached each smart host in [since, until)."""
        since, until = self._check_span(since, until)
        return {
            host: (self.ledger.count_of(host, since) - self.ledger.count_of(host, until)) / (until - since)
            for host in sorted(self._topology.hosts)
        }

    def _check_span(self, since: float, until: float | None) -> tuple[float, float]:
        """Return a period, in which None ends now. Raises MeshError unless the mesh has run through all of it."""
        end = self.now if until is None else until
        if not 0 <= since < end <= self.now + ROUNDING_S:
            raise MeshError(f"nothing is known of {since:g} s to {end:g} s: the mesh ran for {self.now:g} s")
        return since, end

    def shares(self, since: float = 0.0) -> dict[str, float]:
        """Return each smart host's share of the deliveries since a time."""
        counts = Counter({host: self.ledger.count_of(host, since) for host in self._topology.hosts})
        total = counts.total()
        return {host: count / total if total else 0.0 for host, count in sorted(counts.items())}

    def bound_mps(self) -> float:
        """Return the most messages a second that the mesh could carry now.

        This is the maximum flow over all working links, from the relays that clients use to the exits of their mail,
        within the policies of the routes.
        """
        draining = {name for name, relay in self.relays.items() if relay.draining}
        avoided = {
            name: {*relay.node.overrides.orders.hosts, *draining} for name, relay in self.relays.items() if relay.alive
        }
        if self._bound is None or self._bound.avoided != avoided:
            sources = {wanted: names & avoided.keys() - draining for wanted, names in self._sources.items()}
            self._bound = _CachedBound(avoided, self._topology.compute_bound_mps(sources, avoided))
        return self._bound.mps

    # -- building ------------------------------------------------------------------------------------------------------

    def _check_not_built(self) -> None:
        if self._built:
            raise MeshError("the mesh runs already: declare relays, hosts, routes and what is apart before `run`")

    def _check_when_built(self, check: Callable[[], object]) -> None:
        """Run a check now if the mesh runs already, and otherwise when it is built."""
        if self._built:
            check()
        else:
            self._checks.append(check)

    def _check_sink(self, name: str, relays: Sequence[str]) -> None:
        declared = [settings.node.name for settings in self._declared]
        if not declared or not set(relays) <= set(declared):
            raise MeshError(f"the sink {name} needs relays of `relay`; there are: {', '.join(declared) or 'none'}")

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

    def _table_of(self, relay: str) -> RouteTable:
        return build_table(self._topology.relays[self._topology.expand(relay)[0]].settings)

    def _list_workers(self, relay: str) -> list[SimulatedRelay]:
        return [self.relays[name] for name in self._topology.expand(relay)]

    def _add(self, key: str, section: object) -> None:
        """Append a section to the list `key` in the settings that the declared relays share."""
        self._shared = replace(self._shared, **{key: (*getattr(self._shared, key), section)})

    def _configure_relays(self) -> None:
        """Complete the settings of the relays that have no configuration file, now that all is declared."""
        topology = self._topology
        hosts = topology.sections
        routes = self._complete_routes()
        self._add_other_mx(routes)
        for own in self._declared:
            name = own.node.name
            exits = topology.relays[topology.expand(name)[0]].exits
            known = tuple(replace(host, elsewhere=host.name not in exits) for host in hosts.values())
            here = tuple(route for route in routes if name in self._only_at.get(route.name, (name,)))
            settings = add_event_route(
                replace(self._shared, node=own.node, mesh=own.mesh, route=here, smart_host=known)
            )
            sinks = [section for section, relays in self._sinks if name in relays or not relays]
            topology.configure(adapt(settings, self._endpoint, sinks))

    def _complete_routes(self) -> tuple[RouteSettings, ...]:
        """Return the declared routes or a default one, with all hosts in each empty `via`. Raises MeshError."""
        hosts = self._topology.sections
        declared = self._shared.route or [RouteSettings(())]
        routes = tuple(replace(route, via=route.via or tuple(hosts)) for route in declared)
        for route in routes:
            host_names = route.via[1:] if route.via[:1] == (MX_VIA,) else route.via
            if unknown := [name for name in host_names if name not in hosts]:
                raise MeshError(f"the route {route.name} leaves by {', '.join(unknown)}, which are no hosts")
        for problem in tier_checks.find_problems(replace(self._shared, route=routes, smart_host=tuple(hosts.values()))):
            raise MeshError(problem.text)
        return routes

    def _add_other_mx(self, routes: Sequence[RouteSettings]) -> None:
        """Declare MX hosts for all remaining domains, if one of `routes` or a route in a file delivers directly."""
        topology = self._topology
        in_files = (route for relay in topology.relays.values() for route in relay.settings.route)
        is_direct = any(MX_VIA in route.via for route in (*routes, *in_files))
        if is_direct and not any("*" in mx.domains for mx in topology.mx.values()):
            self.mx(OTHER_MX)
            topology.mx[OTHER_MX].host_names = ()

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
            self.ledger.delivered(name, host, self.now, delay_s)
            if provider_id := self._late.bounce(host, [recipient.address for recipient in job.envelope.recipients]):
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
            load, relays, self.ledger, self._audit, rng, now=lambda: self.now, spawn=self._runner.spawn
        )
        self._clients.append(self._runner.spawn(clients.run()))

    def _drain(self, draining: bool, name: str) -> None:
        """Begin or end the drain of the relay `name`, or of the host `name` at all relays that have it."""
        if name in self.relays:
            self._faults.drain(name, draining)
        order = Overrides.drain_host if draining else Overrides.undrain_host
        for relay in self.relays.values():
            if name in relay.exits:
                relay.order(lambda node: order(node.overrides, name, OPERATOR))

    def _order(self, relay: str, at: float | None, work: Callable[[Node], Awaitable[object]], text: str) -> None:
        """Have each worker of a relay carry out an operator's order at the time `at`."""
        self._at_each(self._topology.check_relay(relay), at, lambda each: self.relays[each].order(work), text)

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


def _names(names: Sequence[str]) -> tuple[str, ...]:
    """Return `names` as a tuple. A single string counts as one name."""
    return (names,) if isinstance(names, str) else tuple(names)


def _parse_limits(texts: Sequence[str], name: str) -> tuple[Limit, ...]:
    try:
        return tuple(map(parse_limit, _names(texts)))
    except ValueError as error:
        raise MeshError(f"limits of {name}: {error}") from None


async def _order_all(action: OrderAction, node: Node) -> None:
    await node.queue_commands.carry_out_fully(QueueOrder(action, Selection(), OPERATOR, all=True))
