"""Defines the answers that the scheduler gets when it asks where a delivery goes. It does no I/O.

The scheduler only takes turns. A chooser says where a delivery goes, or in which way it waits. A chooser that answers
`Blocked` has the queue served again (`Dispatcher.serve_class` or `ask_again`) when that may help.
"""

from collections.abc import Generator

from router.decision import RoutingHint
from router.value import value
from smtp_edge.core.dispatch.class_queues import RouteQuestion
from smtp_edge.sinks.api import Route, Unreachable
from smtp_edge.sinks.engine.advice import Advice


@value
class Send:
    """Attempt the delivery at a hop that has passed the router's gate."""

    hop_id: str
    count: int = 1
    """For how many untried deliveries that have visited the same nodes the choice is valid."""
    hint: RoutingHint | None = None
    """The hint of the router's `Pick`, or None if somebody else has named the hop."""


Choice = Send | Route | Unreachable | None
"""A `Route` names hops, among which the router has yet to choose. `Unreachable` lets the delivery wait, or bounces it.
None says that the chooser has taken the delivery out of its queue, and is responsible for it."""
Scan = Generator[RouteQuestion, Advice | None]
"""The scheduler's pass over one queue. It pauses at each question for the `route` sinks until it gets the answer.

The answer is None if the delivery has left the queue meanwhile.
"""
