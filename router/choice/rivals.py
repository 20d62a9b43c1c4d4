"""Leaves an exit that several routes share to the route which would otherwise finish last. This module does no I/O.

Of two classes that wait for the same exits, each would need some time for its backlog with only the exits that the
other one lacks. The class that would be done sooner leaves the shared exits to its *rival*. So a class that has all of
its rival's exits and more always gives way, and classes with the same exits just take turns.

A class never gives way to a rival of lower priority, and always keeps an exit. Urgent mail does not give way at all.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

from router.choice.backlog import Backlogs
from router.choice.class_view import ClassView
from router.choice.class_views import ClassViews
from router.choice.eligible import Eligible, Exclusion
from router.choice.flow import NO_FLOW
from router.choice.lines import SETTLE_S, STALE_S, Lines
from router.decision import Hop, RouteQuery
from router.priority import NORMAL

CLAIMS_KEPT_S = 0.5
"""Claims are found again after this time, which is also the interval at which relays advertise their lines."""
GAIN_MIN = 0.05
"""Mail does not wait longer for giving way if that brings the rival's end nearer by less than this fraction."""


@dataclass(frozen=True, slots=True)
class Claim:
    """A rival's claim to some exits of a class. It holds while the rival has mail in line."""

    rival: str
    exits: frozenset[Hop]
    waits_elsewhere: bool
    """Whether the rival has a line at another relay that has lasted long enough for gossip to be true of it."""
    is_slight: bool
    """Whether the rival gains less than `GAIN_MIN`."""


class Rivals:
    """Finds the exits that a class leaves to other classes."""

    def __init__(self, views: ClassViews, backlogs: Backlogs, lines: Lines) -> None:
        self._views, self._backlogs, self._lines = views, backlogs, lines
        self._claims: dict[str, tuple[float, list[Claim]]] = {}
        """For each class id, the time at which its claims were found, and the claims."""

    def give_way(self, case: Eligible) -> Eligible:
        """Return `case` with the exits excluded that its message leaves to rivals."""
        query, now = case.query, case.now
        found = self._claims.get(query.class_id)
        if found is None or now - found[0] >= CLAIMS_KEPT_S:
            found = self._claims[query.class_id] = now, list(self._find_claims(case.view, now))
        if not found[1] or query.urgent or query.peers_only:
            return case
        line = self._lines.get(query.class_id, now)
        has_waited = line is not None and line.find_age_s(now) > SETTLE_S
        kept = usable = self._find_exits(query, case.view, now).difference(case.excluded, case.futile)
        # A link whose window has stopped growing has spare slots. The last of them stays free for a steady rival.
        last = {
            it.hop for it in case.view.exits if not it.window.starting and it.inflight >= max(1, it.window.size - 1)
        }
        for claim in found[1]:
            if has_waited and claim.is_slight:
                continue
            rival = self._lines.get(claim.rival, now)
            if claim.waits_elsewhere or (rival is not None and rival.groups):
                kept = kept - claim.exits or kept
            elif self._backlogs.flows.get(claim.rival, NO_FLOW).delivered.read(now) * STALE_S > 1:
                kept = kept - (claim.exits & last) or kept
        left = dict.fromkeys(sorted(usable - kept), Exclusion.LEFT_TO_RIVAL)
        return replace(case, excluded={**case.excluded, **left}, futile=(*case.futile, *left)) if left else case

    def _find_claims(self, view: ClassView, now: float) -> Iterator[Claim]:
        """Yield the claims of the classes that have had mail lately, the largest backlog first."""
        wanted, backlogs, find_mps = view.wanted, self._backlogs, self._views.topology.find_exit_mps
        named, count = set(wanted.exits), max(1, backlogs.find_total(wanted.class_id, now)[0])
        others = [
            (backlogs.find_total(name, now), name)
            for name in backlogs.list_active()
            if (other := self._views.classes.get(name)) is not None and other is not wanted
            if not named.isdisjoint(other.exits) and (other.priority or NORMAL) <= (wanted.priority or NORMAL)
        ]
        ours = self._find_exits(RouteQuery(wanted.class_id), view, now) if others else frozenset()
        for (their_count, their_mps), name in sorted(others, reverse=True):
            theirs = self._find_exits(RouteQuery(name), self._views.of(name, now), now)
            if ours <= theirs or ours.isdisjoint(theirs):
                continue
            ours_mps, theirs_mps = sum(map(find_mps, ours - theirs)), sum(map(find_mps, theirs - ours))
            if count * theirs_mps < max(1, their_count) * ours_mps:
                elsewhere = backlogs.find_line_s(name) > CLAIMS_KEPT_S
                is_slight = count < GAIN_MIN * their_count or ours_mps < GAIN_MIN * their_mps
                yield Claim(name, ours & theirs, elsewhere, is_slight)

    def _find_exits(self, query: RouteQuery, view: ClassView, now: float) -> frozenset[Hop]:
        """Return the exits, here and at other relays, that a message may use in the tiers which are in use."""
        tiers = view.list_in_use(self._lines.find_cost_max(query, view, now))
        own = [link for tier in tiers for link in tier.exits if link.open]
        found = {link.hop for link in own}.union(*(way.exits for tier in tiers for way in tier.find_ways(query.trace)))
        return frozenset(found.difference(link.hop for link in own if link.stalled))
