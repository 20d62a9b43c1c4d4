"""Divides a delivery whose recipients do not fit into one transaction. This module does no I/O.

An attempt is one transaction. The recipients that it carries are a *part* of the delivery, and the others are its
*rest*. When the attempt has ended, the rest is stored as a new delivery of the same message, which takes its own turn
and chooses its own hop. If the result says nothing about the part in particular, the delivery stays whole, because the
next hop may take more recipients at once.

The rest is stored with what the earlier parts have met: the hosts that have accepted the message, objected to it or
hung, a verdict, and what hang-ups have shown.
"""

import math
from collections import Counter
from dataclasses import replace
from itertools import compress

from router.decision import HopKind, OutcomeKind
from router.reading import ABOUT_A_LIMIT, Reading, Stage
from router.refusals.objections import add_objection
from router.waiting import WaitReason
from smtp_edge.core.dispatch.hang_ups import confirm, list_offered
from smtp_edge.core.dispatch.refusals import mark_reply, shorten
from smtp_edge.core.dispatch.waiting_delivery import Attempt
from smtp_edge.core.queue.classify import plan_split
from smtp_edge.core.queue.entry import Reclassification
from smtp_edge.core.queue.wait import RefusalNote, Wait
from smtp_edge.core.send.attempt import AttemptResult

REST_RECIPIENTS = 1000
"""A larger rest is stored as several deliveries of about this size, because each transaction rewrites its delivery."""
TOO_LARGE_FOR_MAILBOX = "5.2.3"
"""The status for the size limit of one mailbox. That of a whole host is 5.3.4 (RFC 3463 sections 3.3 and 3.4)."""


def choose_part(attempt: Attempt, count: int) -> None:
    """Limit an attempt to `count` recipients. Those that are set aside or whose refusal is withheld go to the rest."""
    waiting = attempt.waiting
    recipients = waiting.claim.delivery.recipients
    due = [item for item in recipients if item not in waiting.withheld]
    part = tuple(list_offered(waiting.claim.delivery.wait.hang_ups, attempt.hop.id, due)[:count])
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
    """Return True if an attempt has failed, and not for a reason that holds only for the recipients of its part."""
    result = attempt.result
    if result.kind in (OutcomeKind.ACCEPTED, OutcomeKind.IN_DOUBT) or result.held or result.unfit:
        return False
    if result.hang_up is not None or _refuses_message(attempt):
        return True
    if len(set(result.replies)) > 1:
        return False
    reading = result.reading
    if reading is None:
        return result.own_reply or result.kind is not OutcomeKind.MESSAGE_REFUSED
    return reading.stage in (Stage.CONNECT, Stage.MAIL) or reading.about in ABOUT_A_LIMIT


def is_refused_for_good(result: AttemptResult) -> bool:
    """Return True if all recipients of a transaction have got 5yz."""
    return result.kind is OutcomeKind.MESSAGE_REFUSED and all(reply and reply.permanent for reply in result.replies)


def extend_to_rest(attempt: Attempt) -> None:
    """Make the result of a finished attempt that of its whole delivery.

    Each recipient of the part keeps its own reply. The others get the one that has ended the transaction.
    """
    result = attempt.result
    own = {recipient: index for index, recipient in enumerate(attempt.part.delivery.recipients)}
    last = _find_last_reply(result)
    attempt.part = attempt.waiting.claim
    attempt.rest = ()
    indexes = [own.get(recipient, last) for recipient in attempt.part.delivery.recipients]
    attempt.result = replace(
        result,
        replies=result.replies and tuple(result.replies[index] for index in indexes),
        readings=result.readings and tuple(result.readings[index] for index in indexes),
    )


def pass_on_objection(attempt: Attempt) -> None:
    """Keep the objection that an attempt has just got for a later rest, if it is about the message itself."""
    waiting = attempt.waiting
    if _objects_to_message(attempt.result):
        (objection,) = (item for item in waiting.claim.delivery.wait.objections if item.hop_id == attempt.hop.id)
        waiting.for_rest = replace(waiting.for_rest, objections=add_objection(waiting.for_rest.objections, objection))


def plan_division(attempt: Attempt) -> Reclassification:
    """Return the change that leaves a stored delivery with the part of an attempt, and adds the rest as new ones."""
    part = attempt.part.delivery.recipients
    size = len(part) * math.ceil(REST_RECIPIENTS / len(part))  # a whole number of such transactions
    rests = [attempt.rest[start : start + size] for start in range(0, len(attempt.rest), size)]
    return replace(plan_split(attempt.waiting.claim, [part, *rests]), wait=_build_record(attempt))


def _refuses_message(attempt: Attempt) -> bool:
    """Return True if a smart host has refused the content or the size, whoever the recipients are.

    A single mailbox may have a filter or a size limit of its own. So a verdict on a transaction with one recipient
    counts only if it is the second.
    """
    result = attempt.result
    before = attempt.waiting.for_rest
    reading = _find_common_reading(result)
    if reading is None:
        return False
    if reading.is_verdict:
        return not before.accepted_by and (len(result.replies) > 1 or _has_verdict(before))
    is_for_several = result.readings.count(reading) > 1
    return _objects_to_message(result) and is_for_several and attempt.hop.id not in before.accepted_by


def _build_record(attempt: Attempt) -> Wait:
    """Return the record with which the rest of an attempt begins.

    After a verdict, the rest stays with its host until that accepts a part, unless another provider has the message.
    """
    result = attempt.result
    hop = attempt.hop
    wait = attempt.waiting.for_rest
    reading = _find_common_reading(result)
    if result.kind is OutcomeKind.ACCEPTED:
        wait = replace(wait, hang_ups=confirm(wait.hang_ups))
    if result.kind is OutcomeKind.ACCEPTED and hop.kind is HopKind.SMART_HOST:
        if _has_verdict(wait):
            wait = replace(wait.renew(WaitReason.NONE, ""), refusal=None)
        wait = replace(wait, accepted_by=tuple(sorted({*wait.accepted_by, hop.id})))
    elif reading is not None and reading.is_verdict and set(wait.accepted_by) <= {hop.id}:
        note = RefusalNote(shorten(reading), stay_at=hop.id, content_mark=mark_reply(str(result.reply)))
        wait = replace(wait.renew(WaitReason.ATTEMPT_FAILED, str(result.reply)), refusal=note)
    return replace(wait, hung_at=_list_silent_hops(attempt))


def _list_silent_hops(attempt: Attempt) -> tuple[str, ...]:
    """Return the ids of the hops that the rest of an attempt avoids, because they have left its message unanswered."""
    others = [hop_id for hop_id in dict.fromkeys(attempt.waiting.hung_at) if hop_id != attempt.hop.id]
    has_stayed_silent = attempt.silence is not None and attempt.result.kind is OutcomeKind.IN_DOUBT
    return (*others, attempt.hop.id) if has_stayed_silent else tuple(others)


def _find_last_reply(result: AttemptResult) -> int:
    """Return the index of a recipient that has got the last reply of a transaction, or else 0."""
    return result.replies.index(result.reply) if result.reply in result.replies else 0


def _find_common_reading(result: AttemptResult) -> Reading | None:
    """Return the reading of a refusal of the whole transaction, or None if only single recipients were refused."""
    reading = result.readings[_find_last_reply(result)] if result.readings else None
    if reading is None or result.kind is OutcomeKind.ACCEPTED:
        return None
    return reading if reading.stage is not Stage.RCPT or len(set(result.replies)) == 1 else None


def _objects_to_message(result: AttemptResult) -> bool:
    """Return True for an objection to the size or the form. One in unknown words may instead announce a cap."""
    reading = _find_common_reading(result)
    is_of_mailbox = result.reply is not None and result.reply.status == TOO_LARGE_FOR_MAILBOX
    if reading is None or is_of_mailbox:
        return False
    return reading.is_objection and not reading.is_unexplained_objection and reading.stage is not Stage.RCPT


def _has_verdict(wait: Wait) -> bool:
    return wait.refusal is not None and bool(wait.refusal.content_mark)
