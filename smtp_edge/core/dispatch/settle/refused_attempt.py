"""Gathers the facts about a refused attempt, from which `router.refusals.treatment` decides what follows."""

import copy
from collections import Counter
from dataclasses import dataclass, replace

from router.decision import MX, HopKind
from router.health.streaks import LONG_STREAK_MIN
from router.reading import ABOUT_A_LIMIT, About, Reading
from router.refusals.objections import Objection
from router.refusals.table import ExitEvidence
from router.refusals.treatment import Exits, RefusedMessage
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.refusals import build_refusal, mark_reply
from smtp_edge.core.dispatch.waiting_delivery import Attempt


@dataclass(frozen=True, slots=True)
class RoutedExits(Exits):
    """The exits of a refused attempt, as the router knows them."""

    context: Context
    attempt: Attempt
    may_move: bool
    """False if the delivery has to return to the store before another exit is tried."""

    def has_alternative(self, about: About) -> bool:
        return self.may_move and self.context.routing.has_alternative(self.attempt.waiting, self.attempt.hop, about)

    def has_alternative_despite(self, objections: tuple[Objection, ...]) -> bool:
        supposed = copy.copy(self.attempt.waiting)
        supposed.record_objections(objections, self.context.clock())
        return self.may_move and self.context.routing.has_alternative(supposed, self.attempt.hop)

    def list_costs(self) -> dict[str, float]:
        return self.context.routing.list_costs(self.attempt.waiting)

    def list_working(self) -> set[str]:
        return self.context.routing.list_open_exits(self.attempt.waiting)

    def try_spend_failover_budget(self) -> bool:
        return self.context.routing.try_spend_failover_budget(self.attempt.waiting, self.attempt.hop)


def describe_refused(context: Context, attempt: Attempt, *, observed: bool = False) -> RefusedMessage:
    """Return the facts about an attempt. `observed` is True when it is considered again after a short wait."""
    waiting = attempt.waiting
    delivery = waiting.claim.delivery
    result = attempt.result
    replies: dict[Reading, str] = {}
    for reading, reply in (*zip(result.readings, result.replies, strict=False), (result.reading, result.reply)):
        if reading is not None and reading not in replies:
            replies[reading] = str(reply)
    return RefusedMessage(
        attempt.hop.id,
        {reading: _weigh(context, attempt, reading) for reading in replies},
        result.readings,
        replies,
        result.kind,
        is_at_mx=attempt.hop.kind is MX,
        had_verdict=bool(find_content_mark(attempt)),
        client_waits=context.store.can_refuse(waiting.queue_id),
        is_repeated=delivery.wait.refusal is not None and delivery.last_hop == attempt.hop.id,
        is_observed=observed,
        objections=delivery.wait.objections,
        refusers=delivery.wait.refusers,
        age_s=waiting.compute_age_s(context.clock()),
    )


def find_content_mark(attempt: Attempt) -> str:
    """Return the fingerprint of an earlier reply in which the attempt's exit refused the content, or an empty string.

    Such mail may be spam, and stays with that exit. The result is also empty if the exit has just repeated the reply,
    which is then interpreted anew, because the operator may have corrected the rule for it.
    """
    note = attempt.waiting.claim.delivery.wait.refusal
    if note is None or note.stay_at != attempt.hop.id or note.content_mark == mark_reply(str(attempt.result.reply)):
        return ""
    return note.content_mark


def is_deferred_by_host(context: Context, attempt: Attempt, reading: Reading) -> bool:
    """Return True for a smart host's 4yz reply, unless a limit, a stranger's mail or a few recipients explain it."""
    is_explained = reading.of_stranger or reading.about in ABOUT_A_LIMIT
    if attempt.hop.kind is not HopKind.SMART_HOST or reading.permanent or is_explained:
        return False
    return not reading.defers_recipient or _defers_many(context, attempt)


def is_singled_out(context: Context, attempt: Attempt) -> bool:
    """Return True if a host defers a delivery only for its own recipients, and seems to work for other mail.

    It must have accepted other mail since the delivery arrived, unless it is an MX host for which little mail waits.
    """
    waiting = attempt.waiting
    delivery = waiting.claim.delivery
    deferred = _find_deferred(attempt)
    if not deferred or not all(reading.defers_recipient for reading in deferred.values()):
        return False
    if _defers_many(context, attempt):
        return False
    was_singled_out = delivery.wait.refusal is not None and delivery.wait.refusal.is_singled_out
    if was_singled_out or context.routing.find_accepted_at(attempt.hop) > waiting.accepted_at:
        return True
    return attempt.hop.kind is MX and context.store.backlog_counts().get(delivery.class_id, 0) < LONG_STREAK_MIN


def _find_deferred(attempt: Attempt) -> dict[str, Reading]:
    """Return the 4yz replies of an attempt, by the address of the recipient."""
    answers = zip(attempt.part.delivery.recipients, attempt.result.readings, strict=False)
    return {who.address: reading for who, reading in answers if reading is not None and not reading.permanent}


def _defers_many(context: Context, attempt: Attempt) -> bool:
    """Return True if the host defers many different recipients: of one domain in this attempt, or in a row.

    A restart or a takeover loses the count. So an earlier result holds until the host accepts mail of the same sender.
    """
    domains = Counter(address.rpartition("@")[2].lower() for address in _find_deferred(attempt))
    if max(domains.values(), default=0) >= LONG_STREAK_MIN:
        return True
    if attempt.refusal is None:
        return False
    waiting = attempt.waiting
    since_arrival = replace(attempt.refusal, first_refused_at=min(waiting.accepted_at, context.now()))
    evidence = context.routing.gather_evidence(attempt.hop, waiting.claim.delivery.class_id, since_arrival)
    note = waiting.claim.delivery.wait.refusal
    deferred_many = note is not None and note.is_deferred_by_host and note.reading.defers_recipient
    return evidence.defers_many or (deferred_many and not evidence.accepted_from_sender)


def _weigh(context: Context, attempt: Attempt, reading: Reading) -> ExitEvidence:
    """Return what other mail shows about a negative reply. At MX hosts, only the age of the refusal counts."""
    claim = attempt.waiting.claim
    hop = attempt.hop
    if hop.kind is MX:
        note = claim.delivery.wait.refusal
        since = note.since if note is not None and hop.id in note.refused_by else None
        return ExitEvidence(age_s=(context.clock() - since).total_seconds() if since is not None else 0.0)
    refusal = attempt.refusal or build_refusal(claim, hop.id, reading, "", context.now(), context.clock())
    return context.routing.gather_evidence(hop, claim.delivery.class_id, replace(refusal, reading=reading))
