"""Keeps count of the undelivered mail (the backlog) of each class, on this node and on the others. It does no I/O.

The others advertise theirs by gossip, with the rates at which it leaves them. A class that a relay does not list has no
mail there. Together the figures tell how long the cluster needs for the mail of a class.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterable, Mapping

from gossip.linkstate import ClassLoad, Load, NodeRecord
from router.choice.flow import IDLE_MPS, NO_FLOW, Flow
from router.policy import DIRECT_PREFIX

INGRESS_TAU_S = 8.0
"""The time constant of the moving average of the rate at which clients submit mail."""
INGRESS_MIN_MPS = 0.4
"""If clients submit fewer messages a second than this, the node advertises a rate of 0.

Otherwise every single message would cause a new advertisement.
"""
DOMAIN_BACKLOG_MIN, DOMAINS_TOLD_MAX = 5, 100
"""The least backlog of a domain that is advertised, and how many are. Less mail decides nothing at other relays."""
NO_LOAD = ClassLoad("", 0, 0)


class Backlogs:
    """The undelivered mail of each class, on this node and on the others, and how quickly it moves."""

    def __init__(self) -> None:
        self.flows: dict[str, Flow] = {}
        """The movement of each class that has had mail lately."""
        self._own: dict[str, int] = {}
        self._ingress: dict[str, float] = {}
        """The messages a second that clients submit, by class id."""
        self._ingress_at: float | None = None
        self._watched_s = 0.0
        self._loads: dict[str, tuple[Load, dict[str, ClassLoad]]] = {}
        """The latest load of each other relay, with its classes by id."""
        self._totals: dict[str, tuple[int, float]] = {}
        """A cache of the other relays' backlog of a class, and of the rate of their exits."""

    def set_own(self, class_id: str, count: int) -> None:
        """Set how many messages of a class this node stores."""
        if count:
            self._own[class_id] = count
        else:
            self._own.pop(class_id, None)

    def flow(self, class_id: str) -> Flow:
        """Return the movement of a class, and begin to follow it if necessary."""
        return self.flows.get(class_id) or self.flows.setdefault(class_id, Flow())

    def note_arrivals(self, counts: Mapping[str, int], now: float) -> None:
        """Record how many messages of each class clients have submitted since the last call."""
        passed_s = now - self._ingress_at if self._ingress_at is not None else 0.0
        self._ingress_at = now
        if passed_s <= 0:
            return
        self._watched_s += passed_s
        # At first the average is a plain mean, so that it does not have to rise from 0.
        weight = max(passed_s / self._watched_s, 1 - math.exp(-passed_s / INGRESS_TAU_S))
        for class_id in {*counts, *self._ingress}:
            mps = self._ingress.pop(class_id, 0.0) * (1 - weight) + counts.get(class_id, 0) / passed_s * weight
            if mps > IDLE_MPS:
                self._ingress[class_id] = mps

    def here(self, class_id: str) -> int:
        """Return how many messages of a class this node stores."""
        return self._own.get(class_id, 0)

    def count_waiting(self, class_id: str) -> int:
        """Return how many messages of a class this node stores and is not sending now."""
        return max(0, self._own.get(class_id, 0) - self.flows.get(class_id, NO_FLOW).inflight)

    def count_excess(self, class_id: str, now: float) -> int:
        """Return how many waiting messages of a class, counting at least one, will not leave within a second."""
        return math.ceil(max(1, self.count_waiting(class_id)) - self.flows.get(class_id, NO_FLOW).leaving_mps(now))

    def there(self, node_id: str, class_id: str) -> ClassLoad:
        """Return what another relay has last advertised about a class."""
        return self._loads[node_id][1].get(class_id, NO_LOAD) if node_id in self._loads else NO_LOAD

    def list_active(self) -> set[str]:
        """Return the ids of the classes that have had mail lately, here or at another relay."""
        return {*self._own, *self.flows}.union(*(classes for _, classes in self._loads.values()))

    def find_line_s(self, class_id: str) -> float:
        """Return the longest time for which mail of a class has waited in line at another relay."""
        return max((self.there(node_id, class_id).line_ms for node_id in self._loads), default=0) / 1000

    def hear_gossip(self, others: Iterable[NodeRecord]) -> None:
        """Replace the loads of all other relays."""
        before, self._loads, self._totals = self._loads, {}, {}
        for node in others:
            known = before.get(node.node_id)
            if known is None or known[0] is not node.load:
                known = node.load, {item.class_id: item for item in node.load.classes}
            self._loads[node.node_id] = known

    def find_total(self, class_id: str, now: float, *, alone: bool = False) -> tuple[int, float]:
        """Return the cluster's backlog of a class, and the messages a second that its exits accept.

        With `alone`, only this node counts, because its mail cannot go to the others.
        """
        if class_id not in self._totals:
            loads = [classes[class_id] for _, classes in self._loads.values() if class_id in classes]
            self._totals[class_id] = sum(it.backlog_count for it in loads), sum(it.exit_mmps for it in loads) / 1000
        count, mps = (0, 0.0) if alone else self._totals[class_id]
        return count + self._own.get(class_id, 0), mps + self.flows.get(class_id, NO_FLOW).delivered.read(now)

    def load(self, now: float, ages_s: Mapping[str, float] | None = None) -> tuple[ClassLoad, ...]:
        """Return this node's backlogs and rates for an advertisement, sorted by class, and forget idle classes.

        `ages_s` says for how long the mail of some classes has waited in line.
        """
        self.flows = {class_id: flow for class_id, flow in self.flows.items() if not flow.is_idle(now)}
        told = {class_id: mps for class_id, mps in self._ingress.items() if mps >= INGRESS_MIN_MPS}
        domains = {class_id for class_id in self._own if class_id.startswith(DIRECT_PREFIX)}
        large = ((self._own[name], name) for name in domains if self._own[name] >= DOMAIN_BACKLOG_MIN)
        largest, found = [name for _, name in heapq.nlargest(DOMAINS_TOLD_MAX, large)], []
        for class_id in sorted({*self._own.keys() - domains, *largest, *told}):
            flow = self.flows.get(class_id, NO_FLOW)
            rates = told.get(class_id, 0.0), flow.delivered.read(now), flow.onward.read(now)
            ingress, delivered, onward = (round(1000 * rate) for rate in rates)
            waiting, line_ms = self.count_waiting(class_id), round(1000 * (ages_s or {}).get(class_id, 0.0))
            found.append(ClassLoad(class_id, self.here(class_id), 0, ingress, delivered, onward, waiting, line_ms))
        return tuple(found)
