"""An imitation of what a relay meets in direct delivery: its clients, a name server, and the MX hosts of all domains.

    domain              MX hosts                               distance          TLS
    dN.test             mx.dN.test, all at one address         none              no
    dN.OPERATOR.test    mx1.OPERATOR.test, mx2.OPERATOR.test   the operator's    yes
    dN.own.test         mx.dN.own.test                         20 to 150 ms      yes

The second byte of a host's address is its round-trip time in milliseconds. A host delays all that it sends by that
time, and its greeting by one more for the TCP handshake. No packet is lost, and no domain has an MTA-STS policy.
Everything must run in a network namespace of its own, because the hosts listen on port 25 of all addresses.
"""

import asyncio
import bisect
import contextlib
import itertools
import math
import random
import ssl
import struct
import time
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple, cast

from tests.bench.lab.relays.contender import RelayError

A = 1
SOA = 6
MX = 15
SESSIONS = 20
STALL_S = 120.0
NEAR_ADDRESS = bytes((127, 0, 1, 1))
ROUND_TRIPS_MS = range(20, 151)
LOOKUP_S = 0.01
"""The time that the name server takes for the names of distant hosts and their domains."""
OWN = "own"
GROUPS = "X25519:P-256"
"""The curves of hosts and nodes. Left to the machine's OpenSSL, the hosts can choose another one for each relay."""
KEY_SHARE = 51
PRE_SHARED_KEY = 41
"""The extension by which a server resumes a session (RFC 8446 section 4.2)."""
SESSION_ID_OFFSET = 43
CURVES = {23: "prime256v1", 24: "secp384r1", 25: "secp521r1", 29: "X25519", 30: "X448", 4588: "X25519MLKEM768"}
"""OpenSSL's names of the groups for key exchanges, by their number in TLS."""


class Operator(NamedTuple):
    """A company whose MX hosts receive the mail of many domains."""

    share: float
    """Its part of all mail."""
    domains: int
    round_trip_ms: int


OPERATORS = {
    "first": Operator(share=0.3, domains=10_000, round_trip_ms=20),
    "second": Operator(share=0.15, domains=10_000, round_trip_ms=30),
    "third": Operator(share=0.1, domains=10, round_trip_ms=50),
    "fourth": Operator(share=0.05, domains=5000, round_trip_ms=80),
}
OWN_DOMAINS = 50_000
"""The number of domains with MX hosts of their own, which get the rest of the mail."""


def list_new_domains() -> Iterator[str]:
    """Yield domains of which none comes twice, and whose hosts are on this machine."""
    return (f"d{number}.test" for number in itertools.count())


def list_distant_domains() -> Iterator[str]:
    """Yield domains of which none comes twice, and whose hosts are distant and offer STARTTLS."""
    return (f"d{number}.{OWN}.test" for number in itertools.count())


def draw_usual_domains(seed: int = 1) -> Iterator[str]:
    """Yield the domains of usual mail. Within each group, the domain of rank N gets 1/N as much as the first."""
    rng = random.Random(seed)
    sizes = {name: operator.domains for name, operator in OPERATORS.items()} | {OWN: OWN_DOMAINS}
    shares = [operator.share for operator in OPERATORS.values()]
    shares.append(1 - sum(shares))
    weights = list(itertools.accumulate(1 / rank for rank in range(1, OWN_DOMAINS + 1)))
    while True:
        [group] = rng.choices(list(sizes), shares)
        rank = bisect.bisect(weights, rng.random() * weights[sizes[group] - 1])
        yield f"d{rank}.{group}.test"


class NameServer(asyncio.DatagramProtocol):
    """Answers for the domains in the module's table, and counts the queries."""

    def __init__(self, counts: Counter[str]) -> None:
        self._counts = counts

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.DatagramTransport, transport)

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self._counts["DNS queries"] += 1
        end = data.index(0, 12) + 5
        name = data[12 : end - 4]
        group = next((group for group in (*OPERATORS, OWN) if name.endswith(_encode_name(group, "test"))), "")
        kind = data[end - 3]
        if kind == MX:
            records = _list_exchangers(group)
        elif kind == A:
            records = [_choose_address(name, group)]
        else:
            kind = SOA
            records = [b"\xc0\x0c\xc0\x0c" + struct.pack("!5I", 1, 3600, 600, 86400, 300)]
        answers = 0 if kind == SOA else len(records)
        response = data[:2] + struct.pack("!5H", 0x8180, 1, answers, len(records) - answers, 0) + data[12:end]
        for record in records:
            response += b"\xc0\x0c" + struct.pack("!HHIH", kind, 1, 300, len(record)) + record
        if group:
            asyncio.get_running_loop().call_later(LOOKUP_S, self._transport.sendto, response, addr)
        else:
            self._transport.sendto(response, addr)


def _encode_name(*labels: str) -> bytes:
    return b"".join(bytes([len(label)]) + label.encode() for label in (*labels, ""))


def _list_exchangers(group: str) -> list[bytes]:
    """Return the data of the MX records of a domain in this group."""
    if group in OPERATORS:
        return [b"\0\x0a" + _encode_name(host, group, "test") for host in ("mx1", "mx2")]
    return [b"\0\x0a\x02mx\xc0\x0c"]


def _choose_address(name: bytes, group: str) -> bytes:
    if not group:
        return NEAR_ADDRESS
    number = zlib.crc32(name)
    drawn_ms = ROUND_TRIPS_MS[number % len(ROUND_TRIPS_MS)]
    round_trip_ms = OPERATORS[group].round_trip_ms if group in OPERATORS else drawn_ms
    return bytes((127, round_trip_ms)) + number.to_bytes(4)[:2]


class Handshake(NamedTuple):
    """What a server has chosen in a handshake of TLS 1.3."""

    curve: str
    is_resumed: bool


def read_server_hello(record: bytes) -> Handshake:
    """Read the first TLS record of a server (RFC 8446 section 4.1.3)."""
    end = 5 + int.from_bytes(record[3:5])
    at = SESSION_ID_OFFSET + 1 + record[SESSION_ID_OFFSET] + 5  # after the cipher, the compression and a length
    extensions = {}
    while at < end:
        kind, size = struct.unpack_from("!HH", record, at)
        extensions[kind] = record[at + 4 : at + 4 + size]
        at += 4 + size
    number = int.from_bytes(extensions.get(KEY_SHARE, b"")[:2])
    return Handshake(CURVES.get(number, f"group {number}"), PRE_SHARED_KEY in extensions)


class MxSession(asyncio.Protocol):
    """One session at an MX host, which accepts all mail. It does its own TLS, so that the handshake is delayed too."""

    def __init__(self, counts: Counter[str], context: ssl.SSLContext) -> None:
        self._counts = counts
        self._context = context
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls: ssl.SSLObject | None = None
        self._unread = b""
        self._handshake: Handshake | None = None
        self._is_in_data = False
        self._has_quit = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._counts["connections"] += 1
        self._transport = cast(asyncio.Transport, transport)
        address, _ = transport.get_extra_info("sockname")
        self._round_trip_s = int(address.split(".")[1]) / 1000
        self._send(b"220 mx.test ESMTP\r\n", 2 * self._round_trip_s)

    def data_received(self, data: bytes) -> None:
        tls = self._tls
        self._unread += data if tls is None else self._decrypt(tls, data)
        replies = b"".join(self._answer())
        if tls is not None:
            if replies:
                tls.write(replies)
            replies = self._outgoing.read()
            if self._handshake is None and len(replies) > SESSION_ID_OFFSET:  # an alert is shorter
                self._handshake = read_server_hello(replies)
                self._counts[self._handshake.curve] += 1
                self._counts["resumed" if self._handshake.is_resumed else "full handshakes"] += 1
        if replies:
            self._send(replies, self._round_trip_s)

    def _decrypt(self, tls: ssl.SSLObject, records: bytes) -> bytes:
        self._incoming.write(records)
        text = b""
        with contextlib.suppress(ssl.SSLError):  # usually because the rest has not arrived
            while piece := tls.read(65536):
                text += piece
        return text

    def _answer(self) -> Iterator[bytes]:
        """Yield the replies to the commands and messages that have arrived whole."""
        while (end := b"\r\n.\r\n" if self._is_in_data else b"\r\n") in self._unread:
            text, _, self._unread = self._unread.partition(end)
            if self._is_in_data:
                self._is_in_data = False
                self._counts["messages"] += 1
                self._counts["encrypted messages"] += self._tls is not None
                yield b"250 2.0.0 Ok\r\n"
            else:
                yield self._obey(text[:4].upper())

    def _obey(self, verb: bytes) -> bytes:
        match verb:
            case b"EHLO" if self._round_trip_s and self._tls is None:
                return b"250-mx.test\r\n250-STARTTLS\r\n250 PIPELINING\r\n"
            case b"EHLO":
                return b"250-mx.test\r\n250 PIPELINING\r\n"
            case b"STAR":
                self._tls = self._context.wrap_bio(self._incoming, self._outgoing, server_side=True)
                return b"220 2.0.0 Go ahead\r\n"
            case b"DATA":
                self._is_in_data = True
                return b"354 Go on\r\n"
            case b"QUIT":
                self._has_quit = True
                return b"221 2.0.0 Bye\r\n"
            case _:
                return b"250 2.0.0 Ok\r\n"

    def _send(self, data: bytes, delay_s: float) -> None:
        if delay_s:
            asyncio.get_running_loop().call_later(delay_s, self._write, data, self._has_quit)
        else:
            self._write(data, self._has_quit)

    def _write(self, data: bytes, is_last: bool) -> None:
        if not self._transport.is_closing():
            self._transport.write(data)
        if is_last:
            self._transport.close()


class Internet:
    """The clients, the name server and the MX hosts. Every message has a sender of its own."""

    def __init__(self, message: bytes) -> None:
        self.counts: Counter[str] = Counter()
        """What the name server and the hosts have seen so far."""
        self._message = message + b".\r\n"
        self._senders = itertools.count()
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._context.set_groups(GROUPS)

    async def open(self, pem: Path) -> None:
        """Start the name server and the MX hosts. `pem` has the hosts' certificate and key."""
        loop = asyncio.get_running_loop()
        self._context.load_cert_chain(pem)
        await loop.create_datagram_endpoint(lambda: NameServer(self.counts), local_addr=("127.0.0.1", 53))
        await loop.create_server(lambda: MxSession(self.counts, self._context), "0.0.0.0", 25, backlog=1000)

    async def send(self, ports: Sequence[int], domains: Iterator[str], count: int, rate: float = math.inf) -> None:
        """Submit a message for each of the next domains, and wait until the hosts have them all. Raises RelayError."""
        began = time.monotonic()
        before = self.counts["messages"]
        plan = zip((began + number / rate for number in range(count)), domains, strict=False)
        sessions = range(min(SESSIONS, count))
        await asyncio.gather(*(self._submit(ports[number % len(ports)], plan) for number in sessions))
        deadline = time.monotonic() + STALL_S
        while (arrived := self.counts["messages"] - before) < count:
            if time.monotonic() > deadline:
                raise RelayError(f"{arrived} of {count} messages arrived")
            await asyncio.sleep(0.01)

    async def _submit(self, port: int, plan: Iterator[tuple[float, str]]) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)

        async def say(text: bytes, replies: int = 1) -> None:
            writer.write(text)
            while replies:
                line = await reader.readline()
                if line[:1] not in (b"2", b"3"):
                    raise RelayError(f"the relay answers {line!r}")
                replies -= line[3:4] != b"-"

        with contextlib.closing(writer):
            await say(b"")
            await say(b"EHLO client.example.org\r\n")
            for at, domain in plan:
                await asyncio.sleep(at - time.monotonic())
                sender = f"s{next(self._senders)}@example.org"
                await say(f"MAIL FROM:<{sender}>\r\nRCPT TO:<r@{domain}>\r\nDATA\r\n".encode(), 3)
                await say(self._message)
            await say(b"QUIT\r\n")
