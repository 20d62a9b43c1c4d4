"""A listener with an acceptor that remembers, and a raw client that sees every reply."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from cryptography import x509

from gossip.pki.identity import Authority, Identity, write_new
from router.policy import NO_SENDER, Submission
from smtp_edge.base.storage.spool import Spool, SpoolWriter
from smtp_edge.config.sections.listeners import OWN_DEFAULTS, LimitsSettings, ListenerSettings
from smtp_edge.config.settings import QueueSettings, SinkSettings
from smtp_edge.config.values.section import parse_section
from smtp_edge.core.receive.data.receive_memory import ReceiveMemory
from smtp_edge.core.receive.listeners.listener import Listener, MeshListener, SharedListenerOptions
from smtp_edge.envelope import Client, ReceivedMessage, Recipient
from smtp_edge.reply import Reply
from smtp_edge.sinks.engine.chain import SinkChain
from smtp_edge.sinks.engine.loading import load_sinks
from smtp_edge.sinks.testing import FakeNode
from tests.waiting import LIMIT_S

HOSTNAME = "relay.test"
INLINE_BYTES_MAX = 10_000
QUEUE = QueueSettings(inline_bytes_max=INLINE_BYTES_MAX)


class SmallMailMemory(ReceiveMemory):
    """Has no room for large messages, so that all mail above `INLINE_BYTES_MAX` goes to a spool file."""

    def __init__(self) -> None:
        super().__init__(64 * 1024 * 1024)

    def take_large(self, size_bytes: int) -> bool:
        return False


def chain_of(directory: Path, *sections: Mapping[str, Any]) -> SinkChain:
    """Sinks as [[sink]] has them, in a node of their own."""
    configured_sinks = load_sinks([parse_section(SinkSettings, section) for section in sections])
    node = FakeNode(directory, "ab" * 16, HOSTNAME)
    for configured in configured_sinks:
        configured.sink.node = node
    return SinkChain(configured_sinks)


class Remembering:
    """Accepts everything, or answers as told."""

    def __init__(self, directory: Path) -> None:
        self.messages: list[ReceivedMessage] = []
        self.answer: Callable[[ReceivedMessage], Reply] = lambda message: Reply(250, "Ok: queued as Q1", "2.0.0")
        self.admission: Reply | None = None
        self.delay_s = 0.0
        self.declared: list[int] = []
        """Sizes at RCPT."""
        self._spool = Spool(directory)

    def admit(self, size_bytes: int) -> Reply | None:
        return self.admission

    def check_recipient(
        self, client: Client, recipient: Recipient, size_bytes: int = 0, submission: Submission = NO_SENDER
    ) -> Reply | None:
        self.declared.append(size_bytes)
        return Reply(550, "no route to this destination", "5.4.4") if recipient.domain == "nowhere.test" else None

    def receive(self, message: ReceivedMessage, on_reply: Callable[[Reply], None]) -> None:
        asyncio.get_running_loop().call_later(self.delay_s, on_reply, self._judge(message))

    def _judge(self, message: ReceivedMessage) -> Reply:
        reply = self.answer(message)
        if reply.positive:
            self.messages.append(message)
        return reply

    def spool(self) -> SpoolWriter:
        return self._spool.begin()

    def bodies(self) -> list[bytes]:
        """Mail data of every message, from memory or from its file."""
        return [m.data.path.read_bytes() if m.data.path else (m.data.inline or b"") for m in self.messages]


class RawClient:
    """Sends bytes as given, reads replies as they come."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    def write(self, data: bytes) -> None:
        self.writer.write(data)

    async def reply(self) -> str:
        """One reply; its lines joined by LF, empty at the end of the connection."""
        lines: list[str] = []
        async with asyncio.timeout(LIMIT_S):
            while True:
                line = (await self.reader.readline()).decode().rstrip("\r\n")
                lines.append(line)
                if line[3:4] != "-":
                    return "\n".join(lines)

    async def say(self, line: str) -> str:
        """A command and its reply."""
        self.write(line.encode() + b"\r\n")
        return await self.reply()

    async def replies(self, count: int) -> list[str]:
        return [await self.reply() for _ in range(count)]

    async def send(self, data: bytes) -> str:
        """DATA, the mail data given without its final dot, and the reply to it."""
        assert (await self.say("DATA")).startswith("354")
        self.write(data + b".\r\n")
        return await self.reply()

    async def hello(self) -> RawClient:
        await self.reply()
        await self.say("EHLO client.test")
        return self

    async def secure(self, context: ssl.SSLContext) -> None:
        """STARTTLS."""
        assert (await self.say("STARTTLS")).startswith("220")
        await self.writer.start_tls(context, server_hostname="relay.test")

    def close(self) -> None:
        self.writer.close()


class OpenListener:
    """A running listener."""

    def __init__(self, acceptor: Remembering, address: str, listener: Listener | MeshListener) -> None:
        self.acceptor, self.listener = acceptor, listener
        host, _, port = address.rpartition(":")
        self.host, self.port = host, int(port)
        self._clients: list[RawClient] = []

    async def dial(self, context: ssl.SSLContext | None = None) -> RawClient:
        client = RawClient(*await asyncio.open_connection(self.host, self.port, ssl=context))
        self._clients.append(client)
        return client

    async def client(self) -> RawClient:
        """Connected and greeted."""
        return await (await self.dial()).hello()

    def hang_up(self) -> None:
        for client in self._clients:
            client.close()


@asynccontextmanager
async def open_listener(
    directory: Path, shared: SharedListenerOptions | None = None, *, own_defaults: bool = False, **settings: Any
) -> AsyncIterator[OpenListener]:
    """A client listener; `settings` are those of [[listener]].

    Clients on loopback may relay. Without `own_defaults` they still meet the guards of strangers, set explicitly.
    """
    if not own_defaults:
        settings = {"syntax": "strict", "pipelining": "strict", "bare_newlines": "refuse", **settings}
        node_limits = shared.limits if shared else LimitsSettings()
        guards = {key: getattr(node_limits, key) for key in OWN_DEFAULTS if hasattr(node_limits, key)}
        settings["limits"] = guards | settings.get("limits", {})
    acceptor = Remembering(directory)
    section = parse_section(ListenerSettings, {"listen": "127.0.0.1:0", "allow_networks": ["127.0.0.0/8"], **settings})
    shared = shared or SharedListenerOptions(HOSTNAME, QUEUE, memory=SmallMailMemory())
    listener = Listener(section, acceptor, shared)
    listener.apply(listener.prepare(section, shared))
    door = OpenListener(acceptor, await listener.start(), listener)
    door.shared = shared
    try:
        yield door
    finally:
        door.hang_up()
        await listener.stop(1.0)


def build_identity(authority: Authority, name: str) -> Identity:
    certificate, key = authority.issue(name, at=datetime.now(UTC))
    return Identity(authority.certificate_pem, certificate, key)


@asynccontextmanager
async def open_peer_listener(
    directory: Path, identity: Identity, sinks: SinkChain | None = None
) -> AsyncIterator[OpenListener]:
    """The peers' listener."""
    acceptor = Remembering(directory)
    shared = SharedListenerOptions(HOSTNAME, QUEUE, memory=SmallMailMemory(), sinks=sinks)
    listener = MeshListener("127.0.0.1:0", identity, acceptor, shared, 1_000_000)
    door = OpenListener(acceptor, await listener.start(), listener)
    try:
        yield door
    finally:
        door.hang_up()
        await listener.stop(1.0)


def write_certificate(directory: Path) -> tuple[Path, Path, ssl.SSLContext]:
    """A server certificate, its key, and a client context that trusts it."""
    authority = Authority.create("test", at=datetime.now(UTC))
    certificate, key = authority.issue("relay.test", hosts=["relay.test"], at=datetime.now(UTC))
    assert x509.load_pem_x509_certificate(certificate)
    paths = directory / "server.crt", directory / "server.key"
    write_new(paths[0], certificate, mode=0o644)
    write_new(paths[1], key, mode=0o600)
    context = ssl.create_default_context(cadata=authority.certificate_pem.decode())
    return *paths, context


async def dial(address: str) -> RawClient:
    host, _, port = address.rpartition(":")
    return RawClient(*await asyncio.open_connection(host, int(port)))
