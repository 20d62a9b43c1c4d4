"""Throttles the cluster as a whole to a host's limits of messages a minute and of connections. Pure.

Each relay that uses the host gets an equal whole number. If the limit does not divide evenly, the relays with the
lowest ids get one more. This needs no negotiation, because the users of a host are advertised anyway. A relay with more
mail than its part hands it to other relays, as it does whenever its exits are busy.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Sequence

MINUTE_S = 60.0


def divide(total: int, node_id: str, users: Sequence[str]) -> int:
    """Return a relay's part of a limit, at least 1.

    `users` are the ids of all relays that use the host, with this one.
    """
    order = sorted(users)
    whole, rest = divmod(total, len(order))
    return max(1, whole + (order.index(node_id) < rest))


class SendingRate:
    """Throttles one relay to its part of `per_minute` messages in any 60 seconds.

    A message counts from its start until a minute after its end, because the host may have counted it at any time in
    between.
    """

    def __init__(self, per_minute: int, placed: Iterable[float] = ()) -> None:
        """Create the throttle. `placed` are the times at which earlier messages ended."""
        self.per_minute = per_minute
        self.part = per_minute
        """The messages a minute that this relay may send."""
        self.extra = 0
        """Further messages a minute that this relay may send to test for a higher limit."""
        self.turn = 0
        """This relay's position among the relays that use the host. It staggers their tests for a higher limit."""
        self._under_way = 0
        self._ended = deque(placed)

    def share_with(self, node_id: str, users: Sequence[str]) -> None:
        """Compute this relay's part of the limit.

        `users` are the ids of all relays that use the host, with this one.
        """
        self.part, self.turn = divide(self.per_minute, node_id, users), sorted(users).index(node_id)

    def begin(self) -> None:
        """Count a message whose transaction begins."""
        self._under_way += 1

    def end(self, now: float, *, counts: bool = True) -> None:
        """Record the end of a transaction. With `counts` false, it does not use up the limit."""
        if self._under_way:
            self._under_way -= 1
            if counts:
                self._ended.append(now)

    def used(self, now: float) -> int:
        """Count the messages of the last minute and those in flight."""
        while self._ended and now - self._ended[0] >= MINUTE_S:
            self._ended.popleft()
        return self._under_way + len(self._ended)

    def free(self, now: float) -> int:
        """Return how many messages may begin now."""
        return self.part + self.extra - self.used(now)

    def free_at(self) -> float:
        """Return the time at which the rate limit allows the next message.

        Call this only while the limit is used up.
        """
        return self._ended[0] + MINUTE_S if self._ended else math.inf
