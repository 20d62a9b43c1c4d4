"""Asks the DNS about clients, domains and lists. A query that fails is never taken for a name that does not exist."""

from __future__ import annotations

import contextlib
import enum
import secrets
from collections.abc import Sequence
from dataclasses import dataclass

import dns.asyncresolver
import dns.exception
import dns.name
import dns.rdataclass
import dns.rdatatype
import dns.resolver

from smtp_edge.config.values.networks import parse_address
from smtp_edge.features.applications.authres.lookups import NO_NAME, QUESTION_S_MAX, parse_servers
from smtp_edge.features.applications.restrictions.dns_lists import DnsList
from smtp_edge.features.applications.restrictions.names import is_hostname
from smtp_edge.sinks.api import OutsideServer, ServerOut

CACHE_MAX = 10_000
"""Most answers that are kept for their time to live. The one that was used longest ago is dropped first."""
NAMES_MAX = 3
"""Most PTR names of a client whose addresses are looked up."""


class DomainKind(enum.Enum):
    """What the DNS says about mail for a domain."""

    KNOWN = enum.auto()
    UNKNOWN = enum.auto()
    NULL_MX = enum.auto()
    """The domain declares that it takes no mail (RFC 7505)."""


@dataclass(frozen=True, slots=True)
class ClientNames:
    """The host names of a client. Each is empty if there is none."""

    reverse: str = ""
    """The name in the PTR record, which the owner of the address can choose freely."""
    verified: str = ""
    """A name in a PTR record that also has the client's address."""
    failed: bool = False
    """True if a query has failed, so that an empty name may exist after all."""


class Resolver:
    """A caching DNS client. Without `servers` it asks those of the system. Raises ValueError for a bad server."""

    def __init__(self, servers: Sequence[str]) -> None:
        self._uses_system = not servers
        try:
            self._resolver = dns.asyncresolver.Resolver(configure=self._uses_system)
        except dns.resolver.NoResolverConfiguration:  # every query then fails, but most restrictions need none
            self._resolver = dns.asyncresolver.Resolver(configure=False)
        if servers:
            self._resolver.nameservers = parse_servers(servers)
        self._resolver.cache = self._cache = dns.resolver.LRUCache(CACHE_MAX)
        self._server = OutsideServer("the DNS resolver", QUESTION_S_MAX, probe=self._probe)
        self._lists: dict[str, OutsideServer] = {}

    async def ask(self, name: str, kind: str, server: OutsideServer | None = None) -> list[str]:
        """Return the records of one type for a name, as text. A failure counts against `server`. Raises ServerOut."""
        try:
            absolute = dns.name.from_text(name)
        except NO_NAME:
            return []
        keys = ((absolute, dns.rdatatype.from_text(each), dns.rdataclass.IN) for each in (kind, "ANY"))
        if any(self._cache.get(key) is not None for key in keys):  # a cached answer says nothing about the server
            return await self._query(name, kind)
        async with (server or self._server).call():
            return await self._query(name, kind)

    async def ask_list(self, dns_list: DnsList, label: str) -> list[str]:
        """Return the addresses with which a list answers for a label. Raises ServerOut."""
        zone = dns_list.zone
        if zone not in self._lists:  # the probe asks for a name that no cache has
            self._lists[zone] = OutsideServer(
                f"the DNS list {dns_list.public_name}",
                QUESTION_S_MAX,
                probe=lambda: self._query(f"{secrets.token_hex(6)}.invalid.{zone}", "A"),
            )
        return await self.ask(f"{label}.{zone}", "A", self._lists[zone])

    async def _query(self, name: str, kind: str) -> list[str]:
        try:
            answer = await self._resolver.resolve(  # the time limit of the call ends first
                name, kind, lifetime=2 * QUESTION_S_MAX, raise_on_no_answer=False, search=False
            )
        except (dns.resolver.NXDOMAIN, *NO_NAME):
            return []
        except (dns.exception.DNSException, OSError) as error:
            # The library's text quotes the name, which may contain a subscriber's key.
            raise ServerOut(f"the query for {kind} has failed") from error
        return [record.to_text() for record in answer.rrset or ()]

    async def _probe(self) -> None:
        """Wait for any reply to a query that a resolver answers by itself (RFC 6761 section 6.4)."""
        with contextlib.suppress(ServerOut):
            await self._query(f"{secrets.token_hex(6)}.invalid", "A")

    async def classify(self, domain: str) -> DomainKind:
        """Find out whether a domain has an MX, A or AAAA record. Raises ServerOut."""
        hosts = [record.split()[-1] for record in await self.ask(domain, "MX")]
        if hosts:
            return DomainKind.NULL_MX if set(hosts) == {"."} else DomainKind.KNOWN
        known = await self.ask(domain, "A") or await self.ask(domain, "AAAA")
        return DomainKind.KNOWN if known else DomainKind.UNKNOWN

    async def find_names(self, address: str) -> ClientNames:
        """Look up the names of a client, and check that one of them leads back to its address."""
        parsed = parse_address(address)
        if parsed is None:
            return ClientNames()
        if self._uses_system and str(parsed) in ("127.0.0.1", "::1"):  # they are in /etc/hosts, not in the DNS
            return ClientNames("localhost", "localhost")
        reverse = ""
        try:
            pointers = await self.ask(parsed.reverse_pointer, "PTR")
            for name in sorted(name.rstrip(".").lower() for name in pointers if is_hostname(name))[:NAMES_MAX]:
                reverse = reverse or name
                if parsed in map(parse_address, await self.ask(name, "A" if parsed.version == 4 else "AAAA")):
                    return ClientNames(name, name)
        except ServerOut:
            return ClientNames(reverse, failed=True)
        return ClientNames(reverse)
