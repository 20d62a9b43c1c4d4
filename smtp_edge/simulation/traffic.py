"""Simulates the time that bytes need on lines of limited bandwidth.

All uploads on a line share it equally, as TCP connections with similar round trips do. What an upload cannot use,
because it is held back elsewhere, goes to the others (max-min fairness). Bytes flow like a fluid, so an upload costs
the same whatever its size. There are no packets, and so no losses.

TCP sends faster until the buffer before the narrowest line overflows. So that buffer fills while the line is full, and
whatever else passes the line has to wait in it. Other people's uploads do the same, and take their share of the line.
"""

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from smtp_edge.core.send.connection.tcp_state import UNSENT_MIN_BYTES
from smtp_edge.simulation.gossip.network import RTO_S

BYTES_PER_MBIT = 125_000
INITIAL_WINDOW_BYTES = 14_600
"""What a new connection may send in its first round trip: ten segments (RFC 6928)."""
CHECK_S = 0.1
"""The longest time until running uploads notice a cut, its end, or a change of a bandwidth."""
ROUNDING_S = 1e-7
"""What is due within this time is due now, because sums of floating-point numbers are not exact."""
FULL_SHARE = 0.85
"""How full TCP keeps a buffer on average. CUBIC falls back to 0.7 after each overflow (RFC 9438)."""
FILL_RATE = 0.15
"""The seconds by which each connection lets the delay in a buffer grow in a second."""
OTHERS_WEIGHT = 2
"""A lasting upload gets as much of a line as so many messages, since TCP gives way to a new connection only slowly."""


class Buffer:
    """The queue before a line. Its size is the time that the line needs to empty it."""

    def __init__(self, size_s: float, now: Callable[[], float]) -> None:
        self._size_s = size_s
        self._now = now
        self._changed_at = now()
        self._first_s = 0.0
        """The delay at the time `_changed_at`."""
        self._last_s = 0.0
        """The delay towards which the queue grows or shrinks."""
        self._connections = 0

    @property
    def delay_s(self) -> float:
        """How long a packet that comes now has to wait."""
        passed_s = self._now() - self._changed_at
        if self._first_s < self._last_s:
            return min(self._last_s, self._first_s + FILL_RATE * self._connections * passed_s)
        return max(self._last_s, self._first_s - passed_s)

    def offer(self, waiting_s: float, connections: int) -> None:
        """Let the queue follow some connections whose data needs so long on the line."""
        self._first_s = self.delay_s
        self._connections = connections
        self._last_s = min(waiting_s, FULL_SHARE * self._size_s)
        self._changed_at = self._now()


@dataclass(eq=False, slots=True)
class Line:
    """One direction of a network connection, which several links may share."""

    bandwidth_mbps: float = math.inf
    buffer: Buffer | None = None
    buffer_back: Buffer | None = None
    """The buffer of the opposite direction, which only other people's downloads fill."""
    other_uploads: int = 0
    """The connections on which other people send as much as they can."""
    forget_idle_s: float = math.inf
    """A firewall drops all further packets of a connection that has been idle for longer."""

    def offer(self, sizes_bytes: Sequence[float] = ()) -> None:
        """Let the buffer follow other people's uploads, and the waiting bytes of those that this line holds back."""
        if self.buffer is not None:
            own_s = sum(sizes_bytes) / (self.bandwidth_mbps * BYTES_PER_MBIT)
            self.buffer.offer(math.inf if self.other_uploads else own_s, self.other_uploads + len(sizes_bytes))


def sum_delays_s(buffers: Iterable[Buffer | None]) -> float:
    return sum(buffer.delay_s for buffer in buffers if buffer is not None)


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

    Without a `window`, the connection has no slow start. No bytes pass while `is_cut` returns True, and none in the
    first `queued_s`. `round_trip_s` is without the time in the buffers of the passage.
    """

    def __init__(
        self,
        size_bytes: int,
        passage: Passage,
        on_done: Callable[[], object],
        *,
        window: CongestionWindow | None = None,
        round_trip_s: float = 0.0,
        queued_s: float = 0.0,
        is_cut: Callable[[], bool] = lambda: False,
    ) -> None:
        self.size_bytes = size_bytes
        self.passage = passage
        self.on_done = on_done
        self._window = window or CongestionWindow(math.inf)
        self._round_trip_s = round_trip_s
        self._queued_s = queued_s
        self._is_cut = is_cut
        self.buffers = [line.buffer for line in passage.lines if line.buffer is not None]
        self._sent_bytes = self._window.size_bytes
        """How many bytes have left the sender's machine. They may still be in a buffer."""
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
    def waiting_bytes(self) -> float:
        """The bytes that the window lets the sender put into a buffer."""
        return self._allowed_bytes - self._counted_bytes

    @property
    def is_end_held_up(self) -> bool:
        """Whether the last bytes are in the sender's socket and cannot leave it, as `TcpState` would say."""
        is_blocked = self._is_cut() or self.is_read_slowly
        return is_blocked and self.size_bytes - self._sent_bytes > UNSENT_MIN_BYTES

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
        if self._queued_s:
            self._round_ends_at = now() + self._queued_s
        else:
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
            if self._counted_bytes:
                self._window.size_bytes *= 2
            self._begin_round(now)

    def set_rate(self, bytes_per_s: float) -> None:
        self._bytes_per_s = bytes_per_s
        on_way_bytes = bytes_per_s * self._find_round_trip_s()
        self._sent_bytes = max(self._sent_bytes, min(self._allowed_bytes, self._counted_bytes + on_way_bytes))

    def find_next_change(self) -> float:
        """Return when the upload ends, or reaches or opens its window. It is infinite during a cut."""
        if self._bytes_per_s:
            return self._find_end()
        return math.inf if self._counted_bytes < self._allowed_bytes else self._round_ends_at

    def _begin_round(self, now: float) -> None:
        self._allowed_bytes = min(self.size_bytes, self._counted_bytes + self._window.size_bytes)
        self._round_ends_at = now + self._find_round_trip_s()

    def _find_round_trip_s(self) -> float:
        return self._round_trip_s + sum_delays_s(self.buffers) if self.buffers else self._round_trip_s

    def _find_end(self) -> float:
        return self._counted_at + (self._allowed_bytes - self._counted_bytes) / self._bytes_per_s

    def _count(self, now: float) -> float:
        if now <= self._counted_at:  # the rate may be infinite
            return self._counted_bytes
        return min(self._allowed_bytes, self._counted_bytes + self._bytes_per_s * (now - self._counted_at))


class Traffic:
    """The running uploads of a whole mesh. They move by the timers of `loop`, also while their process is frozen."""

    def __init__(self, loop: asyncio.AbstractEventLoop, socket_buffer_bytes: int = 0) -> None:
        self.socket_buffer_bytes = socket_buffer_bytes
        """How much a sender's socket takes beyond what has passed."""
        self._loop = loop
        self._uploads: dict[Upload, None] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._filled: dict[Line, list[float]] = {}
        """The lines whose buffers the uploads fill, each with the bytes that wait for it."""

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

    def note_change(self, line: Line) -> None:
        """Let the uploads and the buffer follow a change of a line's bandwidth or of its other traffic."""
        line.offer()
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
        for line in self._filled:
            line.offer()
        self._filled.clear()
        if not self._uploads:
            return
        moving = [upload for upload in self._uploads if upload.can_move]
        rates_mbps = divide_lines(Counter(upload.passage for upload in moving))
        for upload in moving:
            upload.set_rate(rates_mbps[upload.passage] * BYTES_PER_MBIT)
        if any(upload.buffers for upload in moving):
            self._fill_buffers(moving, rates_mbps)
        change_at = min(upload.find_next_change() for upload in self._uploads)
        self._timer = self._loop.call_at(min(change_at, now + CHECK_S), self._update)

    def _fill_buffers(self, moving: Sequence[Upload], rates_mbps: Mapping[Passage, float]) -> None:
        """Let the bytes of each upload wait before the first line of its passage that is full."""
        used_mbps: defaultdict[Line, float] = defaultdict(float)
        for upload in moving:
            for line in upload.passage.lines:
                used_mbps[line] += rates_mbps[upload.passage]
        full = {line for line, mbps in used_mbps.items() if math.isclose(mbps, line.bandwidth_mbps)}
        for upload in moving:
            limits = (line for line in upload.passage.lines if line in full or line.other_uploads)
            if upload.buffers and (limit := next(limits, None)):
                self._filled.setdefault(limit, []).append(upload.waiting_bytes)
        for line, sizes_bytes in self._filled.items():
            line.offer(sizes_bytes)


def divide_lines(counts: Mapping[Passage, int]) -> dict[Passage, float]:
    """Return the megabits a second of each upload on each passage, given how many uploads the passages have."""
    left_mbps = {line: line.bandwidth_mbps for passage in counts for line in passage.lines}
    users = Counter({line: OTHERS_WEIGHT * line.other_uploads for line in left_mbps})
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
