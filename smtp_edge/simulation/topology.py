"""Holds the relays, smart hosts and links that a test has declared for a simulation, and checks their names."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from gossip.linkstate import NodeId
from router.class_ids import DIRECT_PREFIX
from router.decision import Hop, HopKind
from router.planning.flow import compute_joint_bound
from router.planning.topology import Arc
from router.policy import DestinationClass
from smtp_edge.config.routes import build_terms
from smtp_edge.config.settings import Settings, SmartHostSettings
from smtp_edge.config.workers import Worker, list_workers
from smtp_edge.simulation.gossip.cheap_identity import node_id_of
from smtp_edge.simulation.smtp.host import ModelledHost
from smtp_edge.simulation.smtp.mx import ModelledMx
from smtp_edge.simulation.smtp.server import ModelledLink, ModelledServer
from smtp_edge.simulation.traffic import Line

UNLIMITED_MMPS = 10**9
"""The capacity, in thousandths of a message a second, that stands for no limit in a maximum flow."""


class MeshError(ValueError):
    """Raised when a simulated mesh is declared or used wrongly. The message gives the reason."""


def check_number(value: float, what: str, low: float = 0.0, high: float = float("inf"), *, above: bool = False) -> None:
    """Raise MeshError unless a value is between `low` and `high`. With `above`, `low` itself is excluded."""
    meets_low = low < value if above else low <= value
    if meets_low and value <= high:
        return
    wanted = f"{'above' if above else 'at least'} {low:g}"
    if high < float("inf"):
        wanted += f" and at most {high:g}"
    raise MeshError(f"{what} must be {wanted}, not {value:g}")


@dataclass(frozen=True, slots=True)
class RelayPlan:
    """A relay, or one worker process of a relay, as it is built when the simulation starts."""

    name: str
    node_id: NodeId
    address: str
    exits: tuple[str, ...]
    """The names of the smart hosts and MX hosts that the relay can reach."""
    machine: str
    """The name of the whole relay. Each of several workers has a number after it."""
    worker: Worker
    settings: Settings


class Topology:
    """The relays, smart hosts and links of a simulated mesh.

    All are added before the simulation starts. Afterwards only the state of servers and links changes.
    """

    def __init__(self) -> None:
        self.relays: dict[str, RelayPlan] = {}
        self.hosts: dict[str, ModelledHost] = {}
        self.mx: dict[str, ModelledMx] = {}
        """The groups of MX hosts, by name. They are in `hosts` too, and every relay can reach them."""
        self.sections: dict[str, SmartHostSettings] = {}
        """The settings with which relays know each smart host, unless they have a configuration file."""
        self.workers: dict[str, list[str]] = {}
        """The names of the workers of each relay that has several."""
        self.servers: dict[str, ModelledServer] = {}
        """The simulated SMTP server for each hop id: a smart host, or the listener on which a relay receives from its
        peers.
        """
        self._links: dict[tuple[str, str], ModelledLink] = {}
        self._uplinks: dict[str, list[Line]] = {}
        self._names: dict[str, str] = {}
        """The name for each hop id."""

    def add_host(self, server: ModelledHost, section: SmartHostSettings) -> None:
        """Add a host, which relays have in their configuration as `section`. Raises MeshError if its name is taken."""
        name = section.name
        self._check_new(name)
        self.hosts[name] = server
        self.sections[name] = section
        self.servers[server.hop.id] = server
        self._names[server.hop.id] = name

    def add_mx(self, server: ModelledMx) -> None:
        """Add a group of MX hosts, named as its hop is. Raises MeshError if the name is taken."""
        name = server.hop.name
        self._check_new(name)
        self.hosts[name] = server
        self.mx[name] = server
        self.servers[server.hop.id] = server

    def find_server(self, hop_id: str) -> ModelledServer | None:
        """Return the server that answers for a hop id. For a domain, it is the first group of MX hosts that fits."""
        if not hop_id.startswith(DIRECT_PREFIX):
            return self.servers.get(hop_id)
        return next((mx for mx in self.mx.values() if mx.serves(hop_id.removeprefix(DIRECT_PREFIX))), None)

    def add_relay(self, settings: Settings, exits: tuple[str, ...]) -> None:
        """Add a relay with all its workers. Raises MeshError if a name is taken."""
        machine = settings.node.name
        workers = list_workers(settings.node.workers)
        self._check_new(machine)
        for worker in workers:
            name = worker.name_of(machine)
            index = len(self.relays)
            self._check_new(name)
            address = f"10.0.{index // 250}.{index % 250 + 1}:7925"
            self.relays[name] = RelayPlan(
                name, node_id_of(index), address, exits, machine, worker, worker.derive(settings)
            )
            self._names[self.hop_id(name)] = name
        if len(workers) > 1:
            self.workers[machine] = [worker.name_of(machine) for worker in workers]

    def configure(self, settings: Settings) -> None:
        """Replace the settings of a relay that was added before."""
        for name in self.expand(settings.node.name):
            self.relays[name] = replace(self.relays[name], settings=self.relays[name].worker.derive(settings))

    def expand(self, name: str) -> list[str]:
        """Return the workers of a relay that has several, and otherwise just the name. Raises MeshError."""
        return self.workers.get(self.check_name(name), [name])

    def _check_new(self, name: str) -> None:
        if not name:
            raise MeshError("a relay or host needs a name")
        if self._knows(name):
            raise MeshError(f"there is a {name!r} already")

    def _knows(self, name: str) -> bool:
        return name in self.relays or name in self.hosts or name in self.workers

    def check_name(self, name: str) -> str:
        """Return the name if it is that of a relay or host. Raises MeshError otherwise."""
        if not self._knows(name):
            known = ", ".join([*self.relays, *self.hosts])
            raise MeshError(f"there is no relay or host {name!r}; there are: {known}")
        return name

    def check_relay(self, name: str) -> str:
        """Return the name if it is that of a relay. Raises MeshError otherwise."""
        if self.check_name(name) in self.hosts:
            raise MeshError(f"{name!r} is a host; a relay is needed here: {', '.join(self.relays)}")
        return name

    def check_group(self, names: str | Iterable[str]) -> list[str]:
        """Return the names of a group as a list. Raises MeshError if there are none, or if one is unknown."""
        alone = isinstance(names, str) and self._knows(names)
        group = [str(names)] if alone else list(names)
        if not group:
            raise MeshError("a group without relays and hosts is nothing to part from others")
        return [each for name in group for each in self.expand(name)]

    def check_link(self, here: str, there: str) -> None:
        """Raise MeshError unless the relay `here` can have the next hop `there`."""
        relay = self.relays[self.expand(self.check_relay(here))[0]]
        if self.check_name(there) == here:
            raise MeshError(f"{here} has no link to itself")
        if there in self.hosts and there not in (*relay.exits, *self.mx):
            raise MeshError(f"{there} is no exit of {here}, which has {', '.join(relay.exits) or 'none'}")

    def check(self) -> None:
        """Add the MX hosts to the exits of all relays. Raises MeshError if the declarations do not fit together."""
        if not self.relays:
            raise MeshError("there is no relay")
        for relay in self.relays.values():
            if unknown := [host for host in relay.exits if host not in self.hosts]:
                raise MeshError(f"{relay.name} has the exits {', '.join(unknown)}, which are no hosts")
            self.relays[relay.name] = replace(relay, exits=tuple(dict.fromkeys((*relay.exits, *self.mx))))

    def hop_id(self, name: str) -> str:
        """Return the hop id of a relay or host, as the routing engines know it."""
        return Hop(HopKind.PEER, self.relays[name].node_id).id if name in self.relays else self.hosts[name].hop.id

    def link(self, here: str, there: str) -> ModelledLink:
        """Return the link from a relay to a relay or host, both given by name. Workers share their machine's links."""
        if self.workers:
            here, there = (self.relays[name].machine if name in self.relays else name for name in (here, there))
        return self._links.get((here, there)) or self._links.setdefault((here, there), ModelledLink())

    def add_uplink(self, line: Line, relays: Sequence[str], to: Sequence[str]) -> None:
        """Let the links from some relays share a line: those to the hops `to`, or else all that leave the group."""
        heads = list(map(self.check_name, to)) or [name for name in self.list_hops() if name not in relays]
        links = [self.link(self.check_relay(here), there) for here in relays for there in heads]
        for link in links:
            if line not in link.uplinks:  # workers share their machine's links
                link.uplinks += (line,)
        for here in relays:
            self._uplinks.setdefault(here, []).append(line)

    def spread_lines(self) -> None:
        """Let the buffers and firewalls of all lines affect their links, in both directions."""
        for (here, there), link in list(self._links.items()):
            for line in link.lines:
                if line.buffer is not None or line.forget_idle_s < math.inf:
                    link.note_line(line)
                    self.link(there, here).note_line(line, is_opposite=True)

    def list_wide_links(self) -> Iterator[tuple[str, str, ModelledLink]]:
        """Yield the links between relays that have a buffer or a firewall that forgets, each after its ends."""
        for (here, there), link in self._links.items():
            if link.is_wide and here not in self.hosts and there not in self.hosts:
                yield here, there, link

    def find_line(self, relay: str, to: str) -> Line:
        """Return the line with a bandwidth from a relay to a next hop, or else its uplink. Raises MeshError."""
        lines = self._uplinks.get(self.check_relay(relay), [])
        if to:
            self.check_link(relay, to)
            link = self.link(relay, to)
            lines = [link.line] if link.line.bandwidth_mbps < math.inf else list(link.uplinks)
        where = f"from {relay} to {to}" if to else f"from {relay}"
        if len(lines) > 1:
            raise MeshError(f"there are {len(lines)} uplinks {where}: name with `to` a next hop that only one leads to")
        if not lines:
            hint = "give its `way` a bandwidth_mbps" if to else "name a next hop with `to`"
            raise MeshError(f"there is no uplink {where}: declare one, or {hint}")
        return lines[0]

    def list_hops(self) -> list[str]:
        """Return the names of all hosts and machines."""
        return [*self.hosts, *dict.fromkeys(relay.machine for relay in self.relays.values())]

    def link_to(self, here: str, hop_id: str) -> ModelledLink:
        """Return the link from a relay to the next hop with this id."""
        server = self.find_server(hop_id)
        if server is None and hop_id.startswith(DIRECT_PREFIX):
            raise MeshError(f"a sink at {here} sends mail to {hop_id}: declare the MX hosts of that domain with `mx`")
        return self.link(here, server.hop.name if isinstance(server, ModelledMx) else self._names[hop_id])

    def blocked_links(self) -> list[tuple[str, str]]:
        """Return the ends of all links that are blocked."""
        return [ends for ends, link in self._links.items() if link.blocked]

    def find_exits(self, start: str, wanted: DestinationClass, is_usable: Callable[[str, str], bool]) -> list[str]:
        """Return the exits that mail of a class can reach from a relay, over links whose ends `is_usable` accepts."""
        reached = [start]
        for here in reached:
            if here not in self.relays:
                continue
            unseen = [hop for hop in (*self.relays[here].exits, *self.relays) if hop not in reached]
            reached += [hop for hop in unseen if self.allows(wanted, hop) and is_usable(here, hop)]
        return [name for name in reached if name in self.hosts]

    def allows(self, wanted: DestinationClass, name: str) -> bool:
        """Return True if the route of a class lets its mail go to a relay or host."""
        if name in self.relays:
            return wanted.policy.refuse_relay(self.relays[name].settings.node.tags) is None
        if name in self.mx:
            return self.find_server(wanted.class_id) is self.mx[name]
        terms = build_terms(self._find_section(name))
        return self.hop_id(name) in wanted.exits and wanted.policy.refuse_exit(terms) is None

    def _find_section(self, name: str) -> SmartHostSettings:
        """Return the settings that the relays have for a smart host. Those of a file replace the declared ones."""
        known = (host for relay in self.relays.values() for host in relay.settings.smart_host if not host.elsewhere)
        return next((host for host in known if host.name == name), self.sections[name])

    def compute_bound_mps(self, sources: Mapping[DestinationClass, set[str]], avoided: Mapping[str, set[str]]) -> float:
        """Return the most messages a second that can get from some relays to the exits of their classes.

        `avoided` has the running relays, each with the next hops that an operator took out of service. The result is
        the smaller of two maximum flows: with all classes in one graph, where they share the links, and with a graph
        for each class, where each keeps to its policy. It is exact unless classes with different policies share a link.
        """
        exits = {host.hop.id: self._compute_capacity_mmps(name) for name, host in self.hosts.items()}
        together: dict[tuple[str, str], Arc] = {}
        apart: list[Arc] = []
        starts: list[str] = []
        for layer, (wanted, names) in enumerate(sources.items()):
            starts += [f"{layer} {name}" for name in names]
            for here, there in self._list_usable(avoided):
                if self.allows(wanted, there):
                    together[here, there] = self._build_arc("", here, there)
                    apart.append(self._build_arc(f"{layer} ", here, there))
        bound = compute_joint_bound(list(together.values()), set[str]().union(*sources.values()), exits)
        return min(bound, compute_joint_bound(apart, starts, exits) if len(sources) > 1 else bound) / 1000

    def _list_usable(self, avoided: Mapping[str, set[str]]) -> Iterator[tuple[str, str]]:
        """Yield the ends of each link from a running relay that can carry mail now, and is not drained."""
        for here, unwanted in avoided.items():
            for there in (*self.relays[here].exits, *(name for name in self.relays if name != here)):
                server = self.servers[self.hop_id(there)]
                is_broken = self.link(here, there).closed or server.refusing or server.silent
                if not is_broken and there not in unwanted:
                    yield here, there

    def _build_arc(self, prefix: str, here: str, there: str) -> Arc:
        """Return a link as an arc of a flow graph. `prefix` keeps the relays of different classes apart."""
        link = self.link(here, there)
        hop = self.hosts[there].hop if there in self.hosts else Hop(HopKind.PEER, prefix + there)
        return Arc(NodeId(prefix + here), hop, 1.0, _mmps(link.capacity_mps * link.speed * (1 - link.loss)))

    def _compute_capacity_mmps(self, name: str) -> int:
        """Return what a host accepts in the long run, given its speed, its errors and its limits on rates."""
        host = self.hosts[name]
        section = self._find_section(name) if name in self.sections else None
        limits = (*host.limits, *section.limits) if section else host.limits
        rates = [limit.count / limit.period_s for limit in limits if not limit.is_quota]
        if section and section.messages_per_minute:
            rates.append(section.messages_per_minute / 60)
        return _mmps(min([host.capacity_mps * host.speed * (1 - host.error_rate), *rates]))


def _mmps(capacity_mps: float) -> int:
    return int(min(UNLIMITED_MMPS, capacity_mps * 1000))
