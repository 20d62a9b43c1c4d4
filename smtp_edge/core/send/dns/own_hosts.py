"""Recognises the MX hosts that are members of this cluster, so that a backup MX never sends mail to itself.

RFC 5321 section 5.1 tells a relay that is listed in a domain's MX records to use only the hosts that are preferred to
it. Mail moves freely between the members of a cluster, so that rule must treat them all as one host. Each member
advertises by gossip the names and addresses at which it receives mail. No I/O.
"""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache

from gossip.linkstate import RECEIVES_AT_MAX, NodeId, Snapshot
from smtp_edge.config.settings import Settings
from smtp_edge.config.values.endpoints import Endpoint, is_loopback

ANY_PORT = 0


@dataclass(frozen=True, slots=True)
class HostSet:
    """The host names and the IP addresses, with their ports, at which some nodes receive mail."""

    names: frozenset[str] = frozenset()
    endpoints: frozenset[tuple[str, int]] = frozenset()

    def listens_on(self, port: int) -> bool:
        """Return True if any of the addresses is for this port."""
        return any(own in (port, ANY_PORT) for _, own in self.endpoints)

    def includes(self, host: str, addresses: Collection[str], port: int) -> bool:
        """Return True if the MX host with this name and these addresses is one of the nodes."""
        endpoints = {(address, own) for address in addresses for own in (port, ANY_PORT)}
        return host in self.names or not endpoints.isdisjoint(self.endpoints)


@dataclass(frozen=True, slots=True)
class OwnHosts:
    """Where the members of the cluster receive mail."""

    every: HostSet = HostSet()
    alike: HostSet = HostSet()
    """The members that have the same routes as this node, and so would do nothing else with its mail."""


NO_OWN_HOSTS = OwnHosts()


def list_receiving(settings: Settings, hostname: str) -> tuple[str, ...]:
    """Return the host names and the `ADDRESS:PORT` pairs at which a node receives mail, for its gossip record.

    For a listener on all addresses, those are given that the configuration names for the mesh and for `mx.source`. An
    address in `mx.own_names` counts for every port, because it is usually that of a NAT router or load balancer.
    """
    mesh = Endpoint.parse(settings.mesh.advertise or settings.mesh.listen).host
    places = [Endpoint(name, ANY_PORT) for name in (hostname, *settings.mx.own_names)]
    spelled = [_spell(place) if place.address else place.host.lower().rstrip(".") for place in places]
    for listener in (item for item in settings.listener if item.protocol == "smtp"):
        bound = Endpoint.parse(listener.listen)
        hosts = (mesh, *settings.mx.source) if bound.is_wildcard else (bound.host,)
        endpoints = [Endpoint(host, bound.port) for host in hosts]
        spelled += [_spell(endpoint) for endpoint in endpoints if endpoint.port and endpoint.address]
    return tuple(dict.fromkeys(item for item in spelled if 0 < len(item) <= 255))[:RECEIVES_AT_MAX]


def collect_own_hosts(snapshot: Snapshot, node_id: NodeId) -> OwnHosts:
    """Collect where the members in a gossip snapshot receive mail, as seen from the node `node_id`."""
    routes = next((node.info.routes_digest for node in snapshot.nodes if node.node_id == node_id), "")
    every: set[str] = set()
    alike: set[str] = set()
    for node in snapshot.nodes:
        places = _read_places(node.info.receives_at, node.info.mesh_address, node.node_id == node_id)
        every.update(places)
        if node.info.routes_digest == routes:
            alike.update(places)
    return OwnHosts(_build_set(frozenset(every)), _build_set(frozenset(alike)))


def _spell(place: Endpoint) -> str:
    """Return `ADDRESS:PORT` with the address in its canonical form."""
    return str(Endpoint(str(place.address), place.port))


@lru_cache(maxsize=1024)
def _read_places(places: tuple[str, ...], mesh_address: str, own: bool) -> tuple[str, ...]:
    """Return a member's names and addresses, without those for loopback if it may be on another machine."""
    if own or is_loopback(_host_of(mesh_address)):
        return places
    return tuple(place for place in places if not is_loopback(_host_of(place)))


def _host_of(place: str) -> str:
    endpoint = Endpoint.find(place)
    return place if endpoint is None else endpoint.host


@lru_cache(maxsize=8)
def _build_set(places: frozenset[str]) -> HostSet:
    return HostSet(frozenset(place for place in places if ":" not in place), frozenset(_parse_endpoints(places)))


def _parse_endpoints(places: Iterable[str]) -> Iterator[tuple[str, int]]:
    for endpoint in filter(None, map(Endpoint.find, places)):
        yield endpoint.host, endpoint.port
