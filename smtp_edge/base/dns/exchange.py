"""Sends one query to one name server, and returns its response.

Each query has a random id and a socket of its own with a random port, so that a response is hard to forge (RFC 5452
section 9). dnspython parses the response. Its `udp` and `make_query` are not used, because their task, queue and
message objects cost more than that parsing, and direct delivery makes three or four queries for a new domain.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
import struct
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any, NamedTuple

import dns.asyncquery
import dns.exception
import dns.message
import dns.name
from dns.flags import AD, DO, QR, RD, TC
from dns.rcode import FORMERR, NOTIMP, REFUSED, SERVFAIL
from dns.rdataclass import IN
from dns.rdatatype import OPT, RdataType

from smtp_edge.config.values.endpoints import Endpoint

EDNS_PAYLOAD_BYTES = 1232
"""A UDP payload size that avoids IP fragmentation (DNS flag day 2020)."""
DNSSEC_RECORD = struct.pack("!BHHIH", 0, OPT, EDNS_PAYLOAD_BYTES, DO, 0)
"""The OPT record that asks for DNSSEC (RFC 6891 section 6.1.2, RFC 3225)."""
MAY_LACK_QUESTION = (FORMERR, SERVFAIL, NOTIMP, REFUSED)
"""The response codes with which some servers do not repeat the question."""

Address = tuple[Any, ...]
"""A socket address, which begins with the host and the port."""
Reader = Callable[[bytes], dns.message.Message | None]


class Question(NamedTuple):
    """What a name server is asked."""

    name: dns.name.Name
    kind: RdataType
    wants_dnssec: bool = False


def build_query(question: Question, query_id: int) -> bytes:
    """Return a query that asks for recursion, as it is sent (RFC 1035 section 4.1)."""
    flags = RD | AD if question.wants_dnssec else RD
    additional = [DNSSEC_RECORD] if question.wants_dnssec else []
    header = struct.pack("!6H", query_id, flags, 1, 0, 0, len(additional))
    return b"".join((header, question.name.to_wire() or b"", struct.pack("!HH", question.kind, IN), *additional))


def read_response(question: Question, query_id: int, datagram: bytes) -> dns.message.Message | None:
    """Return the response to a query, which may be truncated. Return None for a damaged or an unrelated datagram."""
    try:
        response = dns.message.from_wire(datagram, raise_on_truncation=True)
    except dns.message.Truncated as error:
        response = error.kwargs["message"]
    except Exception:  # dnspython raises more than its own exceptions for damaged records
        return None
    is_response = isinstance(response, dns.message.QueryMessage) and response.flags & QR
    if response.id != query_id or not is_response:
        return None
    asked = [(item.name, item.rdtype, item.rdclass) for item in response.question]
    is_related = asked == [(question.name, question.kind, IN)] if asked else response.rcode() in MAY_LACK_QUESTION
    return response if is_related else None


async def ask(server: Endpoint, question: Question, timeout_s: float, *, use_tcp: bool = False) -> dns.message.Message:
    """Return a server's response. One that is truncated is asked for again by TCP, with the same time limit.

    Raises dnspython's Timeout or another DNSException, OSError or EOFError.
    """
    query_id = secrets.randbits(16)
    query = build_query(question, query_id)
    if not use_tcp:
        response = await _ask_by_udp(server, query, partial(read_response, question, query_id), timeout_s)
        if not response.flags & TC:
            return response
    return await dns.asyncquery.tcp(dns.message.from_wire(query), server.host, timeout_s, server.port)


async def _ask_by_udp(server: Endpoint, query: bytes, read: Reader, timeout_s: float) -> dns.message.Message:
    """Send a query, and return the first datagram of the server that `read` accepts. Raises Timeout or OSError."""
    loop = asyncio.get_running_loop()
    family, address = _locate(server)
    receiver = _Receiver(address, read, loop.create_future())
    transport, _ = await loop.create_datagram_endpoint(lambda: receiver, family=family)
    timer = loop.call_later(timeout_s, receiver.time_out)
    try:
        transport.sendto(query, address)
        return await receiver.response
    finally:
        timer.cancel()
        transport.close()


class _Receiver(asyncio.DatagramProtocol):
    """Waits for one response. Its socket is not connected, so that no ICMP message from anybody ends the wait."""

    def __init__(self, server: Address, read: Reader, response: asyncio.Future[dns.message.Message]) -> None:
        self._server = server
        self._read = read
        self.response = response

    def datagram_received(self, data: bytes, addr: Address) -> None:
        is_awaited = addr[:2] == self._server[:2] and not self.response.done()
        if is_awaited and (response := self._read(data)) is not None:
            self.response.set_result(response)

    def error_received(self, exc: Exception) -> None:
        if not self.response.done():
            self.response.set_exception(exc)

    def time_out(self) -> None:
        self.error_received(dns.exception.Timeout())  # type: ignore[no-untyped-call]


@lru_cache(maxsize=16)
def _locate(server: Endpoint) -> tuple[int, Address]:
    """Return the family of a server's address, and that address as a socket spells it. Raises OSError."""
    family, *_, address = socket.getaddrinfo(server.host, server.port, flags=socket.AI_NUMERICHOST)[0]
    return family, address
