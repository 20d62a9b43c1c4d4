"""The question that the scheduler asks about a delivery, and the answers that it understands. It does no I/O.

The scheduler only takes turns. A chooser says where a delivery goes, or in which way it waits. A chooser that answers
`Blocked` has the queue served again (`Dispatcher.serve_class` or `ask_again`) when there is room.
"""

from __future__ import annotations

import enum
from dataclasses import replace
from functools import lru_cache
from typing import Final

from router.value import value
from router.waiting import WaitReason, find_reason
from smtp_edge.core.dispatch.class_queues import Blocked, Patience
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


_WAYS_OF_WAITING: dict[WaitReason, Blocked] = {
    WaitReason.NO_PATH: Blocked(ends_cut_through=True, stays_on_disk=WaitReason.NO_PATH),
    WaitReason.OVER_QUOTA: Blocked(ends_cut_through=True),
    WaitReason.BACKING_OFF: Blocked(ends_cut_through=True),
    WaitReason.PIN_DOWN: Blocked(ends_cut_through=True),
    WaitReason.NO_SLOT: Blocked(patience=Patience.WHILE_ROOM, in_line=True),
    WaitReason.NO_ROOM: Blocked(patience=Patience.WHILE_ROOM, in_line=True),
    WaitReason.OVER_RATE: Blocked(patience=Patience.UNLIMITED),
    WaitReason.LOOKING_UP: Blocked(patience=Patience.WHILE_ROOM, is_woken=True),
    WaitReason.SITE_THROTTLED: Blocked(patience=Patience.WHILE_ROOM, is_woken=True),
    WaitReason.SITE_BUSY: Blocked(patience=Patience.WHILE_ROOM, is_woken=True, in_line=True),
}
"""How mail waits for each of the router's reasons. For all others it waits as a plain `Blocked` says."""


def read_unreachable(answer: Unreachable) -> Blocked | Unreachable:
    """Translate the answer of the router or of a `route` sink that there is no next hop."""
    if answer.for_good or answer.retry_in_s is not None:
        return answer
    return _block(answer.reason, answer.whole_class)


@lru_cache(maxsize=256, typed=True)
def _block(words: str, whole_class: bool) -> Blocked:
    return replace(_WAYS_OF_WAITING.get(find_reason(words), Blocked()), words=words, whole_class=whole_class)
