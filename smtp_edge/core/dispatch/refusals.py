"""Connects what a delivery remembers of its refusals (`RefusalNote`) with replies and the router. It does no I/O."""

import zlib
from collections.abc import Iterable
from datetime import datetime

from router.addresses import canonical_address, list_domains
from router.health.streaks import Refusal
from router.health.suspensions import EnvelopeKey
from router.reading import Reading, Stage
from smtp_edge.core.queue.entry import Claim
from smtp_edge.envelope import Recipient

MATCHED_CHARACTERS_MAX = 80
HOPS_MAX = 4
"""Most exits that a note names. The earliest are dropped."""
LARGE_PART_MIN = 10
"""The refusal of a part with this many recipients counts for each, since a cap may still let a smaller part pass."""
RETURN_FIRST_S = 5.0
"""The age from which mail that exits refuse may return to a node. It doubles with each transfer of the message.

So mail is never stuck at the wrong node, and yet gains fewer than twenty Received fields in five days.
"""


def shorten(reading: Reading) -> Reading:
    """Return the part of a reading that a note keeps. A period or a wait applies only when the reply is new."""
    matched = reading.matched[:MATCHED_CHARACTERS_MAX]
    return Reading(reading.about, reading.stage, reading.permanent, matched, denies_relaying=reading.denies_relaying)


def mark_reply(reply: str) -> str:
    """Return a short fingerprint of a reply's wording. Words with digits, such as ids and times, are left out."""
    words = [word for word in reply.split() if not any(map(str.isdigit, word))]
    return f"{zlib.crc32(' '.join(words).encode(errors='replace')):08x}"


def may_return(age_s: float, transfers: int) -> bool:
    """Return True if refused mail is old enough at its retry to repeat a transfer that it has made before."""
    return transfers > 0 and age_s / RETURN_FIRST_S >= 2**transfers


def has_failed_at(claim: Claim, hop_id: str) -> bool:
    """Return True if an exit has refused or deferred this delivery before.

    Another refusal of such a message would not show whether the exit accepts other mail.
    """
    wait = claim.delivery.wait
    if wait.refusal is not None and hop_id in wait.refusal.refused_by:
        return True
    return claim.delivery.last_hop == hop_id and bool(wait.refusal or wait.sink_failures)


def is_large_part(claim: Claim) -> bool:
    """Return True if a delivery has many recipients, and its message has further ones."""
    return claim.is_part and len(claim.delivery.recipients) >= LARGE_PART_MIN


def build_refusal(claim: Claim, hop_id: str, reading: Reading, reply: str, now: float, at: datetime) -> Refusal:
    """Build the router's record of an exit's negative reply to a delivery. `reading` is what the reply means.

    If the exit has refused the delivery before, the stored history supplies when it first did so (`first_refused_at`),
    and whether it was refusing all other mail too (`in_run`). The router needs both to tell a bad message from a faulty
    exit. `now` and `at` are the present time on the monotonic clock and on the wall clock.
    """
    note = claim.delivery.wait.refusal
    first_refused_at = now
    in_run = False
    is_counted = False
    if note is not None and note.since is not None and hop_id in note.refused_by:
        first_refused_at = now - max(0.0, (at - note.since).total_seconds())
        in_run = note.in_run
        is_counted = True
    for objection in claim.delivery.wait.objections:  # unlike the note, these follow the message to other nodes
        if objection.hop_id == hop_id:
            age_s = (at - claim.entry.received_at).total_seconds()
            first_refused_at = now - max(0.0, age_s - objection.age_s)
            in_run = objection.in_run
            is_counted = True
    recipients = claim.delivery.recipients
    first_address = canonical_address(recipients[0].address)
    is_at_rcpt = reading.stage is Stage.RCPT
    return Refusal(
        claim.delivery.queue_id,
        claim.entry.envelope.sender,
        reading,
        reply,
        first_refused_at,
        was_in_streak=in_run,
        recipient=first_address if is_at_rcpt else "",
        is_repeat=has_failed_at(claim, hop_id),
        copy=claim.delivery.copy,
        count=len(recipients) if is_at_rcpt or is_large_part(claim) else 1,
        is_counted=is_counted,
        addresses=frozenset(canonical_address(recipient.address) for recipient in recipients),
    )


def find_doubted(claim: Claim, hop_id: str, now: float, at: datetime) -> Refusal | None:
    """Return an exit's earlier 5yz refusal of a delivery if it may be the exit's fault, or all mail got one then.

    Retries of other messages with the same reply can decide such a case. Return None if there is no such refusal, or if
    several recipients were blamed at RCPT, because only one reply is stored.
    """
    note = claim.delivery.wait.refusal
    if note is None:
        return None
    refusal = build_refusal(claim, hop_id, note.reading, note.reply, now, at)
    if refusal.reading.may_be_host_fault:
        return refusal if refusal.is_repeat and not claim.entry.stranger else None
    has_one_reply = not refusal.recipient or len(claim.delivery.recipients) == 1
    return refusal if refusal.is_unconfirmed and has_one_reply else None


def describe_addressing(claim: Claim, recipients: Iterable[Recipient]) -> EnvelopeKey:
    """Return the sender of a delivery, and the domains of some of its recipients."""
    domains = list_domains(recipient.address for recipient in recipients)
    return EnvelopeKey(claim.entry.envelope.sender, domains, claim.delivery.queue_id)
