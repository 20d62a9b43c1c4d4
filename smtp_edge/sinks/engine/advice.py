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

    def add(self, for_author: Advice) -> Advice:
        """Return this advice with that for the author of the message's text, whose hosts come in place of its own.

        A refusal of the author's mail is left out, because the message has another sender.
        """
        is_refusal = isinstance(for_author.answer, Unreachable) and for_author.answer.for_good
        chosen = self if for_author.answer is None or is_refusal else for_author
        avoided = (*self.avoided, *for_author.avoided)
        return Advice(chosen.answer, avoided, (*self.avoided_here, *for_author.avoided_here), chosen.is_from_router)


NO_ADVICE = Advice()
