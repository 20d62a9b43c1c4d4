"""Queries DNS with dnspython, and caches a bounded number of answers for their TTL.

An answer is *secure* if the resolver has validated it (RFC 4035) and `[dns] trust_ad` says that the resolver can be
trusted. SERVFAIL, timeouts and bogus signatures raise `LookupFailed`, after which mail is retried and never bounced.

A broken resolver may answer NXDOMAIN to everything. NXDOMAIN is therefore certain only if it comes with the zone's SOA
record (RFC 2308 section 5), or if the resolver can name the root servers.
"""

from __future__ import annotations

from contextlib import suppress

import dns.asyncresolver
import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.nameserver
import dns.rdatatype
import dns.resolver
from dns.rdata import Rdata
from dns.rdatatype import RdataType
from dns.rdtypes.ANY.MX import MX
from dns.rdtypes.ANY.TLSA import TLSA
from dns.rdtypes.ANY.TXT import TXT

from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.config.settings import DnsSettings
from smtp_edge.config.values.endpoints import DNS_PORT, Endpoint
from smtp_edge.core.send.dns.answer import DnsAnswer, LookupFailed, MxRecord, Tlsa

EDNS_PAYLOAD_BYTES = 1232
"""A UDP payload size that avoids IP fragmentation (DNS flag day 2020)."""
FALLBACK_SERVER = "127.0.0.1"
"""The name server if /etc/resolv.conf lists none (resolv.conf(5))."""


class DnsClient:
    """Sends DNS queries with dnspython, and caches the answers for their TTL."""

    def __init__(self, settings: DnsSettings) -> None:
        self._settings = settings
        self._resolver: dns.asyncresolver.Resolver | None = None
        self._knows_the_root: bool | None = None

    async def lookup(self, name: str, kind: str) -> DnsAnswer:
        """Look up the records of one type for a name. Raises LookupFailed if there is no answer."""
        asked = parse_name(name)
        try:
            answer = await self._dns().resolve(
                asked, kind, search=False, raise_on_no_answer=False, lifetime=self._settings.timeout_s
            )
        except dns.resolver.NXDOMAIN as error:
            return await self._missing(name, asked, error)
        except (dns.exception.DNSException, OSError, EOFError) as error:
            raise LookupFailed(f"DNS: {_explain(error)} for {kind} of {name}") from error
        records = tuple(map(_read_record, answer.rrset or ()))
        return DnsAnswer(name, _text(answer.canonical_name), records, self._is_secure(answer.response.flags))

    async def _missing(self, name: str, asked: dns.name.Name, error: dns.resolver.NXDOMAIN) -> DnsAnswer:
        response: dns.message.Message = error.response(asked)  # type: ignore[no-untyped-call]
        shown = any(rrset.rdtype == dns.rdatatype.SOA for rrset in response.authority)
        certain = shown or await self._resolver_knows_the_root()
        return DnsAnswer(name, name, secure=self._is_secure(response.flags), exists=False, certain=certain)

    async def _resolver_knows_the_root(self) -> bool:
        """Return True if the resolver can name the root servers. Only a positive result is remembered."""
        if not self._knows_the_root:
            self._knows_the_root = False
            with suppress(dns.exception.DNSException, OSError):
                await self._dns().resolve(dns.name.root, RdataType.NS, search=False, lifetime=self._settings.timeout_s)
                self._knows_the_root = True
        return self._knows_the_root

    def _is_secure(self, flags: int) -> bool:
        return self._settings.trust_ad and bool(flags & dns.flags.AD)

    def _dns(self) -> dns.asyncresolver.Resolver:
        if self._resolver is None:
            self._resolver = _build_resolver(self._settings)
        return self._resolver


def parse_name(text: str) -> dns.name.Name:
    """Parse an absolute domain name, using IDNA 2008 beyond ASCII. Raises LookupFailed if it is invalid."""
    try:
        codec = dns.name.IDNA_2008_Practical if not text.isascii() else None
        return dns.name.from_text(text, dns.name.root, codec)
    except (dns.exception.DNSException, UnicodeError) as error:
        raise LookupFailed(f"DNS: {text!r} is no domain name") from error


def _read_record(record: Rdata) -> MxRecord | Tlsa | str:
    match record:
        case MX():
            return MxRecord(record.preference, record.exchange.to_text())
        case TLSA():
            return Tlsa(int(record.usage), int(record.selector), int(record.mtype), record.cert)
        case TXT():
            return b"".join(record.strings).decode("utf-8", "replace")
        case _:
            return record.to_text()


def _build_resolver(settings: DnsSettings) -> dns.asyncresolver.Resolver:
    resolver = dns.asyncresolver.Resolver(configure=False)
    if settings.servers:
        resolver.nameservers = [_nameserver(server) for server in settings.servers]
    else:
        try:
            resolver = dns.asyncresolver.Resolver()
        except dns.resolver.NoResolverConfiguration:
            resolver.nameservers = [FALLBACK_SERVER]
    resolver.timeout = min(2.0, settings.timeout_s)
    resolver.lifetime = settings.timeout_s
    if settings.cache_max:
        resolver.cache = dns.resolver.LRUCache(settings.cache_max)
    if settings.trust_ad:
        resolver.use_edns(0, dns.flags.DO, EDNS_PAYLOAD_BYTES)
        resolver.flags = dns.flags.RD | dns.flags.AD
    return resolver


def _nameserver(server: str) -> dns.nameserver.Nameserver:
    endpoint = Endpoint.parse(server, default_port=DNS_PORT)
    return dns.nameserver.Do53Nameserver(endpoint.host, endpoint.port)


def _text(name: dns.name.Name) -> str:
    return name.to_text(omit_final_dot=True).lower()


def _explain(error: BaseException) -> str:
    match error:
        case dns.resolver.LifetimeTimeout():
            return "no answer in time"
        case dns.resolver.NoNameservers():
            return "the resolver could not find out (SERVFAIL)"
        case OSError():
            return error.strerror or "no resolver reached"
        case _:
            return describe_error(error)
