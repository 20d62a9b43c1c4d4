"""Completes listen addresses without a host, such as `:25`, with the node's own: the host of `gossip.listen`.

With these, a file that all nodes share needs neither the address of any one node nor a wildcard. A listener's
`loopback` is turned off where it has nothing to add, so the rest of the node can take it at its word.
"""

from ipaddress import ip_network

from msgspec.structs import replace

from smtp_edge.config.sections.listeners import ListenerSettings
from smtp_edge.config.settings import Settings
from smtp_edge.config.values.endpoints import LOOPBACK, Endpoint


def complete_addresses(settings: Settings) -> Settings:
    """Return the settings with a host in the addresses of all listeners and of the metrics."""
    own = Endpoint.find(settings.gossip.listen)
    if own is None or own.address is None:  # the checks report it
        return settings
    listeners = tuple(_complete_listener(listener, own) for listener in settings.listener)
    metrics = replace(settings.metrics, listen=complete_address(settings.metrics.listen, own))
    return _settle_loopback(replace(settings, listener=listeners, metrics=metrics))


def complete_address(listen: str, own: Endpoint) -> str:
    """Return a listen address with the host of `own`, if it has only a port."""
    return str(own).rpartition(":")[0] + listen if listen[:1] == ":" and listen[1:].isdecimal() else listen


def _complete_listener(listener: ListenerSettings, own: Endpoint) -> ListenerSettings:
    """Complete the address. If loopback may relay, the own address may too, because local programs come from there."""
    listen = complete_address(listener.listen, own)
    networks = listener.allow_networks
    allows_loopback = any(not isinstance(item, str) and item.is_loopback for item in networks)
    is_network_address = not (own.is_local or own.is_wildcard)
    if listen != listener.listen and allows_loopback and is_network_address:
        networks = (*networks, ip_network(own.host))
    return replace(listener, listen=listen, allow_networks=networks)


def _settle_loopback(settings: Settings) -> Settings:
    """Turn `loopback` off for listeners that are on loopback already, or whose port there is meant for something else.

    In the place of a smart host that has not started yet, the node would send its mail to itself.
    """
    taken = {host.port for host in settings.smart_host if host.host.lower() in (LOOPBACK, "localhost")}
    for listen in (settings.admin.listen, settings.metrics.listen, *(item.listen for item in settings.listener)):
        endpoint = Endpoint.find(listen)
        if endpoint is not None and endpoint.dialled_locally().host == LOOPBACK:
            taken.add(endpoint.port)
    listeners = []
    for listener in settings.listener:
        endpoint = Endpoint.find(listener.listen) or Endpoint(LOOPBACK)
        is_needless = endpoint.is_local or endpoint.port in taken
        listeners.append(replace(listener, loopback=False) if is_needless else listener)
    return replace(settings, listener=tuple(listeners))
