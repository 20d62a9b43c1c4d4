"""Defines `Advice`, which sums up what the `route` sinks have answered about one delivery."""

from router.value import value
from smtp_edge.sinks.api import Route, Unreachable


@value
class Advice:
    """The answers of the `route` sinks before the built-in router is asked."""

    answer: Route | Unreachable | None = None
    """The first answer other than `Avoid`. None leaves the choice to the built-in router."""
    avoided: tuple[str, ...] = ()
    """The ids of the exits that the delivery must not use at any node."""
    avoided_here: tuple[str, ...] = ()
    """The ids of the peers, and of the exits that are avoided only for now."""
    is_from_router: bool = False
    """True if the answer is that of a stand-in for the built-in router, as in a simulation. It binds no mail."""


NO_ADVICE = Advice()
