"""Says whether a next hop takes mail from this node, and if not, why.

`router.choice.gate` answers for one message at one moment. The state here, which the routing table, the graph, the
metrics and the findings show, is steadier: a hop keeps it while a message tests it, or takes it as the last exit.
A failure is shown only while `router.health.evidence` says that it holds.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from router.choice.class_views import ClassViews
from router.decision import MX, HopState
from router.health.evidence import Evidence, Proof, Scope, Standing, Trouble
from router.health.streaks import NOT_ABOUT_EVERYBODY, ExitRecord, Refusal, Streak, is_firm
from router.health.suspensions import Suspensions, group_class
from router.links.measured_link import MeasuredLink
from router.reading import ABOUT_THE_EXIT, About

DEFERRALS_SHOWN_S = 7200.0
"""Deferrals no longer count this long after the last one, because no mail is being retried at the host then."""
OUTDATED_S = 45.0
"""A suspension is outdated if the host has accepted other mail since its last refusal, and that refusal is this old."""
SILENCE_SHOWN_S = 20.0
"""A hop that has answered nothing for this long is shown as hanging, even if too little mail has come to eject it."""
SET_ASIDE_REASON = "its canaries do not arrive"


class Condition(NamedTuple):
    """The state of a next hop, with its cause."""

    state: HopState
    reason: str = ""
    """Why the hop takes no mail. If it does take mail, this is its last reply to mail that it has deferred, if any."""
    suspension: Streak | None = None
    """The streak of refusals for which the hop is suspended, if that is the cause."""
    is_own: bool = False
    """True if other nodes can use the hop, so that the fault is one of this node's link or login."""


@dataclass(frozen=True, slots=True)
class HopConditions:
    """Works out the conditions of one node's next hops."""

    views: ClassViews
    suspensions: Suspensions
    evidence: Evidence = field(default_factory=Evidence)

    def judge(self, link: MeasuredLink, now: float, class_id: str = "") -> Condition:
        """Return the condition of a next hop for the mail of a class, or for all mail if `class_id` is empty.

        Of several causes, the one that an operator must deal with first is returned. A suspension is shown only while
        it is still current, which it is not if another node has since succeeded with the same class of mail.
        """
        condition = self.judge_link(link, now)
        if not link.is_exit or link.breaker.fault or condition.state is HopState.DRAINING:
            return condition
        if link.hop in self.views.set_aside:
            return Condition(HopState.SET_ASIDE, SET_ASIDE_REASON)
        for name, streak in self._list_suspensions(link, now, class_id):
            proof = Proof(link.hop, Scope.CLASS, group_class(name))
            condition = self._weigh(
                Condition(HopState.REFUSING, str(streak.cause), streak), proof, streak.seen_at, condition
            )
            if condition.suspension is not None:
                return condition
        if condition.state is not HopState.REFUSING and link.limiter is not None and link.limiter.is_out_of_quota:
            return Condition(HopState.OUT_OF_QUOTA, link.limiter.explain(now))
        return condition

    def judge_alone(self, link: MeasuredLink, now: float, class_id: str = "") -> Condition:
        """Judge as the router does, for which a failure holds until this node's own mail succeeds."""
        return HopConditions(self.views, self.suspensions).judge(link, now, class_id)

    def judge_link(self, link: MeasuredLink, now: float) -> Condition:
        """Return a hop's state for operators, judging only by its link: drained, down, deferring mail or hanging.

        A hop stays down until a retry has succeeded. A short silence is not shown as a hang, and a fault is left out if
        it is old or other nodes have disproved it.
        """
        breaker = link.breaker
        if breaker.state is HopState.DRAINING:
            return Condition(HopState.DRAINING, breaker.reason)
        if link.is_on_standby:
            return Condition(HopState.DOWN if breaker.fault else HopState.STANDBY, breaker.fault or breaker.reason)
        deferrals = link.deferrals
        is_deferring = deferrals is not None and now - deferrals.at < DEFERRALS_SHOWN_S
        condition = Condition(breaker.state, deferrals.reply if deferrals and is_deferring else "")
        for trouble in _list_link_troubles(link, now):
            if trouble.state is not HopState.HANGING or _hangs(link, now) or self.evidence.stops_mail(trouble):
                fault = Condition(trouble.state, trouble.reason)
                condition = self._weigh(fault, trouble.proof, trouble.failed_at, condition)
        return condition

    def list_troubles(self, hosts: Sequence[MeasuredLink], now: float) -> Iterator[Trouble]:
        """Yield the known faults of these smart hosts: failed sessions, deferrals, hangs and series of refusals."""
        links = {link.hop: link for link in hosts}
        for link in hosts:
            if not link.is_on_standby:
                yield from _list_first_deferrals(link, now)
                yield from _list_link_troubles(link, now)
        for hop, class_id, record in self.suspensions.records():
            if hop in links:
                yield from _list_refusals(links[hop], class_id, record, now)

    def _weigh(self, fault: Condition, proof: Proof, failed_at: float, otherwise: Condition) -> Condition:
        """Return the state to show for a hop that has failed: `fault` if that is still current, or else `otherwise`.

        `proof` names the kind of success that would disprove the fault. If the failure is old and no mail has tested
        the hop since, a hop that seems up is shown as unknown.
        """
        standing = self.evidence.get_standing(proof, fault.state, failed_at)
        if standing.holds:
            return fault._replace(is_own=standing is Standing.OWN)
        if standing is Standing.UNTESTED and otherwise.state is HopState.UP:
            return Condition(HopState.UNKNOWN, f"no mail has tested it since it failed: {fault.reason}")
        return otherwise

    def _list_suspensions(self, link: MeasuredLink, now: float, class_id: str) -> Iterator[tuple[str, Streak]]:
        """Yield each class for which an exit is suspended, with the series of refusals (`Streak`) that is the cause.

        With a `class_id`, only that class is checked. Without one, all are, and outdated suspensions are skipped.
        """
        class_ids = (link.hop.id,) if link.hop.kind is MX else self.suspensions.class_ids  # a domain is its own class
        for name in (class_id,) if class_id else class_ids:
            streak = self.suspensions.find(link.hop, name)
            if streak is not None and (class_id or not is_outdated(streak, link, now)):
                yield name, streak


def _list_link_troubles(link: MeasuredLink, now: float) -> Iterator[Trouble]:
    """Yield the faults of a link: that its sessions fail, or else that it defers all mail and that mail hangs."""
    if link.breaker.fault:
        yield _describe_sessions(link)
        return
    deferrals = link.deferrals
    if deferrals is not None and deferrals.are_of_all_mail and now - deferrals.at < DEFERRALS_SHOWN_S:
        yield Trouble(Proof(link.hop, Scope.MAIL), HopState.REFUSING, deferrals.reply, deferrals.at)
    if link.hangs.is_ejected or link.hangs.is_silent:
        yield _describe_hang(link, now)


def _list_first_deferrals(link: MeasuredLink, now: float) -> Iterator[Trouble]:
    """Yield the deferrals that are too few to show an outage, so that other nodes report when the host works."""
    deferrals = link.deferrals
    if deferrals is None or deferrals.are_of_all_mail or link.breaker.fault:
        return
    if deferrals.is_outage(now) and now - deferrals.at < DEFERRALS_SHOWN_S:
        yield Trouble(Proof(link.hop, Scope.MAIL), HopState.REFUSING, deferrals.reply, deferrals.at, is_outage=False)


def _describe_sessions(link: MeasuredLink) -> Trouble:
    """Describe a hop whose sessions fail. Most probes do not log in, so only mail contradicts a refused session."""
    breaker = link.breaker
    proof = Proof(link.hop, Scope.SESSION if breaker.failed_as is HopState.DOWN else Scope.MAIL)
    return Trouble(proof, breaker.failed_as, breaker.fault, breaker.failed_at, is_probed=True)


def _describe_hang(link: MeasuredLink, now: float) -> Trouble:
    """Describe for operators the fault of a hop that leaves mail unanswered.

    A session that stays silent does not renew the time of the failure, because only that session may be dead.
    """
    hangs = link.hangs
    is_unanswered = hangs.is_silent
    is_long = hangs.has_own_evidence and now - hangs.times.silent_since >= SILENCE_SHOWN_S
    return Trouble(
        Proof(link.hop, Scope.MAIL),
        HopState.HANGING,
        f"mail hangs at {hangs.step}",
        failed_at=max(hangs.times.counted_at, hangs.times.silent_since) if is_unanswered else hangs.times.counted_at,
        since=hangs.times.silent_since,
        is_outage=is_long or _hangs(link, now),
        is_first_hand=is_unanswered or hangs.is_witness(now),
    )


def _list_refusals(link: MeasuredLink, class_id: str, record: ExitRecord, now: float) -> Iterator[Trouble]:
    """Yield a fault for each series of refusals (streak) of a class at a host: of all mail, a sender or a domain.

    Only the first kind can be an outage: if the host is suspended, or if even one refusal clearly blames the host.
    """
    streak = record.all
    if refusal := streak.cause or next(reversed(streak.refused.values()), None):
        blames_exit = refusal.reading.about in ABOUT_THE_EXIT
        is_clear = blames_exit and is_firm(refusal.reading) and link.accepted_at < streak.seen_at
        is_suspended = streak.cause is not None and not is_outdated(streak, link, now)
        if refusal.reading.about not in NOT_ABOUT_EVERYBODY or streak.cause or streak.is_long:
            trouble = _describe_streak(Proof(link.hop, Scope.CLASS, class_id), streak, refusal)
            yield replace(trouble, is_outage=is_clear or is_suspended)
        if is_clear and link.deferrals is None and not link.breaker.fault:  # the mail of any route may disprove it
            yield _describe_streak(Proof(link.hop, Scope.MAIL), streak, refusal)
    for scope, streaks in ((Scope.SENDER, record.list_sender_streaks()), (Scope.DOMAIN, record.domains.items())):
        for name, scoped_streak in streaks:
            if scoped_streak.cause is not None:
                yield _describe_streak(Proof(link.hop, scope, class_id, name), scoped_streak, scoped_streak.cause)


def _describe_streak(proof: Proof, streak: Streak, last: Refusal) -> Trouble:
    """Describe a series of consecutive refusals as a fault for operators, quoting the `last` one.

    `proof` names the kind of success that would disprove the fault.
    """
    return Trouble(
        proof,
        HopState.REFUSING,
        str(last),
        streak.seen_at,
        is_outage=False,
        is_first_hand=bool(streak.refused),
        blames_address=last.reading.about is About.ADDRESS,
    )


def _hangs(link: MeasuredLink, now: float) -> bool:
    """Return True if a hop is to be shown as hanging. Late replies alone are not a hang.

    A hop that is already paused for hanging (ejected) needs only unanswered mail or a failed test. Any other must have
    been silent for `SILENCE_SHOWN_S`.
    """
    hangs = link.hangs
    if hangs.is_ejected:
        return link.is_silent or hangs.is_mute(now) or hangs.is_witness(now)
    return link.is_silent and now - hangs.times.silent_since >= SILENCE_SHOWN_S


def is_outdated(streak: Streak, link: MeasuredLink, now: float) -> bool:
    """Return True if a suspension may have lost its cause. Only a message of its class can end it."""
    return streak.seen_at < min(link.accepted_at, now - OUTDATED_S)
