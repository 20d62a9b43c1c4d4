"""Checks that the routes and accounts of a node fit into what it tells the other nodes by gossip."""

from collections import defaultdict
from collections.abc import Iterator

from gossip.linkstate import ACCOUNTS_MAX
from gossip.wire.class_names import count_fitting
from smtp_edge.config.settings import Settings


def find_warnings(settings: Settings) -> Iterator[str]:
    """Yield a warning for each smart host with too many routes, and one if too many hosts have limits."""
    routes = defaultdict[str, set[str]](set)
    for route in settings.route:
        for name in route.via:
            routes[name].add(route.name)
    for host in settings.smart_host:
        names = tuple(sorted(routes[host.name]))
        count = count_fitting(names)
        if count < len(names):
            yield (
                f"smart host {host.name} has {len(names)} routes, but other nodes learn of only {count}: "
                f"{names[count]} and those that sort after it cannot fail over through this node"
            )
    limited_count = sum(bool(host.limits) for host in settings.smart_host)
    if limited_count > ACCOUNTS_MAX:
        yield (
            f"{limited_count} smart hosts have limits, but nodes share those of only {ACCOUNTS_MAX} by demand: "
            "a node may get only an equal part of the others"
        )
