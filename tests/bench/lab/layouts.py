"""Draws clusters like those that operators run, and computes the most mail that such a cluster can deliver.

A layout has 2 to 12 relays at up to three sites, and 2 to 6 unequal smart hosts. Some relays have no exit, and some
hosts are the exit of several relays. The optimum comes from the true capacities, by the linear program of `meshes.py`.
No code of the router takes part in it.
"""

import itertools
import math
import random
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Literal

import networkx as nx

from smtp_edge.simulation import Mesh
from smtp_edge.simulation.traffic import BYTES_PER_MBIT
from tests.bench.lab.lines.plans import draw_between
from tests.bench.lab.meshes import Flows, Plan, Way, domain_of

RELAY_COUNTS, SITE_COUNTS = (2, 3, 3, 4, 4, 5, 6, 6, 8, 9, 12), (1, 2, 2, 3, 3)
HOSTS_MAX = 6
SAME_SITE_S, OTHER_SITE_S, TO_HOST_S = 0.001, (0.005, 0.015, 0.04, 0.075), (0.002, 0.01, 0.02, 0.04)
"""One-way latencies."""
GATEWAYS_SHARE = 0.3
"""The share of layouts in which only two relays of each site have links to other sites."""
CAPACITY_MPS_MIN, CAPACITY_MPS_MAX = 6, 18
"""The bounds on what all hosts take together, at scale 1. More mail takes longer to simulate."""
DRAWS_MAX = 10_000
FAST_MPS = 100
"""The capacity of a host that is held back by a limit, and not by its speed."""
REPLY_SPREAD = 0.25
"""Less than the simulator's default, so that chance moves the result of a phase by only a few percent."""
HOST_WINDOW, PEER_WINDOW = 50, 100
"""The defaults of `smart_host.connections_max` and `router.window_max`."""
TRANSACTION_LATENCIES, FIRST_DOT_LATENCIES = 4, 11
"""In the simulator, a transaction takes two round trips, and the first final dot of a session arrives after 5.5."""
PRECISION_S = 0.01
COSTS, SHARES = (1, 1, 2, 5, 10), (0, 0, 0, 0.05, 0.15)
"""No cost is 0, so that costs can be divided by each other. The shares of `HOSTS_MAX` hosts add up to less than 1."""
LINES_RELAYS_MAX = 8
BANDWIDTH_MBPS_MIN = 1
BANDWIDTH_MBPS_MAX = 20
MEAN_SIZES_BYTES = (50_000, 150_000, 400_000)
"""With the first, the hosts are mostly the bottleneck, and with the last the lines."""

Supply = Mapping[tuple[str, str], float]
"""An amount of mail for each pair of relay and route."""


@dataclass(frozen=True, slots=True)
class Host:
    """A smart host. A limit of None means that the host has no such limit."""

    latencies_s: Mapping[str, float]
    """The one-way latency from each relay that can use the host."""
    capacity_mps: float
    reply_s: float
    limit_mps: int | None = None
    connections_max: int | None = None
    cost: int = 0
    share: float = 0.0
    uploads_s: Mapping[str, float] = field(default_factory=dict)
    """The least time that a message of the mean size needs on the uplink of each relay."""

    @property
    def window(self) -> int:
        """The number of transactions that one relay may have open."""
        return self.connections_max or HOST_WINDOW

    @property
    def most_mps(self) -> float:
        """The most messages a second that the host can get from all its relays."""
        return min(self.capacity_mps, self.limit_mps or math.inf, sum(map(self.compute_link_mps, self.latencies_s)))

    def compute_link_mps(self, relay: str) -> float:
        """Return the messages a second that the window of one relay carries while the host has no queue."""
        network_s = TRANSACTION_LATENCIES * self.latencies_s[relay] + self.uploads_s.get(relay, 0.0)
        return self.window / (network_s + 1 / self.capacity_mps + self.reply_s)


@dataclass(frozen=True, slots=True)
class Damage:
    """The capacity that a fault takes away."""

    cut: Collection[Way] = ()
    """The links that carry nothing."""
    hosts_mps: Mapping[str, float] = field(default_factory=dict)
    """The remaining capacity of slow hosts."""


INTACT = Damage()


@dataclass(frozen=True, slots=True)
class Layout:
    """A cluster, as numbers."""

    sites: Mapping[str, int]
    """The site of each relay."""
    links_s: Mapping[Way, float]
    """The one-way latency of each link between relays."""
    hosts: Mapping[str, Host]
    routes: Mapping[str, list[str]]
    """The hosts of each route."""
    firewall: Literal["drops", "refuses"] | None = None
    """How a firewall closes the missing links. All relays then have all hosts, and must find out what they reach."""
    links_mbps: Mapping[Way, float] = field(default_factory=dict)
    """The bandwidth of each link between relays that has one."""
    uplinks_mbps: Mapping[str, float] = field(default_factory=dict)
    """The bandwidth from a relay to all its hosts together."""
    size_bytes: int = 0
    """The mean size of a message, by which bandwidths count as messages a second."""
    buffer_s: float = 0.0
    """The buffer of each line that has a bandwidth."""

    def __str__(self) -> str:
        text = f"{len(self.sites):2} relays, {len(set(self.sites.values()))} sites, {len(self.hosts)} hosts"
        return f"{text}, a firewall {self.firewall}" if self.firewall else text

    def list_exits(self, relay: str) -> list[str]:
        """Return the hosts that a relay can use."""
        return [name for name, host in self.hosts.items() if relay in host.latencies_s]

    def declare(self, mesh: Mesh) -> None:
        """Declare the hosts, routes, relays and links in an empty mesh."""
        for name, host in self.hosts.items():
            mesh.host(
                name,
                host.capacity_mps,
                reply_delay_s=host.reply_s,
                reply_spread=REPLY_SPREAD,
                limits=[f"{host.limit_mps}/second"] if host.limit_mps else [],
                connections_max=host.connections_max,
                cost=host.cost,
                share=host.share,
            )
        for route, hosts in self.routes.items():
            mesh.route(route, [domain_of(route)], hosts)
        for relay in self.sites:
            mesh.relay(relay, list(self.hosts) if self.firewall else self.list_exits(relay))
            for name, host in self.hosts.items():
                if relay in host.latencies_s:
                    mesh.way(relay, name, latency_s=host.latencies_s[relay])
                elif self.firewall:
                    mesh.separate(relay, name, refuse=self.firewall == "refuses")
        buffers = {"buffer_s": self.buffer_s} if self.buffer_s else {}
        for relay, bandwidth_mbps in self.uplinks_mbps.items():
            mesh.uplink(relay, bandwidth_mbps, to=list(self.hosts), **buffers)
        for here, there in itertools.permutations(self.sites, 2):
            if (here, there) in self.links_s:
                bandwidth_mbps = self.links_mbps.get((here, there), math.inf)
                mesh.way(here, there, latency_s=self.links_s[here, there], bandwidth_mbps=bandwidth_mbps, **buffers)
            elif self.firewall:
                mesh.separate(here, there, refuse=self.firewall == "refuses")
            else:
                mesh.apart(here, there)

    def compute_full_load(self, weights: Supply) -> Supply:
        """Return the highest rates, in the proportions of `weights`, at which all mail can be delivered."""
        factor = self._build_plan(weights, 1.0, INTACT).capacity_mps()
        return {key: factor * weight for key, weight in weights.items()}

    def compute_most_mail(self, supply: Supply, span_s: float, damage: Damage = INTACT) -> float:
        """Return how many messages of `supply` a cluster with open sessions can deliver within `span_s`."""
        return self._build_plan(supply, span_s, damage).carries(1.0)

    def compute_cheapest(
        self, supply: Supply, span_s: float, damage: Damage = INTACT
    ) -> tuple[float, dict[str, float]]:
        """Return the lowest mean cost at which the most mail can be delivered, and the messages that shares promise."""
        costs, shares = ({name: getattr(host, key) for name, host in self.hosts.items()} for key in ("cost", "share"))
        return Flows(self._build_plan(supply, span_s, damage), {}).find_cheapest(costs, shares)

    def compute_shortest_s(self, burst: Supply) -> float:
        """Return the shortest time in which an idle cluster can deliver a burst, including the opening of sessions."""
        graph: nx.DiGraph[str] = nx.DiGraph()
        graph.add_weighted_edges_from((*way, latency_s) for way, latency_s in self.links_s.items())
        distances_s = nx.multi_source_dijkstra_path_length(graph, {relay for relay, _ in burst})

        def suffices(span_s: float) -> bool:
            plan = self._build_plan(burst, span_s, INTACT)
            for name, host in self.hosts.items():
                usable_s = {
                    relay: max(0.0, span_s - FIRST_DOT_LATENCIES * (distances_s[relay] + latency_s))
                    for relay, latency_s in host.latencies_s.items()
                }
                # A message counts at its final dot, so the last window needs no replies. A limit begins unused.
                for relay, time_s in usable_s.items():
                    plan.exit_ways[relay, name] = time_s and time_s * host.compute_link_mps(relay) + host.window
                time_s = max(usable_s.values())
                plan.hosts[name] = min(time_s * host.capacity_mps, (time_s + 1) * (host.limit_mps or math.inf))
            return plan.carries(1.0) > sum(burst.values()) - 0.001

        low_s, high_s = 0.0, sum(burst.values()) / min(host.most_mps for host in self.hosts.values()) + 60
        while high_s - low_s > PRECISION_S:
            middle_s = (low_s + high_s) / 2
            low_s, high_s = (low_s, middle_s) if suffices(middle_s) else (middle_s, high_s)
        return high_s

    def _build_plan(self, supply: Supply, span_s: float, damage: Damage) -> Plan:
        """Return a plan whose unit of time is `span_s`, so that its rates are numbers of messages."""
        plan = Plan(0, list(self.sites), classes=dict(self.routes), demands=dict(supply))
        plan.exits = {relay: self.list_exits(relay) for relay in self.sites}
        for way, latency_s in self.links_s.items():
            plan.ways[way] = 0.0 if way in damage.cut else span_s * PEER_WINDOW / (TRANSACTION_LATENCIES * latency_s)
        for way, bandwidth_mbps in self.links_mbps.items():
            plan.ways[way] = min(plan.ways[way], span_s * bandwidth_mbps * BYTES_PER_MBIT / self.size_bytes)
        for relay, bandwidth_mbps in self.uplinks_mbps.items():
            plan.uplinks[relay] = span_s * bandwidth_mbps * BYTES_PER_MBIT / self.size_bytes
        for name, host in self.hosts.items():
            plan.hosts[name] = span_s * min(host.most_mps, damage.hosts_mps.get(name, math.inf))
            for relay in host.latencies_s:
                is_cut = (relay, name) in damage.cut
                plan.exit_ways[relay, name] = 0.0 if is_cut else span_s * host.compute_link_mps(relay)
        return plan


def draw_layout(seed: int, route_count: int = 1, scale: int = 1, *, tiers: bool = False) -> Layout:
    """Return the layout of a seed. `scale` only multiplies its capacities, and `tiers` only adds costs and shares."""
    rng = random.Random(f"layout {seed}")
    relays = [f"r{number}" for number in range(rng.choice(RELAY_COUNTS))]
    site_count = min(len(relays), rng.choice(SITE_COUNTS))
    sites = dict(zip(relays, itertools.cycle(range(site_count))))
    between_s = {frozenset(pair): rng.choice(OTHER_SITE_S) for pair in itertools.combinations(range(site_count), 2)}
    latencies_s = {
        (here, there): between_s.get(frozenset((sites[here], sites[there])), SAME_SITE_S)
        for here, there in itertools.product(relays, repeat=2)
    }
    gateways = set(relays[: 2 * site_count] if rng.random() < GATEWAYS_SHARE else relays)
    links_s = {
        way: latencies_s[way]
        for way in itertools.permutations(relays, 2)
        if sites[way[0]] == sites[way[1]] or gateways.issuperset(way)
    }
    hosts = {name: _scale_host(host, scale) for name, host in _draw_hosts(rng, sites, latencies_s).items()}
    if tiers:
        own = random.Random(f"tiers {seed}")
        hosts = {name: replace(host, cost=own.choice(COSTS), share=own.choice(SHARES)) for name, host in hosts.items()}
    return Layout(sites, links_s, hosts, _draw_routes(rng, list(hosts), route_count))


def add_firewall(layout: Layout, seed: int) -> Layout:
    """Return a layout in which a firewall leaves only a tree of the links between relays, and a few more."""
    rng = random.Random(f"firewall {seed}")
    graph: nx.Graph[str] = nx.Graph()
    graph.add_weighted_edges_from((*way, rng.random()) for way in layout.links_s)
    kept = [*nx.minimum_spanning_tree(graph).edges, *rng.sample(list(graph.edges), len(layout.sites) // 4)]
    links_s = {way: latency_s for way, latency_s in layout.links_s.items() if way in kept or way[::-1] in kept}
    return replace(layout, links_s=links_s, firewall=rng.choice(["drops", "refuses"]))


def draw_layout_with_lines(seed: int, route_count: int = 1) -> Layout:
    """Return a small layout in which each link and uplink has a bandwidth. With an even seed, it has a firewall."""
    rng = random.Random(f"lines {seed}")
    drawn = (draw_layout(rng.getrandbits(32), route_count) for _ in range(DRAWS_MAX))
    layout = next(layout for layout in drawn if len(layout.sites) <= LINES_RELAYS_MAX)
    if seed % 2 == 0:
        layout = add_firewall(layout, seed)

    def draw_mbps() -> float:
        return round(draw_between(rng, BANDWIDTH_MBPS_MIN, BANDWIDTH_MBPS_MAX), 1)

    size_bytes = rng.choice(MEAN_SIZES_BYTES)
    one_way_mbps = {(here, there): draw_mbps() for here, there in layout.links_s if here < there}
    links_mbps = {way: mbps for ends, mbps in one_way_mbps.items() for way in (ends, ends[::-1])}
    uplinks_mbps = {relay: draw_mbps() for relay in layout.sites if layout.list_exits(relay)}
    uploads_s = {relay: size_bytes / (mbps * BYTES_PER_MBIT) for relay, mbps in uplinks_mbps.items()}
    hosts = {name: replace(host, uploads_s=uploads_s) for name, host in layout.hosts.items()}
    return replace(layout, hosts=hosts, links_mbps=links_mbps, uplinks_mbps=uplinks_mbps, size_bytes=size_bytes)


def _draw_hosts(rng: random.Random, sites: Mapping[str, int], latencies_s: Mapping[Way, float]) -> dict[str, Host]:
    with_exits = rng.sample(list(sites), max(2, round(rng.uniform(0.5, 1) * len(sites))))
    owners = list(itertools.islice(itertools.cycle(with_exits), rng.randint(2, min(HOSTS_MAX, len(sites) + 1))))
    for _ in range(DRAWS_MAX):
        hosts = {}
        for number, owner in enumerate(owners):
            neighbours = [relay for relay in with_exits if sites[relay] == sites[owner]]
            anywhere = rng.sample(with_exits, min(3, len(with_exits)))
            users = sorted({owner, *rng.choices(([owner], neighbours, anywhere), (2, 2, 1))[0]})
            last_mile_s = rng.choice(TO_HOST_S)
            hosts[f"h{number}"] = _draw_host(rng, {user: latencies_s[user, owner] + last_mile_s for user in users})
        if CAPACITY_MPS_MIN <= sum(host.most_mps for host in hosts.values()) <= CAPACITY_MPS_MAX:
            return hosts
    raise AssertionError("no draw had a capacity within the bounds")


def _draw_host(rng: random.Random, latencies_s: Mapping[str, float]) -> Host:
    bottleneck, reply_s = rng.choices(("rate", "connections", "speed"), (2, 3, 5))[0], rng.choice((0.02, 0.1, 0.2, 0.4))
    if bottleneck == "rate":
        return Host(latencies_s, FAST_MPS, reply_s, limit_mps=rng.choice((1, 2, 3, 5)))
    if bottleneck == "connections" and len(latencies_s) == 1:  # several relays would divide the connections
        return Host(latencies_s, FAST_MPS, rng.choice((0.4, 0.7)), connections_max=rng.randint(1, 3))
    return Host(latencies_s, rng.choice((1, 1, 2, 3, 5, 8, 12)), reply_s)


def _scale_host(host: Host, scale: int) -> Host:
    limit_mps, connections_max = (limit and limit * scale for limit in (host.limit_mps, host.connections_max))
    return Host(host.latencies_s, host.capacity_mps * scale, host.reply_s, limit_mps, connections_max)


def _draw_routes(rng: random.Random, hosts: list[str], count: int) -> dict[str, list[str]]:
    """Give each route at least two hosts, and each host at least one route."""
    routes = {f"c{number}": set(rng.sample(hosts, rng.randint(2, max(2, len(hosts) - 1)))) for number in range(count)}
    for host in hosts:
        if not any(host in used for used in routes.values()):
            routes[rng.choice(list(routes))].add(host)
    return {name: sorted(used) for name, used in routes.items()}
