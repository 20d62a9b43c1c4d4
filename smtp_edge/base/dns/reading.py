"""Works out what a response says about the name and the type that were asked for."""

from __future__ import annotations

from typing import NamedTuple

import dns.name
import dns.rcode
from dns.rdata import Rdata
from dns.rdatatype import RdataType
from dns.rdtypes.ANY.CNAME import CNAME
from dns.rdtypes.ANY.MX import MX
from dns.rdtypes.ANY.SOA import SOA
from dns.rdtypes.ANY.TLSA import TLSA
from dns.rdtypes.ANY.TXT import TXT

from smtp_edge.base.dns.answer import MxRecord, Records, Tlsa
from smtp_edge.base.dns.message import AUTHENTIC, AUTHORITATIVE, RECURSION_AVAILABLE, Question, Record, Response
from smtp_edge.base.runtime.outside_server import ServerOut

CHAIN_MAX = 16
"""A response with this many aliases in a row is unusable. They may form a loop."""
TTL_WITHOUT_SOA_S = 300
"""How long a denial is cached if the response does not say."""


class Reading(NamedTuple):
    """What one DNS response says about the name and the type that were asked for."""

    canonical: dns.name.Name
    """The name at which the response's chain of aliases ends."""
    is_alias: bool
    records: Records
    ttl_s: int
    exists: bool
    is_authentic: bool
    """Whether the server claims to have validated the response."""
    is_conclusive: bool
    """Whether the response has records, or else a SOA record that backs their absence (RFC 2308 section 2)."""


def read_answer(response: Response, question: Question, host: str) -> Reading:
    """Return what the name server at `host` has said. Raises ServerOut for an error, a referral or a contradiction."""
    if fault := _find_fault(response, host):
        raise ServerOut(fault)
    aliases, canonical, found = _follow_aliases(response, question)
    exists = response.code != dns.rcode.NXDOMAIN
    if found and not exists:
        raise ServerOut(f"{host} has records for a name that it denies")
    ttls_s = [record.ttl_s for record in (*aliases, *found)]
    if not found:
        ttls_s.append(_find_negative_ttl(response, canonical))
    return Reading(
        canonical,
        is_alias=bool(aliases),
        records=tuple(dict.fromkeys(convert_record(record.data) for record in found)),
        ttl_s=min(ttls_s),
        exists=exists,
        is_authentic=bool(response.flags & AUTHENTIC),
        is_conclusive=bool(found) or _has_authority(response, RdataType.SOA),
    )


def _find_fault(response: Response, host: str) -> str:
    """Return why a response says nothing about the name, or an empty string."""
    if response.code == dns.rcode.SERVFAIL:
        return "the resolver could not find out (SERVFAIL)"
    if response.code not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
        return f"{host} answers {dns.rcode.to_text(dns.rcode.Rcode.make(response.code))}"
    if _is_referral(response):
        return f"{host} does not recurse"
    return ""


def _is_referral(response: Response) -> bool:
    """Return True if a response only points to other servers, or its server cannot know (RFC 2308 section 2.2)."""
    if response.answer or _has_authority(response, RdataType.SOA):
        return False
    refers = response.code == dns.rcode.NOERROR and _has_authority(response, RdataType.NS)
    return refers or not response.flags & (AUTHORITATIVE | RECURSION_AVAILABLE)


def _has_authority(response: Response, kind: RdataType) -> bool:
    return any(record.data.rdtype == kind for record in response.authority)


def _follow_aliases(response: Response, question: Question) -> tuple[list[Record], dns.name.Name, list[Record]]:
    """Return the aliases that lead away from the name, the name at their end, and its records. Raises ServerOut."""
    aliases: list[Record] = []
    name = question.name
    for _ in range(CHAIN_MAX):
        owned = [record for record in response.answer if record.owner == name]
        found = [record for record in owned if record.data.rdtype == question.kind]
        alias = next((record for record in reversed(owned) if record.data.rdtype == RdataType.CNAME), None)
        if found or alias is None:
            return aliases, name, found
        assert isinstance(alias.data, CNAME)
        aliases.append(alias)
        name = alias.data.target
    raise ServerOut("too many aliases")


def _find_negative_ttl(response: Response, name: dns.name.Name) -> int:
    """Return how long the absence of a name's records may be cached (RFC 2308 section 5)."""
    ttls_s = [
        min(record.ttl_s, record.data.minimum)
        for record in response.authority
        if isinstance(record.data, SOA) and name.is_subdomain(record.owner)
    ]
    return min(ttls_s, default=TTL_WITHOUT_SOA_S)


def convert_record(data: Rdata) -> MxRecord | Tlsa | str:
    """Return the data of a record in the form that lookups return."""
    match data:
        case MX():
            return MxRecord(data.preference, data.exchange.to_text())
        case TLSA():
            return Tlsa(int(data.usage), int(data.selector), int(data.mtype), data.cert)
        case TXT():
            return b"".join(data.strings).decode("utf-8", "replace")
        case _:
            return data.to_text()
