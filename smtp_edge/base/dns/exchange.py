"""Asks one name server one question, repeatedly if necessary, and returns its response.

Each question has a random id and a socket of its own with a random port, so that a response is hard to forge (RFC 5452
section 9). dnspython parses the response. Its `udp` and `make_query` are not used, because their task, queue and
message objects cost more than that parsing, and direct delivery makes three or four queries for a new domain.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
import struct
from functools import lru_cache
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
        response = dns.message.from_wire(datagram, raise_on_truncation=True, ignore_trailing=True)
    except dns.message.Truncated as error:
        response = error.kwargs["message"]
    except Exception:  # dnspython raises more than its own exceptions for damaged records
        return None
    is_response = isinstance(response, dns.message.QueryMessage) and response.flags & QR
    if response.id != query_id or not is_response:
        return None
    asked = [(item.name, item.rdtype, item.rdclass) for item in response.question]
    may_lack_question = response.flags & TC or response.rcode() in MAY_LACK_QUESTION
    is_related = asked == [(question.name, question.kind, IN)] if asked else may_lack_question
    return response if is_related else None


class Exchange(asyncio.DatagramProtocol):
    """One question to one server. Until `close` is called, a late response to an earlier `ask` still counts.

    Exchanges that share `wait_over` end each other's wait with their outcome, as a timeout would.
    The socket is not connected, so that no ICMP message from anybody ends the wait.
    """

    def __init__(
        self, server: Endpoint, question: Question, wait_over: asyncio.Event, *, use_tcp: bool = False
    ) -> None:
        self.server = server
        self._question = question
        self._use_tcp = use_tcp
        self._query_id = secrets.randbits(16)
        self._query = build_query(question, self._query_id)
        self._transport: asyncio.DatagramTransport | None = None
        self._outcome: dns.message.Message | Exception | None = None
        """A response that has arrived by UDP, or an error of the socket, until `ask` takes it."""
        self._wait_over = wait_over

    @property
    def has_news(self) -> bool:
        """True if a response or an error has arrived, and `ask` has not dealt with it yet."""
        return self._outcome is not None

    async def ask(self, timeout_s: float) -> dns.message.Message:
        """Return the server's response. One that is truncated is asked for again by TCP, with the same time limit.

        Raises dnspython's Timeout or another DNSException, OSError or EOFError.
        """
        if not self._use_tcp:
            response = await self._ask_by_udp(timeout_s)
            if not response.flags & TC:
                return response
        query = dns.message.from_wire(self._query)
        return await dns.asyncquery.tcp(query, self.server.host, timeout_s, self.server.port)

    def close(self) -> None:
        """Close the socket, if one was opened."""
        if self._transport is not None:
            self._transport.close()

    async def _ask_by_udp(self, timeout_s: float) -> dns.message.Message:
        if self._outcome is None:
            await self._send_and_wait(timeout_s)
        outcome = self._outcome
        self._outcome = None
        if outcome is None:
            raise dns.exception.Timeout
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    async def _send_and_wait(self, timeout_s: float) -> None:
        loop = asyncio.get_running_loop()
        family, address = _locate(self.server)
        if self._transport is None:
            self._transport, _ = await loop.create_datagram_endpoint(lambda: self, family=family)
        self._wait_over.clear()
        timer = loop.call_later(timeout_s, self._wait_over.set)
        try:
            self._transport.sendto(self._query, address)
            await self._wait_over.wait()
        finally:
            timer.cancel()

    def datagram_received(self, data: bytes, addr: Address) -> None:
        """Take the server's response, and ignore any other datagram."""
        _, address = _locate(self.server)
        if addr[:2] == address[:2] and (response := read_response(self._question, self._query_id, data)) is not None:
            self._conclude(response)

    def error_received(self, exc: Exception) -> None:
        """End the wait with the socket's error."""
        self._conclude(exc)

    def _conclude(self, outcome: dns.message.Message | Exception) -> None:
        if self._outcome is None:
            self._outcome = outcome
            self._wait_over.set()


@lru_cache(maxsize=16)
def _locate(server: Endpoint) -> tuple[int, Address]:
    """Return the family of a server's address, and that address as a socket spells it. Raises OSError."""
    family, *_, address = socket.getaddrinfo(server.host, server.port, flags=socket.AI_NUMERICHOST)[0]
    return family, address
