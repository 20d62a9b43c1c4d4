"""Keeps count of the undelivered mail (the backlog) of each class, on this node and on the others.

The others advertise their backlogs by gossip, with the rates at which the mail leaves them. A class that a node does
not list has no mail there. Together the figures tell how long the cluster needs for the mail of a class.
"""

import heapq
import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from gossip.linkstate import ClassLoad, Load, NodeRecord
from router.choice.load.traffic import IDLE_MPS, Traffic
from router.class_ids import DIRECT_PREFIX
from router.decay import decay

INGRESS_TAU_S = 8.0
"""The time constant of the rate at which clients submit mail. A higher value makes `what-if` follow it more slowly."""
INGRESS_MIN_MPS = 0.4
"""If clients submit fewer messages a second than this, the node advertises a rate of 0.

Otherwise every single message would cause a new advertisement.
"""
DOMAIN_BACKLOG_MIN = 5
"""The least backlog of a domain that is advertised. Less mail decides nothing at other nodes."""
DOMAINS_ADVERTISED_MAX = 100
"""Most domains whose backlogs are advertised. Those with the most mail are chosen."""
DIVERTED_S = 2.0
"""For this long after a *diverted* message has waited, its class advertises no waiting mail.

An exit of this node refuses diverted mail. A peer's ordinary mail could use that exit, so it would not have to wait.
"""
GOSSIP_LAG_S = 5.0
"""A peer's advertisement is taken to be newer than a reply of that peer which is this old."""
NO_LOAD = ClassLoad("", 0, 0)
NO_TRAFFIC = Traffic()


class Total(NamedTuple):
    """The backlog of a class at several nodes, and the messages a second that their exits accept."""

    backlog: int
    exit_mps: float


class PeerLoad(NamedTuple):
    """The load that another node has last advertised, with its classes by id."""

    load: Load
    classes: Mapping[str, ClassLoad]


class Backlogs:
    """The undelivered mail of each class, on this node and on the others, and how quickly it moves."""

    def __init__(self) -> None:
        self._own: dict[str, int] = {}
        """How many messages of each class this node stores."""
        self._traffic: dict[str, Traffic] = {}
        """The movement of each class that has had mail lately."""
        self._ingress_mps: dict[str, float] = {}
        """The messages a second that clients submit, by class id."""
        self._ingress_at: float | None = None
        self._ingress_watched_s = 0.0
        self._peers: dict[str, PeerLoad] = {}
        """The loads of the other nodes, by node id."""
        self._peer_totals: dict[str, Total] = {}
        """A cache of the totals of the other nodes, by class id."""

    # -- this node -----------------------------------------------------------------------------------------------------

    def set_own(self, class_id: str, count: int) -> None:
        """Set how many messages of a class this node stores."""
        if count:
            self._own[class_id] = count
        else:
            self._own.pop(class_id, None)

    def count_stored(self, class_id: str) -> int:
        """Return how many messages of a class this node stores."""
        return self._own.get(class_id, 0)

    def read_traffic(self, class_id: str) -> Traffic:
        """Return the movement of a class, to be read only."""
        return self._traffic.get(class_id, NO_TRAFFIC)

    def track_traffic(self, class_id: str) -> Traffic:
        """Return the movement of a class so that it can be updated, and begin to follow the class if necessary."""
        if class_id not in self._traffic:
            self._traffic[class_id] = Traffic()
        return self._traffic[class_id]

    def count_waiting(self, class_id: str) -> int:
        """Return how many messages of a class this node stores and is not sending now."""
        return max(0, self.count_stored(class_id) - self.read_traffic(class_id).inflight)

    def count_excess(self, class_id: str, now: float) -> int:
        """Return how many waiting messages of a class will not leave within a second. At least one waits."""
        waiting_count = max(1, self.count_waiting(class_id))
        return math.ceil(waiting_count - self.read_traffic(class_id).leaving_mps(now))

    def note_submissions(self, counts: Mapping[str, int], now: float) -> None:
        """Update the moving average of the messages a second that clients submit in each class.

        `counts` has the messages since the last call, by class id. A class whose rate has faded away is forgotten.
        """
        elapsed_s = now - self._ingress_at if self._ingress_at is not None else 0.0
        self._ingress_at = now
        if elapsed_s <= 0:
            return
        self._ingress_watched_s += elapsed_s
        # At first the average is a plain mean, so that it does not have to rise from 0.
        weight = max(elapsed_s / self._ingress_watched_s, 1 - decay(elapsed_s, INGRESS_TAU_S))
        for class_id in {*counts, *self._ingress_mps}:
            earlier_mps = self._ingress_mps.pop(class_id, 0.0)
            mps = earlier_mps * (1 - weight) + counts.get(class_id, 0) / elapsed_s * weight
            if mps > IDLE_MPS:
                self._ingress_mps[class_id] = mps

    def advertise(self, now: float, ages_s: Mapping[str, float]) -> tuple[ClassLoad, ...]:
        """Return this node's backlogs and rates for an advertisement, sorted by class, and forget idle classes.

        `ages_s` says for how long the oldest mail of some classes has waited for its turn. Rates are advertised in
        thousandths of a message a second (`mmps`).
        """
        self._forget_drained_lines(now)
        self._traffic = {
            class_id: traffic
            for class_id, traffic in self._traffic.items()
            if not traffic.is_idle(now) or now - traffic.diverted_at <= DIVERTED_S
        }
        ingress_mps = {class_id: mps for class_id, mps in self._ingress_mps.items() if mps >= INGRESS_MIN_MPS}
        loads = []
        for class_id in sorted({*self._select_advertised(), *ingress_mps}):
            traffic = self.read_traffic(class_id)
            load = ClassLoad(
                class_id,
                self.count_stored(class_id),
                0,
                ingress_mmps=round(1000 * ingress_mps.get(class_id, 0.0)),
                exit_mmps=round(1000 * traffic.delivered.read(now)),
                onward_mmps=round(1000 * traffic.forwarded.read(now)),
                # Diverted mail, which an exit here refuses, says nothing about how long a peer's mail would wait.
                waiting_count=self.count_waiting(class_id) if now - traffic.diverted_at > DIVERTED_S else 0,
                line_ms=round(1000 * ages_s.get(class_id, 0.0)),
            )
            loads.append(load)
        return tuple(loads)

    def _forget_drained_lines(self, now: float) -> None:
        """Forget the load of a peer's lines if it has no mail left, as after an operator has removed that."""
        narrow = [(class_id, traffic) for class_id, traffic in self._traffic.items() if traffic.has_narrow_peers]
        for class_id, traffic in narrow:
            for (node_id, *_), credit in traffic.credits.items():
                is_empty = not self.get_peer_load(node_id, class_id).backlog_count
                if credit.line is not None and is_empty and now - credit.granted_at > GOSSIP_LAG_S:
                    credit.line = credit.line.drain(math.inf)

    def _select_advertised(self) -> set[str]:
        """Return the ids of all routes with mail, and of the domains with the most mail."""
        domains = {class_id for class_id in self._own if class_id.startswith(DIRECT_PREFIX)}
        large = [(self._own[class_id], class_id) for class_id in domains if self._own[class_id] >= DOMAIN_BACKLOG_MIN]
        largest = {class_id for _, class_id in heapq.nlargest(DOMAINS_ADVERTISED_MAX, large)}
        return (self._own.keys() - domains) | largest

    # -- the cluster ---------------------------------------------------------------------------------------------------

    def update_peers(self, others: Iterable[NodeRecord]) -> None:
        """Store the backlogs that the other nodes advertise, indexed by class. An unchanged report keeps its index."""
        before = self._peers
        self._peers = {}
        self._peer_totals = {}
        for node in others:
            peer = before.get(node.node_id)
            if peer is None or peer.load is not node.load:
                peer = PeerLoad(node.load, {item.class_id: item for item in node.load.classes})
            self._peers[node.node_id] = peer

    def get_peer_load(self, node_id: str, class_id: str) -> ClassLoad:
        """Return what another node has last advertised about a class."""
        peer = self._peers.get(node_id)
        return peer.classes.get(class_id, NO_LOAD) if peer is not None else NO_LOAD

    def list_active(self) -> set[str]:
        """Return the ids of the classes that have had mail lately, here or at another node."""
        return {*self._own, *self._traffic}.union(*(peer.classes for peer in self._peers.values()))

    def get_age_elsewhere_s(self, class_id: str) -> float:
        """Return the longest time for which mail of a class has waited for its turn at another node."""
        return max((self.get_peer_load(node_id, class_id).line_ms for node_id in self._peers), default=0) / 1000

    def sum_here(self, class_id: str, now: float) -> Total:
        """Return this node's backlog of a class, and the rate of its exits."""
        return Total(self.count_stored(class_id), self.read_traffic(class_id).delivered.read(now))

    def sum_cluster(self, class_id: str, now: float) -> Total:
        """Return the whole cluster's backlog of a class, and the rate of all its exits."""
        if class_id not in self._peer_totals:
            loads = [peer.classes[class_id] for peer in self._peers.values() if class_id in peer.classes]
            backlog = sum(load.backlog_count for load in loads)
            self._peer_totals[class_id] = Total(backlog, sum(load.exit_mmps for load in loads) / 1000)
        elsewhere = self._peer_totals[class_id]
        here = self.sum_here(class_id, now)
        return Total(elsewhere.backlog + here.backlog, elsewhere.exit_mps + here.exit_mps)
