"""Generates queue ids, the unique names of stored messages. An id has 16 characters:

    9 characters   microseconds since 2020, so that ids sort by time
    4 characters   the node, so that ids of different nodes differ in a shared log
    3 characters   the run, at random, so that a clock that was set back does not repeat earlier ids

A run is one start of a process on the queue.

The digits are base 62 in ASCII order, so byte order is time order. Within a process every id is greater than the last,
even when the clock stands still or goes back."""

import hashlib
import random
from datetime import UTC, datetime, timedelta

from smtp_edge.core.queue.entry import to_us

DIGITS = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
TIME_DIGITS = 9
NODE_DIGITS = 4
RUN_DIGITS = 3
RUN_BITS = 32
EPOCH_AT = datetime(2020, 1, 1, tzinfo=UTC)
_EPOCH_US = to_us(EPOCH_AT)


_PAIRS = tuple(first + second for first in DIGITS for second in DIGITS)
_BASE = len(_PAIRS)


def encode_base62(number: int, digits: int) -> str:
    """Return the lowest `digits` base-62 digits of a non-negative number, most significant first."""
    text = ""
    for _ in range((digits + 1) // 2):
        number, pair = divmod(number, _BASE)
        text = _PAIRS[pair] + text
    return text[-digits:]


def run_digits(run: int) -> str:
    """Return the last characters of all queue ids that a process generates. `run` is its random number."""
    return encode_base62(run, RUN_DIGITS)


def first_id_at(at: datetime) -> str:
    """Return a text that sorts after the ids generated before the aware time `at`, and before all later ones."""
    return encode_base62(min(max(0, to_us(at) - _EPOCH_US), len(DIGITS) ** TIME_DIGITS - 1), TIME_DIGITS)


def read_time(queue_id: str) -> datetime | None:
    """Return the time at which a queue id was generated, or None if the text does not have the form of one."""
    if len(queue_id) != TIME_DIGITS + NODE_DIGITS + RUN_DIGITS or not (queue_id.isascii() and queue_id.isalnum()):
        return None
    since_us = 0
    for digit in queue_id[:TIME_DIGITS]:
        since_us = since_us * len(DIGITS) + DIGITS.index(digit)
    return EPOCH_AT + timedelta(microseconds=since_us)


class QueueIds:
    """Generates queue ids for the lifetime of one process. Not thread-safe."""

    def __init__(self, node_id: str, rng: random.Random | None = None) -> None:
        node = int.from_bytes(hashlib.sha256(node_id.encode()).digest()[:8])
        self.run = (rng or random.SystemRandom()).getrandbits(RUN_BITS)
        """A random number, chosen at each start, that keeps ids unique even if the clock was set back."""
        self._suffix = encode_base62(node, NODE_DIGITS) + run_digits(self.run)
        self._last_us = -1
        self._high = -1
        """The number that `_prefix` encodes."""
        self._prefix = ""
        """The cached leading digits of an id: all digits of the time but the last four.

        They change every 15 seconds.
        """

    def is_own(self, queue_id: str) -> bool:
        """Return True if this process has generated an id."""
        return queue_id.endswith(self._suffix)

    def new(self, at: datetime) -> str:
        """Return a new id of 16 letters and digits for a message that is stored at the aware time `at`."""
        at_us = to_us(at) - _EPOCH_US
        self._last_us = at_us if at_us > self._last_us else self._last_us + 1
        high, low = divmod(self._last_us, _BASE * _BASE)
        if high != self._high:
            self._high = high
            self._prefix = encode_base62(high, TIME_DIGITS - 4)
        return f"{self._prefix}{_PAIRS[low // _BASE]}{_PAIRS[low % _BASE]}{self._suffix}"
