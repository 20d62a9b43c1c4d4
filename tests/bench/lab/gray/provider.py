"""An imitated provider with STARTTLS, AUTH and PIPELINING, which can hang, slow down, defer or drop packets."""

import asyncio
import contextlib
import random
import ssl
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from tests.support.servers.names import Table

PORT = 2587
HICCUP_S = 5.0
ACCEPTED = "250 2.0.0 queued"
REPLIES = {"AUTH": "235 2.7.0 welcome", "QUIT": "221 2.0.0 bye", "DATA": "503 5.5.1 RCPT first"}
FILTER = """table ip lab {
  set dead { type ipv4_addr; }
  set dead_ports { type ipv4_addr . inet_service; }
  set forgotten { type ipv4_addr . inet_service; }
  chain out { type filter hook output priority 0; }
  chain in { type filter hook input priority 0; ip daddr @dead drop; ip saddr @dead drop; meta mark 1 drop
    ip daddr . tcp dport @dead_ports drop; ip daddr . tcp sport @forgotten drop; }
}"""


async def nft(script: str) -> None:
    """Change the packet filter of the bench's own network namespace."""
    await asyncio.to_thread(subprocess.run, ["nft", "-f", "-"], input=f"{script}\n", text=True, check=True, timeout=60)


@dataclass(frozen=True)
class Behaviour:
    """What a provider does. The defaults are those of a healthy one."""

    hang: str = ""
    """Where a sick session stops for ever: `banner`, a verb, `dot`, or `kept` (after it has queued the message)."""
    share: float = 1.0
    """The share of the sessions that are sick."""
    banner_s: float = 0.0
    rcpt_s: float = 0.0
    dot_s: float = 0.05
    hiccups: float = 0.0
    """The share of the messages that take `HICCUP_S`."""
    defer: float = 0.0
    """The share of the messages that get `reply` at `defer_at`."""
    defer_at: str = "dot"
    reply: str = "451 4.3.0 Temporary local problem, try again later"
    hole: bool = False
    """Whether all packets of the provider's first address are dropped."""
    dns: Sequence[str] = ()
    """What the name server does instead of giving the addresses."""
    idle_s: float | None = None
    """A connection that has carried a message is closed after this idle time."""
    nat: bool = False
    """Whether such a connection is not closed, but has its packets dropped."""


HEALTHY = Behaviour()


@dataclass(eq=False)
class Provider:
    """A smart host. `on_mail` gets the recipient of each message that it takes, and the provider."""

    name: str
    addresses: Sequence[str]
    names: Table
    tls: ssl.SSLContext
    rng: random.Random
    on_mail: Callable[[str, Provider], None]
    behaviour: Behaviour = HEALTHY
    _tasks: set[asyncio.Task[None] | None] = field(default_factory=set)

    async def behave(self, behaviour: Behaviour) -> None:
        """Change what the provider does. Sessions that hang stay so."""
        if behaviour.hole != self.behaviour.hole:
            await nft(f"{'add' if behaviour.hole else 'delete'} element ip lab dead {{ {self.addresses[0]} }}")
        self.behaviour = behaviour
        self.names.records[f"{self.name}.test A"] = behaviour.dns or self.addresses
        self.names.records[f"{self.name}.test"] = behaviour.dns

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._tasks.add(asyncio.current_task())
        with contextlib.suppress(OSError, EOFError, asyncio.CancelledError), contextlib.closing(writer):
            await _Session(self, reader, writer, self.rng.random()).run()
        self._tasks.discard(asyncio.current_task())


@dataclass
class _Session:
    provider: Provider
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    lot: float
    """The session is sick if this is below the provider's `share`."""
    recipient: str = ""

    async def run(self) -> None:
        await asyncio.sleep(self.provider.behaviour.banner_s)
        reply = await self._reach("banner") or "220 provider.test ESMTP"
        while True:
            self.writer.write(f"{reply}\r\n".encode() if reply else b"")
            if reply.startswith("221"):
                return
            line = await self._read(self.provider.behaviour.idle_s if reply == ACCEPTED else None)
            verb = line.partition(" ")[0].upper()
            reply = await self._reach(verb) or await self._obey(verb, line)

    async def _read(self, idle_s: float | None) -> str:
        """Return the next command. Raises TimeoutError if the connection is idle for too long."""
        try:
            async with asyncio.timeout(idle_s):
                return (await self.reader.readuntil(b"\n")).decode().strip()
        except TimeoutError:
            if self.provider.behaviour.nat:
                address, _ = self.writer.get_extra_info("sockname")
                _, port = self.writer.get_extra_info("peername")
                await nft(f"add element ip lab forgotten {{ {address} . {port} }}")
                await self.reader.read()
            raise

    async def _reach(self, stage: str) -> str:
        """Hang at a stage until the client leaves, or return the deferral for it, or an empty string to go on."""
        behaviour = self.provider.behaviour
        if stage == behaviour.hang and self.lot < behaviour.share:
            await self.reader.read()
            raise EOFError
        return behaviour.reply if stage == behaviour.defer_at and self.provider.rng.random() < behaviour.defer else ""

    async def _obey(self, verb: str, line: str) -> str:
        match verb:
            case "EHLO":
                offer = "AUTH PLAIN" if self.writer.get_extra_info("ssl_object") else "STARTTLS"
                return f"250-provider.test\r\n250-PIPELINING\r\n250-8BITMIME\r\n250 {offer}"
            case "STARTTLS":
                self.writer.write(b"220 2.0.0 go ahead\r\n")
                await self.writer.start_tls(self.provider.tls)
                return ""
            case "MAIL" | "RSET":
                self.recipient = ""
            case "RCPT":
                await asyncio.sleep(self.provider.behaviour.rcpt_s)
                self.recipient = line.partition("<")[2].partition(">")[0]
            case "DATA" if self.recipient:
                return await self._take_message()
        return REPLIES.get(verb, "250 ok")

    async def _take_message(self) -> str:
        provider = self.provider
        self.writer.write(b"354 go ahead\r\n")
        await self.reader.readuntil(b"\r\n.\r\n")
        has_hiccup = provider.rng.random() < provider.behaviour.hiccups
        await asyncio.sleep(HICCUP_S if has_hiccup else provider.behaviour.dot_s)
        if deferral := await self._reach("dot"):
            return deferral
        provider.on_mail(self.recipient, provider)
        await self._reach("kept")
        return ACCEPTED
