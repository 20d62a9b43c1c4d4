"""Says in words what follows from a refusal, by the rules of the router, for the `reply` command."""

from dataclasses import dataclass, replace
from typing import Any

from router.reading import ABOUT_A_LIMIT, About, Reading, Stage
from router.refusals.objections import Objection
from router.refusals.table import BURST_REFUSALS_MIN, BURST_WAIT_S, ExitEvidence, Treatment
from router.refusals.treatment import Exits, RefusedMessage, choose_treatments

REFUSING_HOST = "host:refusing"
PROVEN = ExitEvidence(accepted_comparable=True, accepted_other_mail=True, age_s=BURST_WAIT_S)
WORDS = {
    Treatment.BOUNCE: "bounces",
    Treatment.DEFER_SAME_EXIT: "waits, and is retried only at this host",
    Treatment.DEFER: "waits, and is retried",
    Treatment.ELSEWHERE: "goes to another smart host at once",
    Treatment.OBSERVE: "goes to another smart host after 3 s, unless the host accepts other mail",
    Treatment.THROTTLE: "waits until the node has slowed down; it never bounces for this",
}
CONSEQUENCES = {
    About.SENDER: "is suspended for this sender after 2 such messages in a row",
    About.ACCOUNT: "is suspended on all nodes after 2 such messages in a row",
    About.ADDRESS: "is suspended on this node after 2 such messages in a row",
    About.HOST: "is suspended on this node after 2 such messages in a row",
    About.RATE: "is throttled",
    About.CONNECTIONS: "gets fewer connections",
    About.UNKNOWN: "is suspended after 3 such messages in a row: for their sender, or for all if they have 3 senders",
}
"""What happens to a smart host, by what its reply is about."""


@dataclass(frozen=True, slots=True)
class SupposedExits(Exits):
    """The exits of a supposed route: the refusing host, and possibly a working one of the same cost."""

    has_other: bool

    def has_alternative(self, _about: About, /) -> bool:
        return self.has_other

    def has_alternative_despite(self, _objections: tuple[Objection, ...], /) -> bool:
        return self.has_other

    def list_costs(self) -> dict[str, float]:
        return dict.fromkeys(self.list_working(), 0)

    def list_working(self) -> set[str]:
        return {REFUSING_HOST, "host:other"} if self.has_other else {REFUSING_HOST}

    def try_spend_failover_budget(self) -> bool:
        return True


def describe_effects(reading: Reading, code: int) -> dict[str, Any]:
    """Return the reading of a reply, and what follows from it for the message and for the host."""
    about = reading.about
    limited = reading.about in ABOUT_A_LIMIT
    host = "gets a new connection" if reading.per_session else CONSEQUENCES.get(about, "is used as before")
    ends_session = reading.stage is Stage.CONNECT or (code == 421 and about in CONSEQUENCES)
    if reading.from_destination and _treat(reading, ExitEvidence(), has_other=True) is Treatment.ELSEWHERE:
        message = "goes to a fallback host of its route, or else is offered to one other node, and then waits"
        host = "is avoided by this node if that repeats"
    elif ends_session and not limited:
        message = "goes to another next hop at once, or waits; it never bounces for this"
        host = "is paused after 3 refused sessions in a row, or after a refused login"
    elif reading.from_destination:
        message = WORDS[_treat(reading, ExitEvidence())]
        host = host if limited else "is used as before"
    else:
        message = _describe_at_smart_host(reading)
    return {
        "about": about.value,
        "matched": reading.matched,
        "period_s": reading.period_s,
        "wait_s": reading.wait_s,
        "message": message,
        "host": host,
    }


def _describe_at_smart_host(reading: Reading) -> str:
    """Say what follows from a reply with another host and without one, and how other mail can change that."""
    first = _treat(reading, ExitEvidence(), has_other=True)
    alone = _treat(reading, ExitEvidence())
    lack = "none takes it" if reading.is_objection else "there is none"
    words = WORDS[first] if first is alone else f"{WORDS[first]}; if {lack}, it {WORDS[alone]}"
    if reading.about is About.SIZE and not reading.is_objection:
        words = words.replace("another smart host", "a smart host with a higher known size limit")
    if alone is Treatment.BOUNCE:
        if _treat(reading, ExitEvidence(refuses_all=True)) is not Treatment.BOUNCE:
            words += ", unless it is at least the third in a row that the host refuses"
    elif _treat(reading, PROVEN) is Treatment.BOUNCE:
        words += "; it bounces if it is refused again after other mail of its sender was accepted"
        if _treat(reading, replace(PROVEN, age_s=0)) is not Treatment.BOUNCE:
            words += f" and {BURST_WAIT_S:.0f} s have passed"
        if reading.may_be_host_fault:
            words += f", unless {BURST_REFUSALS_MIN} or more were refused at about the same time"
    elif first is not _treat(reading, ExitEvidence(), has_other=True, is_repeated=True):
        words += "; after the second such reply it goes to another smart host"
    return words


def _treat(
    reading: Reading, evidence: ExitEvidence, *, has_other: bool = False, is_repeated: bool = False
) -> Treatment:
    """Return what a node does with a message to one recipient that gets this reply."""
    message = RefusedMessage(
        REFUSING_HOST, {reading: evidence}, (reading,), is_at_mx=reading.from_destination, is_repeated=is_repeated
    )
    return choose_treatments(message, SupposedExits(has_other)).treatments[reading]
