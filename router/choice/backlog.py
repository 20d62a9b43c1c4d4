"""Keeps count of the undelivered mail (the backlog) of each class, on this node and on the others. It does no I/O.

The others advertise theirs by gossip, with the rates at which it leaves them. A class that a relay does not list has no
mail there. Together the figures tell how long the cluster needs for the mail of a class.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from gossip.linkstate import ClassLoad, Load, NodeRecord
from router.choice.flow import NO_FLOW, Flow

FAST_TAU_S, SLOW_TAU_S = 5.0, 20.0
"""The time constants, in seconds, of a fast and a slow moving average of the rate at which clients submit mail.

The slow average is advertised to other relays. The fast one serves to notice a sudden change of the load.
"""
JUMP_RATIO, JUMP_MESSAGES = 1.5, 10.0
"""The thresholds for a sudden change in the rate at which clients submit mail.

If the fast and the slow average of the rate differ by more than the factor `JUMP_RATIO`, and by more than
`JUMP_MESSAGES` messages in `FAST_TAU_S` seconds, the slow average jumps to the fast one. A smaller difference may be
chance (3 sigma at 4 messages a second).
"""
TOLD_RATIO = 1.2
"""The advertised rate of submitted mail is updated only when the measured rate differs from it by this factor.

A steady load then causes no advertisements.
"""
INGRESS_MIN_MPS = 0.4
"""If clients submit fewer messages a second than this, the node advertises a rate of 0.

Otherwise every single message would cause a new advertisement.
"""
INGRESS_KEPT_MPS = 0.05
NO_LOAD = ClassLoad("", 0, 0)


@dataclass(slots=True)
class Arrivals:
    """The rate at which clients submit messages of one class, per second."""

    told: float = 0.0
    """The arrival rate that is advertised to other relays, in messages a second; 0 if the rate is negligible."""
    slow: float = 0.0
    fast: float = 0.0

    def note(self, count: int, passed_s: float, watched_s: float) -> None:
        """Record that `count` messages arrived in the last `passed_s` seconds.

        `watched_s` is the total time since this relay began to count. At first the average is a plain mean, so that it
        does not have to rise from 0.
        """
        rate, youth = count / passed_s, passed_s / watched_s
        self.fast += (rate - self.fast) * max(youth, 1 - math.exp(-passed_s / FAST_TAU_S))
        self.slow += (rate - self.slow) * max(youth, 1 - math.exp(-passed_s / SLOW_TAU_S))
        low, high = sorted((self.fast, self.slow))
        if high > JUMP_RATIO * low and (high - low) * FAST_TAU_S > JUMP_MESSAGES:
            self.slow = self.fast
        if self.slow < INGRESS_MIN_MPS:
            self.told = 0.0
        elif not self.told / TOLD_RATIO < self.slow < self.told * TOLD_RATIO:
            self.told = self.slow


class Backlogs:
    """The undelivered mail of each class, on this node and on the others, and how quickly it moves."""

    def __init__(self) -> None:
        self.flows: dict[str, Flow] = {}
        """The movement of each class that has had mail lately."""
        self._own: dict[str, int] = {}
        self._ingress: dict[str, Arrivals] = {}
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
        for class_id in {*counts, *self._ingress}:
            arrivals = self._ingress.setdefault(class_id, Arrivals())
            arrivals.note(counts.get(class_id, 0), passed_s, self._watched_s)
            if arrivals.fast < INGRESS_KEPT_MPS and arrivals.slow < INGRESS_KEPT_MPS:
                del self._ingress[class_id]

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

    def load(self, now: float) -> tuple[ClassLoad, ...]:
        """Return this node's backlogs and rates for an advertisement, sorted by class, and forget idle classes."""
        self.flows = {class_id: flow for class_id, flow in self.flows.items() if not flow.is_idle(now)}
        told = {class_id: arrivals.told for class_id, arrivals in self._ingress.items() if arrivals.told}
        found = []
        for class_id in sorted({*self._own, *told}):
            flow = self.flows.get(class_id, NO_FLOW)
            rates = told.get(class_id, 0.0), flow.delivered.read(now), flow.onward.read(now)
            ingress, delivered, onward = (round(1000 * rate) for rate in rates)
            waiting = self.count_waiting(class_id)
            found.append(ClassLoad(class_id, self.here(class_id), 0, ingress, delivered, onward, waiting))
        return tuple(found)
