"""Limits of a host that the cluster as a whole keeps: messages a minute, and connections at once. Pure.

Each relay that uses the host has an equal part, in whole numbers; the first in order have one more where it does not
divide evenly. This needs no negotiation: the users of a host are advertised anyway. A relay with more mail than its
part hands it to relays with less, as it does whenever its exits are busy.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Sequence

MINUTE_S = 60.0


def divide(total: int, node_id: str, users: Sequence[str]) -> int:
    """The part of a relay, at least 1. `users`: ids of all relays that use the host, this one included."""
    order = sorted(users)
    whole, rest = divmod(total, len(order))
    return max(1, whole + (order.index(node_id) < rest))


class SendingRate:
    """At most `per_minute` messages in any 60 seconds.

    A message counts from its begin until a minute after its end: nobody knows when in between the host counted it.
    """

    def __init__(self, per_minute: int, placed: Iterable[float] = ()) -> None:
        """`placed`: when earlier messages ended."""
        self.per_minute = per_minute
        self.part = per_minute
        """Of this relay."""
        self.extra = 0
        """Messages beyond its part that it may try."""
        self.turn = 0
        """Its place among the relays that use the host."""
        self._under_way = 0
        self._ended = deque(placed)

    def share_with(self, node_id: str, users: Sequence[str]) -> None:
        """`users`: ids of all relays that use the host, this one included."""
        self.part, self.turn = divide(self.per_minute, node_id, users), sorted(users).index(node_id)

    def begin(self) -> None:
        """A message was begun."""
        self._under_way += 1

    def end(self, now: float, *, counts: bool = True) -> None:
        """It has ended."""
        if self._under_way:
            self._under_way -= 1
            if counts:
                self._ended.append(now)

    def used(self, now: float) -> int:
        """Messages of the last minute, and those under way."""
        while self._ended and now - self._ended[0] >= MINUTE_S:
            self._ended.popleft()
        return self._under_way + len(self._ended)

    def free(self, now: float) -> int:
        """Messages that may begin now."""
        return self.part + self.extra - self.used(now)

    def free_at(self) -> float:
        """When the next message may begin, if none may now."""
        return self._ended[0] + MINUTE_S if self._ended else math.inf
