"""Simulates the time that bytes need on lines of limited bandwidth.

All uploads on a line share it equally, as TCP connections with similar round trips do. What an upload cannot use,
because it is held back elsewhere, goes to the others (max-min fairness). Bytes flow like a fluid, so an upload costs
the same whatever its size. There are no packets, and so no buffers and no losses.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from smtp_edge.simulation.gossip.network import RTO_S

BYTES_PER_MBIT = 125_000
INITIAL_WINDOW_BYTES = 14_600
"""What a new connection may send in its first round trip: ten segments (RFC 6928)."""
CHECK_S = 0.1
"""The longest time until running uploads notice a cut, its end, or a change of a bandwidth."""
ROUNDING_S = 1e-7
"""What is due within this time is due now, because sums of floating-point numbers are not exact."""


@dataclass(eq=False, slots=True)
class Line:
    """One direction of a network connection, which several links may share."""

    bandwidth_mbps: float = math.inf


@dataclass(slots=True)
class CongestionWindow:
    """How many bytes a connection may send in one round trip (RFC 5681)."""

    size_bytes: float = INITIAL_WINDOW_BYTES

    def rest(self, idle_s: float, round_trip_s: float) -> None:
        """Halve the window for each retransmission timeout for which the connection was idle (RFC 2861)."""
        halvings = idle_s // (round_trip_s + RTO_S)
        self.size_bytes = max(INITIAL_WINDOW_BYTES, self.size_bytes * 0.5**halvings)


class Passage(NamedTuple):
    """What limits the rate of an upload."""

    lines: tuple[Line, ...]
    connection_mbps: float = math.inf
    """The most that the receiver reads on one connection."""

    @property
    def is_limited(self) -> bool:
        return self.connection_mbps < math.inf or any(line.bandwidth_mbps < math.inf for line in self.lines)


class Upload:
    """Bytes on their way over a passage. `Traffic.start` makes them move.

    Without a `window`, the connection has no slow start. No bytes pass while `is_cut` returns True.
    """

    def __init__(
        self,
        size_bytes: int,
        passage: Passage,
        on_done: Callable[[], object],
        *,
        window: CongestionWindow | None = None,
        round_trip_s: float = 0.0,
        is_cut: Callable[[], bool] = lambda: False,
    ) -> None:
        self.size_bytes = size_bytes
        self.passage = passage
        self.on_done = on_done
        self._window = window or CongestionWindow(math.inf)
        self._round_trip_s = round_trip_s
        self._is_cut = is_cut
        self._now: Callable[[], float] = lambda: 0.0
        self._bytes_per_s = 0.0
        self._counted_bytes = 0.0
        self._counted_at = 0.0
        """The time up to which `_counted_bytes` has the bytes that have passed."""
        self._allowed_bytes = 0.0
        """How many bytes may have passed before the next round trip begins."""
        self._round_ends_at = 0.0
        self._moved_at = 0.0

    @property
    def passed_bytes(self) -> int:
        """How many bytes have passed so far."""
        return int(self._count(self._now()))

    @property
    def unsent_bytes(self) -> int:
        return self.size_bytes - self.passed_bytes

    @property
    def moved_at(self) -> float:
        """The last time at which a byte has passed, or else that of the start."""
        return self._now() if self._bytes_per_s else self._moved_at

    @property
    def is_read_slowly(self) -> bool:
        """Whether the receiver's limit for one connection holds the upload back, and not a line."""
        return self.passage.connection_mbps * BYTES_PER_MBIT <= self._bytes_per_s < math.inf

    @property
    def is_done(self) -> bool:
        return self._counted_bytes >= self.size_bytes

    @property
    def can_move(self) -> bool:
        return self._counted_bytes < self._allowed_bytes and not self._is_cut()

    def begin(self, now: Callable[[], float]) -> None:
        self._now = now
        self._counted_at = now()
        self._moved_at = now()
        self._begin_round(now())

    def advance(self, now: float) -> None:
        """Count the bytes that have passed, and open the window further if that is due. This ends the present rate."""
        was_sending = self._counted_bytes < self._allowed_bytes
        if self._bytes_per_s:
            is_through = self._find_end() <= now + ROUNDING_S
            self._counted_bytes = self._allowed_bytes if is_through else self._count(now)
            self._moved_at = now
        self._counted_at = now
        self._bytes_per_s = 0.0
        if self.is_done or self._counted_bytes < self._allowed_bytes:
            return
        if was_sending and now > self._round_ends_at:  # the line is slower than the window, so the slow start is over
            self._allowed_bytes = self.size_bytes
        elif now + ROUNDING_S >= self._round_ends_at:
            self._window.size_bytes *= 2
            self._begin_round(now)

    def set_rate(self, bytes_per_s: float) -> None:
        self._bytes_per_s = bytes_per_s

    def find_next_change(self) -> float:
        """Return when the upload ends, or reaches or opens its window. It is infinite during a cut."""
        if self._bytes_per_s:
            return self._find_end()
        return math.inf if self._counted_bytes < self._allowed_bytes else self._round_ends_at

    def _begin_round(self, now: float) -> None:
        self._allowed_bytes = min(self.size_bytes, self._counted_bytes + self._window.size_bytes)
        self._round_ends_at = now + self._round_trip_s

    def _find_end(self) -> float:
        return self._counted_at + (self._allowed_bytes - self._counted_bytes) / self._bytes_per_s

    def _count(self, now: float) -> float:
        if now <= self._counted_at:  # the rate may be infinite
            return self._counted_bytes
        return min(self._allowed_bytes, self._counted_bytes + self._bytes_per_s * (now - self._counted_at))


class Traffic:
    """The running uploads of a whole mesh. They move by the timers of `loop`, also while their process is frozen."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._uploads: dict[Upload, None] = {}
        self._timer: asyncio.TimerHandle | None = None

    def start(self, upload: Upload) -> None:
        """Let an upload begin. Its `on_done` is called when its last byte has left."""
        upload.begin(self._loop.time)
        self._uploads[upload] = None
        self._update()

    def abort(self, upload: Upload) -> None:
        """End an upload unless it is done, and leave its share to the others."""
        if upload in self._uploads:
            del self._uploads[upload]
            upload.advance(self._loop.time())
            self._update()

    def _update(self) -> None:
        """End the uploads that are done, divide the lines among the others, and wait for the next change."""
        now = self._loop.time()
        if self._timer is not None:
            self._timer.cancel()
        for upload in list(self._uploads):
            upload.advance(now)
            if upload.is_done:
                del self._uploads[upload]
                self._loop.call_soon(upload.on_done)
        if not self._uploads:
            return
        moving = [upload for upload in self._uploads if upload.can_move]
        rates_mbps = divide_lines(Counter(upload.passage for upload in moving))
        for upload in moving:
            upload.set_rate(rates_mbps[upload.passage] * BYTES_PER_MBIT)
        change_at = min(upload.find_next_change() for upload in self._uploads)
        self._timer = self._loop.call_at(min(change_at, now + CHECK_S), self._update)


def divide_lines(counts: Mapping[Passage, int]) -> dict[Passage, float]:
    """Return the megabits a second of each upload on each passage, given how many uploads the passages have."""
    left_mbps = {line: line.bandwidth_mbps for passage in counts for line in passage.lines}
    users: Counter[Line] = Counter()
    for passage, count in counts.items():
        users.update(dict.fromkeys(passage.lines, count))

    def find_share(lines: Sequence[Line]) -> float:
        return min((left_mbps[line] / users[line] for line in lines), default=math.inf)

    rates_mbps: dict[Passage, float] = {}
    while len(rates_mbps) < len(counts):
        unrated = (passage for passage in counts if passage not in rates_mbps)
        shares = {passage: min(passage.connection_mbps, find_share(passage.lines)) for passage in unrated}
        slowest = min(shares, key=shares.__getitem__)
        if shares[slowest] == math.inf:
            return rates_mbps | shares
        rates_mbps[slowest] = shares[slowest]
        for line in slowest.lines:
            left_mbps[line] -= shares[slowest] * counts[slowest]
            users[line] -= counts[slowest]
    return rates_mbps
