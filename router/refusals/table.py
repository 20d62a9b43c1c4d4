"""Has the first-match rules that decide about a refused message, considering only the exit that has refused it.

The rules start from what the reply blames (`router.reading`). That classification can be wrong, and a bounce cannot be
undone, so most rows also ask how the exit has treated other mail (`ExitEvidence`). `router.refusals.treatment` applies
the table, and can overrule it if other exits may accept the message.

A *cap* is a quota that a provider enforces with vague 5yz replies. It shows as a *burst* of refusals
(`router.health.refusal_burst`). A *stranger* is an unauthenticated client, whose sender address may be forged.
"""

import enum
from collections.abc import Callable, Collection
from dataclasses import dataclass

from router.reading import ABOUT_A_LIMIT, ABOUT_THE_EXIT, ABOUT_THE_MESSAGE, About, Reading, Stage, blames_address

SOFT_BOUNCE_S = 3600.0
"""How long a message is deferred after a 5yz reply that other mail neither confirms nor contradicts.

A longer time gives a host that has a fault more time to recover, and tells the sender of a bad message later.
"""
BURST_REFUSALS_MIN = 3
"""This many refusals that do not blame their messages may mean that the host has a cap.

With a higher value, more good mail bounces at the start of a cap. With a lower one, more bad mail bounces late.
"""
BURST_WAIT_S = 45.0
"""How long a vague 5yz reply causes no bounce, in case a burst follows. By default, the third retry is just after that.

With a lower value, the first messages beyond a cap bounce before further refusals have revealed the cap.
"""
POSSIBLY_DOMAIN_WIDE = frozenset({About.RECIPIENT, About.UNKNOWN})
"""What a reply to RCPT may blame when the host really refuses a whole domain, which another host may reach."""


class Treatment(enum.Enum):
    """What happens to a refused message."""

    BOUNCE = enum.auto()
    """Return the message to its sender."""
    DEFER_SAME_EXIT = enum.auto()
    """Defer the message, and retry it only at the exit that refused it."""
    DEFER = enum.auto()
    """Defer the message, and retry it at any exit."""
    ELSEWHERE = enum.auto()
    """Offer the message to another exit now."""
    OBSERVE = enum.auto()
    """Watch for a moment whether the host accepts other mail, and then decide again."""
    THROTTLE = enum.auto()
    """Queue the message again. The link's limiter decides when it is sent."""


@dataclass(frozen=True, slots=True)
class ExitEvidence:
    """What an exit's replies to other mail show about one refusal. The default is a first refusal without evidence."""

    refuses_all: bool = False
    """True if the host has refused several messages in a row, so that its refusals prove nothing about a message."""
    accepted_comparable: bool = False
    """True if the host has accepted comparable mail, usually of the same sender, since it first refused this one."""
    accepted_other_mail: bool = False
    """True if the host has accepted any mail since it first refused this message."""
    accepted_from_sender: bool = False
    """True if the host has accepted mail of the same sender since it first refused this message."""
    suspended: bool = False
    """True if the exit is suspended for everybody, or for the sender of this message."""
    may_be_spam: bool = False
    """True if the exit is suspended only because of replies that may all be verdicts on one sender's content."""
    may_refuse_domain: bool = False
    """True if the host has refused several addresses of this domain in a row, and no other exit has agreed lately."""
    age_s: float = 0.0
    """The time since the host first refused this message."""
    is_in_burst: bool = False
    """True if the refusal is part of a burst, so that the host may be refusing good mail."""
    is_isolated: bool = True
    """True unless the host has given another such refusal at about the same time. Two are not yet a burst."""
    may_have_cap: bool = False
    """True if the host has since accepted some message that it had refused. Only the health report reads this."""
    shows_trouble: bool = False
    """True if a few bad messages do not explain `refuses_all` or `suspended`. This is for the health report too."""
    defers_many: bool = False
    """True if the host defers one recipient after another, of all mail, of this sender or of this domain."""


@dataclass(frozen=True, slots=True)
class Situation:
    """A refusal with its circumstances. The methods are the conditions of the rows in `TABLE`."""

    reading: Reading
    evidence: ExitEvidence
    has_alternative_exit: bool
    """True if another exit could take the message now."""
    was_observed: bool
    """True if the same reply is considered a second time, after `Treatment.OBSERVE`."""
    client_waits: bool
    """True if a client whose sender may be forged is still connected. Refusing it now avoids backscatter later."""
    refused_last_attempt: bool
    """True if the exit has refused the previous attempt too."""

    def always(self) -> bool:
        return True

    def has_alternative(self) -> bool:
        return self.has_alternative_exit

    def is_ignored_by_limiter(self) -> bool:
        """Return True if pacing would not help, because the limiter ignores what strangers cause."""
        return self.reading.of_stranger and not self.reading.per_session

    def is_authoritative(self) -> bool:
        return is_authoritative_reply(self.reading)

    def is_authoritative_5yz(self) -> bool:
        return self.is_authoritative() and self.reading.permanent

    def fits_elsewhere(self) -> bool:
        """Return True if the exit permanently refuses the size of the message, and another exit takes that size."""
        return self.reading.permanent and self.has_alternative_exit

    def needs_second_opinion(self) -> bool:
        """Return True if another exit may take mail that this one keeps deferring, or refuses as one of many."""
        reading = self.reading
        keeps_deferring = self.refused_last_attempt and not reading.permanent and not reading.names_full_mailbox
        if reading.stage is Stage.RCPT:
            may_be_host_fault = keeps_deferring or self.evidence.may_refuse_domain or self.is_in_run_at_rcpt()
            return self.has_alternative_exit and may_be_host_fault
        gives_no_reason = reading.about is About.UNKNOWN and not reading.hints_at_verdict
        return self.has_alternative_exit and keeps_deferring and gives_no_reason

    def is_in_run_at_rcpt(self) -> bool:
        """Return True for a 5yz reply to RCPT from a host that refuses all mail. That host has not seen the content."""
        return self.reading.stage is Stage.RCPT and self.reading.permanent and self.evidence.refuses_all

    def is_current_5yz(self) -> bool:
        """Return True for a 5yz reply that may be acted on: it has just come, or the client still waits for it.

        A reply from before `Treatment.OBSERVE` is otherwise too old to compare with mail that was accepted since.
        """
        return self.reading.permanent and (self.client_waits or not self.was_observed)

    def is_credible_5yz(self) -> bool:
        """Return True for a current 5yz reply from a host that shows no sign of an outage or a cap."""
        may_refuse_good_mail = self.evidence.refuses_all or self.evidence.is_in_burst
        return self.is_current_5yz() and not may_refuse_good_mail and not self.may_begin_burst()

    def may_begin_burst(self) -> bool:
        """Return True if it is too early to rule out a cap. An isolated refusal of a mistyped address does not wait."""
        is_single_typo = self.reading.may_mean_typo and self.evidence.is_isolated
        return self.reading.may_be_host_fault and self.evidence.age_s < BURST_WAIT_S and not is_single_typo

    def is_message_at_fault(self) -> bool:
        """Return True if a 5yz reply that blames the message is trusted. A host that refuses all needs more proof."""
        if self.evidence.refuses_all:
            return self.is_current_5yz() and (self.evidence.accepted_comparable or self.client_waits)
        return self.is_current_5yz()

    def exit_seems_healthy(self) -> bool:
        """Return True for a credible 5yz reply from an exit that is not suspended, and names no period of a quota."""
        return self.is_credible_5yz() and not self.evidence.suspended and not self.reading.period_s

    def is_exit_proven_healthy(self) -> bool:
        """Return True if a reply blames the exit, but the exit has accepted comparable mail since."""
        return self.exit_seems_healthy() and self.evidence.accepted_comparable

    def may_prove_healthy_soon(self) -> bool:
        """Return True if a client still waits, and other mail may show within seconds that the exit works."""
        return self.exit_seems_healthy() and self.client_waits and not self.was_observed

    def is_confirmed(self) -> bool:
        """Return True for a credible 5yz reply to a retry, if the host has accepted comparable mail in between."""
        return self.is_credible_5yz() and self.evidence.accepted_comparable

    def is_failover_allowed(self) -> bool:
        """Return True if the refusal is probably not about the message, so that another exit may be offered it."""
        if self.reading.about is About.SENDER or self.reading.stage in (Stage.MAIL, Stage.DATA):
            return True
        if self.reading.stage is Stage.RCPT:
            # The recipient is the likely cause if the host works for other mail.
            return self.evidence.suspended or not self.evidence.accepted_other_mail
        # After the final dot, the refusal may be a spam verdict. Spam must not go to one provider after another.
        return self.evidence.suspended and not self.evidence.may_be_spam

    def can_fail_over(self) -> bool:
        """Return True if a failover is allowed, and another exit is available for it."""
        return self.is_failover_allowed() and self.has_alternative_exit

    def should_observe_first(self) -> bool:
        """Return True if a message could fail over, but other mail may soon show that its recipient is the cause."""
        cannot_observe = self.was_observed or self.client_waits
        is_unclear = self.reading.stage is Stage.RCPT and not self.evidence.suspended
        return self.can_fail_over() and is_unclear and not cannot_observe

    def is_soft_bounce_over(self) -> bool:
        """Return True if a credible 5yz reply bounces the message, although no comparable mail has confirmed it."""
        if not self.is_credible_5yz() or self.evidence.suspended:
            return False
        if self.client_waits:
            return True
        if self.evidence.age_s < SOFT_BOUNCE_S:
            return False
        # Without one of these two signs that the message is the cause, it is deferred until its lifetime ends.
        is_isolated_unknown = self.reading.about is About.UNKNOWN and self.evidence.is_isolated
        return self.evidence.accepted_other_mail or is_isolated_unknown

    def must_retry_same_exit(self) -> bool:
        return self.reading.permanent and not self.is_failover_allowed()


@dataclass(frozen=True, slots=True)
class Row:
    """If a reply is about one of these things, and the condition holds, this treatment follows."""

    about: Collection[About]
    condition: Callable[[Situation], bool]
    treatment: Treatment


ANYTHING = frozenset(About)
SENDER_OR_UNKNOWN = frozenset({About.SENDER, About.UNKNOWN})

TABLE = (
    # The host limits the rate or the connections.
    Row(ABOUT_A_LIMIT, Situation.is_ignored_by_limiter, Treatment.DEFER),
    Row(ABOUT_A_LIMIT, Situation.always, Treatment.THROTTLE),
    # The reply of an MX host or LMTP server about its own recipients is authoritative.
    Row(ANYTHING, Situation.is_authoritative_5yz, Treatment.BOUNCE),
    Row(ANYTHING, Situation.is_authoritative, Treatment.DEFER),
    # The host may be unable to reach the recipient's domain or any, or keeps deferring the message without a reason.
    Row(POSSIBLY_DOMAIN_WIDE, Situation.needs_second_opinion, Treatment.ELSEWHERE),
    # The host blames the recipient, the content or the size.
    Row({About.SIZE}, Situation.fits_elsewhere, Treatment.ELSEWHERE),
    Row(ABOUT_THE_MESSAGE, Situation.is_message_at_fault, Treatment.BOUNCE),
    Row({About.RECIPIENT}, Situation.is_in_run_at_rcpt, Treatment.DEFER),
    Row(ABOUT_THE_MESSAGE, Situation.always, Treatment.DEFER_SAME_EXIT),
    # The host blames our account, our IP address or itself.
    Row(ABOUT_THE_EXIT, Situation.has_alternative, Treatment.ELSEWHERE),
    Row(ABOUT_THE_EXIT, Situation.is_exit_proven_healthy, Treatment.BOUNCE),
    Row(ABOUT_THE_EXIT, Situation.may_prove_healthy_soon, Treatment.OBSERVE),
    Row(ABOUT_THE_EXIT, Situation.always, Treatment.DEFER),
    # The host blames the sender, or does not say why it refuses.
    Row(SENDER_OR_UNKNOWN, Situation.is_confirmed, Treatment.BOUNCE),
    Row({About.UNKNOWN}, Situation.should_observe_first, Treatment.OBSERVE),
    Row(SENDER_OR_UNKNOWN, Situation.can_fail_over, Treatment.ELSEWHERE),
    Row(SENDER_OR_UNKNOWN, Situation.is_soft_bounce_over, Treatment.BOUNCE),
    Row(SENDER_OR_UNKNOWN, Situation.must_retry_same_exit, Treatment.DEFER_SAME_EXIT),
    Row(SENDER_OR_UNKNOWN, Situation.always, Treatment.DEFER),
)
"""What follows from a refusal. The first row that applies decides."""


def decide(
    reading: Reading,
    evidence: ExitEvidence,
    *,
    has_alternative_exit: bool,
    was_observed: bool = False,
    client_waits: bool = False,
    refused_last_attempt: bool = False,
) -> Treatment:
    """Return the treatment in the first row of `TABLE` that applies. `Situation` describes the arguments."""
    situation = Situation(reading, evidence, has_alternative_exit, was_observed, client_waits, refused_last_attempt)
    return next(row.treatment for row in TABLE if reading.about in row.about and row.condition(situation))


def decide_at_mx(reading: Reading, *, has_alternative_exit: bool = False, age_s: float = 0.0) -> Treatment:
    """Decide what happens to a message that an MX host has refused.

    An MX host is authoritative for the recipient, so its reply is taken as it is, unless it names a limit or blames
    this node's IP address. `has_alternative_exit` is True if the message could leave from another address now
    (`router.choice.direct`). `age_s` is the time since the message first got a 5yz reply that blamed the address.
    """
    if reading.about in ABOUT_A_LIMIT:
        return decide(reading, ExitEvidence(), has_alternative_exit=False)
    if not blames_address(reading):
        return Treatment.BOUNCE if reading.permanent else Treatment.DEFER
    if has_alternative_exit:
        return Treatment.ELSEWHERE
    return Treatment.BOUNCE if reading.permanent and age_s >= SOFT_BOUNCE_S else Treatment.DEFER


def is_authoritative_reply(reading: Reading) -> bool:
    """Return True if an MX host or LMTP server has refused the message itself, so that its reply needs no check.

    A reply without a reason counts too, except at MAIL, where it may be about this node.
    """
    if not reading.from_destination:
        return False
    if reading.about is About.UNKNOWN:
        return reading.stage is not Stage.MAIL
    return reading.about in ABOUT_THE_MESSAGE or reading.about is About.SENDER
