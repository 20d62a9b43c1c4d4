"""Queries are those of `dns.message`, and every response that it accepts is read as it reads it."""

import contextlib
import random

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rrset
import pytest
from dns.rdataclass import IN
from dns.rdatatype import RdataType

from smtp_edge.base.dns.reading import Reading, convert_record, read_answer
from smtp_edge.base.dns.wire import EDNS_PAYLOAD_BYTES, Query, Question, Record, Response
from smtp_edge.base.runtime.outside_server import ServerOut
from tests.long_form import FULL

NAMES = ("a.test.", "A.Test.", "b.test.", "mx.a.test.", "test.", ".", r"odd\.\255.test.")
DATA = {
    "A": ("192.0.2.1", "192.0.2.2"),
    "AAAA": ("2001:db8::1", "::ffff:192.0.2.1"),
    "MX": ("10 mx.a.test.", "20 b.test.", "0 ."),
    "CNAME": NAMES,
    "TXT": ('"v=STSv1;" " id=1"', r'"\255"'),
    "TLSA": ("3 1 0 abcd",),
    "PTR": NAMES,
    "NS": NAMES,
    "SOA": ("ns.test. host.test. 1 2 3 4 50", "ns.test. host.test. 1 2 3 4 5000"),
}
TTLS_S = (0, 30, 600, 2**31)
CODES = ("NOERROR",) * 8 + ("NXDOMAIN", "NXDOMAIN", "SERVFAIL", "BADVERS")
RESPONSES_COUNT = 60
"""The responses that one seed draws."""


def draw_response(rng: random.Random, query: Query) -> bytes:
    """Return a response with any records in any section. Every second one has a few random bytes."""
    asked = dns.message.from_wire(query.wire)
    asked.question[0].name = dns.name.from_text(rng.choice([str.lower, str.upper])(str(query.question.name)))
    response = dns.message.make_response(asked)
    response.flags = dns.flags.from_text(rng.choice(["QR RA", "QR RA AD", "QR AA", "QR"]))
    response.set_rcode(dns.rcode.from_text(rng.choice(CODES)))
    likely = ([query.question.kind.name, "CNAME"], ["SOA"], ["A"])
    for section, kinds in zip(response.sections[1:], likely, strict=True):
        for _ in range(rng.randrange(5)):
            kind = rng.choice(kinds * 10 + list(DATA))
            owner = rng.choice(NAMES[:3] * 2 + NAMES)
            section.append(dns.rrset.from_text(owner, rng.choice(TTLS_S), "IN", kind, rng.choice(DATA[kind])))
    wire = bytearray(response.to_wire())
    for _ in range(rng.choice([0, 0, 1, 3])):
        wire[rng.randrange(len(wire))] = rng.choice([0, 1, 3, 0x0C, 0xC0, rng.randrange(256)])
    return bytes(wire)


def list_ours(response: Response, records: tuple[Record, ...]) -> list[tuple[str, int, int, str]]:
    return [(str(it.owner).lower(), it.kind, it.ttl_s, response.decode(it).to_text().lower()) for it in records]


def list_theirs(section: list[dns.rrset.RRset]) -> list[tuple[str, int, int, str]]:
    return [(str(it.name).lower(), it.rdtype, it.ttl, it[0].to_text().lower()) for it in section if it.rdclass == IN]


def compare_records(response: Response) -> None:
    theirs = dns.message.from_wire(response.wire, ignore_trailing=True, one_rr_per_rrset=True)
    assert (response.flags, response.code) == (theirs.flags, theirs.rcode())
    assert list_ours(response, response.answer) == list_theirs(theirs.answer)
    assert list_ours(response, response.authority) == list_theirs(theirs.authority)


def compare_reading(reading: Reading, message: dns.message.Message) -> None:
    assert isinstance(message, dns.message.QueryMessage)
    chain = message.resolve_chaining()
    assert (reading.canonical, reading.is_alias) == (chain.canonical_name, bool(chain.cnames))
    assert reading.ttl_s == chain.minimum_ttl
    if message.question[0].rdtype not in (RdataType.CNAME, RdataType.SOA):  # of these, dnspython keeps only the last
        theirs = {str(convert_record(data)).lower() for data in chain.answer or ()}
        assert {str(record).lower() for record in reading.records} == theirs


def compare(query: Query, wire: bytes) -> bool:
    """Compare both ways to read a datagram, and return True if it is a usable response."""
    try:
        message = dns.message.from_wire(wire, ignore_trailing=True)
    except dns.exception.DNSException:
        with contextlib.suppress(dns.exception.DNSException, ServerOut):  # the damage may be in an unused record
            read_answer(query.parse_response(wire), "192.0.2.53")
        return False
    if message.flags & dns.flags.TC or not message.question:
        return False
    if not dns.message.from_wire(query.wire).is_response(message):
        with pytest.raises(dns.exception.DNSException):
            query.parse_response(wire)
        return False
    response = query.parse_response(wire)
    compare_records(response)
    try:
        reading = read_answer(response, "192.0.2.53")
    except ServerOut:
        return False
    compare_reading(reading, message)
    return True


@pytest.mark.parametrize("seed", range(200 if FULL else 8))
def test_a_response_is_read_as_dnspython_reads_it(seed: int) -> None:
    rng = random.Random(seed)
    usable_count = 0
    for _ in range(RESPONSES_COUNT):
        question = Question(dns.name.from_text("a.test."), RdataType[rng.choice(list(DATA))])
        query = Query(7, question, wants_dnssec=True, has_edns=rng.random() < 0.5)
        usable_count += compare(query, draw_response(rng, query))
    assert usable_count > RESPONSES_COUNT / 5


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("wants_dnssec", [False, True])
def test_a_query_is_that_of_dnspython(name: str, wants_dnssec: bool) -> None:
    theirs = dns.message.make_query(name, "MX", id=7)
    if wants_dnssec:
        theirs.use_edns(0, dns.flags.DO, EDNS_PAYLOAD_BYTES)
        theirs.flags |= dns.flags.AD
    question = Question(dns.name.from_text(name), RdataType.MX)
    assert Query(7, question, wants_dnssec=wants_dnssec, has_edns=wants_dnssec).wire == theirs.to_wire()
