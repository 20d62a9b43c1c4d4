"""Computes messages per second from the nodes' cumulative delivery counters."""

from collections import Counter, deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from smtpmesh.admin.v1 import admin_pb2 as pb

WINDOW_S = 10.0
"""The time over which rates are averaged."""


class Key(NamedTuple):
    """Identifies a node's counter of delivery attempts."""

    relay: str
    """The name of the node."""
    class_id: str
    hop: str
    outcome: str

    @classmethod
    def for_received(cls, relay: str) -> Key:
        """Return the key that counts all messages that a node has accepted, also from other nodes."""
        return cls(relay, "", "", "received")


@dataclass(frozen=True, slots=True)
class Figure:
    """A sum over nodes. If it lacks some, it is only a lower bound, and 0 means that nothing is known."""

    value: float
    lacks: tuple[str, ...] = ()


class _Step(NamedTuple):
    """The interval between two samples."""

    ended_at: float
    length_s: float
    growth: Mapping[Key, int]
    """How much each counter grew."""


class Rates:
    """Computes moving averages from cumulative counters. Call `record` once for each sample."""

    def __init__(self) -> None:
        self._steps: deque[_Step] = deque()
        """The intervals that ended within the last `WINDOW_S`, oldest first."""
        self._last: dict[str, tuple[float, Mapping[Key, int]]] = {}
        """For each node, the time and counters of its latest sample."""
        self.unmeasured: set[str] = set()
        """The nodes that the latest sample has for the first time. Their rates are not known yet."""

    def record(self, at: float, counts: Mapping[str, Mapping[Key, int]]) -> None:
        """Add a sample taken at `at`. `counts` has the counters since start-up of each node that answered."""
        growth: dict[Key, int] = {}
        length_s = 0.0
        self.unmeasured = counts.keys() - self._last.keys()
        for relay, current in counts.items():
            before_at, before = self._last.get(relay, (at, current))
            length_s = max(length_s, at - before_at)
            restarted = any(current.get(key, 0) < count for key, count in before.items())
            for key, count in current.items():
                increase = count if restarted else count - before.get(key, 0)
                if increase:
                    growth[key] = increase
            self._last[relay] = at, current
        if length_s:
            self._steps.append(_Step(at, length_s, growth))
        while self._steps and self._steps[0].ended_at <= at - WINDOW_S:
            self._steps.popleft()

    def read(self) -> dict[Key, float]:
        """Return the rate in messages per second of each counter that grew within the last `WINDOW_S`."""
        total_s = sum(step.length_s for step in self._steps)
        counts: Counter[Key] = Counter()
        for step in self._steps:
            counts.update(step.growth)
        return {key: count / total_s for key, count in counts.items()}


def read_counters(relay: str, status: pb.GetStatusResponse) -> dict[Key, int]:
    """Return the counters in a node's response to GetStatus."""
    counters = {Key(relay, item.class_id, item.hop, item.outcome): item.count for item in status.attempts}
    counters[Key.for_received(relay)] = status.accepted
    return counters
