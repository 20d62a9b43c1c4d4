"""Decides what happens to a message that an exit has refused. `choose_treatments` has all rules, in order.

`router.refusals.table` says what would follow if the refusing host had the last word. The rules here add what other
hosts might say. They distinguish two kinds of reply from a smart host:

    verdict     refuses what the message carries, such as spam or a virus; no other provider gets that message
    objection   a 5yz reply about the form, the size or the signatures, or without a reason; it speaks only for its host

This module reads neither the queue nor a clock. The caller gathers the facts, and acts on the answer.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple, Protocol

from router.decision import OutcomeKind
from router.reading import ABOUT_A_LIMIT, ABOUT_THE_EXIT, ABOUT_THE_MESSAGE, About, Reading, Stage, blames_address
from router.refusals.objections import Objection, add_objection, compute_wait_left_s
from router.refusals.table import BURST_REFUSALS_MIN, ExitEvidence, Treatment, decide, decide_at_mx

RETRIED_AFTER_S = 5.0
"""An objection that is repeated after this time has had its retry. An idle exit may never give more proof."""
BURST_SPAN_RECIPIENTS = 2 * BURST_REFUSALS_MIN
"""`BURST_REFUSALS_MIN` refusals among this many successive recipients may mean that the host has reached a cap.

With a higher value, the mistyped addresses of a mailing bounce late.
"""
NO_FAILOVER = (Treatment.BOUNCE, Treatment.DEFER_SAME_EXIT)
"""The treatments after which no other exit gets the message."""

Treatments = dict[Reading, Treatment]
"""What follows from each of the negative replies in an attempt."""


@dataclass(frozen=True, slots=True)
class RefusedMessage:
    """The facts about an attempt that has got negative replies."""

    hop_id: str
    refusals: Mapping[Reading, ExitEvidence]
    """Each negative reply, with what the host's answers to other mail show about it."""
    readings: Sequence[Reading | None]
    """The reading for each recipient, in order. It is None for a recipient that was not refused."""
    replies: Mapping[Reading, str] = field(default_factory=dict)
    """The text of each negative reply, for a later bounce."""
    kind: OutcomeKind = OutcomeKind.MESSAGE_REFUSED
    """How the attempt has ended. ACCEPTED means that the host has taken the message for some recipients."""
    is_at_mx: bool = False
    had_verdict: bool = False
    """True if this host has refused the content in an earlier attempt."""
    client_waits: bool = False
    """True if a client whose sender may be forged can still be given the refusal."""
    is_repeated: bool = False
    """True if this host has refused the last attempt too."""
    is_observed: bool = False
    """True if the refusal is considered again after `Treatment.OBSERVE`."""
    objections: tuple[Objection, ...] = ()
    """The objections from earlier attempts, at any host."""
    refusers: tuple[str, ...] = ()
    """The ids of the hosts that have refused the message in earlier attempts."""
    age_s: float = 0.0
    """The time since the first node accepted the message."""

    @property
    def has_verdict(self) -> bool:
        """Whether this host has refused the content, now or earlier."""
        return self.had_verdict or any(reading.is_verdict for reading in filter(None, self.readings))


class Exits(Protocol):
    """What the rules ask about the exits of a refused message. Answers are costly, so they come on demand."""

    def has_alternative(self, about: About, /) -> bool:
        """Return True if another exit could take the message now. After `SIZE`, its limit must be known to suffice."""

    def has_alternative_despite(self, objections: tuple[Objection, ...], /) -> bool:
        """Return True if another exit could take the message now, and none of these objections rules it out."""

    def list_costs(self) -> Mapping[str, float]:
        """Return the cost of each exit by hop id, working or not, including the refusing one."""

    def list_working(self) -> set[str]:
        """Return the ids of the exits that are believed to take mail now."""

    def try_spend_failover_budget(self) -> bool:
        """Return True if the sender's allowance for moves after unexplained refusals covers the message.

        A node counts the message against that allowance (`router.refusals.failover_budget`), once however often it
        asks.
        """


class Disposition(NamedTuple):
    """What follows from an attempt."""

    treatments: Treatments
    """A reply without a treatment is a failure of the link: nothing bounces, and another hop is tried."""
    objections: tuple[Objection, ...] | None = None
    """The objections to store with the message, or None if the attempt adds none."""


def choose_treatments(message: RefusedMessage, exits: Exits) -> Disposition:
    """Return what follows from each negative reply of an attempt."""
    message = _drop_link_failures(message)
    if message.is_at_mx:
        return Disposition(_apply_mx_rules(message, exits))
    message = _use_accepted_recipients(message)
    if message.has_verdict:
        return Disposition(_keep_at_host(message))
    treatments = _apply_table_within_budget(message, exits.has_alternative, exits)
    disposition = Disposition(treatments | _bounce_if_all_deny_relaying(message, exits))
    disposition = _apply_objections(message, disposition, exits)
    return _wait_for_preferred_host(message, disposition, exits)


def may_take_second_choice(message: RefusedMessage, exits: Exits) -> bool:
    """Return True if a sink that has named the refusing host is to be asked for another.

    The refusal is judged as if another exit existed, whose limit on the size is unknown.
    """
    if message.is_at_mx or message.has_verdict:
        return False
    treatments = _apply_table_within_budget(_drop_link_failures(message), lambda about: about is not About.SIZE, exits)
    if set(treatments.values()) == {Treatment.ELSEWHERE}:
        return True
    is_first_objection = not message.objections and all(reading.is_objection for reading in treatments)
    return is_first_objection and _try_failover(treatments, exits)


def _drop_link_failures(message: RefusedMessage) -> RefusedMessage:
    """Leave out the replies that only say that the session has failed, such as a refused greeting or login."""
    if message.kind in (OutcomeKind.ACCEPTED, OutcomeKind.MESSAGE_REFUSED):
        return message
    refusals = {}
    for reading, evidence in message.refusals.items():
        refuses_transaction = reading.permanent and reading.stage is not Stage.CONNECT
        blocks_node = message.is_at_mx and blames_address(reading)
        names_cause = blocks_node or reading.about in ABOUT_A_LIMIT | ABOUT_THE_MESSAGE
        if refuses_transaction or (names_cause and message.kind is OutcomeKind.HOP_TEMPFAIL):
            refusals[reading] = evidence
    return replace(message, refusals=refusals)


def _apply_mx_rules(message: RefusedMessage, exits: Exits) -> Treatments:
    """Take a domain's MX hosts at their word. Another exit can help only if a reply blames this node's address."""
    can_bypass = any(exits.has_alternative(reading.about) for reading in filter(blames_address, message.refusals))
    return {
        reading: decide_at_mx(reading, alternative=can_bypass, age_s=evidence.age_s)
        for reading, evidence in message.refusals.items()
    }


def _use_accepted_recipients(message: RefusedMessage) -> RefusedMessage:
    """Let the accepted recipients of the attempt, if it has any, take the place of other mail.

    They prove that a refusal in unknown words is about its recipient. But if the host refuses the last recipient, a cap
    may have filled up, and if it refuses many close together, a rolling cap may have opened between them.
    """
    if message.kind is not OutcomeKind.ACCEPTED:
        return message
    refusals = {}
    for reading, evidence in message.refusals.items():
        is_in_burst = evidence.is_in_burst or _are_close_together(message.readings, reading)
        may_be_capped = is_in_burst or reading in message.readings[-1:]
        is_of_recipient = reading.about is About.UNKNOWN and reading.stage is Stage.RCPT
        refusals[reading] = ExitEvidence(
            accepted_comparable=is_of_recipient and not may_be_capped, accepted_other_mail=True
        )
    return replace(message, refusals=refusals)


def _keep_at_host(message: RefusedMessage) -> Treatments:
    """Follow the table as if no other exit existed, so that no recipient takes spam to another provider."""
    treatments = _apply_table(message, lambda _about: False)
    waiting = [reading for reading, treatment in treatments.items() if treatment is Treatment.DEFER]
    return treatments | dict.fromkeys(waiting, Treatment.DEFER_SAME_EXIT)


def _apply_table(message: RefusedMessage, has_alternative: Callable[[About], bool]) -> Treatments:
    """Return what the table says about each reply."""
    return {
        reading: decide(
            reading,
            evidence,
            alternative=has_alternative(reading.about),
            observed=message.is_observed,
            client_waits=message.client_waits,
            repeated=message.is_repeated,
        )
        for reading, evidence in message.refusals.items()
    }


def _apply_table_within_budget(
    message: RefusedMessage, has_alternative: Callable[[About], bool], exits: Exits
) -> Treatments:
    """Like `_apply_table`, but a second opinion after the final dot needs the allowance, since the mail may be spam."""
    treatments = _apply_table(message, has_alternative)
    moving = [reading for reading, treatment in treatments.items() if treatment is Treatment.ELSEWHERE]
    if not (message.is_repeated and any(reading.stage is Stage.DOT for reading in moving)):
        return treatments
    without_failover = _apply_table(replace(message, is_repeated=False), has_alternative)
    return treatments if treatments == without_failover or exits.try_spend_failover_budget() else without_failover


def _bounce_if_all_deny_relaying(message: RefusedMessage, exits: Exits) -> Treatments:
    """Follow the table as if no other exit existed, if this one denies relaying and all others have refused too.

    Otherwise mail for a dead domain would go on to a spare host for ever, since that gets no mail to compare it with.
    """
    denials = [reading for reading in message.refusals if reading.denies_relaying]
    if not denials or not {message.hop_id, *message.refusers}.issuperset(exits.list_costs()):
        return {}
    without_alternative = _apply_table(message, lambda _about: False)
    return {reading: Treatment.BOUNCE for reading in denials if without_alternative[reading] is Treatment.BOUNCE}


def _apply_objections(message: RefusedMessage, disposition: Disposition, exits: Exits) -> Disposition:
    """Let an objection bounce a message when no exit is left that might accept it, and no sooner."""
    objected: Treatments = {
        reading: treatment
        for reading, treatment in disposition.treatments.items()
        if reading.is_objection and treatment is not Treatment.OBSERVE
    }
    if not objected:
        return disposition
    costs = exits.list_costs()
    has_other_hosts = message.hop_id in costs and len(costs) > 1
    if not (has_other_hosts and _try_failover(objected, exits)):
        return disposition
    objections = add_objection(message.objections, _build_objection(message, objected))
    remaining = _list_remaining_exits(objections, costs, message.age_s)
    next_treatment = Treatment.ELSEWHERE if exits.has_alternative_despite(objections) else Treatment.DEFER
    treatments = dict(disposition.treatments)
    for reading, treatment in objected.items():
        if not remaining:
            treatments[reading] = Treatment.BOUNCE
        elif treatment in NO_FAILOVER and remaining != {message.hop_id}:
            treatments[reading] = next_treatment
    return Disposition(treatments, objections)


def _wait_for_preferred_host(message: RefusedMessage, disposition: Disposition, exits: Exits) -> Disposition:
    """Let a message wait if the refusing host only stands in for one that is out, and that has not been asked.

    That host must cost no more. After an objection, which may mean spam, it must cost less.
    """
    deferrable = list(filter(_speaks_only_for_host, _list_without_failover(disposition.treatments)))
    if not deferrable:
        return disposition
    costs = exits.list_costs()
    own_cost = costs.get(message.hop_id, 0)
    asked = {message.hop_id, *(objection.hop_id for objection in message.objections)}
    down_untried = costs.keys() - asked - exits.list_working()
    # An exit whose nodes are all away has no known cost.
    cost_min = min((costs[hop_id] if costs[hop_id] < math.inf else 0 for hop_id in down_untried), default=math.inf)
    may_be_spam = any(reading.is_objection for reading in deferrable)
    is_substitute = cost_min < own_cost if may_be_spam else cost_min <= own_cost
    if not is_substitute:
        return disposition
    return Disposition(disposition.treatments | dict.fromkeys(deferrable, Treatment.DEFER), disposition.objections)


def _try_failover(treatments: Treatments, exits: Exits) -> bool:
    """Return True if another provider may be asked. An objection without a reason may mean spam, so few such may."""
    may_be_spam = any(reading.is_unexplained_objection for reading in _list_without_failover(treatments))
    return not may_be_spam or exits.try_spend_failover_budget()


def _build_objection(message: RefusedMessage, objected: Treatments) -> Objection:
    """Build the record of this host's objection. It is *final* if the table would bounce the message."""
    reply = next((text for reading, text in message.replies.items() if reading in objected), "")
    is_final = set(objected.values()) == {Treatment.BOUNCE}
    evidences = [message.refusals[reading] for reading in objected]
    in_run = any(evidence.refuses_all or evidence.is_in_burst for evidence in evidences)
    return Objection(message.hop_id, reply, is_final, in_run, message.age_s)


def _list_remaining_exits(objections: Sequence[Objection], costs: Mapping[str, float], age_s: float) -> set[str]:
    """Return the ids of the exits that might still accept a message to which some have objected.

        the exit                       the message waits for it
        has not been asked             until its lifetime ends, but for a costlier exit only for an hour
        has objected, and is costlier  not at all
        has objected first             until that objection is final
        has objected later             likewise, but only for one retry unless the exit refuses all mail

    An exit is *costlier* if it costs more than the cheapest one that has objected.
    """
    objecting = {objection.hop_id for objection in objections}
    cost_min = min(costs.get(hop_id, math.inf) for hop_id in objecting)
    waits_for_costlier = compute_wait_left_s(objections, age_s) < math.inf
    remaining = {hop_id for hop_id, cost in costs.items() if waits_for_costlier or cost <= cost_min} - objecting
    first, *later = (objection for objection in objections if costs.get(objection.hop_id) == cost_min)
    doubted = [
        first,
        *(objection for objection in later if objection.in_run or age_s < objection.age_s + RETRIED_AFTER_S),
    ]
    return remaining | {objection.hop_id for objection in doubted if not objection.is_final}


def _list_without_failover(treatments: Treatments) -> list[Reading]:
    return [reading for reading, treatment in treatments.items() if treatment in NO_FAILOVER]


def _are_close_together(readings: Sequence[Reading | None], reading: Reading) -> bool:
    """Return True if `BURST_REFUSALS_MIN` of some `BURST_SPAN_RECIPIENTS` successive recipients have got a reply."""
    indexes = [index for index, other in enumerate(readings) if other == reading]
    return any(
        last - first < BURST_SPAN_RECIPIENTS
        for first, last in zip(indexes, indexes[BURST_REFUSALS_MIN - 1 :], strict=False)
    )


def _speaks_only_for_host(reading: Reading) -> bool:
    """Return True for a provider's objection, and for a refusal that blames the sender or our account there."""
    blames_sender_or_exit = reading.about is About.SENDER or reading.about in ABOUT_THE_EXIT
    return (reading.is_objection or blames_sender_or_exit) and not (reading.from_destination or reading.of_stranger)
