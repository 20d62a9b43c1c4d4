"""Works out what a response says about the name and the type that were asked for."""

from typing import NamedTuple

import dns.flags
import dns.name
import dns.rcode
from dns.message import AnswerForNXDOMAIN, ChainTooLong, Message, QueryMessage
from dns.rdata import Rdata
from dns.rdataclass import IN
from dns.rdatatype import RdataType
from dns.rdtypes.ANY.MX import MX
from dns.rdtypes.ANY.TLSA import TLSA
from dns.rdtypes.ANY.TXT import TXT

from smtp_edge.base.dns.answer import MxRecord, Records, Tlsa
from smtp_edge.base.runtime.outside_server import ServerOut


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


def read_answer(response: Message, host: str) -> Reading:
    """Return what the name server at `host` has said. Raises ServerOut for an error, a referral or a contradiction."""
    if fault := _find_fault(response, host):
        raise ServerOut(fault)
    assert isinstance(response, QueryMessage)
    try:
        chain = response.resolve_chaining()
    except ChainTooLong:
        raise ServerOut("too many aliases") from None
    except AnswerForNXDOMAIN:
        raise ServerOut(f"{host} has records for a name that it denies") from None
    return Reading(
        chain.canonical_name,
        is_alias=bool(chain.cnames),
        records=tuple(dict.fromkeys(map(convert_record, chain.answer or ()))),
        ttl_s=chain.minimum_ttl,
        exists=response.rcode() != dns.rcode.NXDOMAIN,
        is_authentic=bool(response.flags & dns.flags.AD),
        is_conclusive=bool(chain.answer) or _has_authority(response, RdataType.SOA),
    )


def _find_fault(response: Message, host: str) -> str:
    """Return why a response says nothing about the name, or an empty string."""
    if response.rcode() == dns.rcode.SERVFAIL:
        return "the resolver could not find out (SERVFAIL)"
    if response.rcode() not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
        return f"{host} answers {dns.rcode.to_text(response.rcode())}"
    if _is_referral(response):
        return f"{host} does not recurse"
    return ""


def _is_referral(response: Message) -> bool:
    """Return True if a response only points to other servers, or its server cannot know (RFC 2308 section 2.2)."""
    if any(records.rdclass == IN for records in response.answer) or _has_authority(response, RdataType.SOA):
        return False
    refers = response.rcode() == dns.rcode.NOERROR and _has_authority(response, RdataType.NS)
    return refers or not response.flags & (dns.flags.AA | dns.flags.RA)


def _has_authority(response: Message, kind: RdataType) -> bool:
    return any(records.rdtype == kind and records.rdclass == IN for records in response.authority)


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
