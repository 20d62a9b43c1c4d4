"""What `docs/refusals.md` promises, row by row and without a node."""

import itertools
import math
from dataclasses import dataclass, replace

import pytest

from router.decision import OutcomeKind
from router.reading import About, Reading, Stage
from router.refusals.objections import Objection
from router.refusals.table import ExitEvidence, Treatment
from router.refusals.treatment import RefusedMessage, choose_treatments, may_take_second_choice

NO_USER = Reading(About.RECIPIENT, Stage.RCPT, permanent=True)
SPAM = Reading(About.CONTENT, Stage.DOT, permanent=True)
FORM = replace(SPAM, is_objection=True, names_form=True)
SIZE = replace(SPAM, about=About.SIZE, is_objection=True)
UNKNOWN = replace(SPAM, about=About.UNKNOWN, is_objection=True)
UNKNOWN_RCPT = replace(UNKNOWN, stage=Stage.RCPT)
MAYBE_SPAM = Reading(About.UNKNOWN, Stage.DOT, hints_at_verdict=True)
SENDER = Reading(About.SENDER, Stage.MAIL, permanent=True)
ACCOUNT = replace(SENDER, about=About.ACCOUNT)
QUOTA = replace(ACCOUNT, period_s=86400)
ADDRESS = replace(SENDER, about=About.ADDRESS)
HOST = replace(SENDER, about=About.HOST)
NO_RELAYING = replace(ACCOUNT, stage=Stage.RCPT, denies_relaying=True)
RATE = replace(SENDER, about=About.RATE)
CONNECTIONS = Reading(About.CONNECTIONS, Stage.CONNECT)

FIRST = ExitEvidence()
IN_A_ROW = ExitEvidence(refuses_all=True)
JUST_PROVEN = ExitEvidence(accepted_comparable=True, accepted_other_mail=True, age_s=10)
PROVEN = replace(JUST_PROVEN, age_s=60)
ONE_OF_TWO = replace(JUST_PROVEN, is_isolated=False)
ONE_OF_MANY = replace(PROVEN, is_in_burst=True, age_s=7200)
AN_HOUR = ExitEvidence(age_s=3600)

HERE = Objection("this", "554 no", is_final=True, in_run=False, age_s=0)
THERE = replace(HERE, hop_id="other")
RETRIED = {"objections": (THERE, replace(HERE, is_final=False)), "age_s": 5}
CLOSED = {"kind": OutcomeKind.HOP_TEMPFAIL}


@dataclass(frozen=True)
class Other:
    """The only other exit, if it has a cost. The refusing one costs 5."""

    cost: float | None
    is_up: bool = True
    has_moves: bool = True
    is_larger: bool = False

    def has_alternative(self, about):
        return self.is_up and (self.is_larger or about is not About.SIZE)

    def has_alternative_despite(self, objections):
        return self.is_up and THERE not in objections

    def list_costs(self):
        return {"this": 5} if self.cost is None else {"this": 5, "other": self.cost}

    def list_working(self):
        return {"other"} if self.is_up else set()

    def try_spend_failover_budget(self):
        return self.has_moves


ALONE = Other(None, is_up=False)
BACKUP = Other(9)
BACKUP_DOWN = Other(9, is_up=False)
EQUAL_DOWN = Other(5, is_up=False)
MAIN_DOWN = Other(0, is_up=False)


def refused(reading: Reading, evidence: ExitEvidence = FIRST, **facts) -> RefusedMessage:
    return replace(RefusedMessage("this", {reading: evidence}, (reading,), {reading: "554 no"}), **facts)


def with_4yz(reading: Reading) -> Reading:
    return Reading(reading.about, reading.stage)


def at_store(reading: Reading) -> Reading:
    return Reading(reading.about, reading.stage, reading.permanent, from_destination=True)


def of_stranger(reading: Reading) -> Reading:
    return replace(reading, of_stranger=True, is_objection=False)


def without_moves(other: Other) -> Other:
    return replace(other, has_moves=False)


def partly(pattern: str, evidence: ExitEvidence = FIRST, **facts) -> RefusedMessage:
    """Return a message whose recipients were accepted (+), or refused in unknown words (-)."""
    readings = [UNKNOWN_RCPT if sign == "-" else None for sign in pattern]
    return refused(UNKNOWN_RCPT, evidence, kind=OutcomeKind.ACCEPTED, recipient_readings=readings, **facts)


PROMISES = {
    # The table under "What follows".
    "no such user": (refused(NO_USER), BACKUP, "BOUNCE"),
    "recipient deferred": (refused(with_4yz(NO_USER)), BACKUP, "DEFER_SAME_EXIT"),
    "recipient deferred again": (refused(with_4yz(NO_USER), is_repeated=True), BACKUP, "ELSEWHERE"),
    "spam": (refused(SPAM), BACKUP, "BOUNCE"),
    "duplicate header": (refused(FORM), without_moves(BACKUP), "ELSEWHERE"),
    "duplicate header at the only host": (refused(FORM), ALONE, "BOUNCE"),
    "duplicate header at all hosts": (refused(FORM, objections=(THERE,)), MAIN_DOWN, "BOUNCE"),
    "too large": (refused(SIZE), without_moves(BACKUP), "ELSEWHERE"),
    "too large for all hosts": (refused(SIZE, objections=(THERE,)), BACKUP, "BOUNCE"),
    "sender": (refused(SENDER), BACKUP, "ELSEWHERE"),
    "sender at the only host": (refused(SENDER), ALONE, "DEFER"),
    "account": (refused(ACCOUNT), BACKUP, "ELSEWHERE"),
    "account at the only host": (refused(ACCOUNT), ALONE, "DEFER"),
    "address": (refused(ADDRESS), BACKUP, "ELSEWHERE"),
    "address at the only host": (refused(ADDRESS), ALONE, "DEFER"),
    "host": (refused(HOST), BACKUP, "ELSEWHERE"),
    "host at the only host": (refused(HOST), ALONE, "DEFER"),
    "unknown": (refused(UNKNOWN), BACKUP, "ELSEWHERE"),
    "unknown beyond the limit": (refused(UNKNOWN), without_moves(BACKUP), "DEFER_SAME_EXIT"),
    "unknown at the only host": (refused(UNKNOWN), ALONE, "DEFER_SAME_EXIT"),
    "unknown at RCPT": (refused(UNKNOWN_RCPT), BACKUP, "OBSERVE"),
    "unknown at RCPT, observed": (refused(UNKNOWN_RCPT, is_observed=True), without_moves(BACKUP), "ELSEWHERE"),
    "rate": (refused(RATE), BACKUP, "THROTTLE"),
    "connections": (refused(CONNECTIONS, **CLOSED), BACKUP, "THROTTLE"),
    # A verdict never goes to another provider.
    "account after a verdict": (refused(ACCOUNT, had_verdict=True), BACKUP, "DEFER_SAME_EXIT"),
    "sender beside a verdict": (refused(SENDER, recipient_readings=(SENDER, SPAM)), BACKUP, "DEFER_SAME_EXIT"),
    "objection after a verdict": (refused(FORM, had_verdict=True), MAIN_DOWN, "BOUNCE"),
    "content deferred": (refused(with_4yz(SPAM)), BACKUP, "DEFER_SAME_EXIT"),
    "size deferred": (refused(with_4yz(SIZE)), Other(9, is_larger=True), "DEFER_SAME_EXIT"),
    # A host stands in for one that has failed.
    "stand-in: spam": (refused(SPAM), MAIN_DOWN, "BOUNCE"),
    "stand-in: no such user": (refused(NO_USER), MAIN_DOWN, "BOUNCE"),
    "stand-in: duplicate header": (refused(FORM, objections=(HERE,), age_s=7200), MAIN_DOWN, "DEFER"),
    "stand-in: unknown": (refused(UNKNOWN, PROVEN), without_moves(MAIN_DOWN), "DEFER"),
    "stand-in: account": (refused(ACCOUNT, PROVEN), MAIN_DOWN, "DEFER"),
    "stand-in for an equal: sender": (refused(SENDER, PROVEN), EQUAL_DOWN, "DEFER"),
    "stand-in for an equal: unknown": (refused(UNKNOWN, PROVEN), without_moves(EQUAL_DOWN), "BOUNCE"),
    "stand-in for a host of absent nodes": (refused(SENDER, PROVEN), Other(math.inf, is_up=False), "DEFER"),
    "no stand-in for a working host": (refused(SENDER, PROVEN), Other(0), "BOUNCE"),
    # A failed session bounces nothing, unless the transaction was refused first.
    "greeting": (refused(replace(ADDRESS, stage=Stage.CONNECT), PROVEN, **CLOSED), ALONE, ""),
    "login": (refused(replace(RATE, stage=Stage.CONNECT), kind=OutcomeKind.LOGIN_REFUSED), ALONE, ""),
    "421": (refused(with_4yz(HOST), **CLOSED), BACKUP, ""),
    "421 about the content": (refused(with_4yz(SPAM), **CLOSED), BACKUP, "DEFER_SAME_EXIT"),
    "no such user, and disconnected": (refused(NO_USER, kind=OutcomeKind.DISCONNECTED), ALONE, "BOUNCE"),
    # From the third refusal in a row, not even a verdict bounces.
    "spam in a row": (refused(SPAM, IN_A_ROW), BACKUP, "DEFER_SAME_EXIT"),
    "no such user in a row": (refused(NO_USER, IN_A_ROW), BACKUP, "ELSEWHERE"),
    "no such user in a row, alone": (refused(NO_USER, IN_A_ROW), ALONE, "DEFER"),
    "spam after the host accepts again": (refused(SPAM, replace(IN_A_ROW, accepted_comparable=True)), BACKUP, "BOUNCE"),
    # Waiting mail can bounce before its five days are over.
    "twice: sender": (refused(SENDER, PROVEN), BACKUP_DOWN, "BOUNCE"),
    "twice: account": (refused(ACCOUNT, PROVEN), ALONE, "BOUNCE"),
    "twice: unknown": (refused(UNKNOWN, PROVEN), ALONE, "BOUNCE"),
    "twice: rate": (refused(RATE, PROVEN), ALONE, "THROTTLE"),
    "twice: quota": (refused(QUOTA, PROVEN), ALONE, "DEFER"),
    "twice: one of many": (refused(UNKNOWN, ONE_OF_MANY), ALONE, "DEFER_SAME_EXIT"),
    "twice: account, one of many": (refused(ACCOUNT, ONE_OF_MANY), ALONE, "DEFER"),
    "twice: sender, one of many": (refused(SENDER, ONE_OF_MANY), ALONE, "DEFER"),
    "twice at once: typo": (refused(UNKNOWN_RCPT, JUST_PROVEN), ALONE, "BOUNCE"),
    "twice at once: typo after the dot": (refused(UNKNOWN, JUST_PROVEN), ALONE, "BOUNCE"),
    "twice at once: no relaying": (refused(NO_RELAYING, JUST_PROVEN), ALONE, "BOUNCE"),
    "twice at once: one of two typos": (refused(UNKNOWN_RCPT, ONE_OF_TWO), ALONE, "DEFER_SAME_EXIT"),
    "twice at once: account": (refused(ACCOUNT, JUST_PROVEN), ALONE, "DEFER"),
    "twice at once: sender": (refused(SENDER, JUST_PROVEN), ALONE, "DEFER"),
    "twice at once: unknown at MAIL": (refused(replace(UNKNOWN, stage=Stage.MAIL), JUST_PROVEN), ALONE, "DEFER"),
    "twice at once: LMTP": (refused(at_store(HOST), JUST_PROVEN), ALONE, "BOUNCE"),
    "twice at once: stranger": (refused(of_stranger(HOST), JUST_PROVEN), ALONE, "BOUNCE"),
    "an hour: one of two": (refused(UNKNOWN, replace(AN_HOUR, is_isolated=False)), ALONE, "DEFER_SAME_EXIT"),
    "nearly an hour: unknown": (refused(UNKNOWN, ExitEvidence(age_s=3599)), ALONE, "DEFER_SAME_EXIT"),
    "an hour: unknown": (refused(UNKNOWN, AN_HOUR), ALONE, "BOUNCE"),
    "an hour: sender": (refused(SENDER, AN_HOUR), ALONE, "DEFER"),
    "an hour: sender, others pass": (refused(SENDER, replace(AN_HOUR, accepted_other_mail=True)), ALONE, "BOUNCE"),
    "backup down for nearly an hour": (refused(FORM, objections=(HERE,), age_s=3599), BACKUP_DOWN, "DEFER"),
    "backup down for an hour": (refused(FORM, objections=(HERE,), age_s=3600), BACKUP_DOWN, "BOUNCE"),
    "equal host down for an hour": (refused(FORM, objections=(HERE,), age_s=3600), EQUAL_DOWN, "DEFER"),
    "LMTP: recipient": (refused(at_store(NO_USER), IN_A_ROW), BACKUP, "BOUNCE"),
    "LMTP: sender": (refused(at_store(SENDER)), MAIN_DOWN, "BOUNCE"),
    "LMTP: content": (refused(at_store(SPAM), IN_A_ROW), BACKUP, "BOUNCE"),
    "LMTP: deferred": (refused(at_store(with_4yz(NO_USER))), BACKUP, "DEFER"),
    # One domain.
    "a refused domain": (refused(NO_USER, ExitEvidence(may_refuse_domain=True)), BACKUP, "ELSEWHERE"),
    # Refusals without a reason.
    "everybody is refused": (refused(UNKNOWN, ExitEvidence(suspended=True)), without_moves(BACKUP), "ELSEWHERE"),
    "the first host is in doubt": (refused(UNKNOWN, objections=(HERE, THERE), age_s=60), BACKUP, "DEFER_SAME_EXIT"),
    "the cheaper host agrees": (refused(UNKNOWN, objections=(THERE,)), Other(0), "BOUNCE"),
    "an equal host agrees": (refused(UNKNOWN, objections=(THERE,)), Other(5), "DEFER_SAME_EXIT"),
    "an equal host agrees twice": (refused(UNKNOWN, **RETRIED), Other(5), "BOUNCE"),
    "an equal host takes nothing": (refused(UNKNOWN, IN_A_ROW, **RETRIED), Other(5), "DEFER_SAME_EXIT"),
    "an equal host may be capped": (refused(UNKNOWN, ONE_OF_MANY, **RETRIED), Other(5), "DEFER_SAME_EXIT"),
    "before an accepted recipient": (partly("+--+"), ALONE, "BOUNCE"),
    "before an accepted recipient, one of many": (partly("-+", ONE_OF_MANY), ALONE, "DEFER_SAME_EXIT"),
    "many between accepted recipients": (partly("+-+-+-+"), ALONE, "DEFER_SAME_EXIT"),
    "many far apart": (partly("-++-++-++-+"), ALONE, "BOUNCE"),
    "the last recipient": (partly("+-"), ALONE, "DEFER_SAME_EXIT"),
    "deferred once": (refused(with_4yz(UNKNOWN)), BACKUP, "DEFER"),
    "deferred twice": (refused(with_4yz(UNKNOWN), is_repeated=True), BACKUP, "ELSEWHERE"),
    "deferred twice, beyond the limit": (refused(with_4yz(UNKNOWN), is_repeated=True), without_moves(BACKUP), "DEFER"),
    "deferred twice at RCPT": (refused(with_4yz(UNKNOWN_RCPT), is_repeated=True), without_moves(BACKUP), "ELSEWHERE"),
    "deferred twice as spam": (refused(with_4yz(SPAM), is_repeated=True), BACKUP, "DEFER_SAME_EXIT"),
    "deferred twice, maybe as spam": (refused(MAYBE_SPAM, is_repeated=True), BACKUP, "DEFER"),
    # On a gateway.
    "stranger: unknown": (refused(of_stranger(UNKNOWN), client_waits=True), BACKUP, "BOUNCE"),
    "stranger: sender": (refused(of_stranger(SENDER), client_waits=True), MAIN_DOWN, "BOUNCE"),
    "stranger: host": (refused(of_stranger(HOST), client_waits=True), ALONE, "OBSERVE"),
    "stranger: rate": (refused(of_stranger(RATE)), ALONE, "DEFER"),
    "stranger: fits another host": (refused(of_stranger(SIZE)), Other(9, is_larger=True), "ELSEWHERE"),
    # MX hosts have their own rules.
    "MX: host": (refused(at_store(HOST), is_at_mx=True), BACKUP, "BOUNCE"),
    "MX: blocked": (refused(at_store(with_4yz(ADDRESS)), is_at_mx=True, **CLOSED), BACKUP, "ELSEWHERE"),
    "MX: blocked everywhere": (refused(at_store(ADDRESS), is_at_mx=True), ALONE, "DEFER"),
    "MX: blocked for an hour": (refused(at_store(ADDRESS), AN_HOUR, is_at_mx=True), ALONE, "BOUNCE"),
}


@pytest.mark.parametrize(("message", "other", "expected"), PROMISES.values(), ids=PROMISES)
def test_a_refusal_has_the_treatment_that_the_manual_promises(message, other, expected):
    treatments = choose_treatments(message, other).treatments
    assert "".join(treatment.name for treatment in treatments.values()) == expected


def test_an_objection_is_stored_only_if_another_host_may_be_asked():
    assert choose_treatments(refused(FORM), BACKUP).objections == (HERE,)
    assert choose_treatments(refused(FORM), ALONE).objections is None
    assert choose_treatments(refused(UNKNOWN_RCPT), BACKUP).objections is None


@pytest.mark.parametrize(
    ("message", "other", "expected"),
    [
        (refused(ACCOUNT), ALONE, True),
        (refused(ACCOUNT, had_verdict=True), ALONE, False),
        (refused(ADDRESS, is_at_mx=True), ALONE, False),
        (refused(NO_USER), ALONE, False),
        (refused(SIZE), ALONE, True),
        (refused(SIZE, objections=(THERE,)), ALONE, False),
        (refused(UNKNOWN), without_moves(ALONE), False),
    ],
)
def test_a_sink_is_asked_for_its_second_choice_if_the_message_may_move(message, other, expected):
    assert may_take_second_choice(message, other) is expected


@pytest.mark.parametrize("about", About)
def test_spam_never_leaves_its_host_and_a_4yz_reply_never_bounces(about):
    for stage, is_up, *flags in itertools.product(Stage, *[(False, True)] * 7):
        other = Other(0, is_up)
        deferred = refused(Reading(about, stage), ExitEvidence(*flags))
        assert Treatment.BOUNCE not in choose_treatments(deferred, other).treatments.values()
        spam = refused(Reading(about, stage, permanent=True), ExitEvidence(*flags), had_verdict=True)
        assert {Treatment.ELSEWHERE, Treatment.DEFER}.isdisjoint(choose_treatments(spam, other).treatments.values())
