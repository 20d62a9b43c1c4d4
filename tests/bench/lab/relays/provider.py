"""An imitation of a mail provider's submission service, at a distance: STARTTLS, AUTH, and reply times that vary.

The distance is a proxy that delays all bytes by half the round-trip time in each direction, and a new connection by one
more round trip for the TCP handshake. It loses no packets and does not limit the bandwidth.
"""

import asyncio
import contextlib
import math
import random
import ssl
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field

MEDIAN_S, SIGMA = 0.35, 0.45
"""The time from the final dot to its reply is lognormal, so that 90 % of the replies take 0.17 to 0.73 s."""
SLOW_SHARE, SLOW_S = 0.005, 5.0
"""By default, this share of the replies takes `SLOW_S` instead."""
LOGIN_S = 0.05
EHLO = "250-provider.example.org\r\n250-PIPELINING\r\n250-8BITMIME\r\n250 {}"

Session = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


@dataclass
class Provider:
    """One provider. With `workers`, it works on only so many messages at once, and the others wait inside it."""

    address: str
    round_trip_s: float
    tls: ssl.SSLContext
    rng: random.Random
    workers: int = 0
    slow_share: float = SLOW_SHARE
    arrivals: list[tuple[float, str]] = field(default_factory=list)
    """The monotonic time and the recipient's local part of each accepted message."""
    waits_s: list[float] = field(default_factory=list)
    """How long each message waited for a worker."""
    commands: Counter[str] = field(default_factory=Counter)

    def limit_mps(self, connections: int) -> float:
        """Return the most messages a second that this many connections can carry, at one round trip for each."""
        mean_s = self.slow_share * SLOW_S + (1 - self.slow_share) * MEDIAN_S * math.exp(SIGMA**2 / 2)
        return min(connections / (mean_s + self.round_trip_s), (self.workers or math.inf) / mean_s)

    @contextlib.asynccontextmanager
    async def serving(self, port: int) -> AsyncIterator[None]:
        """Accept connections at `address` and `port` within the block."""
        self._free_workers = asyncio.Semaphore(self.workers or 1_000_000)
        async with _listening(self._talk, self.address, 0) as self._inner_port:  # noqa: SIM117
            async with _listening(self._delay, self.address, port):
                yield

    async def _delay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await asyncio.sleep(1.5 * self.round_trip_s)  # the server learns of a connection with the third packet
        inner_reader, inner_writer = await asyncio.open_connection(self.address, self._inner_port)
        await asyncio.gather(self._carry(reader, inner_writer), self._carry(inner_reader, writer))

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        def write(data: bytes) -> None:
            if not writer.is_closing():
                writer.write(data)

        try:
            with contextlib.suppress(ConnectionError):
                while data := await reader.read(65536):
                    asyncio.get_running_loop().call_later(self.round_trip_s / 2, write, data)
            await asyncio.sleep(self.round_trip_s / 2)
        finally:
            writer.close()

    async def _talk(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        secure, logged_in, recipient, reply = False, False, "", "220 provider.example.org ESMTP"
        while True:
            if reply:
                writer.write(reply.encode() + b"\r\n")
            line = (await reader.readuntil(b"\n")).decode()
            verb = line.split(" ")[0].strip().upper()
            self.commands[verb] += 1
            reply = "250 2.0.0 Ok"
            if verb == "EHLO":
                reply = EHLO.format("AUTH PLAIN" if secure else "STARTTLS")
            elif verb == "STARTTLS":
                writer.write(b"220 2.0.0 Go ahead\r\n")
                await writer.start_tls(self.tls)
                secure, reply = True, ""
            elif verb == "AUTH" and secure:
                await asyncio.sleep(LOGIN_S)
                logged_in, reply = True, "235 2.7.0 Welcome"
            elif verb in ("AUTH", "MAIL", "RCPT", "DATA") and not logged_in:
                reply = "530 5.7.0 Start TLS and log in first"
            elif verb == "RCPT":
                recipient = line.partition("<")[2].partition("@")[0]
            elif verb == "DATA":
                writer.write(b"354 Go on\r\n")
                await reader.readuntil(b"\r\n.\r\n")
                await self._work_on(recipient)
            elif verb == "QUIT":
                writer.write(b"221 2.0.0 Bye\r\n")
                return

    async def _work_on(self, recipient: str) -> None:
        came = time.monotonic()
        async with self._free_workers:
            self.waits_s.append(time.monotonic() - came)
            slow = self.rng.random() < self.slow_share
            await asyncio.sleep(SLOW_S if slow else MEDIAN_S * self.rng.lognormvariate(0, SIGMA))
        self.arrivals.append((time.monotonic(), recipient))


@contextlib.asynccontextmanager
async def _listening(session: Session, address: str, port: int) -> AsyncIterator[int]:
    """Run `session` for each connection within the block, and yield the port."""
    tasks: set[asyncio.Task[None]] = set()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
            await session(reader, writer)

    def start(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tasks.add(task := asyncio.create_task(serve(reader, writer)))
        task.add_done_callback(tasks.discard)

    server = await asyncio.start_server(start, address, port, backlog=500)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
