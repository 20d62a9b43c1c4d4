"""Decides from free disk space, queue length and memory use how much more mail a node can accept. No I/O.

The spare capacity is called headroom. It is the smallest of these values, each of which falls from 1000 permille to 0:

    disk      as free space falls from 4 x queue.free_bytes_min to queue.free_bytes_min; 0 if the disk fails
    queue     as the number of messages rises from 3/4 of queue.entries_max to all of it
    memory    as its use rises from 3/4 of queue.memory_bytes_max to all of it

A node is overloaded from the moment its headroom is 0 until that has been at least 200 for 5 seconds. This time doubles
whenever the overload returns soon.

An overloaded node replies 452 to MAIL. Other relays also learn of the overload by gossip, and stop sending. Before
that, they send fewer messages at once, in proportion to the advertised headroom.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

FULL_PERMILLE = 1000
CLEAR_PERMILLE = 200
"""An overloaded node accepts mail again only when its spare capacity (headroom) has risen to this many permille."""
STEP_PERMILLE = 100
"""The node's spare capacity is advertised in steps of this size, because each change is gossiped to every node."""
CLEAR_FIRST_S, CLEAR_MAX_S = 5.0, 80.0
RELAPSE_S = 120.0
"""An overload that returns within this time doubles the wait before mail is accepted again."""
SHRINKS_FROM = 0.75
"""The share of the limit on queue length or memory at which the node begins to slow down its peers.

The spare capacity that it advertises to them falls linearly from 100 % at this share to 0 at the limit.
"""
DISK_EASE = 4
"""The node begins to slow down its peers when free disk space falls below this multiple of queue.free_bytes_min."""


@dataclass(frozen=True, slots=True)
class OverloadLimits:
    """The limits on disk, queue and memory at which a node stops accepting mail.

    A `memory_bytes_max` of 0 means no limit.
    """

    free_bytes_min: int
    entries_max: int
    memory_bytes_max: int


@dataclass(frozen=True, slots=True)
class Readings:
    """One measurement of a node's free disk space, queue length and memory use."""

    free_bytes: int
    """The free space on the file system of node.data_dir."""
    entries: int
    """The number of undelivered messages in the queue."""
    memory_bytes: int
    """Resident memory of this process."""
    trouble: str = ""
    """A description of the queue's storage failure, such as a disk error; empty if there is none."""
    refusing: bool = True
    """True if the store accepts no mail because of `trouble`."""


@dataclass(frozen=True, slots=True)
class Overload:
    """How much more mail this node can accept."""

    headroom_permille: int = FULL_PERMILLE
    """The spare capacity that is advertised to peers, from 1000 (nothing is scarce) down to 0."""
    overloaded: bool = False
    reason: str = ""
    """The scarcest resource; empty while nothing is scarce."""

    def __str__(self) -> str:
        words = "takes no mail" if self.overloaded else f"headroom {self.headroom_permille / 10:.0f} %"
        return f"{words}: {self.reason}" if self.reason else words


NOTHING_READ, NO_OVERLOAD = Readings(0, 0, 0), Overload()


class OverloadGauge:
    """Decides from measurements of disk, queue and memory whether a node is overloaded.

    An overload ends only after there has been room for a while, so that the state does not flap.
    """

    def __init__(self, limits: OverloadLimits) -> None:
        self.limits = limits
        self._overload = NO_OVERLOAD
        self._clear_s = CLEAR_FIRST_S
        self._clear_since: float | None = None
        self._ended_at = -math.inf

    def read(self, readings: Readings, now: float) -> Overload:
        """Return the node's state after a measurement at `now` (monotonic seconds)."""
        headroom, reason = find_tightest(self.limits, readings)
        overloaded = self._judge(headroom, now)
        if overloaded and headroom and self._overload.overloaded:
            reason = self._overload.reason  # keep the original reason until the overload ends
        advertised = 0 if overloaded else self._step(headroom)
        self._overload = Overload(advertised, overloaded, reason if overloaded or headroom < FULL_PERMILLE else "")
        return self._overload

    def _judge(self, headroom: int, now: float) -> bool:
        if not self._overload.overloaded:
            if headroom:
                return False
            relapse = now - self._ended_at < RELAPSE_S
            self._clear_s = min(CLEAR_MAX_S, 2 * self._clear_s) if relapse else CLEAR_FIRST_S
            self._clear_since = None
            return True
        if headroom < CLEAR_PERMILLE:
            self._clear_since = None
            return True
        if self._clear_since is None:
            self._clear_since = now
        if now - self._clear_since < self._clear_s:
            return True
        self._ended_at = now
        return False

    def _step(self, headroom: int) -> int:
        advertised = self._overload.headroom_permille
        if not self._overload.overloaded and abs(headroom - advertised) < STEP_PERMILLE:
            return advertised
        return min(FULL_PERMILLE, STEP_PERMILLE * max(1, round(headroom / STEP_PERMILLE)))


def find_tightest(limits: OverloadLimits, readings: Readings) -> tuple[int, str]:
    """Return the spare capacity, in permille, of the scarcest of disk, queue and memory, and a description of it."""
    if readings.trouble and readings.refusing:
        return 0, readings.trouble
    found = [(_of_disk(limits, readings), f"{_size(readings.free_bytes)} free on the disk of node.data_dir")]
    found.append((_of_fill(readings.entries, limits.entries_max), f"{readings.entries} undelivered messages"))
    if limits.memory_bytes_max:
        memory = _of_fill(readings.memory_bytes, limits.memory_bytes_max)
        found.append((memory, f"{_size(readings.memory_bytes)} of memory in use"))
    return min(found, key=lambda pair: pair[0])


def _of_disk(limits: OverloadLimits, readings: Readings) -> int:
    least = limits.free_bytes_min
    if not least:
        return FULL_PERMILLE if readings.free_bytes else 0
    return _clamp((readings.free_bytes - least) / ((DISK_EASE - 1) * least))


def _of_fill(used: int, most: int) -> int:
    return _clamp((most - used) / (most * (1 - SHRINKS_FROM)))


def _clamp(share: float) -> int:
    """Convert a share to permille. It is rounded up, so that only an exhausted resource gives 0."""
    return FULL_PERMILLE if share >= 1 else max(0, math.ceil(share * FULL_PERMILLE))


def _size(size_bytes: int) -> str:
    return f"{size_bytes / 2**30:.1f} GiB" if size_bytes >= 2**30 else f"{size_bytes / 2**20:.0f} MiB"
