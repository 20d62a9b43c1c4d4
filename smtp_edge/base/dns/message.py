"""Builds DNS queries and splits responses into their records (RFC 1035 section 4.1).

dnspython parses each name and the data of each record. Its `Message` is not used, because it sorts the records into
sets, and encodes each of them again for that. This costs as much as the parsing, and direct delivery makes three or
four queries for a new domain.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

import dns.flags
import dns.name
import dns.rdata
import dns.wire
from dns.rdataclass import IN
from dns.rdatatype import OPT, RdataType

HEADER = "!6H"
"""The id, the flags, and the number of entries in each of the four sections."""
QUESTION_FIELDS = "!HH"
"""The type and the class, which follow the name."""
RECORD_FIELDS = "!HHIH"
"""The type, the class, the TTL and the length of the data, which follow the name."""
OPCODE_BITS = 0x7800
CODE_BITS = 0x000F
# Operations on dnspython's enumeration of flags are much slower than those on integers.
RESPONSE = dns.flags.QR.value
AUTHORITATIVE = dns.flags.AA.value
TRUNCATED = dns.flags.TC.value
RECURSION_DESIRED = dns.flags.RD.value
RECURSION_AVAILABLE = dns.flags.RA.value
AUTHENTIC = dns.flags.AD.value
TTL_VALID_MAX_S = 2**31 - 1
"""A greater TTL counts as zero (RFC 2181 section 8)."""
EDNS_PAYLOAD_BYTES = 1232
"""A UDP payload size that avoids IP fragmentation (DNS flag day 2020)."""
DNSSEC_RECORD = b"\0" + struct.pack(RECORD_FIELDS, OPT, EDNS_PAYLOAD_BYTES, dns.flags.DO, 0)
"""The OPT record that asks for DNSSEC (RFC 6891 section 6.1.2, RFC 3225)."""


class Question(NamedTuple):
    """What a name server is asked."""

    name: dns.name.Name
    kind: RdataType | int
    record_class: int = IN


class Header(NamedTuple):
    """The beginning of a message."""

    query_id: int
    flags: int
    question_count: int
    answer_count: int
    authority_count: int
    additional_count: int


class Record(NamedTuple):
    """A resource record."""

    owner: dns.name.Name
    ttl_field: int
    """The TTL as it was sent. An OPT record uses this field for other purposes."""
    data: dns.rdata.Rdata

    @property
    def ttl_s(self) -> int:
        """How long the record may be cached."""
        return self.ttl_field if self.ttl_field <= TTL_VALID_MAX_S else 0


class Response(NamedTuple):
    """The parts of a response that a stub resolver needs. Records of other classes than IN are left out."""

    flags: int
    code: int = 0
    """The response code, including the bits that EDNS adds."""
    questions: tuple[Question, ...] = ()
    answer: tuple[Record, ...] = ()
    authority: tuple[Record, ...] = ()


def build_query(question: Question, query_id: int, *, wants_dnssec: bool = False, use_edns: bool = True) -> bytes:
    """Return a query that asks for recursion, as it is sent.

    Without EDNS, the AD bit alone asks whether the answer was validated (RFC 6840 section 5.7).
    """
    flags = RECURSION_DESIRED | AUTHENTIC if wants_dnssec else RECURSION_DESIRED
    additional = [DNSSEC_RECORD] if wants_dnssec and use_edns else []
    header = struct.pack(HEADER, query_id, flags, 1, 0, 0, len(additional))
    fields = struct.pack(QUESTION_FIELDS, question.kind, question.record_class)
    return b"".join((header, question.name.to_wire() or b"", fields, *additional))


def parse_header(wire: bytes) -> Header:
    """Return the header of a message. Raises DNSException if the message is too short."""
    return Header(*dns.wire.Parser(wire).get_struct(HEADER))


def parse_response(wire: bytes) -> Response:
    """Parse a whole response, and ignore any bytes that follow it. Raises DNSException if it is damaged."""
    parser = dns.wire.Parser(wire)
    header = Header(*parser.get_struct(HEADER))
    questions = tuple(_parse_question(parser) for _ in range(header.question_count))
    answer = _parse_section(parser, header.answer_count)
    authority = _parse_section(parser, header.authority_count)
    additional = _parse_section(parser, header.additional_count)
    return Response(header.flags, _assemble_code(header, additional), questions, _keep_in(answer), _keep_in(authority))


def _parse_question(parser: dns.wire.Parser) -> Question:
    name = dns.name.from_wire_parser(parser)
    kind, record_class = parser.get_struct(QUESTION_FIELDS)
    return Question(name, kind, record_class)


def _parse_section(parser: dns.wire.Parser, count: int) -> list[Record]:
    records = []
    for _ in range(count):
        owner = dns.name.from_wire_parser(parser)
        kind, record_class, ttl_field, data_bytes = parser.get_struct(RECORD_FIELDS)
        with parser.restrict_to(data_bytes):
            data = dns.rdata.from_wire_parser(record_class, kind, parser)
        records.append(Record(owner, ttl_field, data))
    return records


def _assemble_code(header: Header, additional: list[Record]) -> int:
    """Return the response code, whose upper eight bits begin the TTL of an OPT record (RFC 6891 section 6.1.3)."""
    code = header.flags & CODE_BITS
    for record in additional:
        if record.data.rdtype == OPT:
            upper_bits = record.ttl_field >> 24
            code |= upper_bits << 4
    return code


def _keep_in(records: list[Record]) -> tuple[Record, ...]:
    """Return the records of the class IN."""
    return tuple(record for record in records if record.data.rdclass == IN)
