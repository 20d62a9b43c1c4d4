"""Records when each message of a simulation was accepted, and whether it was delivered, bounced or duplicated."""

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any


@dataclass(eq=False)
class Endpoint:
    """The HTTP endpoint to which simulated relays post their delivery events."""

    status: int = 200
    events: list[dict[str, Any]] = field(default_factory=list)
    """The events that the endpoint has accepted, in order, including repeated ones."""


@dataclass
class Ledger:
    """The fate of each message, by its name. Times are the mesh's virtual seconds."""

    offered: int = 0
    refused: int = 0
    """The number of submissions that met a dead relay or got 4yz or 5yz.

    The client remains responsible for such mail.
    """
    attempts: int = 0
    accepted: dict[str, float] = field(default_factory=dict)
    """When the submission of each accepted message began."""
    deliveries: dict[str, int] = field(default_factory=dict)
    """How many times each message has reached a smart host for the same recipient."""
    copies: Counter[tuple[str, str]] = field(default_factory=Counter)
    """That number for each message and recipient."""
    arrived: dict[str, float] = field(default_factory=dict)
    """When each message first reached a smart host, plus the time by which that host delays it."""
    bounced: dict[str, float] = field(default_factory=dict)
    """When the sender of each failed message got its bounce."""
    destroyed: set[str] = field(default_factory=set)
    """The names of the messages that were on a simulated disk when the test destroyed it."""
    removed: set[str] = field(default_factory=set)
    """The messages that a sink has discarded, or that the operator has removed as one of the random faults."""
    caught: dict[str, tuple[str, float]] = field(default_factory=dict)
    """Where and when each message first met a hang after its final dot, at a server that does not keep it."""
    unanswered: Counter[str] = field(default_factory=Counter)
    """How many replies of smart hosts to each message were lost. Each loss makes a relay send the message again."""
    delays_s: list[float] = field(default_factory=list)
    """The times from submission to first arrival, in the order of the arrivals."""
    transfers: int = 0
    """The number of transfers between relays."""
    revisits: int = 0
    """How often a message reached a relay for the second time, not counting returns from a relay without a next hop."""
    steps_back: int = 0
    """How often a relay that had no usable next hop returned a message to the relay from which it had come."""
    repeats: int = 0
    """How often a message went from one relay to another for the second time, which means that it went in a circle."""
    longest: int = 0
    """The largest number of transfers between relays that any one message has made."""
    by_host: dict[str, list[float]] = field(default_factory=dict)
    """The times of the arrivals at each smart host."""
    canaries: dict[str, list[float]] = field(default_factory=dict)
    """The times at which each smart host has accepted canaries. They count nowhere else."""
    swallowed: int = 0
    late: int = 0
    bounced_later: list[float] = field(default_factory=list)
    """The times at which smart hosts have accepted the messages that then failed."""

    def transferred(self, trace: Sequence[str], to: str) -> None:
        """Record that a relay has accepted a message from the last relay in `trace`."""
        self.transfers += 1
        self.longest = max(self.longest, len(trace))
        if to not in trace:
            return
        sender = trace[-1]
        before_sender = trace[: trace.index(sender)]
        if before_sender[-1:] == (to,):
            self.steps_back += 1
        else:
            self.revisits += 1
        if (sender, to) in pairwise(trace):
            self.repeats += 1

    def delivered(self, name: str, recipients: Sequence[str], host: str, now: float, delay_s: float = 0.0) -> None:
        """Record that a smart host has accepted a message, which it delivers after `delay_s`, or never."""
        if delay_s == math.inf:
            self.swallowed += 1
        elif delay_s > 0:
            self.late += 1
        for recipient in set(recipients):
            self.copies[name, recipient] += 1
            self.deliveries[name] = max(self.deliveries.get(name, 0), self.copies[name, recipient])
        self.by_host.setdefault(host, []).append(now)
        if name not in self.arrived and delay_s < math.inf:
            self.arrived[name] = now + delay_s
            if name in self.accepted:
                self.delays_s.append(now + delay_s - self.accepted[name])

    @property
    def doubled_inside(self) -> int:
        """The number of repeated arrivals that no lost reply of a smart host explains."""
        return sum(max(0, copies - 1 - self.unanswered[name]) for name, copies in self.deliveries.items() if copies > 1)

    def delays(self, since: float, until: float, now: float) -> list[float]:
        """Return the delays of the messages submitted in [since, until), in that order, without bounced ones.

        A message that has not arrived counts with its age.
        """
        return [
            self.arrived.get(name, now) - at
            for name, at in self.accepted.items()
            if since <= at < until and name not in self.bounced
        ]

    def count(self, since: float, until: float) -> int:
        """Return the number of deliveries to smart hosts at or after the time `since` and before `until`."""
        return sum(bisect_left(times, until) - bisect_left(times, since) for times in self.by_host.values())

    def count_of(self, host: str, since: float) -> int:
        """Return the number of arrivals at one host since a time."""
        times = self.by_host.get(host, [])
        return len(times) - bisect_left(times, since)
