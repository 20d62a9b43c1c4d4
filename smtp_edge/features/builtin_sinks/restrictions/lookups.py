"""Asks the DNS about clients, domains and lists. A query that fails is never taken for a name that does not exist."""

import contextlib
import enum
import secrets
from collections.abc import Sequence

from smtp_edge.base.dns.answer import LookupFailed, MxRecord, Records
from smtp_edge.base.dns.client import PROBE_S, TIMEOUT_S, parse_name
from smtp_edge.base.dns.client_names import ClientNames, find_names
from smtp_edge.base.runtime.outside_server import find_server
from smtp_edge.config.values.networks import parse_address
from smtp_edge.features.builtin_sinks.restrictions.dns_lists import DnsList
from smtp_edge.features.builtin_sinks.sink_dns import SinkDns
from smtp_edge.sinks.api import OutsideServer, ServerOut


class DomainKind(enum.Enum):
    """What the DNS says about mail for a domain."""

    KNOWN = enum.auto()
    UNKNOWN = enum.auto()
    NULL_MX = enum.auto()
    """The domain declares that it takes no mail (RFC 7505)."""


class Resolver(SinkDns):
    """Makes the DNS queries of the restrictions. Raises ValueError for a bad server."""

    def __init__(self, servers: Sequence[str]) -> None:
        super().__init__("restrictions", servers)
        self._lists: dict[str, OutsideServer] = {}

    async def ask(self, name: str, kind: str, server: OutsideServer | None = None) -> Records:
        """Return the records of one type for a name. A failure counts against `server`. Raises ServerOut."""
        try:
            return await self.find(name, kind, server)
        except LookupFailed as error:  # its text quotes the name, which may contain a subscriber's key
            raise ServerOut(f"the DNS query for {kind} has failed", server=find_server(error)) from None

    async def ask_list(self, dns_list: DnsList, label: str) -> list[str]:
        """Return the addresses with which a list answers for a label. Raises ServerOut."""
        zone = dns_list.zone
        if zone not in self._lists:
            name = f"the DNS list {dns_list.public_name}"
            self._lists[zone] = OutsideServer(name, TIMEOUT_S, probe=lambda: self._probe_list(zone))
        blamed = None if self.client.server.fault else self._lists[zone]
        return list(map(str, await self.ask(f"{label}.{zone}", "A", blamed)))

    async def _probe_list(self, zone: str) -> None:
        """Ask a list for a name that no cache has, unless the resolver itself is silent."""
        name = f"{secrets.token_hex(6)}.invalid"
        try:
            with contextlib.suppress(ServerOut):
                await self.client.query(parse_name(name), "A", PROBE_S)
        except OSError:
            self.client.server.suspect("no answer in time")
        else:
            await self.client.query(parse_name(f"{name}.{zone}"), "A", TIMEOUT_S)

    async def classify(self, domain: str) -> DomainKind:
        """Find out whether a domain has an MX, A or AAAA record. Raises ServerOut."""
        hosts = [record.host for record in await self.ask(domain, "MX") if isinstance(record, MxRecord)]
        if hosts:
            return DomainKind.NULL_MX if set(hosts) == {"."} else DomainKind.KNOWN
        known = await self.ask(domain, "A") or await self.ask(domain, "AAAA")
        return DomainKind.KNOWN if known else DomainKind.UNKNOWN

    async def find_names(self, address: str) -> ClientNames:
        """Look up the names of a client, and check that one of them leads back to its address."""
        parsed = parse_address(address)
        if parsed is None:
            return ClientNames()
        if not self.servers and str(parsed) in ("127.0.0.1", "::1"):  # they are in /etc/hosts, not in the DNS
            return ClientNames("localhost", "localhost")
        return await find_names(self.client, parsed)
