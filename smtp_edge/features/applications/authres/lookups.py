"""Blocking DNS queries for the SPF and DKIM libraries, with configurable servers and a deadline per message.

A missing name or record gives an empty answer. A server that refuses, fails or times out raises LookupFailed.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

import dns.exception
import dns.inet
import dns.name
import dns.nameserver
import dns.rdata
import dns.resolver

from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.config.values.endpoints import DNS_PORT, Endpoint

QUESTION_S_MAX = 5.0
"""The timeout of one DNS query, including its retries."""
NO_NAME = (
    dns.name.LabelTooLong,
    dns.name.NameTooLong,
    dns.name.EmptyLabel,
    dns.name.BadEscape,
    dns.name.IDNAException,
    UnicodeError,
)


class LookupFailed(Exception):
    """A DNS query failed temporarily. A later query may succeed."""


def parse_servers(servers: Sequence[str]) -> list[dns.nameserver.Nameserver]:
    """Parse DNS servers given as `address`, `address:port` or `[address]:port`. Raises ValueError."""
    found: list[dns.nameserver.Nameserver] = []
    for text in servers:
        try:
            server = Endpoint.parse(text, default_port=DNS_PORT)
        except ValueError:
            server = Endpoint()
        if server.address is None or not server.port:
            raise ValueError(f"dns_servers: {text!r} is not an IP address with an optional port")
        found.append(dns.nameserver.Do53Nameserver(server.host, server.port))
    return found


def build_resolver(servers: Sequence[str]) -> dns.resolver.Resolver:
    """Build a resolver that uses `servers`, or the system's servers if that is empty.

    Raises ValueError if a server is invalid or there is none.
    """
    if not servers:
        try:
            return dns.resolver.Resolver()
        except dns.resolver.NoResolverConfiguration as error:
            raise ValueError(f"dns_servers: must be set, because this machine has no DNS servers: {error}") from None
    resolver = dns.resolver.Resolver(configure=False)
    resolver.nameservers = parse_servers(servers)
    return resolver


class Lookups:
    """Makes and caches the DNS queries for one message. It is thread-safe."""

    def __init__(self, resolver: dns.resolver.Resolver, deadline: float) -> None:
        """Prepare queries that must end by `deadline`, a value of `time.monotonic`."""
        self._resolver, self._deadline = resolver, deadline
        self._known: dict[tuple[str, str], tuple[dns.rdata.Rdata, ...]] = {}

    def ask(self, name: str, kind: str) -> tuple[dns.rdata.Rdata, ...]:
        """Return the DNS records of type `kind` for a name, following CNAMEs. Raises LookupFailed."""
        key = name.lower().rstrip("."), kind
        if key not in self._known:
            self._known[key] = self._ask(name, kind)
        return self._known[key]

    def text(self, name: str) -> list[bytes]:
        """Return the TXT records of a name, each with its strings joined. Raises LookupFailed."""
        return [b"".join(record.strings) for record in self.ask(name, "TXT")]  # type: ignore[attr-defined]

    def _ask(self, name: str, kind: str) -> tuple[dns.rdata.Rdata, ...]:
        left_s = self._deadline - time.monotonic()
        if left_s <= 0:
            raise LookupFailed("the time for this message is up")
        try:
            answer = self._resolver.resolve(
                name, kind, lifetime=min(left_s, QUESTION_S_MAX), raise_on_no_answer=False, search=False
            )
        except (dns.resolver.NXDOMAIN, *NO_NAME):
            return ()
        except (dns.exception.DNSException, OSError) as error:
            raise LookupFailed(f"{kind} of {name}: {describe_error(error)}") from error
        return tuple(answer.rrset or ())
