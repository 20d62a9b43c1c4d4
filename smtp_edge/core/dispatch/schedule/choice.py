"""Defines the answers that the scheduler gets when it asks where a delivery goes. It does no I/O.

The scheduler only takes turns. A chooser says where a delivery goes, or in which way it waits. A chooser that answers
`Blocked` has the queue served again (`Dispatcher.serve_class` or `ask_again`) when that may help.
"""

from __future__ import annotations

import enum
from collections.abc import Generator
from typing import Final

from router.decision import RoutingHint
from router.value import value
from smtp_edge.core.dispatch.blocked import Blocked, Patience, describe_wait
from smtp_edge.core.dispatch.class_queues import RouteQuestion
from smtp_edge.sinks.api import Route, Unreachable


@value
class Send:
    """Attempt the delivery at a hop that has passed the router's gate."""

    hop_id: str
    count: int = 1
    """For how many fresh deliveries that have visited the same relays the choice is valid."""
    hint: RoutingHint | None = None
    """The hint of the router's `Pick`, or None if somebody else has named the hop."""


class Taken(enum.Enum):
    """The answer that the chooser has taken the delivery out of its queue, and is responsible for it."""

    TAKEN = enum.auto()


TAKEN: Final = Taken.TAKEN
Choice = Send | Route | Blocked | Unreachable | Taken
"""A `Route` names hops, among which the router has yet to choose. `Blocked` leaves the delivery in its queue.
`Unreachable` defers it to disk at once, or bounces it."""
Scan = Generator[RouteQuestion, Choice, None]
"""The scheduler's pass over one queue. It pauses at each question for the `route` sinks until it gets the answer."""


def read_unreachable(answer: Unreachable) -> Blocked | Unreachable:
    """Translate the answer of the router or of a `route` sink that there is no next hop."""
    if answer.for_good or answer.retry_in_s is not None:
        return answer
    blocked = describe_wait(answer)
    return blocked.give_up() if blocked.patience is Patience.NONE else blocked
