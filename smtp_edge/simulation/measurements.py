"""What a simulated mesh did: counts of messages, throughput, shares, and what it could carry at most.

Times are the mesh's virtual seconds.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from router.planning.graph_copy import MeshGraph, copy_read_only
from router.policy import DestinationClass
from smtp_edge.simulation.faults.rerouting import RerouteTime
from smtp_edge.simulation.ledger import Ledger
from smtp_edge.simulation.relay import SimulatedRelay
from smtp_edge.simulation.topology import MeshError, Topology, check_number

ROUNDING_S = 1e-6


@dataclass(frozen=True, slots=True)
class MeshSample:
    """The mesh at one moment."""

    at: float
    bound_mps: float
    """The most messages a second that the mesh could carry; see `Mesh.bound_mps`."""
    queued: int
    queues: dict[str, int] = field(default_factory=dict)
    """Deliveries in the queue of each relay."""


class Measurements:
    """The part of `Mesh` that reads and changes nothing."""

    def __init__(self) -> None:
        self._topology = Topology()
        self._sources: dict[DestinationClass, set[str]] = {}
        """The relays to which clients submit mail of each class."""
        self._leaving: dict[tuple[str, str], float] = {}
        """For each relay that still uses a failed next hop, the time of the failure."""
        self._bound: tuple[frozenset[str], float] | None = None
        """The running relays and the bound computed for them. None after an event."""
        self.relays: dict[str, SimulatedRelay] = {}
        self.ledger = Ledger()
        self.rerouted: list[RerouteTime] = []
        self.events: list[tuple[float, str]] = []
        """The time and the text of each event, for timelines."""
        self.samples: list[MeshSample] = []
        """The state of the mesh every `sample_s`."""

    @property
    def now(self) -> float:
        """Virtual seconds since mail could flow."""
        raise NotImplementedError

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
        """The part of `doubled` that no lost reply of a smart host explains.

        This is 0 unless a relay died or was cut off just as it handed the message on.
        """
        return self.ledger.doubled_inside

    @property
    def queued(self) -> int:
        """The number of deliveries in the queues of all relays, including dead ones."""
        return sum(relay.backlog() for relay in self.relays.values())

    @property
    def lost(self) -> int:
        """The number of accepted messages that are neither delivered, bounced, in a queue nor in a second copy.

        Anything beyond `destroyed` is a bug in smtpmesh.
        """
        return len(self._find_lost())

    @property
    def destroyed(self) -> int:
        """The part of `lost` that was on a disk which was destroyed."""
        return len(self._find_lost() & self.ledger.destroyed)

    def _find_lost(self) -> set[str]:
        waiting = {item.parcel.name for relay in self.relays.values() for item in relay.read_queue()}
        waiting.update(parcel.name for relay in self.relays.values() for parcel in relay.read_copies())
        ledger = self.ledger
        return ledger.accepted.keys() - ledger.deliveries.keys() - ledger.bounced.keys() - ledger.removed - waiting

    def queue(self, relay: str = "") -> list[tuple[float, int]]:
        """Return the time and the number of queued deliveries for every `sample_s`, of one relay or of all."""
        if not relay:
            return [(sample.at, sample.queued) for sample in self.samples]
        self._topology.check_relay(relay)
        return [(sample.at, sample.queues[relay]) for sample in self.samples]

    def delay_s(self, percent: float = 50, since: float = 0.0, until: float | None = None) -> float:
        """Return the time within which `percent` of the mail submitted in [since, until) reached a smart host.

        A message that has not arrived counts with its age. Bounced messages are left out.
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
        running = self.relays.get(self._topology.check_relay(relay))
        if running is None or not running.alive:
            raise MeshError(f"{relay} has no graph, because it is not running; run the mesh, or ask another relay")
        known = running.engine.class_ids
        if class_id and class_id not in known:
            raise MeshError(f"there is no class {class_id!r}; {relay} has {', '.join(known)}")
        names = {self._topology.hop_id(name): name for name in (*self._topology.relays, *self._topology.hosts)}
        return copy_read_only(running.engine.graph(class_id, running.now()), lambda hop: names.get(hop, hop))

    def taken(self, here: str, there: str) -> int:
        """Return the number of messages that a next hop has accepted from a relay so far."""
        self._topology.check_link(here, there)
        return self._topology.link(here, there).taken

    def inflight(self, here: str, there: str) -> int:
        """Return the number of transactions that a relay has under way with a next hop."""
        self._topology.check_link(here, there)
        return self.relays[here].inflight(self._topology.hop_id(there)) if self.relays else 0

    @property
    def reroute_s(self) -> float:
        """The longest time for which any relay went on using a next hop that had failed.

        A next hop that is still in use counts until now. Raises MeshError if no relay has had to leave a next hop. A
        slow one is not left, but gets less mail; see `shares`.
        """
        found = [item.after_s for item in self.rerouted] + [self.now - at for at in self._leaving.values()]
        if not found:
            raise MeshError(
                "there is no reroute_s: nothing that a relay used has failed yet, or it was back before it was left"
            )
        return max(found)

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
        running = frozenset(name for name, relay in self.relays.items() if relay.alive)
        if self._bound is None or self._bound[0] != running:
            draining = {name for name, relay in self.relays.items() if relay.draining}
            avoided = {name: self.relays[name].drained | draining for name in sorted(running)}
            sources = {wanted: names & running - draining for wanted, names in self._sources.items()}
            self._bound = running, self._topology.compute_bound_mps(sources, avoided)
        return self._bound[1]
