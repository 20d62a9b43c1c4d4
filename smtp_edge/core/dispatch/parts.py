"""Divides a delivery whose recipients do not fit into one transaction. This module does no I/O.

An attempt is one transaction. The recipients that it carries are a *part* of the delivery, and the others are its
*rest*. When the attempt has ended, the rest is stored as a new delivery of the same message, which takes its own turn
and chooses its own hop. If the result says nothing about the part in particular, the delivery stays whole, because the
next hop may take more recipients at once.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import replace
from itertools import compress, islice

from router.decision import OutcomeKind
from router.reading import ABOUT_A_LIMIT, Stage
from smtp_edge.core.dispatch.waiting_delivery import Attempt
from smtp_edge.core.queue.classify import plan_split
from smtp_edge.core.queue.entry import Reclassification
from smtp_edge.core.send.attempt import AttemptResult

REST_RECIPIENTS = 1000
"""A larger rest is stored as several deliveries of about this size, because each transaction rewrites its delivery."""


def choose_part(attempt: Attempt, count: int) -> None:
    """Limit an attempt to `count` recipients. Those whose refusal is being withheld go to the rest."""
    waiting = attempt.waiting
    recipients = waiting.claim.delivery.recipients
    part = tuple(islice((item for item in recipients if item not in waiting.withheld), count))
    attempt.part = waiting.claim.narrow(part)
    attempt.rest = tuple((Counter(recipients) - Counter(part)).elements())


def move_left_out(attempt: Attempt) -> None:
    """Move the recipients for whom the hop had no room from the part of a finished attempt to its rest."""
    result = attempt.result
    recipients = attempt.part.delivery.recipients
    left_out = set(result.left_out)
    is_carried = [index not in left_out for index in range(len(recipients))]
    attempt.part = attempt.part.narrow(tuple(compress(recipients, is_carried)))
    attempt.rest = (*(recipients[index] for index in result.left_out), *attempt.rest)
    attempt.result = replace(
        result,
        replies=tuple(compress(result.replies, is_carried)),
        readings=tuple(compress(result.readings, is_carried)),
    )


def holds_for_rest(attempt: Attempt) -> bool:
    """Return True if an attempt has failed, and would have failed in the same way with other recipients.

    A verdict on the content holds only in a message's first delivery, because later the host has taken that content.
    """
    result = attempt.result
    if result.kind in (OutcomeKind.ACCEPTED, OutcomeKind.IN_DOUBT) or result.held or result.unfit:
        return False
    if len(set(result.replies)) > 1:
        return False
    reading = result.reading
    if reading is None:
        return result.own_reply or result.kind is not OutcomeKind.MESSAGE_REFUSED
    if reading.stage in (Stage.CONNECT, Stage.MAIL) or reading.about in ABOUT_A_LIMIT:
        return True
    return reading.is_verdict and not attempt.part.delivery.copy


def is_refused_for_good(result: AttemptResult) -> bool:
    """Return True if all recipients of a transaction have got 5yz."""
    return result.kind is OutcomeKind.MESSAGE_REFUSED and all(reply and reply.permanent for reply in result.replies)


def list_silent_hops(attempt: Attempt) -> tuple[str, ...]:
    """Return the ids of the hops that the rest of an attempt avoids, because they have left its message unanswered."""
    others = [hop_id for hop_id in dict.fromkeys(attempt.waiting.hung_at) if hop_id != attempt.hop.id]
    has_stayed_silent = attempt.silence is not None and attempt.result.kind is OutcomeKind.IN_DOUBT
    return (*others, attempt.hop.id) if has_stayed_silent else tuple(others)


def extend_to_rest(attempt: Attempt) -> None:
    """Make the result of a finished attempt that of its whole delivery."""
    result = attempt.result
    attempt.part = attempt.waiting.claim
    attempt.rest = ()
    count = len(attempt.part.delivery.recipients)
    attempt.result = replace(result, replies=result.replies[:1] * count, readings=result.readings[:1] * count)


def plan_division(attempt: Attempt) -> Reclassification:
    """Return the change that leaves a stored delivery with the part of an attempt, and adds the rest as new ones."""
    part = attempt.part.delivery.recipients
    size = len(part) * math.ceil(REST_RECIPIENTS / len(part))  # a whole number of such transactions
    rests = [attempt.rest[start : start + size] for start in range(0, len(attempt.rest), size)]
    return plan_split(attempt.waiting.claim, [part, *rests])
