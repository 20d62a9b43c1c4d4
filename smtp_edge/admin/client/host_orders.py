"""Judges what the nodes have answered to the drain of a smart host, or to its end. This module does no I/O."""

from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

from smtp_edge.admin.client.answers import Failure, NodeAnswer, will_learn

Verb = Literal["drain", "undrain"]


class HostOrder(NamedTuple):
    """An order about a smart host."""

    verb: Verb
    host: str


class Receipts(NamedTuple):
    """The nodes that have not confirmed an order. One that lacks the host is in neither list."""

    later: list[NodeAnswer[Any]]
    """The nodes that learn the order from the others."""
    missed: list[NodeAnswer[Any]]
    """The nodes that will not."""


def sort_receipts(answers: Sequence[NodeAnswer[Any]]) -> Receipts:
    """Divide the nodes whose calls have failed."""
    failed = [answer for answer in answers if answer.failure not in (None, Failure.ABSENT)]
    return Receipts(
        later=[answer for answer in failed if will_learn(answer, answers)],
        missed=[answer for answer in failed if not will_learn(answer, answers)],
    )


def describe_missed(missed: Sequence[NodeAnswer[Any]], order: HostOrder) -> list[str]:
    """Return the phrases that say what the nodes without an order do, and what the operator must do about them."""
    if not missed:
        return []
    effect = f"go on using {order.host}" if order.verb == "drain" else f"keep {order.host} drained"
    names = ", ".join(answer.node for answer in missed)
    command = f"smtpmesh host {order.verb} {order.host}"
    when = "" if all(answer.is_running for answer in missed) else " once it is up"
    return [
        f"not reached: {names}, which may {effect}, also after a restart",
        f"they do not learn the order later; run `{command}` on each of these nodes{when}",
    ]
