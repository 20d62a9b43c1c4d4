"""The questions that a test asks about a mesh that has run."""

from collections import Counter
from collections.abc import Sequence
from typing import Any

from router.planning.graph_copy import MeshGraph, copy_read_only
from smtp_edge.base.monitoring.findings import Finding
from smtp_edge.core.queue.entry import DeliveryState
from smtp_edge.simulation.faults.audit import Tally
from smtp_edge.simulation.health import check_health
from smtp_edge.simulation.mesh.running import ROUNDING_S, RunningMesh
from smtp_edge.simulation.topology import MeshError, check_number


class MeshResults(RunningMesh):
    """Reads the answers from the ledger, the disks and the relays."""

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
        class `class_id`, or of any class if that is empty. `docs/automation.md` lists the attributes.
        """
        running = self.relays.get(self._topology.expand(self._topology.check_relay(relay))[0])
        if running is None or not running.alive:
            raise MeshError(f"{relay} has no graph, because it is not running; run the mesh, or ask another relay")
        known = running.engine.views.class_ids
        if class_id and class_id not in known:
            raise MeshError(f"there is no route {class_id!r}; {relay} has {', '.join(known)}")
        names = {self._topology.hop_id(name): name for name in (*self._topology.relays, *self._topology.hosts)}
        return copy_read_only(running.engine.graphs.get(class_id, running.now()), lambda hop: names.get(hop, hop))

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
