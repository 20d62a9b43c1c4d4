"""The relays, smart hosts and links of a simulated mesh, by the names that a test gave them."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from gossip.linkstate import NodeId
from router.decision import ExitHop, Hop, HopKind
from router.planning.flow import compute_joint_bound
from router.planning.topology import Arc
from smtp_edge.simulation.cheap_identity import node_id_of
from smtp_edge.simulation.modelled_host import ModelledHost
from smtp_edge.simulation.modelled_server import ModelledLink, ModelledServer
from smtp_edge.simulation.relay_configuration import RelayConfiguration

UNLIMITED_MMPS = 10**9


class MeshError(ValueError):
    """The mesh cannot be built or used as asked; `str()` says why."""


def check_number(value: float, what: str, low: float = 0.0, high: float = float("inf"), *, above: bool = False) -> None:
    """MeshError unless it is from `low` (or above it) to `high`."""
    if not (low < value if above else low <= value) or not value <= high:
        wanted = f"{'above' if above else 'at least'} {low:g}" + (
            f" and at most {high:g}" if high < float("inf") else ""
        )
        raise MeshError(f"{what} must be {wanted}, not {value:g}")


@dataclass(frozen=True, slots=True)
class RelayPlan:
    """A relay before it runs."""

    name: str
    node_id: NodeId
    exits: tuple[str, ...]
    """Names of the smart hosts that it can reach."""
    tags: tuple[str, ...]
    configuration: RelayConfiguration | None = None
    """Its own; None: that of the mesh."""


class Topology:
    """Grows until the mesh runs; afterwards only the state of servers and links changes."""

    def __init__(self) -> None:
        self.relays: dict[str, RelayPlan] = {}
        self.hosts: dict[str, ModelledHost] = {}
        self.exit_hops: dict[str, ExitHop] = {}
        """The hosts as relays have them in their configuration."""
        self.servers: dict[str, ModelledServer] = {}
        """Hop id -> the host, or the listener of the relay, that answers there."""
        self._links: dict[tuple[str, str], ModelledLink] = {}
        self._names: dict[str, str] = {}
        """Hop id -> name."""

    def add_host(self, server: ModelledHost, exit_hop: ExitHop) -> None:
        """`exit_hop`: the host in the configuration of relays. MeshError if its name is taken."""
        name = exit_hop.label
        self._check_new(name)
        self.hosts[name] = server
        self.exit_hops[name] = exit_hop
        self.servers[server.hop.id] = server
        self._names[server.hop.id] = name

    def add_relay(
        self, name: str, exits: tuple[str, ...], tags: tuple[str, ...], configuration: RelayConfiguration | None = None
    ) -> None:
        """MeshError if the name is taken."""
        self._check_new(name)
        self.relays[name] = RelayPlan(name, node_id_of(len(self.relays)), exits, tags, configuration)
        self._names[self.hop_id(name)] = name

    def _check_new(self, name: str) -> None:
        if not name:
            raise MeshError("a relay or host needs a name")
        if name in self.relays or name in self.hosts:
            raise MeshError(f"there is a {name!r} already")

    def check_name(self, name: str) -> str:
        """The name of a relay or host; MeshError if there is none."""
        if name not in self.relays and name not in self.hosts:
            known = ", ".join([*self.relays, *self.hosts])
            raise MeshError(f"there is no relay or host {name!r}; there are: {known}")
        return name

    def check_relay(self, name: str) -> str:
        """The name of a relay; MeshError for anything else."""
        if self.check_name(name) not in self.relays:
            raise MeshError(f"{name!r} is a host; a relay is needed here: {', '.join(self.relays)}")
        return name

    def check_group(self, names: str | Iterable[str]) -> list[str]:
        """The names of a group, of which each is known."""
        alone = isinstance(names, str) and (names in self.relays or names in self.hosts)
        group = [str(names)] if alone else list(names)
        if not group:
            raise MeshError("a group without relays and hosts is nothing to part from others")
        return [self.check_name(name) for name in group]

    def check_link(self, here: str, there: str) -> None:
        """MeshError unless the relay `here` can have the next hop `there`."""
        relay = self.relays[self.check_relay(here)]
        if self.check_name(there) == here:
            raise MeshError(f"{here} has no link to itself")
        if there in self.hosts and there not in relay.exits:
            raise MeshError(f"{there} is no exit of {here}, which has {', '.join(relay.exits) or 'none'}")

    def check(self) -> None:
        """MeshError if what was declared does not fit together."""
        if not self.relays:
            raise MeshError("there is no relay")
        for relay in self.relays.values():
            if unknown := [host for host in relay.exits if host not in self.hosts]:
                raise MeshError(f"{relay.name} has the exits {', '.join(unknown)}, which are no hosts")

    def hop_id(self, name: str) -> str:
        """The hop id of a relay or host, as the routing engines know it."""
        return Hop(HopKind.PEER, self.relays[name].node_id).id if name in self.relays else self.hosts[name].hop.id

    def link(self, here: str, there: str) -> ModelledLink:
        """The link from a relay to a relay or host."""
        return self._links.setdefault((here, there), ModelledLink())

    def link_to(self, here: str, hop_id: str) -> ModelledLink:
        """The link from a relay to a next hop."""
        return self.link(here, self._names[hop_id])

    def blocked_links(self) -> list[tuple[str, str]]:
        """Ends of the links that pass nothing now."""
        return [ends for ends, link in self._links.items() if link.blocked]

    def usable_arcs(self, here: str, avoided: set[str]) -> list[Arc]:
        """The links by which mail can leave a relay now. `avoided`: names that an operator took out of service."""
        arcs = []
        for there in (*self.relays[here].exits, *(name for name in self.relays if name != here)):
            link, server = self.link(here, there), self.servers[self.hop_id(there)]
            if link.closed or server.refusing or server.silent or there in avoided:
                continue
            capacity = _mmps(link.capacity_mps * link.speed * (1 - link.loss))
            arcs.append(Arc(self.relays[here].node_id, server.hop, 1.0, capacity, ()))
        return arcs

    def compute_bound_mps(self, arcs: list[Arc], sources: set[str], hosts: set[str]) -> float:
        """Messages a second that can get from these relays to these hosts: the maximum flow."""
        exits = {
            host.hop.id: _mmps(host.capacity_mps * host.speed * (1 - host.error_rate)) if name in hosts else 0
            for name, host in self.hosts.items()
        }
        return compute_joint_bound(arcs, [self.relays[name].node_id for name in sources], exits) / 1000


def _mmps(capacity_mps: float) -> int:
    return int(min(UNLIMITED_MMPS, capacity_mps * 1000))
