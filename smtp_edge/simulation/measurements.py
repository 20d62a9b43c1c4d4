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
    """What it could carry at most from the relays that clients use (max-flow over what works)."""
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
        """(relay, hop) -> when the hop failed, while the relay still uses it."""
        self._bound: tuple[frozenset[str], float] | None = None
        """Running relays and what they could carry; None after an event."""
        self.relays: dict[str, SimulatedRelay] = {}
        self.ledger = Ledger()
        self.rerouted: list[RerouteTime] = []
        self.events: list[tuple[float, str]] = []
        """(when, what) for timelines."""
        self.samples: list[MeshSample] = []
        """Every `sample_s`."""

    @property
    def now(self) -> float:
        """Virtual seconds since mail could flow."""
        raise NotImplementedError

    @property
    def accepted(self) -> int:
        """Messages answered 250 by a relay."""
        return len(self.ledger.accepted)

    @property
    def delivered(self) -> int:
        """Different messages that reached a smart host."""
        return len(self.ledger.deliveries)

    @property
    def bounced(self) -> int:
        """Messages that failed for good, and whose senders got a report of that."""
        return len(self.ledger.bounced)

    @property
    def doubled(self) -> int:
        """Second and further copies at smart hosts."""
        return sum(self.ledger.deliveries.values()) - len(self.ledger.deliveries)

    @property
    def doubled_inside(self) -> int:
        """Those that the mesh caused: there must never be any."""
        return self.ledger.doubled_inside

    @property
    def queued(self) -> int:
        """Deliveries in the queues of all relays, dead ones included."""
        return sum(relay.backlog() for relay in self.relays.values())

    @property
    def lost(self) -> int:
        """Accepted messages that are neither delivered, nor bounced, nor in a queue.

        There may be none but those `destroyed`.
        """
        return len(self._find_lost())

    @property
    def destroyed(self) -> int:
        """Lost messages that were in the queue of a relay whose disk was destroyed."""
        return len(self._find_lost() & self.ledger.destroyed)

    def _find_lost(self) -> set[str]:
        waiting = {item.parcel.name for relay in self.relays.values() for item in relay.read_queue()}
        waiting.update(parcel.name for relay in self.relays.values() for parcel in relay.read_copies())
        ledger = self.ledger
        return ledger.accepted.keys() - ledger.deliveries.keys() - ledger.bounced.keys() - ledger.removed - waiting

    def queue(self, relay: str = "") -> list[tuple[float, int]]:
        """(time, deliveries in the queue) of one relay or of all, every `sample_s`."""
        if not relay:
            return [(sample.at, sample.queued) for sample in self.samples]
        self._topology.check_relay(relay)
        return [(sample.at, sample.queues[relay]) for sample in self.samples]

    def delay_s(self, percent: float = 50, since: float = 0.0, until: float | None = None) -> float:
        """Within how many seconds this share of the mail submitted in [since, until) was at a smart host.

        A message that has not arrived is as late as it is old; one that bounced does not count.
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
        """Messages that a next hop accepted from a relay so far."""
        self._topology.check_link(here, there)
        return self._topology.link(here, there).taken

    def inflight(self, here: str, there: str) -> int:
        """Transactions of a relay in flight on a next hop."""
        self._topology.check_link(here, there)
        return self.relays[here].inflight(self._topology.hop_id(there)) if self.relays else 0

    @property
    def reroute_s(self) -> float:
        """The longest time that any relay went on using something that had failed. Raises MeshError if none did.

        Of what still is in use: the time until now. A slow next hop is not left, but used for less (`shares`).
        """
        found = [item.after_s for item in self.rerouted] + [self.now - at for at in self._leaving.values()]
        if not found:
            raise MeshError(
                "there is no reroute_s: nothing that a relay used has failed yet, or it was back before it was left"
            )
        return max(found)

    def throughput_mps(self, since: float = 0.0, until: float | None = None) -> float:
        """Messages a second at the smart hosts."""
        since, end = self._check_span(since, until)
        return self.ledger.count(since, end) / (end - since)

    def rates(self, since: float, until: float) -> dict[str, float]:
        """Messages a second at each smart host."""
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
        """Each host's share of the deliveries since then."""
        counts = Counter({host: self.ledger.count_of(host, since) for host in self._topology.hosts})
        total = counts.total()
        return {host: count / total if total else 0.0 for host, count in sorted(counts.items())}

    def bound_mps(self) -> float:
        """What could be carried now at most: the max-flow over all that works.

        From the relays that clients use to the hosts that their mail may leave by.
        """
        running = frozenset(name for name, relay in self.relays.items() if relay.alive)
        if self._bound is None or self._bound[0] != running:
            draining = {name for name, relay in self.relays.items() if relay.draining}
            avoided = {name: self.relays[name].drained | draining for name in sorted(running)}
            sources = {wanted: names & running - draining for wanted, names in self._sources.items()}
            self._bound = running, self._topology.compute_bound_mps(sources, avoided)
        return self._bound[1]
