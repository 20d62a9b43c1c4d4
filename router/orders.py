"""Applies an operator's drains and pins to the router. The caller must act on the `RoutingChanges` returned."""

from collections.abc import Sequence

from gossip.linkstate import NodeId
from router.choice.standby import Standby
from router.choice.views import gate
from router.choice.views.class_views import ClassViews
from router.decision import (
    NO_CHANGES,
    Hop,
    HopKind,
    Pin,
    RoutingChanges,
)
from router.health.breaker import Breaker
from router.link_changes import LinkChanges
from router.links.adjacency import Adjacency


class Orders:
    """Takes hops out of use, and ties classes to hops."""

    def __init__(
        self, node_id: NodeId, views: ClassViews, adjacency: Adjacency, standby: Standby, link_changes: LinkChanges
    ) -> None:
        self._node_id = node_id
        self._views = views
        self._adjacency = adjacency
        self._standby = standby
        self._link_changes = link_changes

    @property
    def draining(self) -> bool:
        """Whether this node is being emptied. Its mail then goes to peers as readily as to exits, and it takes none."""
        return self._views.draining

    @draining.setter
    def draining(self, draining: bool) -> None:
        self._views.draining = draining
        self._views.invalidate()

    def drain_hop(self, hop: Hop, reason: str, now: float) -> RoutingChanges:
        """Start no new transactions on a hop, because an operator is draining it."""
        return self._link_changes.apply(self._adjacency.change_state(hop, Breaker.drain, reason, now), now)

    def undrain_hop(self, hop: Hop, reason: str, now: float) -> RoutingChanges:
        """End the operator's drain of a hop. The hop is tested before it gets its full load again."""
        return self._link_changes.apply(self._adjacency.change_state(hop, Breaker.undrain, reason, now), now)

    def set_drained_hosts(self, hops: Sequence[Hop], now: float) -> RoutingChanges:
        """Send no mail to these smart hosts through other nodes, which may have missed the cluster's drain."""
        self._views.drained = frozenset(hops)
        self._views.invalidate()
        return RoutingChanges(routes_changed=True)

    def set_aside(self, hops: Sequence[Hop], now: float) -> RoutingChanges:
        """Send no mail to these smart hosts, which accept mail but do not deliver it, and use all others again."""
        returned = tuple(hop for hop in self._views.set_aside if hop not in hops)
        self._views.set_aside = tuple(hops)
        self._views.invalidate()
        return RoutingChanges(recovered=returned, routes_changed=True, links_changed=True)

    def can_follow_pin(self, class_id: str, hop: Hop, now: float) -> bool:
        """Return True if this node's configuration lets a class use a hop, whatever the state of that hop is now."""
        self._views.ensure_class(class_id)
        if class_id not in self._views.classes:
            return False
        if hop in self._views.get(class_id, now).list_excluded(gate.POLICY):
            return False
        if hop.kind is HopKind.PEER:
            return hop.name != self._node_id
        return hop.id in self._views.classes[class_id].exits and self._adjacency.get(hop) is not None

    def pin(self, class_id: str, hop: Hop, until: float, now: float) -> RoutingChanges:
        """Send all mail of a class to one hop until the time `until`. The mail waits while that hop is down."""
        self._views.ensure_class(class_id)
        self._views.pins[class_id] = Pin(hop, until)
        self._views.invalidate_class(class_id)
        self._standby.make_review_due()
        return self._link_changes.review_standby(RoutingChanges(routes_changed=True, woken=(class_id,)), now)

    def unpin(self, class_id: str, now: float) -> RoutingChanges:
        """Cancel the operator's order to send all mail of a class to one hop."""
        if self._views.pins.pop(class_id, None) is None:
            return NO_CHANGES
        self._views.invalidate_class(class_id)
        return RoutingChanges(routes_changed=True, woken=(class_id,))

    def remove_expired_pins(self, now: float) -> tuple[str, ...]:
        """Remove the pins that have expired, and return their classes."""
        expired = tuple(class_id for class_id, pin in self._views.pins.items() if now >= pin.until)
        for class_id in expired:
            del self._views.pins[class_id]
            self._views.invalidate_class(class_id)
        return expired
