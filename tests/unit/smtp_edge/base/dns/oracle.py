"""Builds DNS responses, and compares our reading of one with that of dnspython's own message objects."""

from __future__ import annotations

import dns.exception
import dns.flags
import dns.message
import dns.rcode
import dns.rrset
from dns.rdataclass import IN
from dns.rdatatype import RdataType

from smtp_edge.base.dns.message import parse_response
from smtp_edge.base.dns.reading import Reading, convert_record, read_answer
from smtp_edge.base.runtime.outside_server import ServerOut

SOA = "test. 600 IN SOA ns.test. host.test. 1 2 3 4 50"


def build(answer=(), authority=(), *, kind="MX", code="NOERROR", flags="QR RA") -> bytes:
    """Return a response to a question about a.test, with the records in this order."""
    response = dns.message.make_response(dns.message.make_query("a.test.", kind, use_edns=0, id=7))
    response.flags = dns.flags.from_text(flags)
    response.set_rcode(dns.rcode.from_text(code))
    for section, lines in ((response.answer, answer), (response.authority, authority)):
        for line in lines:
            owner, ttl, record_class, record_kind, data = line.split(maxsplit=4)
            section.append(dns.rrset.from_text(owner, int(ttl), record_class, record_kind, data))
    return response.to_wire()


def read_with_ours(wire: bytes) -> Reading | None:
    """Return what a response says about its own question, or None if it is damaged or unusable."""
    try:
        response = parse_response(wire)
        return read_answer(response, response.questions[0], "192.0.2.53") if response.questions else None
    except (dns.exception.DNSException, ServerOut):
        return None


def compare(wire: bytes) -> Reading | None:
    """Return our reading, after checking it against dnspython's if that takes the bytes for a response."""
    ours = read_with_ours(wire)
    try:
        theirs = dns.message.from_wire(wire, ignore_trailing=True)
    except dns.exception.DNSException:
        return ours
    is_response = isinstance(theirs, dns.message.QueryMessage) and theirs.flags & dns.flags.QR
    if not is_response or [item.rdclass for item in theirs.question] != [IN]:
        return ours
    assert parse_response(wire).code == theirs.rcode()
    try:
        chain = theirs.resolve_chaining()
    except dns.exception.DNSException:
        assert ours is None
        return None
    assert (ours is not None) == is_usable(theirs)
    if ours is not None:
        assert ours.canonical == chain.canonical_name
        assert ours.is_alias == bool(chain.cnames)
        assert ours.is_authentic == bool(theirs.flags & dns.flags.AD)
        # dnspython keeps only the last record of a type that allows one, and only the closest SOA record.
        assert set(ours.records) >= set(map(convert_record, chain.answer or ()))
        assert bool(ours.records) == bool(chain.answer)
        assert ours.ttl_s <= chain.minimum_ttl
    return ours


def is_usable(response: dns.message.Message) -> bool:
    """Return True if a response is neither an error nor a referral (RFC 2308 section 2.2)."""
    if response.rcode() not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
        return False
    authority = {rrset.rdtype for rrset in response.authority if rrset.rdclass == IN}
    if any(rrset.rdclass == IN for rrset in response.answer) or RdataType.SOA in authority:
        return True
    if response.rcode() == dns.rcode.NOERROR and RdataType.NS in authority:
        return False
    return bool(response.flags & (dns.flags.AA | dns.flags.RA))
