"""Carries a change of a link's state into the cached paths, the links on standby and the shared limits."""

from dataclasses import replace

from router.choice.standby import Standby
from router.choice.views.class_views import ClassViews
from router.decision import (
    STANDBY,
    RoutingChanges,
)
from router.links.cluster_limits import ClusterLimits


class LinkChanges:
    """Keeps the parts of the router that depend on the states of links up to date."""

    def __init__(self, views: ClassViews, standby: Standby, limits: ClusterLimits) -> None:
        self._views = views
        self._standby = standby
        self._limits = limits

    def apply(self, changes: RoutingChanges, now: float) -> RoutingChanges:
        """Discard the cached paths over links whose state has changed, and review which links are on standby.

        Return `changes`, with any changes of that review added.
        """
        if not (changes.transitions or changes.recovered):
            return changes
        self._views.reweigh({*(change.hop for change in changes.transitions), *changes.recovered}, now)
        return self.review_standby(changes, now)

    def review_standby(self, changes: RoutingChanges, now: float) -> RoutingChanges:
        """Put links on standby or back into use as needed, and return `changes` with the effects added.

        A link is on standby while other members use its host for this node, so a change divides the limits anew.
        """
        transitions = self._standby.review(now)
        if not transitions:
            return changes
        self._limits.divide(now)
        self._views.reweigh({change.hop for change in transitions}, now)
        resumed = [change.hop for change in transitions if change.before is STANDBY]
        return replace(
            changes,
            transitions=(*changes.transitions, *transitions),
            recovered=(*changes.recovered, *resumed),
            routes_changed=True,
            links_changed=True,
        )
