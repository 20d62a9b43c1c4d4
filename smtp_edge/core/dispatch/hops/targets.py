"""Finds the address and the connection settings of each next hop. It does no I/O."""

from collections.abc import Mapping
from dataclasses import replace

from gossip.linkstate import NodeId, Snapshot
from router.decision import PEER, Hop, HopKind
from router.sites.sites import Sites
from smtp_edge.config.own_classes import EVENTS_CLASS
from smtp_edge.config.presets import refuses_null_sender
from smtp_edge.config.settings import DomainSettings, OAuthSettings, Settings, SmartHostSettings
from smtp_edge.config.values.endpoints import Endpoint
from smtp_edge.core.send.attempt import DeliveryTarget
from smtp_edge.sinks.engine.unknown_hops import describe_unknown_hop

ANY_DOMAIN = DomainSettings(name="*")

_EVENTS_HOP_ID = f"{HopKind.SMART_HOST}:{EVENTS_CLASS}"


class DeliveryTargets:
    """Looks up the address and connection settings of next hops.

    Smart hosts come from the configuration, other nodes from gossip, and MX destinations from the domain in the hop
    id.
    """

    def __init__(self, settings: Settings, sites: Sites | None = None) -> None:
        self._sites = sites
        self._peers: dict[str, DeliveryTarget] = {}
        """The targets of peers, by hop id."""
        self._addresses: dict[NodeId, str] = {}
        self._peer_connections_max = settings.router.window_max
        self.configure(settings)

    def configure(self, settings: Settings) -> None:
        """Replace the settings of smart hosts and MX delivery. The addresses of peers are kept."""
        oauth = {section.name: section for section in settings.oauth}
        author = settings.dsn.author_address
        own = [_host_target(host, oauth.get(host.oauth), author) for host in settings.smart_host if not host.elsewhere]
        self._hosts = {target.hop.id: target for target in own}
        elsewhere = [Hop(HopKind.SMART_HOST, host.name) for host in settings.smart_host if host.elsewhere]
        self._elsewhere = {hop.id: hop for hop in elsewhere}
        self._mx = settings.mx
        self._domains = {domain.name: domain for domain in settings.domain}

    def limit_recipients(self, known: Mapping[str, int]) -> None:
        """Apply the limits on recipients per message that smart hosts have revealed, given by hop id."""
        for hop_id, host in self._hosts.items():
            limit = min(filter(None, (host.settings.recipients_max, known.get(hop_id, 0))), default=0)
            if limit != host.recipients_max:
                self._hosts[hop_id] = replace(host, recipients_max=limit)

    def learn(self, snapshot: Snapshot) -> None:
        """Update the addresses of peers from a gossip snapshot."""
        for node in snapshot.nodes:
            address = node.info.mesh_address
            if address != self._addresses.get(node.node_id) and (endpoint := Endpoint.find(address)) is not None:
                hop = Hop(PEER, node.node_id)
                limit = self._peer_connections_max
                target = DeliveryTarget(hop, endpoint.host, endpoint.port, tls="mesh", connections_max=limit)
                self._peers[hop.id] = target
                self._addresses[node.node_id] = address

    def find(self, hop_id: str) -> DeliveryTarget | None:
        """Return the address and connection settings of the next hop with this id, or None if it is unknown."""
        return self._hosts.get(hop_id) or self._peers.get(hop_id) or self._find_domain(hop_id)

    def find_named(self, hop_id: str) -> Hop | None:
        """Return the hop with this id if `find` knows it, or if it is a smart host that is `elsewhere`.

        The endpoint of delivery events is left out, because it takes no mail.
        """
        if hop_id == _EVENTS_HOP_ID:
            return None
        target = self.find(hop_id)
        return target.hop if target is not None else self._elsewhere.get(hop_id)

    def describe_unknown(self, hop_id: str) -> str:
        """Say that `find` does not know a hop, and name the most similar one."""
        return describe_unknown_hop(str(hop_id), (*self._hosts, *self._elsewhere, *self._peers))

    def _find_domain(self, hop_id: str) -> DeliveryTarget | None:
        """Return the connection settings for the MX hosts of an `mx:DOMAIN` hop, or None for any other id."""
        try:
            hop = Hop.parse(hop_id)
        except ValueError:
            return None
        if hop.kind is not HopKind.MX:
            return None
        limits = self._domains.get(hop.name, ANY_DOMAIN)
        domain = self._sites.get(hop) if self._sites is not None else None
        site_max = self._mx.connections_max if domain is None else domain.site.connections_max
        return DeliveryTarget(
            hop,
            hop.name,
            self._mx.port,
            source=self._mx.source,
            helo=self._mx.helo,
            connections_max=limits.connections_max or self._mx.connections_max,
            recipients_max=limits.recipients_max,
            messages_per_connection_max=self._mx.messages_per_connection_max,
            is_reuse_configured="messages_per_connection_max" in self._mx.given,
            site="" if domain is None else domain.site.name,
            site_connections_max=site_max,
        )


def _host_target(host: SmartHostSettings, oauth: OAuthSettings | None, author: str) -> DeliveryTarget:
    """Convert the configuration of a smart host into the connection settings that the client uses."""
    return DeliveryTarget(
        Hop.parse(f"{HopKind.SMART_HOST}:{host.name}"),
        host.host,
        host.port,
        protocol="lmtp" if host.protocol == "lmtp" else "smtp",
        settings=host,
        sink=host.sink,
        tls=host.tls,
        user=host.user,
        password_file=host.password_file,
        oauth=oauth,
        source=host.source,
        helo=host.helo,
        connections_max=host.connections_max,
        recipients_max=host.recipients_max,
        messages_per_connection_max=host.messages_per_connection_max,
        is_reuse_configured="messages_per_connection_max" in host.given,
        bounce_sender=author if refuses_null_sender(host) else "",
    )
