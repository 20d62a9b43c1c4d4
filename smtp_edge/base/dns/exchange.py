"""Asks one name server one question, repeatedly if necessary, and returns its response.

dnspython builds, sends and parses the messages. Each question has a random id and a socket of its own with a random
port, so that a response is hard to forge (RFC 5452 section 9).
"""

import asyncio
import secrets
import socket
from typing import NamedTuple

import dns.asyncquery
import dns.exception
import dns.flags
import dns.inet
import dns.name
import dns.rcode
from dns.asyncbackend import DatagramSocket, get_backend  # type: ignore[attr-defined]
from dns.message import Message, Truncated, make_query
from dns.rdatatype import RdataType

from smtp_edge.config.values.endpoints import Endpoint

EDNS_PAYLOAD_BYTES = 1232
"""A UDP payload size that avoids IP fragmentation (DNS flag day 2020)."""


class Question(NamedTuple):
    """What a name server is asked."""

    name: dns.name.Name
    kind: RdataType


class Exchange:
    """One question to one server. Until `aclose` is called, a late response to an earlier `ask` still counts.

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
        self._use_tcp = use_tcp
        self._query = make_query(question.name, question.kind)
        if wants_dnssec:
            self._query.use_edns(0, dns.flags.DO, EDNS_PAYLOAD_BYTES)
            self._query.flags |= dns.flags.AD  # this also works without EDNS (RFC 6840 section 5.7)
        self._socket: DatagramSocket | None = None
        self._receiving: asyncio.Task[Message] | None = None
        """Waits for a response by UDP, and keeps it or the socket's error until `ask` takes that."""
        self._wait_over = wait_over

    @property
    def has_news(self) -> bool:
        """True if a response or an error has arrived, and `ask` has not dealt with it yet."""
        return self._receiving is not None and self._receiving.done()

    async def ask(self, timeout_s: float) -> Message:
        """Return the server's response. One that is truncated is asked for again by TCP, with the same time limit.

        After FORMERR, the query is repeated without EDNS, which the server may not know (RFC 6891 section 7). Raises
        dnspython's Timeout or another DNSException, OSError or EOFError.
        """
        response = await self._ask_once(timeout_s)
        if self._query.edns < 0 or response.rcode() != dns.rcode.FORMERR:
            return response
        self._query.use_edns(False)
        self._query.id ^= 1 + secrets.randbelow(0xFFFF)  # another id, so that a repeated FORMERR is ignored
        return await self._ask_once(timeout_s)

    async def aclose(self) -> None:
        """Stop waiting for a response, and close the socket if one was opened."""
        if self._receiving is not None:
            self._receiving.cancel()
        if self._socket is not None:
            await self._socket.close()  # type: ignore[no-untyped-call]

    async def _ask_once(self, timeout_s: float) -> Message:
        if not self._use_tcp:
            response = await self._ask_by_udp(timeout_s)
            if not response.flags & dns.flags.TC:
                return response
        return await dns.asyncquery.tcp(self._query, self.server.host, timeout_s, self.server.port)

    async def _ask_by_udp(self, timeout_s: float) -> Message:
        if not self.has_news:
            await self._send_and_wait(timeout_s)
        receiving = self._receiving
        if receiving is None or not receiving.done():
            raise dns.exception.Timeout
        self._receiving = None
        return receiving.result()

    async def _send_and_wait(self, timeout_s: float) -> None:
        family = dns.inet.af_for_address(self.server.host)
        address = dns.inet.low_level_address_tuple((self.server.host, self.server.port), family)
        if self._socket is None:
            self._socket = await get_backend("asyncio").make_socket(family, socket.SOCK_DGRAM)  # type: ignore[no-untyped-call]
        if self._receiving is None:
            self._receiving = asyncio.create_task(self._receive(self._socket, address))
        self._wait_over.clear()
        timer = asyncio.get_running_loop().call_later(timeout_s, self._wait_over.set)
        try:
            await dns.asyncquery.send_udp(self._socket, self._query, address)
            await self._wait_over.wait()
        finally:
            timer.cancel()

    async def _receive(self, udp: DatagramSocket, address: object) -> Message:
        """Return the server's response to the query, and end the wait."""
        try:
            while True:
                message = await _receive_message(udp, address)
                if self._is_response(message):
                    return message
        finally:
            self._wait_over.set()

    def _is_response(self, message: Message) -> bool:
        """Return True if a message answers the query. Unlike dnspython, allow a truncated one to lack the question."""
        if message.flags & dns.flags.TC:
            return message.id == self._query.id and bool(message.flags & dns.flags.QR)
        return self._query.is_response(message)


async def _receive_message(udp: DatagramSocket, address: object) -> Message:
    """Return the next message from an address. Damaged ones are ignored, unless they are marked as truncated."""
    message: Message
    try:
        message, _, _ = await dns.asyncquery.receive_udp(
            udp, address, ignore_unexpected=True, ignore_trailing=True, raise_on_truncation=True, ignore_errors=True
        )
    except Truncated as truncated:
        message = truncated.message()  # type: ignore[no-untyped-call]
    return message
