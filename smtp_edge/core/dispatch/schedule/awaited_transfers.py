"""Gives a few transfers to each peer the time to fetch an exit's refusal for a stranger who waits at the first node.

Such a transfer is *awaited*: the peer may hold its reply back for seconds (`cut_through.compute_stranger_wait_s`). That
says nothing about the link, and must not keep other mail from it. So an awaited transfer has a slot here instead of one
in the link's window, and uses no credit. The router learns of it only when it ends, or when its reply is overdue.

Without a free slot, a stranger's message is an ordinary transfer, and the peer soon stores it. This module does no I/O.
"""

from collections import Counter

from router.decision import RoutingHint
from smtp_edge.core.dispatch.waiting_delivery import Attempt

SLOTS_MAX = 10
"""The slots for each peer. With more, a larger burst gets its refusals, but takes more connections and bandwidth."""
SLOT_BYTES = 256 * 1024
"""A message takes one more slot for each this many bytes, because no window keeps it from filling a narrow line."""


class AwaitedTransfers:
    """The awaited transfers that the router has not been told of yet."""

    def __init__(self) -> None:
        self._hints: dict[Attempt, RoutingHint | None] = {}
        self._taken: Counter[str] = Counter()
        """The slots in use, by hop id."""

    def __contains__(self, attempt: Attempt) -> bool:
        return attempt in self._hints

    def admit(self, attempt: Attempt, hint: RoutingHint | None) -> bool:
        """Take slots for an attempt, or return False. A message of any size fits if no slot is in use."""
        taken = self._taken[attempt.hop.id]
        if taken and taken + _count_slots(attempt) > SLOTS_MAX:
            return False
        self._taken[attempt.hop.id] += _count_slots(attempt)
        self._hints[attempt] = hint
        return True

    def release(self, attempt: Attempt) -> RoutingHint | None:
        """Free the slots of an attempt, and return the hint with which the router has chosen its hop."""
        self._taken[attempt.hop.id] -= _count_slots(attempt)
        return self._hints.pop(attempt)


def _count_slots(attempt: Attempt) -> int:
    return 1 + attempt.part.entry.data.size_bytes // SLOT_BYTES
