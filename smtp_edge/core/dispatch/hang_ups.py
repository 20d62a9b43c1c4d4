"""Changes the envelope of a delivery after a host has ended the session in the middle of it. This module does no I/O.

The same envelope would often meet the same end: Postfix hangs up after 20 refusals, and other hosts at some count of
recipients, or at one address. So the delivery remembers what such a session has shown (`HangUpNote`).

    the session has ended                        the next attempt
    after refusing some recipients               leaves them out; they are *set aside*
    after refusing only set-aside recipients     has as many recipients as were answered
    without a refusal, for the first time        is the same, because that may have been chance
    without a refusal, again                     sets aside the recipient at which it has ended
    again after as many, at another recipient    has that many recipients; if they are few, only after a while

Such a session bounces nothing. Recipients that are set aside are offered after all others, in transactions of their
own. But a host that has lost its user database refuses everybody, and would not hang up on small envelopes. So the
refusal of a whole shortened envelope counts only if the host has shown that it works (`is_believed`). Until then these
recipients are set aside too, and when nobody else is left, the attempt has failed, and the next one begins anew.
"""

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime
from typing import NamedTuple

from router.decision import OutcomeKind
from router.reading import ABOUT_A_LIMIT, About, Stage
from router.refusals.table import BURST_WAIT_S, SOFT_BOUNCE_S
from smtp_edge.core.dispatch.refusals import HOPS_MAX
from smtp_edge.core.dispatch.waiting_delivery import Attempt
from smtp_edge.core.queue.wait import HangUpNote
from smtp_edge.core.send.attempt import AttemptResult, HangUp
from smtp_edge.envelope import Recipient

QUICK_RETRIES_MAX = 100
"""How often a changed envelope is offered at once. Further attempts follow the retry schedule, and go on from there.

A host that hangs up at the first refusal needs a session for each dead address. With more, it gets a longer burst.
"""
SMALL_PART_COUNT = 10
"""Parts with fewer recipients multiply a message's transactions, each of which a provider counts against its quota."""
SMALL_PARTS_AFTER_S = BURST_WAIT_S
"""How long a host must end sessions after so few recipients before it gets such parts. A restart is over sooner."""
ABOUT_THIS_CLIENT = ABOUT_A_LIMIT | {About.ACCOUNT, About.ADDRESS}
"""A host that hangs up for such a reason would not take another envelope now."""


class Change(NamedTuple):
    """The note after a session, and whether the envelope that it leads to is worth a new session at once."""

    note: HangUpNote
    is_promising: bool


class Closing(NamedTuple):
    """A session that a host has ended at the RCPT of one address."""

    address: str
    queue_id: str
    host_accepted_at: float
    """When the host had last accepted any mail."""

    def repeats(self, earlier: Closing | None) -> bool:
        """Return True if the last session has ended alike for another message, so that this one shows nothing new."""
        if earlier is None or earlier.queue_id == self.queue_id:
            return False
        return earlier.address == self.address and earlier.host_accepted_at == self.host_accepted_at


def list_offered(note: HangUpNote | None, hop_id: str, recipients: Sequence[Recipient]) -> Sequence[Recipient]:
    """Return those of a delivery's recipients that its next transaction at a hop may have, in their order."""
    if note is None or hop_id not in note.hop_ids:
        return recipients
    places = {address: place for place, address in enumerate(note.set_aside)}
    others = [item for item in recipients if item.address not in places]
    offered = others or sorted(recipients, key=lambda item: places[item.address])
    return offered[: note.recipients_max or None]


def is_believed(note: HangUpNote, at: datetime) -> bool:
    """Return True if a host's refusal of a shortened envelope may bounce its recipients.

    Other mail that the host accepts proves nothing, because it may be for a domain with another user database.
    """
    return note.is_confirmed or (at - (note.refused_at or at)).total_seconds() >= SOFT_BOUNCE_S


def is_singled_out(attempt: Attempt, accepted_at: datetime | None) -> bool:
    """Return True if sessions keep ending at one address, although the host has accepted other recipients since.

    Those may be of the same message, or of other mail, which the host has last accepted at `accepted_at`.
    """
    hang_up = attempt.result.hang_up
    note = attempt.waiting.claim.delivery.wait.hang_ups
    if hang_up is None or hang_up.unanswered is None:
        return False
    if note is None or attempt.hop.id not in note.hop_ids:
        return False
    address = attempt.part.delivery.recipients[hang_up.unanswered].address
    has_taken_other_mail = accepted_at is not None and note.counted_at is not None and accepted_at > note.counted_at
    is_suspect = address in note.set_aside or len(attempt.waiting.claim.delivery.recipients) == 1
    return is_suspect and (note.is_confirmed or has_taken_other_mail)


def confirm(note: HangUpNote | None) -> HangUpNote | None:
    """Return the note for the rest of a delivery, after a part of it has been accepted."""
    return note and replace(note, is_confirmed=True, refused_at=None, accepted_count=None, ended_at="")


def heed_hang_up(attempt: Attempt, at: datetime) -> None:
    """Record in its delivery what a failed attempt has shown about the envelope, and correct its result.

    If a changed envelope follows at once, the attempt counts as CANCELLED: it costs no try, and no host is blamed.
    """
    waiting = attempt.waiting
    result = attempt.result
    hop_id = attempt.hop.id
    addresses = {item.address for item in waiting.claim.delivery.recipients}
    note = waiting.claim.delivery.wait.hang_ups or HangUpNote()
    believed = is_believed(note, at)
    hang_up = result.hang_up or (None if believed else _find_doubted_refusal(attempt, note))
    if hang_up is None:
        return
    note = replace(note, hop_ids=tuple(dict.fromkeys((*note.hop_ids, hop_id)))[-HOPS_MAX:])
    if len(addresses) == 1:  # there is no other envelope
        waiting.note_hang_ups(replace(note, counted_at=note.counted_at or at))
        return
    part = [item.address for item in attempt.part.delivery.recipients]
    note, is_promising = _learn(note, part, hang_up, at)
    note = replace(note, set_aside=tuple(filter(addresses.__contains__, note.set_aside)))
    if len(note.set_aside) == len(addresses) and not is_believed(note, at):
        note = replace(note, set_aside=())
        is_promising = False
    waiting.note_hang_ups(note)
    if result.hang_up is not None and _is_about_this_client(result):
        return
    if is_promising and waiting.quick_retries < QUICK_RETRIES_MAX:
        waiting.quick_retries += 1
        attempt.result = _without_replies(result, OutcomeKind.CANCELLED, hang_up)
    elif hang_up.refused:
        attempt.result = _without_replies(result, OutcomeKind.DISCONNECTED, hang_up)


def _find_doubted_refusal(attempt: Attempt, note: HangUpNote) -> HangUp | None:
    """Describe the refusal of all recipients of a shortened envelope like a hang-up. Return None for other results."""
    result = attempt.result
    may_shorten = attempt.hop.id in note.hop_ids and (note.set_aside or note.recipients_max)
    is_shortened = may_shorten and attempt.rest
    is_refused = result.kind is OutcomeKind.MESSAGE_REFUSED and result.stage is Stage.RCPT
    could_bounce = any(reply and reply.permanent for reply in result.replies)
    if not (is_shortened and is_refused and could_bounce):
        return None
    return HangUp((), tuple(index for index, reply in enumerate(result.replies) if reply is not None))


def _learn(note: HangUpNote, part: Sequence[str], hang_up: HangUp, at: datetime) -> Change:
    """Apply the table in the module's docstring. `part` has the addresses of the transaction."""
    accepted = {part[index] for index in hang_up.accepted}
    refused = [part[index] for index in hang_up.refused]
    is_news = not set(note.set_aside).issuperset(refused)
    note = replace(note, set_aside=tuple(address for address in note.set_aside if address not in accepted))
    if not refused:
        ended_at = "" if hang_up.unanswered is None else part[hang_up.unanswered]
        return _learn_position(note, len(hang_up.accepted), ended_at, at)
    if is_news:
        note = replace(note, is_confirmed=False, refused_at=note.refused_at or at)
    elif not accepted:
        note = replace(note, recipients_max=len(refused))
    return Change(_set_aside(note, refused), is_promising=True)


def _learn_position(before: HangUpNote, count: int, ended_at: str, at: datetime) -> Change:
    """Learn from a session that has accepted `count` recipients, and has ended at this address, or else at DATA.

    A host that ends the session at the first recipient or at DATA may well do so for all mail.
    """
    is_same_count = count == before.accepted_count
    counted_at = before.counted_at if is_same_count and before.counted_at else at
    note = replace(before, accepted_count=count, ended_at=ended_at, counted_at=counted_at)
    if before.accepted_count is None:
        return Change(note, is_promising=False)
    may_split = count >= SMALL_PART_COUNT or (at - counted_at).total_seconds() >= SMALL_PARTS_AFTER_S
    if not ended_at:  # a host that counts commands has room for one recipient less
        limit = count - 1 if is_same_count and may_split else 0
        return Change(replace(note, recipients_max=limit or note.recipients_max), is_promising=False)
    if count and is_same_count and ended_at != before.ended_at:
        set_aside = tuple(address for address in note.set_aside if address != before.ended_at)
        limit = count if may_split else note.recipients_max
        return Change(replace(note, set_aside=set_aside, recipients_max=limit), is_promising=may_split)
    return Change(_set_aside(note, [ended_at]), is_promising=count > 0)


def _set_aside(note: HangUpNote, addresses: Sequence[str]) -> HangUpNote:
    """Put some addresses behind all that are set aside."""
    last = dict.fromkeys(addresses)
    return replace(note, set_aside=(*(address for address in note.set_aside if address not in last), *last))


def _is_about_this_client(result: AttemptResult) -> bool:
    reading = result.reading
    return reading is not None and reading.about in ABOUT_THIS_CLIENT and not reading.per_session


def _without_replies(result: AttemptResult, kind: OutcomeKind, hang_up: HangUp) -> AttemptResult:
    """Return a result of this kind in which nothing is left that could bounce a recipient, or count as a limit."""
    counts = f"{len(hang_up.accepted)} accepted and {len(hang_up.refused)} refused recipients"
    return AttemptResult(
        kind,
        reason=f"{result.reason} (after {counts})",
        remote=result.remote,
        tls=result.tls,
        recipients_max=result.recipients_max,
        hang_up=hang_up,
    )
