"""Builds the description of a simulated mesh from the status that a node of a running cluster reports.

    relays     all members that are not lost
    hosts      every smart host to which one of the relays has a link, with its cost and share
    capacity   for a host, the sum of all relays' measurements, as in `smtpmesh what-if`; a host that was never seen
               at its limit may carry more
    limits     the rates of the hosts that the asked node has, and what is left of their quotas
    links      latency and losses as measured; a link that is down is blocked from the beginning
    routes     one for each destination class, with a domain of its own
    load       what clients submit now, or the requested rate divided in the same proportions

Queued mail, the history behind the measurements, and direct delivery to MX hosts are left out. This module does no I/O.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from msgspec.structs import asdict

from router.decision import HopKind
from router.limits.limit import parse_limit
from smtp_edge.base.monitoring.amounts import count_of
from smtp_edge.config.files.toml_text import format_value
from smtp_edge.config.values.section import Section, list_keys
from smtp_edge.simulation.scenario import (
    EventSection,
    HostSection,
    LoadSection,
    MeshFile,
    RelaySection,
    RouteSection,
    WaySection,
)
from smtp_edge.simulation.smtp.client import ROUND_TRIPS
from smtpmesh.admin.v1 import admin_pb2 as pb

LOST = "unreachable"
UNUSABLE_STATES = frozenset({"down", "half-open", "draining"})
LATENCY_DEFAULT_S = 0.002
"""The one-way latency of a simulated link that has no measurement."""
LATENCY_MIN_S = 0.0002
"""The lowest one-way latency that is taken from a measurement."""
LATENCY_MAX_S = 0.02
"""The highest one-way latency that is taken from a measurement.

A measurement includes the wait at a busy host, which the simulation adds itself.
"""
LOSS_MIN = 0.02
"""A link is simulated without loss if its loss rate is below this."""
SAMPLES_MIN = 20
"""A link with fewer samples is simulated without loss, because its estimate mostly reflects the initial value."""
CAPACITY_MIN_MPS = 0.1
"""The lowest capacity of a simulated host, which must be above 0."""
RATE_MIN_MPS = 0.01
"""Clients that submit less than this are left out, and no simulated load is lower."""
DURATION_S = 60.0
"""How long the simulation of a running cluster lasts by default."""
_NOT_IN_NAMES = re.compile(r"[^A-Za-z0-9._-]")


class LiveError(ValueError):
    """Raised when a running cluster cannot be simulated. The message gives the reason and the fix."""


@dataclass(frozen=True, slots=True)
class LiveMesh:
    """The description of a running cluster as a mesh to simulate, including the parts that are down at the start."""

    mesh: MeshFile
    events: tuple[EventSection, ...]

    def summary(self) -> str:
        """Return one line that describes the mesh to people."""
        mesh = self.mesh
        total = sum(load.rate_mps for load in mesh.load)
        parts = [
            count_of(len(mesh.relay), "relay"),
            count_of(len(mesh.host), "host"),
            count_of(len(mesh.route), "route"),
        ]
        if self.events:
            parts.append(f"{count_of(len(self.events), 'link')} down")
        return f"{', '.join(parts)}, {total:.1f} messages/s"

    def assumptions(self) -> str:
        """Return a text for the operator that lists what the simulation assumes about the running cluster."""
        hosts = ", ".join(map(_describe_host, self.mesh.host))
        return (
            f"assumed capacities, as far as relays have seen them (a host that was never full may take more): {hosts}\n"
            "left out: all other settings of the relays, such as copies and sinks; simulate your cluster.toml for these"
        )


def _describe_host(host: HostSection) -> str:
    limits = f" (within {' and '.join(host.limits)})" if host.limits else ""
    return f"{host.name} {host.capacity_mps:g}/s{limits}"


def read_live(
    nodes: pb.ListNodesResponse,
    links: pb.ListLinksResponse,
    load_mps: float | None = None,
    limits: Sequence[pb.ExitLimit] = (),
) -> LiveMesh:
    """Describe a running cluster as a mesh to simulate, given its nodes, links and limits from the admin service.

    Raises LiveError if the cluster has no relays, no smart hosts or no mail.
    """
    names = _name_relays(node for node in nodes.nodes if node.state != LOST)
    known = [link for link in links.links if link.origin in names]
    exits = [link for link in known if link.hop.startswith(f"{HopKind.SMART_HOST.value}:")]
    hosts = _build_hosts(exits, limits)
    if not names or not hosts:
        raise LiveError("no relay of the cluster has a link to a smart host: there is nothing to simulate")
    classes = _list_classes(exits)
    ways, blocks = _read_links(known, names, hosts)
    relays = _build_relays(nodes.nodes, names, exits)
    blocks += _block_spent(relays, limits)
    routes = [RouteSection(name=name, domains=(_build_domain(name),), via=via) for name, via in sorted(classes.items())]
    mesh = MeshFile(
        duration_s=DURATION_S,
        host=tuple(hosts[name] for name in sorted(hosts)),
        relay=tuple(relays),
        route=tuple(routes),
        way=tuple(ways),
        load=tuple(_build_loads(nodes.nodes, names, classes, load_mps)),
    )
    return LiveMesh(mesh, tuple(blocks))


def _read_links(
    links: Iterable[pb.Link], names: Mapping[str, str], hosts: Iterable[str]
) -> tuple[list[WaySection], list[EventSection]]:
    """Return a section for each usable link to a relay or host, and an event that blocks each of the others."""
    hop_names = {f"{HopKind.PEER.value}:{node_id}": name for node_id, name in names.items()}
    hop_names |= {f"{HopKind.SMART_HOST.value}:{name}": name for name in hosts}
    ways = []
    blocks = []
    for link in links:
        if link.hop not in hop_names:
            continue
        if link.state in UNUSABLE_STATES:
            blocks.append(EventSection(at=0, do="block", what=names[link.origin], to=hop_names[link.hop]))
        else:
            ways.append(_build_way(names[link.origin], hop_names[link.hop], link))
    return ways, blocks


def _name_relays(nodes: Iterable[pb.Node]) -> dict[str, str]:
    """Return a unique name for each node id."""
    names: dict[str, str] = {}
    for node in sorted(nodes, key=lambda node: node.node_id):
        name = node.name or node.node_id[:8]
        names[node.node_id] = name if name not in names.values() else f"{name}-{node.node_id[:8]}"
    return names


def _build_hosts(exits: Iterable[pb.Link], limits: Sequence[pb.ExitLimit]) -> dict[str, HostSection]:
    """Describe each smart host by name."""
    by_host: dict[str, list[pb.Link]] = {}
    for link in exits:
        by_host.setdefault(link.hop.partition(":")[2], []).append(link)
    return {name: _build_host(name, links, limits) for name, links in by_host.items()}


def _build_host(name: str, links: Sequence[pb.Link], limits: Iterable[pb.ExitLimit]) -> HostSection:
    """Describe a smart host. Its capacity is the sum of what the relays have measured, or else twice its rate."""
    own = [item for item in limits if item.hop == links[0].hop]
    left = [replace(parse_limit(item.limit), count=max(1, item.count - item.used)) for item in own]
    rates = [limit.count / limit.period_s for limit in left if not limit.is_quota]
    is_untried = rates and not any(link.samples for link in links)
    capacity_mps = 2 * min(rates) if is_untried else sum(link.capacity_mps for link in links)
    return HostSection(
        name=name,
        capacity_mps=max(CAPACITY_MIN_MPS, round(capacity_mps, 1)),
        limits=tuple(map(str, left)),
        cost=min(link.cost for link in links),
        share=min(link.share_min for link in links),
    )


def _block_spent(relays: Iterable[RelaySection], limits: Iterable[pb.ExitLimit]) -> list[EventSection]:
    """Return events that block all links to the hosts with a quota that is used up."""
    spent = {item.hop.partition(":")[2] for item in limits if item.used >= item.count}
    links = ((relay.name, host) for relay in relays for host in relay.exits if host in spent)
    return [EventSection(at=0, do="block", what=relay, to=host) for relay, host in links]


def _list_classes(exits: Iterable[pb.Link]) -> dict[str, tuple[str, ...]]:
    """Return the hosts that serve each class."""
    by_class: dict[str, set[str]] = {}
    for link in exits:
        for class_id in link.classes:
            by_class.setdefault(class_id, set()).add(link.hop.partition(":")[2])
    return {class_id: tuple(sorted(via)) for class_id, via in by_class.items()}


def _build_domain(class_id: str) -> str:
    """Make up a domain whose mail belongs to a class."""
    return f"{_NOT_IN_NAMES.sub('-', class_id).strip('.-') or 'class'}.test"


def _build_relays(nodes: Iterable[pb.Node], names: Mapping[str, str], exits: Sequence[pb.Link]) -> list[RelaySection]:
    """Describe the relays, sorted by name. Their exits include the hosts for which they are on standby."""
    relays = []
    for node in nodes:
        if node.node_id in names:
            own = [link for link in exits if link.origin == node.node_id or link.hop in node.standby]
            hosts = sorted({link.hop.partition(":")[2] for link in own})
            relays.append(RelaySection(name=names[node.node_id], exits=tuple(hosts)))
    return sorted(relays, key=lambda relay: relay.name)


def _build_way(origin: str, to: str, link: pb.Link) -> WaySection:
    """Describe a link by its measured latency and losses."""
    one_way_s = link.latency_s / (2 * ROUND_TRIPS) if link.latency_s else LATENCY_DEFAULT_S
    loss = 1 - link.reliability if link.samples >= SAMPLES_MIN else 0.0
    return WaySection(
        from_=origin,
        to=to,
        latency_s=round(min(LATENCY_MAX_S, max(LATENCY_MIN_S, one_way_s)), 4),
        loss=round(loss, 3) if loss >= LOSS_MIN else 0.0,
    )


def _build_loads(
    nodes: Sequence[pb.Node], names: Mapping[str, str], classes: Mapping[str, tuple[str, ...]], wanted: float | None
) -> Iterable[LoadSection]:
    """Yield the load of each relay and class, scaled to `wanted` messages a second in all if that is given.

    Raises LiveError if no client submits mail and `wanted` is None.
    """
    rates = {
        (node.node_id, item.class_id): item.ingress_mps
        for node in nodes
        for item in node.backlogs
        if node.node_id in names and item.class_id in classes and item.ingress_mps >= RATE_MIN_MPS
    }
    if not rates and wanted is None:
        raise LiveError("no client submits mail to the cluster now; say how much it shall be, like --load 400/s")
    if not rates:
        rates = {(node_id, class_id): 1.0 for node_id in names for class_id in classes}
    factor = wanted / sum(rates.values()) if wanted is not None else 1.0
    for relay, class_id, mps in sorted((names[node_id], class_id, mps) for (node_id, class_id), mps in rates.items()):
        yield LoadSection(relay=relay, rate_mps=max(RATE_MIN_MPS, factor * mps), domain=_build_domain(class_id))


def write_toml(live: LiveMesh) -> str:
    """Return the mesh as the text of a file that `smtpmesh simulate` reads."""
    lines = [f"# Taken from a running cluster: {live.summary()}."]
    if live.events:
        down = ", ".join(f"{event.what} -> {event.to}" for event in live.events).replace("\n", " ")
        lines.append(f"# Down at that moment, and not written here (block them in a scenario): {down}.")
    lines.append(f"duration_s = {live.mesh.duration_s:g}")
    for table, sections in asdict(live.mesh).items():
        if not isinstance(sections, tuple):
            continue
        for section in sections:
            lines += ["", f"[[{table}]]", *_write_keys(section)]
    return "\n".join(lines) + "\n"


def _write_keys(section: Section) -> Iterable[str]:
    """Yield a line for each key that does not have its default value."""
    for key, field in list_keys(type(section)).items():
        if (value := getattr(section, field.name)) != field.default:
            yield f"{key} = {value:.6g}" if isinstance(value, float) else f"{key} = {format_value(value)}"
