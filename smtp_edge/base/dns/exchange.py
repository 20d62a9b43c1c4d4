"""Asks one name server one question, repeatedly if necessary, and returns its response.

Each question has a random id and a socket of its own with a random port, so that a response is hard to forge (RFC 5452
section 9). dnspython's `udp` is not used, because its task and queue cost more than the parsing of the response.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
from functools import lru_cache
from typing import Any

import dns.asyncquery
import dns.exception
import dns.message
from dns.rcode import FORMERR, NOTIMP, REFUSED, SERVFAIL

from smtp_edge.base.dns.message import (
    OPCODE_BITS,
    RESPONSE,
    TRUNCATED,
    Question,
    Response,
    build_query,
    parse_header,
    parse_response,
)
from smtp_edge.config.values.endpoints import Endpoint

MAY_LACK_QUESTION = (FORMERR, SERVFAIL, NOTIMP, REFUSED)
"""The response codes with which some servers do not repeat the question."""

Address = tuple[Any, ...]
"""A socket address, which begins with the host and the port."""


def read_response(question: Question, query_id: int, datagram: bytes) -> Response | None:
    """Return the response to a query, or None for a damaged or an unrelated datagram.

    Of a truncated response, only the flags are returned, because the rest may be cut off anywhere.
    """
    try:
        header = parse_header(datagram)
        is_response = header.flags & RESPONSE and not header.flags & OPCODE_BITS
        if header.query_id != query_id or not is_response:
            return None
        if header.flags & TRUNCATED:
            return Response(header.flags)
        response = parse_response(datagram)
    except dns.exception.DNSException:
        return None
    is_related = response.questions == (question,) if response.questions else response.code in MAY_LACK_QUESTION
    return response if is_related else None


class Exchange(asyncio.DatagramProtocol):
    """One question to one server. Until `close` is called, a late response to an earlier `ask` still counts.

    Exchanges that share `wait_over` end each other's wait with their outcome, as a timeout would.
    The socket is not connected, so that no ICMP message from anybody ends the wait.
    """

    def __init__(
        self,
        server: Endpoint,
        question: Question,
        wait_over: asyncio.Event,
        *,
        wants_dnssec: bool = False,
        use_tcp: bool = False,
    ) -> None:
        self.server = server
        self.question = question
        self._use_tcp = use_tcp
        self._uses_edns = wants_dnssec
        self._query_id = secrets.randbits(16)
        self._query = build_query(question, self._query_id, wants_dnssec=wants_dnssec)
        self._transport: asyncio.DatagramTransport | None = None
        self._outcome: Response | Exception | None = None
        """A response that has arrived by UDP, or an error of the socket, until `ask` takes it."""
        self._wait_over = wait_over

    @property
    def has_news(self) -> bool:
        """True if a response or an error has arrived, and `ask` has not dealt with it yet."""
        return self._outcome is not None

    async def ask(self, timeout_s: float) -> Response:
        """Return the server's response. One that is truncated is asked for again by TCP, with the same time limit.

        After FORMERR, the query is repeated without EDNS, which the server may not know (RFC 6891 section 7). Raises
        dnspython's Timeout or another DNSException, OSError or EOFError.
        """
        response = await self._ask_once(timeout_s)
        if response.code != FORMERR or not self._uses_edns:
            return response
        self._uses_edns = False
        self._query_id ^= 1 + secrets.randbelow(0xFFFF)  # another id, so that a repeated FORMERR is ignored
        self._query = build_query(self.question, self._query_id, wants_dnssec=True, use_edns=False)
        return await self._ask_once(timeout_s)

    async def _ask_once(self, timeout_s: float) -> Response:
        if not self._use_tcp:
            response = await self._ask_by_udp(timeout_s)
            if not response.flags & TRUNCATED:
                return response
        query = dns.message.from_wire(self._query)
        whole = await dns.asyncquery.tcp(query, self.server.host, timeout_s, self.server.port)
        return parse_response(whole.wire or b"")

    def close(self) -> None:
        """Close the socket, if one was opened."""
        if self._transport is not None:
            self._transport.close()

    async def _ask_by_udp(self, timeout_s: float) -> Response:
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
        if addr[:2] == address[:2] and (response := read_response(self.question, self._query_id, data)) is not None:
            self._conclude(response)

    def error_received(self, exc: Exception) -> None:
        """End the wait with the socket's error."""
        self._conclude(exc)

    def _conclude(self, outcome: Response | Exception) -> None:
        if self._outcome is None:
            self._outcome = outcome
            self._wait_over.set()


@lru_cache(maxsize=16)
def _locate(server: Endpoint) -> tuple[int, Address]:
    """Return the family of a server's address, and that address as a socket spells it. Raises OSError."""
    family, *_, address = socket.getaddrinfo(server.host, server.port, flags=socket.AI_NUMERICHOST)[0]
    return family, address
