"""Finds the smart hosts of the providers that a message demands in its header, here and at other nodes."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from router.binding import Binding, BoundExit
from router.choice.views.class_views import ClassViews
from router.explain.causes import Causes


@dataclass(frozen=True, slots=True)
class ProviderHosts:
    """Reads the providers of hosts from the settings, and from the links that nodes advertise, working or not."""

    views: ClassViews
    causes: Causes

    def bind(self, class_id: str, providers: Collection[str], named: Sequence[str] = ()) -> Binding | None:
        """Return the hosts of some providers among the `named` hops, or else among the exits of a class.

        Return None if there are none, or if the class has no other exit. The mail is then routed like any other.
        """
        hop_ids = list(dict.fromkeys(named)) or self.causes.list_hosts(class_id)
        found = {hop_id: provider for hop_id in hop_ids if (provider := self.views.find_provider(hop_id)) in providers}
        if not found or (not named and len(found) == len(hop_ids)):
            return None
        return Binding(tuple(map(BoundExit, found)), is_ordered=bool(named), provider=min(found.values()))
