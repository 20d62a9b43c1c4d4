"""The state of the gossip session with one peer: the records queued for it, the records it already has, and heartbeats.

Only the newest version of each record is queued, which bounds the memory. Reports of failed links are sent first, then
degradations, recoveries and refreshes. A burst of other changes therefore delays the report of a failure by at most one
frame. This module does no I/O.
"""

from dataclasses import dataclass, field

from gossip.linkstate import Key, Urgency
from gossip.protocol.quarantine import VerifyBudget
from gossip.protocol.reserves import REST_MAX_S
from gossip.protocol.silence import Silence
from gossip.round_trips import GRACE_MAX_S, Queueing, ShortestTrip, compute_grace_s
from gossip.wire.frames import Hello, Record

PUSH_MAX = 64
"""Most advertisements in one frame."""
FLUSH_MAX = 256
"""Most advertisements in one batch. The rest waits for the next batch."""
BUSY = 16
"""After a batch with more records than this, the pause is longer, so that more records are sent together."""
SENT_KEPT = 16
"""How many send times of hellos are kept, for measuring the round trip."""
CLOCK_TRIP_MAX_S = 10.0
"""After a longer round trip, a hello tells nothing of the peer's clock. It may have waited for a frozen node."""


@dataclass(slots=True)
class PeerLine:
    """What is known of the line to a peer. It outlasts a session, whose first round trips are often slow."""

    shortest: ShortestTrip = field(default_factory=ShortestTrip)
    queueing: Queueing = field(default_factory=Queueing)
    excused_until: float = float("-inf")
    """This node has promised the peer not to count it as away before this time, so that its lease can be longer."""


@dataclass(slots=True)
class GossipSession:
    """The protocol state of the session with one peer: the records queued for it, and the hellos exchanged."""

    silence: Silence
    since: float
    budget: VerifyBudget
    """Limits the signature checks that the peer can cause."""
    checks: VerifyBudget
    """Limits the peer's questions and answers about silent nodes."""
    line: PeerLine = field(default_factory=PeerLine)
    eager: bool = True
    """Whether new records are sent to the peer in full. Otherwise the peer only gets their ids."""
    blocked: bool = False
    """Whether sending is suspended because the peer reads too slowly. New records stay queued meanwhile."""
    urgent: dict[Key, Record] = field(default_factory=dict)
    """The queued records that report a failed or worse link. They are sent before all others."""
    waiting: dict[Key, Record] = field(default_factory=dict)
    """The queued records that are not urgent, such as recoveries and periodic refreshes."""
    announcing: dict[int, None] = field(default_factory=dict)
    """The ids of the records that the next batch announces, as an ordered set."""
    flushed_at: float = float("-inf")
    busy: bool = False
    known: dict[Key, int] = field(default_factory=dict)
    """The hashes of the records that were exchanged with the peer since the last hello, by key.

    These records need not be sent to the peer.
    """
    known_before: dict[Key, int] = field(default_factory=dict)
    continues: bool = False
    """Whether the session replaces a working one that has just broken.

    It is then briefly assumed to work in both directions, before the peer has confirmed that.
    """
    hello: Hello | None = None
    """The last hello received."""
    hello_at: float = 0.0
    hellos_sent: int = 0
    sent_at: dict[int, float] = field(default_factory=dict)
    """When each of the last few hellos was sent, by sequence number, for measuring the round-trip time."""
    round_trip_s: float | None = None
    clock_offset_s: float | None = None
    """The peer's wall clock minus this node's monotonic one."""
    restarted_at: float = float("-inf")
    """When the timeouts were last restarted. The round trip of an earlier hello shows no queueing."""
    heard_back: int = 0
    """The sequence number of this node's latest hello that the peer has acknowledged."""
    heard_back_at: float = 0.0
    """When the peer last acknowledged a heartbeat of this node."""
    confirmed_at: float = float("-inf")
    """The time at which this node sent the latest hello that the peer has acknowledged."""
    grace_s: float = 0.0
    """The peer has promised not to count this node as away for this long after `confirmed_at`."""
    unwanted_since: float | None = None
    mismatches: int = 0
    repair_after: float = float("-inf")
    repair_pause_s: float = 0.0
    fetching: bool = False
    fetched_at: float = 0.0
    """When the download of the peer's whole database last made progress: it began, or a chunk arrived."""
    refusals: int = 0
    pruned_at: float = float("-inf")
    rest_s: int = 0
    """The pause between hellos that this node has last offered (`gossip.protocol.reserves`); 0 if it has not."""

    @property
    def is_resting(self) -> bool:
        """Whether both ends have said that they do not need the session now. New records stay queued meanwhile."""
        return self.rest_s > 0 and self.hello is not None and self.hello.rest_s > 0

    @property
    def longest_rest_s(self) -> int:
        """The longer of the two ends' pauses between hellos while the session rests, and otherwise 0."""
        if self.hello is None or not self.is_resting:
            return 0
        return min(REST_MAX_S, max(self.rest_s, self.hello.rest_s))

    def is_hello_due(self, rest_s: int, now: float) -> bool:
        """Return False if the session rests, this node still offers the pause `rest_s`, and that is not over."""
        if not self.is_resting or rest_s != self.rest_s:
            return True
        return now >= self.sent_at[self.hellos_sent] + rest_s

    def restart_timeouts(self, now: float) -> None:
        """Do not hold the silence so far against the peer, because the session has rested or this node was paused."""
        self.silence.touch(now)
        self.heard_back_at = now
        self.restarted_at = now

    def has(self, key: Key, mark: int) -> bool:
        """Return True if the peer is known to have exactly this record."""
        return self.known.get(key) == mark or self.known_before.get(key) == mark

    def next_hello(
        self, root: int, records: int, now: float, *, lag_ms: int, wanted: bool, rest_s: int = 0, wall: int = 0
    ) -> Hello:
        """Build the next hello, which acknowledges the peer's last one and describes the local database."""
        if self.is_resting and not rest_s:
            self.restart_timeouts(now)
        self.rest_s = rest_s
        self.hellos_sent += 1
        self.sent_at[self.hellos_sent] = now
        if len(self.sent_at) > SENT_KEPT:
            del self.sent_at[next(iter(self.sent_at))]
        heard = 0
        held_ms = 0
        grace_s = 0.0
        if self.hello is not None:
            heard = self.hello.sequence
            held_ms = int(1000 * (now - self.hello_at))
            grace_s = compute_grace_s(self.line.queueing.estimate_s(now))
        if grace_s:
            self.line.excused_until = max(self.line.excused_until, self.hello_at + grace_s)
        return Hello(
            self.hellos_sent,
            heard,
            root,
            lag_ms,
            wanted,
            records,
            held_ms=held_ms,
            rest_s=rest_s,
            sent_at=wall,
            grace_ms=int(1000 * grace_s),
        )

    def record_hello(self, hello: Hello, now: float) -> bool:
        """Record a hello from the peer. Return True if it is the first that acknowledges one of this node's."""
        if self.is_resting:
            self.restart_timeouts(now)
        else:
            self.silence.record_hello(now)
        became_two_way = hello.heard > 0 and (self.hello is None or self.hello.heard == 0)
        self.hello = hello
        self.hello_at = now
        sent_at = self.sent_at.get(hello.heard)
        if hello.heard > self.heard_back:
            self.heard_back = hello.heard
            self.heard_back_at = now
            if sent_at is not None:
                self._record_confirmation(hello, sent_at, now)
        return became_two_way

    def _record_confirmation(self, hello: Hello, sent_at: float, now: float) -> None:
        """Record the peer's promise and the round trip, now that it has acknowledged the hello from `sent_at`."""
        promised_s = min(GRACE_MAX_S, hello.grace_ms / 1000)
        self.grace_s = max(promised_s, self.confirmed_at + self.grace_s - sent_at)
        self.confirmed_at = sent_at
        trip_s = max(0.0, now - sent_at - hello.held_ms / 1000)
        before = self.round_trip_s
        self.round_trip_s = trip_s if before is None else before + (trip_s - before) / 8
        if hello.sent_at and trip_s <= CLOCK_TRIP_MAX_S:
            self.clock_offset_s = hello.sent_at - now
        queueing_s = self.line.shortest.record(trip_s, now)
        if sent_at >= self.restarted_at:
            self.line.queueing.record(queueing_s - hello.lag_ms / 1000, now)

    def measure_clock_ahead_s(self, now: float, wall: int) -> float | None:
        """Return how far the peer's clock is ahead of this node's, to some seconds; None if it has not said."""
        return None if self.clock_offset_s is None else self.clock_offset_s + now - wall

    def two_way(self) -> bool:
        """Return True if the session works in both directions, that is, the peer also receives this node's frames."""
        return self.continues or (self.hello is not None and self.hello.heard > 0)

    def age_known(self) -> None:
        """Forget the records that were exchanged with the peer before the previous hello, to bound memory."""
        self.known_before = self.known
        self.known = {}

    def queue(self, record: Record) -> None:
        """Queue a record for the next batch, replacing any queued version of its key."""
        self.unqueue(record.key)
        if record.urgency <= Urgency.DEGRADE:
            self.urgent[record.key] = record
        else:
            self.waiting[record.key] = record

    def unqueue(self, key: Key) -> None:
        self.urgent.pop(key, None)
        self.waiting.pop(key, None)

    def queued(self) -> int:
        """Count the queued records."""
        return len(self.urgent) + len(self.waiting)

    def due(self, batch_s: float, busy_s: float) -> float:
        """Return the monotonic time of the next batch; infinity if nothing is queued or may be sent."""
        if self.blocked or self.is_resting:
            return float("inf")
        if self.urgent:
            return self.flushed_at + batch_s
        if self.waiting or self.announcing:
            return self.flushed_at + (busy_s if self.busy else batch_s)
        return float("inf")

    def take(self, now: float) -> tuple[list[Record], list[int]]:
        """Remove and return the next batch: the records, most urgent first, and the ids to announce."""
        taken: list[Record] = []
        for waiting in (self.urgent, self.waiting):
            first = sorted(waiting.values(), key=lambda record: record.urgency)[: FLUSH_MAX - len(taken)]
            for record in first:
                del waiting[record.key]
                self.known[record.key] = record.mark
            taken += first
        ids = list(self.announcing)[: 2 * FLUSH_MAX]
        for item in ids:
            del self.announcing[item]
        self.busy = len(taken) + len(ids) > BUSY
        self.flushed_at = now
        return taken, ids
