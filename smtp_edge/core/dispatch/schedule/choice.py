"""The question that the scheduler asks about a delivery, and the answers that it understands. It does no I/O.

The scheduler only takes turns. A chooser says where a delivery goes, or in which way it waits. A chooser that answers
`Blocked` has the queue served again (`Dispatcher.serve_class` or `ask_again`) when there is room.
"""

from __future__ import annotations

import enum
from typing import Final

from router.value import value
from smtp_edge.core.dispatch.blocked import Blocked, Patience, describe_wait
from smtp_edge.sinks.api import Route, Unreachable


@value
class Send:
    """Attempt the delivery at the first of these hops that has room."""

    route: Route
    count: int = 1
    """For how many fresh deliveries that have visited the same relays the route is valid."""


class Step(enum.Enum):
    """The answers by which a chooser keeps a delivery for itself."""

    TAKEN = enum.auto()
    """The chooser has taken the delivery out of its line, and is responsible for it."""
    ASKING = enum.auto()
    """The answer follows by `Scheduler.take_answer`. The queue pauses until then."""


TAKEN: Final = Step.TAKEN
ASKING: Final = Step.ASKING
Choice = Send | Blocked | Unreachable | Step
"""`Blocked` leaves the delivery in its line. `Unreachable` defers it to disk at once, or bounces it."""


def read_unreachable(answer: Unreachable) -> Blocked | Unreachable:
    """Translate the answer of the router or of a `route` sink that there is no next hop."""
    if answer.for_good or answer.retry_in_s is not None:
        return answer
    blocked = describe_wait(answer)
    return blocked.give_up() if blocked.patience is Patience.NONE else blocked
