"""Converts the result of a sink's `deliver` method, which has several allowed forms, to one answer per recipient."""

from collections.abc import Sequence

from smtp_edge.envelope import Recipient
from smtp_edge.reply import Reply
from smtp_edge.sinks.api import Quarantine

DELIVERED = Reply(250, "delivered", "2.0.0")
Answer = Reply | Quarantine


def spread(recipients: Sequence[Recipient], answer: Reply | Sequence[object] | None) -> dict[Recipient, Answer]:
    """Map each recipient to its part of `answer`, the result of a sink's `deliver` method.

    Raises ValueError if the result is invalid.
    """
    if answer is None or isinstance(answer, Reply):
        answer = [answer or DELIVERED] * len(recipients)
    if isinstance(answer, str | bytes) or len(answer) != len(recipients):
        raise ValueError(f"an answer has one reply for all, or one for each of {len(recipients)} recipients")
    answers: dict[Recipient, Answer] = {}
    for recipient, one in zip(recipients, answer, strict=True):
        if not (isinstance(one, Quarantine) or (isinstance(one, Reply) and one.code // 100 in (2, 4, 5))):
            raise ValueError(f"{one!r} is not a valid answer; return a Reply of 2xx, 4xx or 5xx, or Quarantine")
        answers[recipient] = one
    return answers
