"""Decides whether overdue canaries are the fault of their smart host. This module does no I/O.

The node that has sent a canary waits for it. An inquiry blames the host after these steps:

    1  a canary that the host has accepted is overdue
    2  a canary that is then sent through another host (a witness) is good
    3  several canaries (a volley) are sent at once, and all of them become overdue
    4  a witness that is then sent is good too

For the inquiry into loss, a canary is good if it arrives. For that into delay, it must be punctual.

A good canary of the host ends the inquiry, unless it is older than the volley. The witnesses show that the way back
worked before the volley and after it. Without the first one, a provider that only retries later than another after an
outage of the mailbox would be blamed. An inquiry is lost with its node, and the next sender begins again.

A node that is cut off may go on receiving canaries, and cannot be told from a dead one. So there is no inquiry while
any node that may receive them is unreachable, and no verdict until each has been heard after the volley was overdue.
"""

import enum
import math
from collections.abc import Callable, Mapping

from smtp_edge.features.canary.record import HostRecord


class Step(enum.Enum):
    """What an inquiry needs next."""

    WAIT = enum.auto()
    WITNESSES = enum.auto()
    VOLLEY = enum.auto()
    VERDICT = enum.auto()


class Inquiry:
    """One question about one smart host. `get_good` returns the number of a record's newest good canary."""

    def __init__(self, get_good: Callable[[HostRecord], int]) -> None:
        self._get_good = get_good
        self._pending: dict[int, float] = {}
        """When the host accepted each canary of this node that is neither overdue nor overtaken."""
        self.end()

    def end(self) -> None:
        """Go back to the first step."""
        self._misses = 0
        """How many canaries have become overdue in this step."""
        self._missed_at = math.inf
        """When the first of them became overdue."""
        self.volley_after = 0
        """The number of the last canary before the volley, or 0 if no volley has begun."""
        self._asked: dict[str, int] | None = None
        """While witnesses are awaited, the last number that each other host had been sent when they were asked for."""

    def note_accepted(self, record: HostRecord, number: int, now: float) -> None:
        """Begin to wait for a canary."""
        if number > self._get_good(record):
            self._pending[number] = now

    def dismiss(self, number: int) -> None:
        """Hold the canaries up to this number against the host no longer."""
        if number > self.volley_after:
            self.end()
        self._pending = {later: at for later, at in self._pending.items() if later > number}

    def take_overdue(self, patience_s: float, now: float) -> list[int]:
        """Stop waiting for the canaries that are overdue, and return their numbers."""
        overdue = [number for number, at in self._pending.items() if now - at >= patience_s]
        for number in overdue:
            del self._pending[number]
            if number > self.volley_after:
                self._misses += 1
                self._missed_at = min(self._missed_at, now)
        return overdue

    def advance(self, record: HostRecord, others: Mapping[str, HostRecord], volley: int, heard_at: float) -> Step:
        """Take the next step, if one is due. All nodes that may receive canaries have been heard since `heard_at`."""
        if self._misses < (volley if self.volley_after else 1):
            return Step.WAIT
        if self._asked is None:
            self._asked = {name: other.sent.number for name, other in others.items()}
            return Step.WITNESSES
        if not any(self._get_good(other) > self._asked.get(name, 0) for name, other in others.items()):
            return Step.WAIT
        if self.volley_after:
            return Step.VERDICT if heard_at >= self._missed_at else Step.WAIT
        self.end()
        self.volley_after = record.sent.number
        return Step.VOLLEY
