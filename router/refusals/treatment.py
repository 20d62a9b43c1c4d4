"""Decides what happens to a message that an exit has refused. `choose_treatments` has all rules, in order.

`router.refusals.table` considers only the refusing host. The rules here add what other hosts might say. They
distinguish two kinds of reply from a smart host:

    verdict     refuses what the message carries, such as spam or a virus; no other provider gets that message
    objection   a 5yz reply about the format, size or signatures, or without a reason; another host may accept it

This module reads neither the queue nor a clock. The caller gathers the facts, and acts on the answer.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple, Protocol

from router.decision import OutcomeKind
from router.reading import ABOUT_A_LIMIT, ABOUT_THE_EXIT, ABOUT_THE_MESSAGE, About, Reading, Stage, blames_address
from router.refusals.objections import Objection, ObjectionState, add_objection, is_waiting_for_costlier
from router.refusals.table import BURST_REFUSALS_MIN, ExitEvidence, Treatment, decide, decide_at_mx

RETRIED_AFTER_S = 5.0
"""An objection that is repeated after this time has been retried once. An idle exit may never give more proof.

It is below the default of `queue.retry_first_s`, so that the first retry counts.
"""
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
    evidence_by_reading: Mapping[Reading, ExitEvidence]
    """Each different negative reply, with the evidence from the host's other mail."""
    recipient_readings: Sequence[Reading | None]
    """The reading for each recipient, in order. It is None for a recipient that was not refused."""
    reply_texts: Mapping[Reading, str] = field(default_factory=dict)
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
        return self.had_verdict or any(reading.is_verdict for reading in filter(None, self.recipient_readings))


class Exits(Protocol):
    """What the rules ask about the exits of a refused message. Answers are costly, so they come on demand."""

    def has_alternative(self, about: About, /) -> bool:
        """Return True if another exit could take the message now, after a reply that blames `about`.

        If that is the size, only an exit counts whose size limit is known to be large enough.
        """

    def has_alternative_despite(self, objections: tuple[Objection, ...], /) -> bool:
        """Return True if another exit could take the message now, and none of these objections rules it out."""

    def list_costs(self) -> Mapping[str, float]:
        """Return the cost of each exit by hop id, working or not, including the refusing one."""

    def list_working(self) -> set[str]:
        """Return the ids of the exits that are believed to take mail now."""

    def try_spend_failover_budget(self) -> bool:
        """Charge the message to its sender's failover budget, and return False if that is used up.

        Repeated calls charge a message only once (`router.refusals.failover_budget`).
        """


class Disposition(NamedTuple):
    """What follows from an attempt."""

    treatments: Treatments
    """A reply without a treatment is a failure of the link: nothing bounces, and another hop is tried."""
    objections: tuple[Objection, ...] | None = None
    """The objections to store with the message, or None if the attempt adds none."""


def choose_treatments(message: RefusedMessage, exits: Exits) -> Disposition:
    """Return what follows from each negative reply of an attempt. This may spend the sender's failover budget."""
    message = _drop_link_failures(message)
    if message.is_at_mx:
        return Disposition(_apply_mx_rules(message, exits))
    message = _use_accepted_recipients(message)
    if message.has_verdict:
        return Disposition(_keep_at_host(message))
    treatments = _apply_table_within_budget(message, exits.has_alternative, exits)
    # Each of the following steps may overrule the treatments so far.
    disposition = Disposition(treatments | _bounce_if_all_deny_relaying(message, exits))
    disposition = _apply_objections(message, disposition, exits)
    return _wait_for_preferred_host(message, disposition, exits)


def may_take_second_choice(message: RefusedMessage, exits: Exits) -> bool:
    """Return True if the routing plugin (`route` sink) that chose the refusing host should be asked for another.

    The plugin's other hosts are not known yet. So the table is applied as if another exit existed, with an unknown size
    limit, and the steps that compare exits are left out. This may spend the sender's failover budget.
    """
    if message.is_at_mx or message.has_verdict:
        return False
    treatments = _apply_table_within_budget(_drop_link_failures(message), lambda about: about is not About.SIZE, exits)
    if set(treatments.values()) == {Treatment.ELSEWHERE}:
        return True
    is_first_objection = not message.objections and all(reading.is_objection for reading in treatments)
    return is_first_objection and _try_failover(treatments, exits)


def _drop_link_failures(message: RefusedMessage) -> RefusedMessage:
    """Keep only the replies about the transaction, without those that refuse the session, such as a failed login."""
    if message.kind in (OutcomeKind.ACCEPTED, OutcomeKind.MESSAGE_REFUSED):
        return message
    evidence_by_reading = {}
    for reading, evidence in message.evidence_by_reading.items():
        refuses_transaction = reading.permanent and reading.stage is not Stage.CONNECT
        blocks_our_ip = message.is_at_mx and blames_address(reading)
        states_reason = blocks_our_ip or reading.about in ABOUT_A_LIMIT | ABOUT_THE_MESSAGE
        if refuses_transaction or (states_reason and message.kind is OutcomeKind.HOP_TEMPFAIL):
            evidence_by_reading[reading] = evidence
    return replace(message, evidence_by_reading=evidence_by_reading)


def _apply_mx_rules(message: RefusedMessage, exits: Exits) -> Treatments:
    """Apply the rules for MX hosts. Another exit can help only if a reply blames this node's IP address."""
    can_bypass = any(
        exits.has_alternative(reading.about) for reading in filter(blames_address, message.evidence_by_reading)
    )
    return {
        reading: decide_at_mx(reading, has_alternative_exit=can_bypass, age_s=evidence.age_s)
        for reading, evidence in message.evidence_by_reading.items()
    }


def _use_accepted_recipients(message: RefusedMessage) -> RefusedMessage:
    """Replace the evidence from other mail with that from the accepted recipients of this attempt, if there are any.

    They prove that a refusal without a reason is about its recipient, unless the host may have a cap. It may have
    reached one if it refuses the last recipient, or refuses many recipients close together.
    """
    if message.kind is not OutcomeKind.ACCEPTED:
        return message
    evidence_by_reading = {}
    for reading, evidence in message.evidence_by_reading.items():
        is_in_burst = evidence.is_in_burst or _are_close_together(message.recipient_readings, reading)
        may_be_capped = is_in_burst or reading in message.recipient_readings[-1:]
        is_of_recipient = reading.about is About.UNKNOWN and reading.stage is Stage.RCPT
        evidence_by_reading[reading] = ExitEvidence(
            accepted_comparable=is_of_recipient and not may_be_capped, accepted_other_mail=True
        )
    return replace(message, evidence_by_reading=evidence_by_reading)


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
            has_alternative_exit=has_alternative(reading.about),
            was_observed=message.is_observed,
            client_waits=message.client_waits,
            refused_last_attempt=message.is_repeated,
        )
        for reading, evidence in message.evidence_by_reading.items()
    }


def _apply_table_within_budget(
    message: RefusedMessage, has_alternative: Callable[[About], bool], exits: Exits
) -> Treatments:
    """Apply the table, but let mail that keeps being deferred after the final dot fail over only within the budget."""
    treatments = _apply_table(message, has_alternative)
    failing_over = [reading for reading, treatment in treatments.items() if treatment is Treatment.ELSEWHERE]
    may_be_spam = message.is_repeated and any(reading.stage is Stage.DOT for reading in failing_over)
    if not may_be_spam:
        return treatments
    # Only `Situation.needs_second_opinion` reads `is_repeated`. A failover by any other row is free.
    without_second_opinion = _apply_table(replace(message, is_repeated=False), has_alternative)
    if treatments == without_second_opinion:
        return treatments
    return treatments if exits.try_spend_failover_budget() else without_second_opinion


def _bounce_if_all_deny_relaying(message: RefusedMessage, exits: Exits) -> Treatments:
    """Follow the table as if no other exit existed, if this one denies relaying and all others have refused too.

    Otherwise mail for a dead domain would go on to a spare host for ever, since that gets no mail to compare it with.
    """
    denials = [reading for reading in message.evidence_by_reading if reading.denies_relaying]
    if not denials or not {message.hop_id, *message.refusers}.issuperset(exits.list_costs()):
        return {}
    without_alternative = _apply_table(message, lambda _about: False)
    return {reading: Treatment.BOUNCE for reading in denials if without_alternative[reading] is Treatment.BOUNCE}


def _apply_objections(message: RefusedMessage, disposition: Disposition, exits: Exits) -> Disposition:
    """Record this host's objection. The message bounces if no exit is left that might accept it, and no sooner."""
    objected: Treatments = {
        reading: treatment
        for reading, treatment in disposition.treatments.items()
        if reading.is_objection and treatment is not Treatment.OBSERVE
    }
    if not objected:
        return disposition
    costs = exits.list_costs()
    has_other_hosts = message.hop_id in costs and len(costs) > 1
    if not has_other_hosts:
        return disposition
    if not _try_failover(objected, exits):
        return disposition
    objections = add_objection(message.objections, _build_objection(message, objected))
    remaining = _list_remaining_exits(objections, costs, message.age_s)
    failover = Treatment.ELSEWHERE if exits.has_alternative_despite(objections) else Treatment.DEFER
    if not remaining:
        overruled = dict.fromkeys(objected, Treatment.BOUNCE)
    elif remaining == {message.hop_id}:  # only this host is left, so the table's answer stands
        overruled = {}
    else:
        overruled = dict.fromkeys(_list_without_failover(objected), failover)
    return Disposition(disposition.treatments | overruled, objections)


def _wait_for_preferred_host(message: RefusedMessage, disposition: Disposition, exits: Exits) -> Disposition:
    """Defer a message instead of bouncing it, if the refusing host is a substitute for one that is down.

    The host that is down must cost no more. After an objection, which may mean spam, it must cost less.
    """
    deferrable = list(filter(_is_host_specific, _list_without_failover(disposition.treatments)))
    if not deferrable:
        return disposition
    costs = exits.list_costs()
    refusing_cost = costs.get(message.hop_id, 0)  # a host outside the route is no substitute for a cheaper one
    down_cost = _find_cheapest_down_cost(message, costs, exits)
    may_be_spam = any(reading.is_objection for reading in deferrable)
    is_substitute = down_cost < refusing_cost if may_be_spam else down_cost <= refusing_cost
    if not is_substitute:
        return disposition
    return Disposition(disposition.treatments | dict.fromkeys(deferrable, Treatment.DEFER), disposition.objections)


def _find_cheapest_down_cost(message: RefusedMessage, costs: Mapping[str, float], exits: Exits) -> float:
    """Return the lowest cost of an exit that is down and has not refused the message, or infinity if there is none."""
    asked = {message.hop_id, *(objection.hop_id for objection in message.objections)}
    down = costs.keys() - asked - exits.list_working()
    # The cost of an exit whose nodes are all unreachable is unknown (infinite). It may be the cheapest.
    return min((costs[hop_id] if costs[hop_id] < math.inf else 0 for hop_id in down), default=math.inf)


def _try_failover(treatments: Treatments, exits: Exits) -> bool:
    """Return True if another provider may be asked, although the table does not say so.

    An objection without a reason may be a spam verdict, so overruling the table for it spends the failover budget.
    """
    may_be_spam = any(reading.is_unexplained_objection for reading in _list_without_failover(treatments))
    return not may_be_spam or exits.try_spend_failover_budget()


def _build_objection(message: RefusedMessage, objected: Treatments) -> Objection:
    """Build the record of this host's objection. It is *final* if the table would bounce the message."""
    reply = next((text for reading, text in message.reply_texts.items() if reading in objected), "")
    is_final = set(objected.values()) == {Treatment.BOUNCE}
    objected_evidence = [message.evidence_by_reading[reading] for reading in objected]
    in_run = any(evidence.refuses_all or evidence.is_in_burst for evidence in objected_evidence)
    return Objection(message.hop_id, reply, is_final, in_run, message.age_s)


def _list_remaining_exits(objections: Sequence[Objection], costs: Mapping[str, float], age_s: float) -> set[str]:
    """Return the ids of the exits that might still accept a message of age `age_s`, to which some have objected.

    An exit is *costlier* if it costs more than the cheapest one that has objected. It remains only until it objects
    too, and for `COSTLIER_WAIT_MAX_S` at most.
    """
    objecting = {objection.hop_id for objection in objections}
    cost_min = min(costs.get(hop_id, math.inf) for hop_id in objecting)
    cost_max = math.inf if is_waiting_for_costlier(objections, age_s) else cost_min
    unasked = {hop_id for hop_id, cost in costs.items() if cost <= cost_max} - objecting
    cheapest = [objection for objection in objections if costs.get(objection.hop_id) == cost_min]
    return unasked | _list_worth_retrying(cheapest, age_s)


def _list_worth_retrying(objections: Sequence[Objection], age_s: float) -> set[str]:
    """Return the ids of the hosts that might withdraw their `objections`, which are given oldest first.

    The first host is retried until its objection is final. A later one gets a single retry, unless it has an outage.
    """
    first, *later = objections
    hop_ids = set() if first.state is ObjectionState.FINAL else {first.hop_id}
    for objection in later:
        awaits_retry = objection.state is ObjectionState.PROVISIONAL and age_s < objection.age_s + RETRIED_AFTER_S
        if awaits_retry or objection.state is ObjectionState.DURING_OUTAGE:
            hop_ids.add(objection.hop_id)
    return hop_ids


def _list_without_failover(treatments: Treatments) -> list[Reading]:
    return [reading for reading, treatment in treatments.items() if treatment in NO_FAILOVER]


def _are_close_together(recipient_readings: Sequence[Reading | None], reading: Reading) -> bool:
    """Return True if `BURST_REFUSALS_MIN` recipients within a span of `BURST_SPAN_RECIPIENTS` have got `reading`."""
    indexes = [index for index, other in enumerate(recipient_readings) if other == reading]
    spans = zip(indexes, indexes[BURST_REFUSALS_MIN - 1 :], strict=False)
    return any(last - first < BURST_SPAN_RECIPIENTS for first, last in spans)


def _is_host_specific(reading: Reading) -> bool:
    """Return True for a provider's objection, and for a refusal that blames the sender or our account there."""
    blames_sender_or_exit = reading.about is About.SENDER or reading.about in ABOUT_THE_EXIT
    return (reading.is_objection or blames_sender_or_exit) and not (reading.from_destination or reading.of_stranger)
