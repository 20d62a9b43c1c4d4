"""What follows from the replies of hosts: which mail stays away from them, which may test them, and their limits. Pure.

`links.refusals` and `links.cluster_limits` keep the evidence; here it meets the choice of a hop and the ranks.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from router.choice.class_views import ClassViews
from router.choice.forwarding import ClassView
from router.decision import (
    AttemptOutcome,
    Hop,
    HopKind,
    MailFacts,
    OutcomeKind,
    RefusalChange,
    RouteQuery,
    RoutingChanges,
    Standing,
)
from router.links.adjacency import Adjacency
from router.links.cluster_limits import ClusterLimits
from router.links.measured_link import MeasuredLink
from router.links.refusals import Refusals

WAKE_AFTER_S = 30.0
"""A refusal of a class that lasted so long has deferred mail, which is due when it is over."""


class HostReplies:
    """For one node."""

    def __init__(self, views: ClassViews, adjacency: Adjacency, refusals: Refusals, limits: ClusterLimits) -> None:
        self._views, self._adjacency, self._refusals, self._limits = views, adjacency, refusals, limits

    # -- learning ------------------------------------------------------------------------------------------------------

    def learn(self, outcome: AttemptOutcome, class_id: str, changes: RoutingChanges, now: float) -> RoutingChanges:
        """Learn from the result of an attempt which mail its hop, and the hops tried before, refuse."""
        assert outcome.mail is not None
        found: Sequence[RefusalChange] = ()
        if outcome.hop.kind is HopKind.PEER:
            return changes  # it has taken the message, its exits have not
        edge = self._adjacency.get(outcome.hop)
        if edge is not None and self._limits.learn(edge, outcome, now):
            changes = self._with_limits(changes)
        if outcome.kind is OutcomeKind.ACCEPTED:
            found = self._refusals.note_accepted(outcome.hop, class_id, outcome.mail, now)
        elif outcome.unclear:
            found = self._refusals.note_refused(
                outcome.hop, class_id, outcome.mail, outcome.reason, now, for_now=outcome.for_now
            )
        return self._with_refusals(changes, found)

    def on_timer(self, changes: RoutingChanges, now: float) -> RoutingChanges:
        """Try hosts again that refuse mail, or that have shown a limit."""
        if self._limits.on_timer(now):
            changes = self._with_limits(changes)
        return self._with_refusals(changes, self._refusals.on_timer(now)) if self._refusals else changes

    def share_limits(self) -> None:
        """Divide the limits of hosts anew: they changed, or the relays that use them did."""
        self._limits.share(self._adjacency.all(), self._views.snapshot)
        self._refusals.doubtful = self._limits.doubtful

    def _with_limits(self, changes: RoutingChanges) -> RoutingChanges:
        """A host's limit is another one now."""
        self.share_limits()
        return replace(changes, limits_changed=True, links_changed=True, routes_changed=True)

    def _with_refusals(self, changes: RoutingChanges, found: Sequence[RefusalChange]) -> RoutingChanges:
        """Refusals change ranks; mail that a long refusal deferred is due when the refusal ends."""
        if not found:
            return changes
        for change in found:
            self._views.forget_class(change.class_id)
        woken = {change.class_id for change in found if change.lasted_s >= WAKE_AFTER_S}
        return replace(
            changes,
            refusals=(*changes.refusals, *found),
            woken=tuple(sorted({*changes.woken, *woken})),
            routes_changed=True,
            links_changed=True,
        )

    # -- choosing ------------------------------------------------------------------------------------------------------

    def find_trial(self, query: RouteQuery, view: ClassView, now: float) -> MeasuredLink | None:
        """An exit that refuses the class, on which this message may find out whether it still does."""
        if not view.refusing or query.peers_only or query.mail is None:
            return None
        for hop in self._refusals.find_trial(view.refusing, query.class_id, query.mail, now):
            edge = self._adjacency.get(hop)
            if edge is not None and hop not in query.avoid and edge.open and edge.free_slots(now) > 0:
                return edge
        return None

    def without_refusing(self, query: RouteQuery, view: ClassView, now: float) -> RouteQuery:
        """Keep a sender away from exits that refuse it, if there are others."""
        assert query.mail is not None
        avoided = self._refusals.avoided((edge.hop for edge in view.exits), query.mail.sender, now)
        if avoided and any(edge.usable and edge.hop not in (*avoided, *query.avoid) for edge in view.exits):
            return replace(query, avoid=(*query.avoid, *avoided))
        return query

    def standing(self, hop: Hop, class_id: str, mail: MailFacts, since: float, now: float) -> Standing:
        """What a hop that refused a message at `since` did with the mail of others after it."""
        found = self._refusals.standing(hop, class_id, mail, since, now)
        if found is Standing.UNKNOWN and hop in self._views.of(class_id, now).refusing:
            return Standing.REFUSES_OTHERS  # the whole class, and another exit takes it
        return found
