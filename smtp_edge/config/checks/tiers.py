"""Checks the keys that divide a route's mail among its smart hosts: `share` and `overflow_after_s`."""

from collections.abc import Iterator

from router.class_ids import MX_VIA
from router.policy import OVERFLOW_AFTER_S
from router.settings import BACKUP_COST
from smtp_edge.config.settings import RouteSettings, Settings, SmartHostSettings
from smtp_edge.config.values.problem import Problem

SHARE_DIGITS = 6
"""Gossip carries shares in millionths. Rounding to them also removes the error of adding floats."""


def find_problems(settings: Settings) -> Iterator[Problem]:
    """Yield an error for each route whose hosts are promised more than all of its mail."""
    for number, route in enumerate(settings.route):
        hosts = [host for host in _list_hosts(settings, route) if host.share]
        if (total := round(sum(host.share for host in hosts), SHARE_DIGITS)) > 1:
            shares = ", ".join(f"{host.name} {host.share:g}" for host in hosts)
            text = f"the shares of the hosts of route {route.name} add up to {total} ({shares}); lower them to 1 in all"
            yield Problem(f"route[{number}].via", text, depends_on=("smart_host",))


def find_warnings(settings: Settings) -> Iterator[str]:
    """Yield a warning for each `share` and each `overflow_after_s` that has no effect."""
    choices = (_list_hosts(settings, route) for route in settings.route)
    competing = {host.name for hosts in choices if len(hosts) > 1 for host in hosts}
    for host in settings.smart_host:
        if host.share and host.elsewhere:
            yield f"smart host {host.name}: share has no effect with `elsewhere`; set it on the nodes that use the host"
        elif host.share and host.name not in competing:
            yield f'smart host {host.name}: share has no effect: no route without "mx" has both this host and another'
    for route in settings.route:
        if route.overflow_after_s != OVERFLOW_AFTER_S and (reason := _explain_no_overflow(settings, route)):
            yield f"route {route.name}: overflow_after_s has no effect: {reason}"


def _list_hosts(settings: Settings, route: RouteSettings) -> list[SmartHostSettings]:
    """Return the smart hosts that divide a route's mail. The hosts after "mx" do not, because they are fallbacks."""
    return [host for host in settings.smart_host if host.name in route.via and MX_VIA not in route.via]


def _explain_no_overflow(settings: Settings, route: RouteSettings) -> str:
    """Return why a route's mail never waits for a cheaper tier, or an empty string if it may."""
    if MX_VIA in route.via:
        return "the route delivers directly"
    if route.priority == "high":
        return "mail of high priority does not wait for a cheaper host"
    hosts = _list_hosts(settings, route)
    costs = {host.cost for host in hosts if not host.backup and host.cost < BACKUP_COST}
    if len(costs) > 1 or any(host.elsewhere for host in hosts):  # only other nodes know the cost of such a host
        return ""
    return "the route's hosts do not differ in `cost`, apart from backups, which take no overflow"
