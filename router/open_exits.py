"""Finds the smart hosts that have opened for a route, so that the route's deferred mail is retried early.

An exit is *open* if it is believed to take the route's mail, here or through other nodes. For each route with stored
mail, the open exits are compared with those of the last review, so no detector has to know which mail it has kept.

A refusal is *disproved* when the host accepts the same kind of mail from another node, or that of another route after
it has blamed the account or itself. The host is then tested at once. If it refuses again, such mail proves no more.
"""

import enum
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from router.binding import Binding
from router.choice.views import exit_paths
from router.choice.views.class_view import ClassView
from router.choice.views.class_views import ClassViews
from router.decision import MX, Hop, HopState, RouteQuery
from router.health.evidence import Evidence
from router.health.faults import FaultId, Scope
from router.health.streaks import ABOUT_MESSAGE_OR_SENDER, ExitRecord, Streak, is_persistent
from router.health.suspensions import WAKE_AFTER_S, Suspensions
from router.links.adjacency import Adjacency
from router.links.measured_link import MeasuredLink
from router.priority import Priority
from router.reading import ABOUT_THE_EXIT

WATCHED_MAX = 1000
"""Most lists of named exits that are followed. Mail with a further list is retried only by its schedule."""


class Access(enum.Enum):
    """Why mail may get through to an exit."""

    OWN_LINK = enum.auto()
    PEER = enum.auto()
    PEERS_TEST = enum.auto()
    """The exit has refused another node, which has no mail to test it with."""
    DISPROOF = enum.auto()


class Opening(NamedTuple):
    hop: Hop
    access: Access
    disproved: Streak | None = None


class NamedExits(NamedTuple):
    """The exits that some mail of a class may use in place of those of its route."""

    class_id: str
    hops: tuple[Hop, ...]
    binding: Binding | None


@dataclass(slots=True)
class OpenExits:
    """Follows the open exits of one node's routes."""

    views: ClassViews
    adjacency: Adjacency
    suspensions: Suspensions
    evidence: Evidence
    _last: dict[str, set[Opening]] = field(default_factory=dict)
    _watched: dict[NamedExits, set[Opening]] = field(default_factory=dict)

    def review(self, class_ids: Iterable[str], recovered: Collection[Hop], now: float) -> dict[str, set[Hop]]:
        """Return the exits that have opened since the last review, for those of the classes that have any.

        The `recovered` hops count as having been closed, if only for a moment or for some of the mail.
        """
        before = self._last
        self._last = {name: self._list_openings(self.views.get(name, now), now) for name in class_ids}
        opened: dict[str, set[Hop]] = {}
        for class_id, openings in self._last.items():
            known = {opening for opening in before.get(class_id, openings) if opening.hop not in recovered}
            for opening in openings - known:
                opened.setdefault(class_id, set()).add(opening.hop)
                record = self.suspensions.get_record(opening.hop, class_id)
                if record is not None and opening.disproved is not None:
                    record.end_pauses(opening.disproved, now)
        return opened

    def watch(self, query: RouteQuery, view: ClassView, now: float) -> None:
        """Follow the exits that were named for a message, for as long as its class has stored mail."""
        named = NamedExits(query.class_id, query.named, query.binding)
        if named not in self._watched and len(self._watched) < WATCHED_MAX:
            self._watched[named] = self._list_openings(view, now)

    def review_named(self, class_ids: Collection[str], now: float) -> dict[str, set[Hop]]:
        """Return the followed exits that have opened since the last review, for those of the classes that have any."""
        before = {named: openings for named, openings in self._watched.items() if named.class_id in class_ids}
        self._watched = {}
        opened: dict[str, set[Hop]] = {}
        for named, known in before.items():
            view = self.views.seek(named.class_id, named.hops, named.binding, now)
            self._watched[named] = self._list_openings(view, now)
            for opening in self._watched[named] - known:
                is_own_domain = opening.hop.kind is MX and self.adjacency.get(opening.hop) is not None
                if not is_own_domain:  # dead MX hosts seem open before each test, and their recovery wakes the mail
                    opened.setdefault(named.class_id, set()).add(opening.hop)
        return opened

    def list_working(self, view: ClassView, now: float) -> set[Hop]:
        """Return the open exits of a class that need no test."""
        openings = self._list_openings(view, now)
        hops = {opening.hop for opening in openings if opening.access in (Access.OWN_LINK, Access.PEER)}
        return {hop for hop in hops if not self.suspensions.refuses(hop, view.destination.class_id)}

    def list_refusing_all(self, view: ClassView) -> set[Hop]:
        """Return the exits of a class that seem to refuse or defer the mail of all routes."""
        links = filter(None, map(self.adjacency.get, exit_paths.list_route_exits(view)))
        return {link.hop for link in links if self._refuses_all(link, view.destination.class_id)}

    def _refuses_all(self, link: MeasuredLink, class_id: str) -> bool:
        deferrals = link.deferrals
        if deferrals is not None and deferrals.defers_all_mail and not deferrals.only_domain:
            return True
        record = self.suspensions.get_record(link.hop, class_id)
        if record is None or record.all_mail.cause is None:
            return False
        return is_persistent(record.all_mail.cause.reading) and _concerns_all_routes(record.all_mail)

    def _list_openings(self, view: ClassView, now: float) -> set[Opening]:
        """Return how the mail of a class may get out. Paths are searched only if an exit is not open here."""
        class_id = view.destination.class_id
        exits = exit_paths.list_route_exits(view).difference(self.views.set_aside)
        links = [link for link in map(self.adjacency.get, exits) if link is not None and link.usable]
        own = {link.hop for link in links if self._is_open(link, view, now)}
        openings = {Opening(hop, Access.OWN_LINK) for hop in own}
        if sought := exits - own - {link.hop for link in links if link.deferrals is not None}:
            remote = {hop for path in view.list_paths() if path.link.usable for hop in path.exits & sought}
            working = remote - view.hanging.keys() - self.suspensions.list_reported(class_id)
            openings |= {Opening(hop, Access.PEER) for hop in working}
            openings = openings or {Opening(hop, Access.PEERS_TEST) for hop in remote}
        return openings.union(*(self._list_disproofs(link, class_id) for link in links))

    def _is_open(self, link: MeasuredLink, view: ClassView, now: float) -> bool:
        """Return False if a usable link hangs, lacks quota, or has failed for long enough to leave mail waiting."""
        lacks_quota = link.is_quota_spent and view.destination.priority is not Priority.HIGH
        defers = link.deferrals is not None and link.deferrals.is_outage(now)
        record = self.suspensions.get_record(link.hop, view.destination.class_id)
        refuses = record is not None and _has_left_mail(record.all_mail, now)
        hangs = link.hangs.is_ejected or link.opens_no_session  # a lone message cannot eject its host
        return not any((hangs, lacks_quota, defers, refuses))

    def _list_disproofs(self, link: MeasuredLink, class_id: str) -> Iterator[Opening]:
        """Yield an opening for the deferrals of a host, and for each of its streaks of refusals, that are disproved."""
        hop = link.hop
        is_over = self.evidence.is_over
        works_elsewhere = is_over(FaultId(hop, Scope.MAIL), HopState.REFUSING)
        if link.deferrals is not None and link.deferrals.messages and works_elsewhere:
            yield Opening(hop, Access.DISPROOF)
        record = self.suspensions.get_record(hop, class_id)
        if record is None:
            return
        takes_other_mail = works_elsewhere or link.accepted_at > record.all_mail.seen_at
        takes_such_mail = is_over(FaultId(hop, Scope.CLASS, class_id), HopState.REFUSING)
        is_disproved = takes_such_mail or (takes_other_mail and _concerns_all_routes(record.all_mail))
        if is_disproved and not _is_of_domain(record, link):
            yield Opening(hop, Access.DISPROOF, record.all_mail)
        for name, streak in record.list_sender_streaks():
            if streak.cause is not None and is_over(FaultId(hop, Scope.SENDER, class_id, name), HopState.REFUSING):
                yield Opening(hop, Access.DISPROOF, streak)


def _has_left_mail(streak: Streak, now: float) -> bool:
    """Return True if a streak of refusals may be the host's fault, and some mail will not be retried soon by itself."""
    may_blame_host = any(refusal.reading.about not in ABOUT_MESSAGE_OR_SENDER for refusal in streak.refused.values())
    is_outage = may_blame_host or streak.refuses_all or streak.cause is not None
    return streak.has_deferred_mail or (is_outage and now - streak.since >= WAKE_AFTER_S)


def _is_of_domain(record: ExitRecord, link: MeasuredLink) -> bool:
    """Return True if a host refuses only one domain, and has already done so while it accepted other mail."""
    streak = record.domains.get(record.all_mail.only_domain)
    return streak is not None and streak.since < link.accepted_at < streak.seen_at


def _concerns_all_routes(streak: Streak) -> bool:
    refusals = filter(None, (streak.cause, *streak.refused.values()))
    blames_exit = any(refusal.reading.about in ABOUT_THE_EXIT for refusal in refusals)
    return blames_exit and not streak.is_route_specific
