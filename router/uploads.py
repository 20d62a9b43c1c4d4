"""Defines the values in which the router reasons about bytes: size classes, uploads, and the load of a line.

An *upload* is the mail data of one transaction on its way to the next hop. The *line* of a link is the narrowest part
of the network between its ends. A message waits only behind mail of its own *size class* and of smaller ones, so a
password reset passes a ticket, which passes a film.
"""

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass

from router.value import value

UPLOAD_BYTES_MIN = 14_000
"""Smaller mail fits into TCP's first window (RFC 6928). It is not measured, and never waits for a line."""
SIZE_CLASS_BOUNDS = tuple(UPLOAD_BYTES_MIN * 8**power for power in range(5))
"""The least size of each class but the first. Nodes exchange class numbers, so these must not change."""
SIZE_CLASS_COUNT = len(SIZE_CLASS_BOUNDS) + 1


def is_upload(size_bytes: float) -> bool:
    """Return True if a message is large enough to be measured, and to wait for a line."""
    return size_bytes >= UPLOAD_BYTES_MIN


def fits(size_bytes: int, bytes_by_class: Sequence[int], allowance_bytes: float, spare_count: int) -> bool:
    """Return True if the bytes ahead of a message are within the allowance, or within some further messages like it."""
    return count_ahead(size_bytes, bytes_by_class) <= max(allowance_bytes, spare_count * size_bytes)


def count_ahead(size_bytes: int, bytes_by_class: Sequence[int]) -> int:
    """Return the bytes behind which a message waits."""
    return sum(bytes_by_class[: classify_size(size_bytes) + 1])


def classify_size(size_bytes: float) -> int:
    """Return the size class of a message, from 0 for the smallest."""
    return bisect_right(SIZE_CLASS_BOUNDS, size_bytes)


@dataclass(slots=True, eq=False)
class Upload:
    """What the router knows of one running upload. For the SMTP client it is only the key of its `Progress`."""

    size_bytes: int
    size_class: int
    unsent_bytes: int
    moved_at: float
    """When the upload began, or last made progress."""
    is_read_slowly: bool = False
    """Whether the next hop has closed its TCP window, so that the rest waits for the hop and not for the line."""
    concurrent_bytes: int = 0
    """The largest size that the running uploads of its link have had together since it began."""


@value
class Progress:
    """The client's report on an upload whose mail data has begun to be sent."""

    unsent_bytes: int
    """The bytes that the next hop's machine has not acknowledged."""
    sending_s: float
    """The time since the first byte was written."""
    round_trip_s: float
    """The shortest round trip on the connection."""
    is_in_network: bool = False
    """Whether packets are on their way. None are while the data waits for this node's disk or CPU."""
    is_window_closed: bool = False
    """Whether the data waits because the next hop does not read it."""


@value
class LineLoad:
    """The bandwidth of one line, or of several that share some mail, and the mail that waits for it."""

    bytes_per_s: float
    bytes_by_class: tuple[int, ...]
    """The bytes that have yet to pass, for each size class."""
    spare_count: int = 0
    """How many messages may begin although the line is full, because further connections add bytes or may do so."""

    def count_ahead(self, size_bytes: int) -> int:
        """Return the bytes behind which a message waits."""
        return count_ahead(size_bytes, self.bytes_by_class)

    def has_room(self, size_bytes: int, target_delay_s: float) -> bool:
        """Return True if a message may begin, because the bytes ahead of it need at most this time."""
        return fits(size_bytes, self.bytes_by_class, target_delay_s * self.bytes_per_s, self.spare_count)

    def estimate_finish_s(self, size_bytes: int) -> float:
        """Return the seconds after which a message that begins now will have passed."""
        return (self.count_ahead(size_bytes) + size_bytes) / self.bytes_per_s

    def add(self, bytes_by_class: Sequence[int]) -> LineLoad:
        """Return the load with further waiting mail."""
        total = tuple(own + other for own, other in zip(self.bytes_by_class, bytes_by_class, strict=True))
        return LineLoad(self.bytes_per_s, total, self.spare_count)

    def drain(self, duration_s: float) -> LineLoad:
        """Return the load after this time, in which the smallest mail has passed first."""
        passed_bytes = round(min(duration_s * self.bytes_per_s, sum(self.bytes_by_class)))
        left = []
        for waiting_bytes in self.bytes_by_class:
            left.append(max(0, waiting_bytes - passed_bytes))
            passed_bytes = max(0, passed_bytes - waiting_bytes)
        return LineLoad(self.bytes_per_s, tuple(left), self.spare_count)


def join_loads(loads: Sequence[LineLoad]) -> LineLoad:
    """Return the load of some lines side by side. Each further line takes one more message at a time."""
    by_class = zip(*(load.bytes_by_class for load in loads), strict=True)
    spare_count = sum(load.spare_count for load in loads) + len(loads) - 1
    return LineLoad(sum(load.bytes_per_s for load in loads), tuple(map(sum, by_class)), spare_count)


def sum_by_class(sizes_bytes: Sequence[int]) -> tuple[int, ...]:
    """Return the bytes that some messages have in each size class."""
    by_class = [0] * SIZE_CLASS_COUNT
    for size_bytes in sizes_bytes:
        by_class[classify_size(size_bytes)] += size_bytes
    return tuple(by_class)
