"""Asks all detectors about a link. Whatever operators are shown about a hop's trouble begins at `list_faults`."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from itertools import islice
from operator import attrgetter

from router.class_ids import split_class_id
from router.decision import Hop, HopState
from router.health.deliverability import Deliverability
from router.health.evidence import Evidence
from router.health.faults import Fault, FaultId, FaultKind, Scope
from router.health.streaks import ABOUT_MESSAGE_OR_SENDER, ExitRecord, Refusal, Streak, is_persistent
from router.health.suspensions import Suspensions
from router.links.fault_words import describe_drain, describe_hang, describe_quota, describe_sessions
from router.links.measured_link import MeasuredLink
from router.reading import ABOUT_THE_EXIT, About

DEFERRALS_SHOWN_S = 7200.0
"""Deferrals no longer count this long after the last one, because no mail is being retried at the host then."""
OUTDATED_S = 45.0
"""A suspension is outdated if the host has accepted other mail since its last refusal, and that refusal is this old."""
SILENCE_SHOWN_S = 20.0
"""A hop that has answered nothing for this long is shown as hanging, even if too little mail has come to eject it."""
SET_ASIDE_REASON = "its canaries do not arrive"
SET_ASIDE_WORDS = f"is set aside, because {SET_ASIDE_REASON}"
LATE_REASON = "its canaries arrive late"
OTHER_CLASS = " "
"""Stands for any class of which no mail has been refused."""


@dataclass(frozen=True, slots=True)
class FaultList:
    """Lists the faults of one node's links."""

    suspensions: Suspensions
    is_set_aside: Callable[[Hop], bool]
    deliverability: Deliverability = field(default_factory=Deliverability)
    evidence: Evidence = field(default_factory=Evidence)

    def list_faults(self, link: MeasuredLink, now: float, class_id: str = "", *, by_name: bool = False) -> list[Fault]:
        """Return a link's faults for the mail of a class, or of all classes, the most urgent first.

        Refused senders and domains can be thousands, and are listed only with `by_name`.
        """
        faults = list(list_link_faults(link, now))
        if self.is_set_aside(link.hop):
            faults.append(
                _describe_fact(FaultKind.SET_ASIDE, link, HopState.SET_ASIDE, SET_ASIDE_REASON, SET_ASIDE_WORDS)
            )
        if link.hop in self.deliverability.late:
            faults.append(_describe_fact(FaultKind.LATE, link, HopState.LATE, LATE_REASON, words=""))
        for name, record in self.suspensions.list_records(link.hop, class_id):
            faults += _list_refusals(link, name, record.all_mail, now, is_asked_for=bool(class_id))
            if by_name:
                faults += _list_refused_names(link, name, record)
        if class_id and not self.suspensions.refuses(link.hop, class_id):
            faults += islice(self._list_shared_suspensions(link, class_id), 1)
        return sorted(faults, key=attrgetter("kind"))

    def _list_shared_suspensions(self, link: MeasuredLink, class_id: str) -> Iterator[Fault]:
        """Yield the suspensions for other classes that concern this one too, although its mail would still be tried.

        Such a suspension blames the account, the address or the host, or is for the smaller mail of the same route. Any
        mail that the host accepts shows that it is narrower.
        """
        route, _ = split_class_id(class_id)
        for name in self.suspensions.class_ids:
            streak = self.suspensions.find(link.hop, name)
            if streak is None or streak.cause is None or link.ordinary_accepted_at >= streak.seen_at:
                continue
            is_of_all_routes = streak.cause.reading.about in ABOUT_THE_EXIT and not streak.is_route_specific
            fault = _describe_streak(FaultKind.SUSPENDED, FaultId(link.hop, Scope.CLASS, name), streak, streak.cause)
            if (is_of_all_routes or name == route) and self.evidence.get_status(fault).is_active:
                yield fault


def list_link_faults(link: MeasuredLink, now: float) -> Iterator[Fault]:
    """Yield the faults that a link has for all classes. Failing sessions explain any hang or deferral."""
    breaker = link.breaker
    if breaker.state is HopState.DRAINING:
        yield _describe_fact(FaultKind.DRAINED, link, HopState.DRAINING, breaker.reason, describe_drain(link.hop.name))
    if breaker.fault:
        yield _describe_sessions(link)
    elif not link.is_on_standby:
        yield from _list_hangs(link, now)
        yield from _list_deferrals(link, now)
    if link.limiter is not None and link.limiter.is_out_of_quota:
        words = describe_quota(link.limiter) if link.is_quota_spent else ""
        yield _describe_fact(FaultKind.OUT_OF_QUOTA, link, HopState.OUT_OF_QUOTA, link.limiter.explain(now), words)
    for domain in link.list_silent_domains(now):
        words = "does not answer in time for the recipient's domain"
        fault = _describe_fact(FaultKind.DOMAIN_UNANSWERED, link, HopState.HANGING, words, words)
        yield replace(fault, fault_id=FaultId(link.hop, Scope.DOMAIN, name=domain), is_outage=False)


def is_outdated(streak: Streak, link: MeasuredLink, now: float) -> bool:
    """Return True if a suspension may have lost its cause. Only a message of its class can end it."""
    return streak.seen_at < min(link.ordinary_accepted_at, now - OUTDATED_S)


def _describe_fact(kind: FaultKind, link: MeasuredLink, state: HopState, reason: str, words: str) -> Fault:
    """Return a fault that holds whatever other nodes have seen."""
    return Fault(kind, FaultId(link.hop, Scope.MAIL), state, reason, words=words, can_peers_clear=False)


def _describe_sessions(link: MeasuredLink) -> Fault:
    """Describe a hop whose sessions fail. Most probes do not log in, so only mail contradicts a refused session."""
    breaker = link.breaker
    return Fault(
        FaultKind.SESSIONS_FAIL,
        FaultId(link.hop, Scope.SESSION if breaker.failed_as is HopState.DOWN else Scope.MAIL),
        HopState.DOWN if link.is_on_standby else breaker.failed_as,
        breaker.fault,
        breaker.failed_at,
        describe_sessions(breaker.failed_as, breaker.fault),
        can_peers_clear=not link.is_on_standby,
        is_cleared_by_probe=True,
    )


def _list_hangs(link: MeasuredLink, now: float) -> Iterator[Fault]:
    """Yield the fault of a hop that leaves mail unanswered. Late replies alone are not a hang.

    A session that stays silent does not renew the time of the failure, because only that session may be dead.
    """
    hangs = link.hangs
    if not (hangs.is_ejected or hangs.is_silent):
        return
    times = hangs.times
    is_long = now - times.silent_since >= SILENCE_SHOWN_S
    if hangs.is_ejected:
        is_hang = link.is_silent or hangs.is_unresponsive(now) or hangs.has_seen_hang(now)
    else:
        is_hang = link.is_silent and is_long
    yield Fault(
        FaultKind.HANGS if is_hang else FaultKind.UNANSWERED,
        FaultId(link.hop, Scope.MAIL),
        HopState.HANGING,
        f"mail hangs at {hangs.step}",
        failed_at=max(times.counted_at, times.silent_since) if hangs.is_silent else times.counted_at,
        words=describe_hang(hangs.step) if hangs.is_ejected or link.is_silent else "",
        since=times.silent_since,
        is_outage=is_hang or (is_long and hangs.has_own_evidence),
        is_first_hand=hangs.is_silent or hangs.has_seen_hang(now),
    )


def _list_deferrals(link: MeasuredLink, now: float) -> Iterator[Fault]:
    """Yield the fault of a hop that has deferred mail since it last accepted any."""
    deferrals = link.deferrals
    if deferrals is None or now - deferrals.at >= DEFERRALS_SHOWN_S:
        return
    fault = Fault(FaultKind.DEFERS_ALL, FaultId(link.hop, Scope.MAIL), HopState.REFUSING, deferrals.reply, deferrals.at)
    if deferrals.defers_all_mail:
        yield replace(fault, words=f"defers all mail: {deferrals.reply}")
    else:
        yield replace(fault, kind=FaultKind.DEFERS_SOME, is_outage=False, can_peers_clear=deferrals.is_outage(now))


def _list_refusals(
    link: MeasuredLink, class_id: str, streak: Streak, now: float, *, is_asked_for: bool
) -> Iterator[Fault]:
    """Yield the faults in the streak of all refused mail of a class.

    It is an outage if the host is suspended, or if even one refusal clearly blames the host. An outdated suspension
    counts as one only if its class `is_asked_for`.
    """
    refusal = streak.cause or next(reversed(streak.refused.values()), None)
    if refusal is None:
        return
    fault_id = FaultId(link.hop, Scope.CLASS, class_id)
    blames_exit = refusal.reading.about in ABOUT_THE_EXIT
    is_clear = blames_exit and is_persistent(refusal.reading) and link.ordinary_accepted_at < streak.seen_at
    is_run = streak.refuses_all or streak.defers_many()
    if streak.cause is not None and (is_asked_for or not is_outdated(streak, link, now)):
        yield _describe_streak(FaultKind.SUSPENDED, fault_id, streak, refusal)
    elif refusal.reading.about not in ABOUT_MESSAGE_OR_SENDER or streak.cause or is_run:
        yield replace(_describe_streak(FaultKind.REFUSES_SOME, fault_id, streak, refusal), is_outage=is_clear)
    if is_clear and link.deferrals is None and not link.breaker.fault:  # the mail of any route may disprove it
        yield _describe_streak(FaultKind.REFUSES_SOME, FaultId(link.hop, Scope.MAIL), streak, refusal)
    of_account = (item for item in streak.refused.values() if item.reading.about is About.ACCOUNT)
    if first := next(of_account, None):
        yield replace(_describe_streak(FaultKind.REFUSES_ACCOUNT, fault_id, streak, first), can_peers_clear=False)


def _list_refused_names(link: MeasuredLink, class_id: str, record: ExitRecord) -> Iterator[Fault]:
    """Yield a fault for each sender and each domain for which a host is suspended."""
    groups = (
        (FaultKind.REFUSES_SENDER, Scope.SENDER, record.list_sender_streaks()),
        (FaultKind.REFUSES_DOMAIN, Scope.DOMAIN, record.domains.items()),
    )
    for kind, scope, streaks in groups:
        for name, streak in streaks:
            if streak.cause is not None:
                yield _describe_streak(kind, FaultId(link.hop, scope, class_id, name), streak, streak.cause)


def _describe_streak(kind: FaultKind, fault_id: FaultId, streak: Streak, quoted: Refusal) -> Fault:
    stops_others = kind in (FaultKind.SUSPENDED, FaultKind.REFUSES_ACCOUNT)
    return Fault(
        kind,
        fault_id,
        HopState.REFUSING,
        str(quoted),
        streak.seen_at,
        words=f"refuses mail: {quoted}" if stops_others else "",
        streak=streak,
        is_outage=kind is FaultKind.SUSPENDED,
        is_first_hand=bool(streak.refused),
        blames_address=quoted.reading.about is About.ADDRESS,
    )
