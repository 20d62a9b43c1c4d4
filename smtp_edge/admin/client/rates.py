"""Computes messages per second from the nodes' cumulative delivery counters."""

from collections import Counter, defaultdict, deque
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
    growth: Mapping[str, Mapping[Key, int]]
    """How much each counter grew, for each node that is in both samples."""


class Rates:
    """Computes moving averages from cumulative counters. Call `record` once for each sample."""

    def __init__(self) -> None:
        self._steps: deque[_Step] = deque()
        """The intervals that ended within the last `WINDOW_S`, oldest first."""
        self._last_at = 0.0
        self._last: Mapping[str, Mapping[Key, int]] = {}
        """The latest sample."""
        self.unmeasured: set[str] = set()
        """The nodes that are in the latest sample, but not in the one before. Their rates are not known yet."""

    def record(self, at: float, counts: Mapping[str, Mapping[Key, int]]) -> None:
        """Add a sample taken at `at`. `counts` has the counters since start-up of each node that answered."""
        self.unmeasured = counts.keys() - self._last.keys()
        growth = {relay: _subtract(counts[relay], self._last[relay]) for relay in counts.keys() & self._last.keys()}
        if growth and at > self._last_at:
            self._steps.append(_Step(at, at - self._last_at, growth))
        self._last_at = at
        self._last = counts
        while self._steps and self._steps[0].ended_at <= at - WINDOW_S:
            self._steps.popleft()

    def read(self) -> dict[Key, float]:
        """Return the rate in messages per second of each counter that grew within the last `WINDOW_S`.

        It is the mean over the time in which the counter's node has answered.
        """
        measured_s: dict[str, float] = defaultdict(float)
        counts: Counter[Key] = Counter()
        for step in self._steps:
            for relay, growth in step.growth.items():
                measured_s[relay] += step.length_s
                counts.update(growth)
        return {key: count / measured_s[key.relay] for key, count in counts.items() if key.relay in self._last}


def _subtract(current: Mapping[Key, int], before: Mapping[Key, int]) -> Counter[Key]:
    """Return how much the counters of a node have grown. If one has fallen, the node has restarted."""
    has_restarted = any(current.get(key, 0) < count for key, count in before.items())
    return Counter(current) - Counter(None if has_restarted else before)


def read_counters(relay: str, status: pb.GetStatusResponse) -> dict[Key, int]:
    """Return the counters in a node's response to GetStatus."""
    counters = {Key(relay, item.class_id, item.hop, item.outcome): item.count for item in status.attempts}
    counters[Key.for_received(relay)] = status.accepted
    return counters
