"""Keeps the queueing (`gossip.round_trips`) of the line to each smart host and peer, from which its time limits follow.

The samples come from the kernel, for new connections and for transactions that are late, and from gossip. Nothing is
measured for a message that passes quickly. The simulator's client uses this module too.

A line that has just filled up cannot be told from a dead host, because the first packet gets no timely answer from
either. So when a smart host that has worked is late with that answer, its line is presumed to be busy in these cases:

    the line to another smart host is busy, or the lines to all peers are
    all mail leaves at this node, and all its other smart hosts (the *witnesses*) are as late in accepting a connection

In the second case the line may be cut instead, but then the mail has nowhere else to go.
"""

import asyncio
import contextlib
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence, Set
from typing import NamedTuple

from gossip.round_trips import KEPT_S, Queueing, ShortestTrip
from router.decision import Hop, HopKind

LATE_S = 0.3
"""A packet's answer is late after this time and a round trip. Twice as much is less than any time limit."""
NEAR_ROUND_TRIP_S = 0.005
"""A host with a shorter round trip lies behind no line that has a long buffer, so none is presumed."""
PRESUMED_S = 1.0
"""The queueing that is presumed until it is measured. With more, a cut line is reported later."""
WITNESSES_MAX = 8
"""Most hosts that are asked at once. Several hosts of one provider may have failed together."""
ADDRESSES_MAX = 10_000
"""Most addresses whose distance is kept. The table is cleared when full."""

Connect = Callable[[], Awaitable[None]]
"""Opens a TCP connection to a host, and closes it at once. Raises OSError."""


class _Contact(NamedTuple):
    """How to reach a smart host that has accepted the last connection."""

    round_trip_s: float
    connect: Connect


class BusyLines:
    """The queueing of the lines of one node. An instance belongs to one event loop."""

    def __init__(self) -> None:
        self._lines: defaultdict[Hop, Queueing] = defaultdict(Queueing)
        self._shortest: defaultdict[str, ShortestTrip] = defaultdict(ShortestTrip)
        """The distance of each address. Those of one host may lie far apart."""
        self._busy: set[Hop] = set()
        self._contacts: dict[Hop, _Contact] = {}
        self._asking: asyncio.Task[None] | None = None
        self._doubted: set[Hop] = set()
        """The hosts that are late while the witnesses are asked."""
        self._presumed_at: dict[Hop, float] = {}
        self.list_only_exits: Callable[[], Set[Hop]] = frozenset
        """Returns this node's exits if no other node has any, and otherwise none."""

    def get(self, hop: Hop) -> Queueing:
        return self._lines[hop]

    def list_busy(self, now: float) -> dict[Hop, float]:
        """Return the queueing of each line that has any."""
        busy = {hop: queueing_s for hop in self._busy if (queueing_s := self._lines[hop].estimate_s(now))}
        self._busy = set(busy)
        return busy

    def record_queueing(self, hop: Hop, queueing_s: float, now: float) -> None:
        line = self._lines[hop]
        line.record(queueing_s, now)
        if line.estimate_s(now):
            self._busy.add(hop)

    def record_round_trip(self, hop: Hop, address: str, round_trip_s: float, now: float) -> None:
        """Record a round trip to one of a hop's addresses."""
        if len(self._shortest) >= ADDRESSES_MAX:
            self._shortest.clear()
        self.record_queueing(hop, self._shortest[address].record(round_trip_s, now), now)

    def record_connection(self, hop: Hop, address: str, round_trip_s: float, connect: Connect, now: float) -> None:
        """Record that a hop has accepted a connection after a round trip. `connect` would open another one."""
        self.record_round_trip(hop, address, round_trip_s, now)
        self._presumed_at.pop(hop, None)
        if hop.kind is HopKind.SMART_HOST:
            self._contacts[hop] = _Contact(self._shortest[address].seconds, connect)

    def record_no_connection(self, hop: Hop) -> None:
        """Record that a hop has accepted no connection in all the time that its line explains."""
        self._contacts.pop(hop, None)
        if hop in self._lines:
            self._lines[hop].forget()

    @contextlib.contextmanager
    def connecting(self, hop: Hop) -> Iterator[None]:
        """Watch a block that waits for a hop to accept a connection."""
        late_s = self.compute_late_s(hop)
        timer = asyncio.get_running_loop().call_later(late_s, self.record_late, hop) if late_s < math.inf else None
        try:
            yield
        finally:
            if timer is not None:
                timer.cancel()

    def compute_late_s(self, hop: Hop) -> float:
        """Return after how long an unacknowledged packet is due for `record_late`; infinite if it never is."""
        contact = self._contacts.get(hop)
        is_distant = contact is not None and contact.round_trip_s > NEAR_ROUND_TRIP_S
        return LATE_S + contact.round_trip_s if contact and is_distant else math.inf

    def record_late(self, hop: Hop) -> None:
        """Record that a smart host is late in acknowledging a packet, and find out whether its line may be busy."""
        loop = asyncio.get_running_loop()
        now = loop.time()
        if self._lines[hop].estimate_s(now) or now - self._presumed_at.get(hop, -math.inf) < 2 * KEPT_S:
            return
        self._presumed_at[hop] = now
        uplink_s = self._estimate_uplink_s(now)
        others = sorted(self.list_only_exits() - {hop})
        witnesses = [self._contacts[other] for other in others if other in self._contacts]
        if uplink_s:
            self.record_queueing(hop, uplink_s, now)
        elif witnesses:
            self._doubted.add(hop)
            nearest = sorted(witnesses, key=lambda contact: contact.round_trip_s)[:WITNESSES_MAX]
            self._asking = self._asking or loop.create_task(self._ask(nearest))

    def close(self) -> None:
        if self._asking is not None:
            self._asking.cancel()

    def _estimate_uplink_s(self, now: float) -> float:
        """Return the queueing that other lines suggest for this node's uplink. One peer's may be that peer's own."""
        measured = {hop: line.estimate_s(now) for hop, line in self._lines.items() if now - line.measured_at < KEPT_S}
        to_peers_s = [queueing_s for hop, queueing_s in measured.items() if hop.kind is HopKind.PEER]
        to_hosts_s = [queueing_s for hop, queueing_s in measured.items() if hop.kind is HopKind.SMART_HOST]
        return max([min(to_peers_s, default=0.0), *to_hosts_s])

    async def _ask(self, witnesses: Sequence[_Contact]) -> None:
        """Presume that the lines of the doubted hosts are busy, unless a witness answers in time."""
        if all(await asyncio.gather(*map(_is_late, witnesses))):
            for hop in self._doubted:
                self.record_queueing(hop, PRESUMED_S, asyncio.get_running_loop().time())
        self._doubted.clear()
        self._asking = None


async def _is_late(witness: _Contact) -> bool:
    limit = asyncio.timeout(LATE_S + witness.round_trip_s)
    with contextlib.suppress(OSError):  # a refusal is an answer too
        async with limit:
            await witness.connect()
    return limit.expired()
