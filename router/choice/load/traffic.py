"""Measures how the mail of one class moves through a node, and keeps the credit that its peers have granted."""

import math
from collections import defaultdict
from dataclasses import dataclass, field

from router.decay import decay
from router.decision import Source
from router.uploads import LineLoad, classify_size

RATE_TAU_S = 1.5
"""The time constant of a `Rate`. With a higher value, credit grows more slowly when a burst begins."""
IDLE_MPS = 0.01
"""A lower rate counts as 0, so that a class without mail is forgotten."""
FIRST_CREDIT = 2
"""The messages that a peer may get before it has granted credit. With more, many senders at once could flood it."""


@dataclass(slots=True)
class Rate:
    """A moving average of messages in a second."""

    mps: float = 0.0
    updated_at: float = -math.inf
    tau_s: float = RATE_TAU_S

    def add(self, count: int, now: float, latency_s: float = 0.0) -> None:
        """Count some messages. The average covers at least `latency_s`, because a slow hop takes mail in spurts."""
        decayed_mps = self.mps * decay(now - self.updated_at, self.tau_s)
        self.tau_s = latency_s if RATE_TAU_S < latency_s < math.inf else RATE_TAU_S
        self.mps = decayed_mps + count / self.tau_s
        self.updated_at = now

    def read(self, now: float) -> float:
        """Return the messages a second at the time `now`."""
        mps = self.mps * decay(now - self.updated_at, self.tau_s)
        return mps if mps > IDLE_MPS else 0.0


@dataclass(slots=True)
class PeerCredit:
    """The credit that a peer has granted this node for mail of one class, and how much of it is in use."""

    count: int = FIRST_CREDIT
    """How many messages may be in flight to the peer."""
    resumes_at: float = -math.inf
    """If `count` is 0, the time from which one message may be sent. Its reply brings a new credit."""
    wait_s: float = 0.0
    """How long the peer needed, at `granted_at`, for the mail that waited there."""
    granted_at: float = -math.inf
    inflight: int = 0
    accepted: Rate = field(default_factory=Rate)
    """The rate at which the peer accepts this node's mail."""
    line: LineLoad | None = None
    """The narrow lines behind the peer at `granted_at`, if it has any."""
    waiting_class: int = 0
    """Mail of smaller size classes waits behind none of the mail at the peer."""

    def count_left(self, now: float, size_bytes: int, overtaken: int = 0) -> int:
        """Return how many more messages of a size may be sent now, which pass `overtaken` larger transfers."""
        inflight = max(0, self.inflight - overtaken)
        if self.waiting_class and classify_size(size_bytes) < self.waiting_class:
            return max(self.count, FIRST_CREDIT + int(self.accepted.read(now))) - inflight
        if now < self.resumes_at:
            return 0
        return self.count - inflight if self.count else 1 - self.inflight

    def holds_mail_back(self, now: float) -> bool:
        """Return True if the peer has asked for a pause, or its lines are still busy with this node's mail."""
        has_busy_lines = self.line is not None and any(self.line.drain(now - self.granted_at).bytes_by_class)
        return has_busy_lines or now < self.resumes_at

    def estimate_wait_s(self, now: float) -> float:
        """Return for how long the mail that waited at the peer will still keep it busy."""
        return max(0.0, self.wait_s - (now - self.granted_at))


@dataclass(slots=True)
class Traffic:
    """The movement of one class of mail through this node."""

    inflight: int = 0
    """The attempts that are under way, at all hops together."""
    mean_bytes: float = 0.0
    """The mean size of the mail that waits beside a large message, when one was last routed."""
    has_narrow_peers: bool = False
    """Whether a peer has reported narrow lines in its credit."""
    diverted_at: float = -math.inf
    """When a message that an exit of this node refuses has last waited for its turn at the other exits."""
    delivered: Rate = field(default_factory=Rate)
    """The rate at which this node's exits accept the mail."""
    forwarded: Rate = field(default_factory=Rate)
    """The rate at which other nodes accept it."""
    passed_on: defaultdict[Source, Rate] = field(default_factory=lambda: defaultdict(Rate))
    """The rate at which attempts begin for the mail that has come from each peer."""
    credits: defaultdict[tuple[str, bool, bool], PeerCredit] = field(default_factory=lambda: defaultdict(PeerCredit))
    """This node's credit at each peer, by its node id, and by whether the mail is urgent and is diverted."""

    def read_credit(self, node_id: str, urgent: bool, diverted: bool = False) -> PeerCredit:
        """Return this node's credit at a peer, to be read only."""
        return self.credits.get((node_id, urgent, diverted), _UNUSED_CREDIT)

    def leaving_mps(self, now: float) -> float:
        """Return the rate at which the mail leaves this node, by any hop."""
        return self.delivered.read(now) + self.forwarded.read(now)

    def is_idle(self, now: float) -> bool:
        """Return True if no mail moves and no peer holds any back, so that there is nothing to remember."""
        if self.inflight or self.delivered.read(now) or self.forwarded.read(now):
            return False
        return not any(credit.holds_mail_back(now) for credit in self.credits.values())


_UNUSED_CREDIT = PeerCredit()
