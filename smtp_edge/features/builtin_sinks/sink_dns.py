"""Gives a sink its DNS client, which asks the sink's own `dns_servers`, or else those of the node."""

from collections.abc import Sequence

from smtp_edge.base.dns.answer import BadName, Records
from smtp_edge.base.dns.client import DnsClient
from smtp_edge.base.monitoring.findings import DNS_SUBJECT
from smtp_edge.config.values.types import parse_server
from smtp_edge.sinks.api import OutsideServer, Sink


class SinkDns:
    """The DNS client that all sessions of a sink share. Raises ValueError for a bad server."""

    def __init__(self, sink: str, servers: Sequence[str]) -> None:
        try:
            self._own = tuple(map(parse_server, servers))
        except ValueError as error:
            raise ValueError(f"dns_servers: {error}") from None
        self.servers = self._own
        self.client = DnsClient(servers, name=f"{DNS_SUBJECT} of {sink}" if servers else DNS_SUBJECT)

    def follow(self, sink: Sink) -> None:
        """Use the servers of the sink's node, which a reload can change, unless the sink has its own."""
        servers = self._own or tuple(sink.node.dns_servers)
        if servers != self.servers:
            self.client.server.close()
            self.client = DnsClient(servers)
            self.servers = servers

    async def find(self, name: str, kind: str, server: OutsideServer | None = None) -> Records:
        """Return the records of one type. A text that is not a domain name has none. Raises LookupFailed."""
        try:
            return (await self.client.lookup(name, kind, server)).records
        except BadName:
            return ()
