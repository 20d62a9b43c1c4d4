"""Decides from free disk space, queue length and memory use how much more mail a node can accept. No I/O.

The spare capacity is called headroom. It is the smallest of these values, each of which falls from 1000 permille to 0:

    disk      as free space falls from 4 x queue.free_bytes_min to queue.free_bytes_min; 0 if the disk fails
    queue     as the number of messages rises from 3/4 of queue.entries_max to all of it
    memory    as its use rises from 3/4 of queue.memory_bytes_max to all of it

A node is overloaded from the moment its headroom is 0 until that has been at least 200 for 5 seconds. This time doubles
whenever the overload returns soon. With an empty queue any headroom is enough, because waiting would free no more.

An overloaded node replies 452 to MAIL. Other nodes also learn of the overload by gossip, and stop sending. Before
that, they send fewer messages at once, in proportion to the advertised headroom.
"""

import math
from dataclasses import dataclass
from typing import NamedTuple

from smtp_edge.base.monitoring.amounts import size

FULL_PERMILLE = 1000
CLEAR_PERMILLE = 200
"""An overloaded node accepts mail again only when its spare capacity (headroom) has risen to this many permille."""
STEP_PERMILLE = 100
"""The node's spare capacity is advertised in steps of this size, because each change is gossiped to every node."""
CLEAR_FIRST_S = 5.0
"""How long the headroom must stay at `CLEAR_PERMILLE` or above before a first overload ends."""
CLEAR_MAX_S = 80.0
"""The wait before an overload ends doubles with each relapse, up to this bound."""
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
    free_inodes: int | None = None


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


NOTHING_READ = Readings(0, 0, 0)
"""The readings before the first measurement."""
NO_OVERLOAD = Overload()
"""The state of a node at which nothing is scarce."""


class OverloadGauge:
    """Decides from measurements of disk, queue and memory whether a node is overloaded.

    An overload ends only after there has been headroom for a while, so that the state does not flap.
    """

    def __init__(self, limits: OverloadLimits) -> None:
        self.limits = limits
        self._overload = NO_OVERLOAD
        self._clear_s = CLEAR_FIRST_S
        self._clear_since: float | None = None
        self._ended_at = -math.inf

    def read(self, readings: Readings, now: float) -> Overload:
        """Return the node's state after a measurement at `now` (monotonic seconds)."""
        headroom, reason = select_tightest(self.limits, readings)
        overloaded = self._decide_overloaded(headroom, CLEAR_PERMILLE if readings.entries else 1, now)
        if overloaded and headroom and self._overload.overloaded:
            reason = self._overload.reason  # keep the original reason until the overload ends
        advertised = 0 if overloaded else self._round_to_step(headroom)
        self._overload = Overload(advertised, overloaded, reason if overloaded or headroom < FULL_PERMILLE else "")
        return self._overload

    def _decide_overloaded(self, headroom: int, clear_permille: int, now: float) -> bool:
        """Return True if the node is overloaded after this measurement, and keep the timers that end an overload."""
        if not self._overload.overloaded:
            if headroom:
                return False
            relapse = now - self._ended_at < RELAPSE_S
            self._clear_s = min(CLEAR_MAX_S, 2 * self._clear_s) if relapse else CLEAR_FIRST_S
            self._clear_since = None
            return True
        if headroom < clear_permille:
            self._clear_since = None
            return True
        if self._clear_since is None:
            self._clear_since = now
        if now - self._clear_since < self._clear_s:
            return True
        self._ended_at = now
        return False

    def _round_to_step(self, headroom: int) -> int:
        """Return the headroom to advertise. It changes only when the measured one is a whole step away from it."""
        advertised = self._overload.headroom_permille
        if not self._overload.overloaded and abs(headroom - advertised) < STEP_PERMILLE:
            return advertised
        return min(FULL_PERMILLE, STEP_PERMILLE * max(1, round(headroom / STEP_PERMILLE)))


class Headroom(NamedTuple):
    """The spare capacity of one resource, and a description of its state for the operator."""

    permille: int
    reason: str


def select_tightest(limits: OverloadLimits, readings: Readings) -> Headroom:
    """Return the headroom of the scarcest of disk, queue and memory."""
    if readings.trouble and readings.refusing:
        return Headroom(0, readings.trouble)
    disk = _compute_disk_headroom(limits, readings)
    queue = _compute_fill_headroom(readings.entries, limits.entries_max)
    resources = [
        Headroom(disk, f"{size(readings.free_bytes)} free on the disk of node.data_dir"),
        Headroom(queue, f"{readings.entries} undelivered messages"),
    ]
    if limits.memory_bytes_max:
        memory = _compute_fill_headroom(readings.memory_bytes, limits.memory_bytes_max)
        resources.append(Headroom(memory, f"{size(readings.memory_bytes)} of memory in use"))
    return min(resources, key=lambda resource: resource.permille)


def _compute_disk_headroom(limits: OverloadLimits, readings: Readings) -> int:
    """Return the headroom in permille: 0 at `free_bytes_min` of free space, and full at `DISK_EASE` times that."""
    least = limits.free_bytes_min
    if not least:
        return FULL_PERMILLE if readings.free_bytes else 0
    return _to_permille((readings.free_bytes - least) / ((DISK_EASE - 1) * least))


def _compute_fill_headroom(used: int, most: int) -> int:
    """Return the headroom in permille: full until the share `SHRINKS_FROM` of `most` is used, and 0 at `most`."""
    return _to_permille((most - used) / (most * (1 - SHRINKS_FROM)))


def _to_permille(share: float) -> int:
    """Convert a share to permille. It is rounded up, so that only an exhausted resource gives 0."""
    return FULL_PERMILLE if share >= 1 else max(0, math.ceil(share * FULL_PERMILLE))
