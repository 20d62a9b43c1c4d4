"""Measures how the mail of one class moves through a relay, and remembers the room that its neighbours have told."""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass, field

RATE_TAU_S = 1.5
"""The time constant of the rates at which mail leaves a relay, unless the next hop needs longer for each message."""
IDLE_MPS = 0.01
"""A lower rate counts as 0."""
FIRST_ROOM, TOLD_KEPT_S = 2, 3.0
"""The room that is assumed of a neighbour at first, and again when it has told none for this time."""

Neighbour = tuple[str, bool]
"""A neighbour's node id, and whether its urgent mail or its other mail is meant. Each has room of its own."""


@dataclass(slots=True)
class Rate:
    """A moving average of messages in a second."""

    mps: float = 0.0
    at: float = -math.inf
    tau_s: float = RATE_TAU_S

    def add(self, count: int, now: float, latency_s: float = 0.0) -> None:
        """Count some messages. The average covers at least `latency_s`, because a slow hop takes mail in spurts."""
        faded_mps = self.mps * math.exp((self.at - now) / self.tau_s)
        self.tau_s = latency_s if RATE_TAU_S < latency_s < math.inf else RATE_TAU_S
        self.mps, self.at = faded_mps + count / self.tau_s, now

    def read(self, now: float) -> float:
        mps = self.mps * math.exp((self.at - now) / self.tau_s)
        return mps if mps > IDLE_MPS else 0.0


@dataclass(slots=True)
class Offer:
    """A neighbour's room for mail of one class, and how much of it is in use."""

    count: int = FIRST_ROOM
    opens_at: float = -math.inf
    """If `count` is 0, the time from which one message may be sent. Its reply tells the room anew."""
    wait_s: float = 0.0
    told_at: float = -math.inf
    inflight: int = 0
    accepted: Rate = field(default_factory=Rate)

    def count_free(self, now: float) -> int:
        """Return how many more messages may be sent now."""
        if now < self.opens_at:
            return 0
        is_current = not self.count or now - self.told_at < TOLD_KEPT_S
        return (max(1, self.count) if is_current else FIRST_ROOM) - self.inflight

    def find_wait_s(self, now: float) -> float:
        """Return for how long the mail that waited at the neighbour will still keep it busy."""
        return max(0.0, self.wait_s - (now - self.told_at))


@dataclass(slots=True)
class Flow:
    """The movement of one class of mail through this relay."""

    inflight: int = 0
    delivered: Rate = field(default_factory=Rate)
    """The rate at which this relay's exits accept the mail."""
    onward: Rate = field(default_factory=Rate)
    """The rate at which other relays accept it."""
    passed: defaultdict[Neighbour, Rate] = field(default_factory=lambda: defaultdict(Rate))
    """The rate at which attempts begin for the mail that has come from each neighbour."""
    offers: defaultdict[Neighbour, Offer] = field(default_factory=lambda: defaultdict(Offer))

    def leaving_mps(self, now: float) -> float:
        """Return the rate at which the mail leaves this relay, by any hop."""
        return self.delivered.read(now) + self.onward.read(now)

    def is_idle(self, now: float) -> bool:
        """Return True if there is nothing to remember."""
        return not (self.inflight or self.leaving_mps(now) or any(now < it.opens_at for it in self.offers.values()))


NO_FLOW, NO_OFFER = Flow(), Offer()
