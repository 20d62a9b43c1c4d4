"""A smart host for demos and tests, which accepts mail at a limited rate and records each message.

    python -m smtp_edge.tools.demo.smart_host --ledger FILE [--rate 40] [--port 0] [--ready-file FILE]

Each message is appended to the ledger file as one JSON line, in a single write before the 250. Whatever a client saw
accepted is therefore in the file, even after kill -9. As real servers do, it keeps a message whose client vanished
after the final dot, which is what causes duplicates at an exit (RFC 1047). It shares no code with the relay that it
checks.

Mail for the local part `canary` is not recorded but delivered to a port of `--mx`. SIGUSR1 makes the host swallow all
mail: it drops canaries, and marks the lines of other mail. SIGUSR2 ends that.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import hashlib
import json
import os
import re
import signal
import smtplib
import sys
import time
from collections import deque
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from smtp_edge.tools.demo.service_rate import ServiceRate

ID_HEADER = "X-Demo-Id"
"""The header field with which a client names a message for the ledger."""
SIZE_BYTES_MAX = 64 * 1024 * 1024
"""The size of the largest message, which the host keeps in memory."""
RECIPIENTS_MAX = 1000
"""Most recipients of one message. Further ones get 452."""
SESSIONS_MAX = 500
"""Most sessions at once. Further ones get 421."""
IDLE_S = 300.0
"""How long the host waits for a command or a message (RFC 5321 section 4.5.3.2.7)."""
GREYLIST_S = 5.0
"""How long a greylisted recipient is deferred after a sender's first attempt."""
EHLO_REPLY = (
    f"250-smart-host.test\r\n250-PIPELINING\r\n250-SIZE {SIZE_BYTES_MAX}\r\n"
    "250-8BITMIME\r\n250-SMTPUTF8\r\n250 ENHANCEDSTATUSCODES"
)
_PATH = re.compile(r"<([^<>]*)>")


async def read_data(reader: asyncio.StreamReader) -> bytes:
    """Read mail data up to the final dot, and undo the dot-stuffing. Raises EOFError or LimitOverrunError."""
    text = bytearray(b"\r\n")
    while not text.endswith(b"\r\n.\r\n"):
        text += await reader.readuntil(b".\r\n")
        if len(text) > SIZE_BYTES_MAX:
            raise asyncio.LimitOverrunError("the message is too large", 0)
    return bytes(text[:-3]).replace(b"\r\n..", b"\r\n.")[2:]


@dataclass(slots=True)
class Transaction:
    """The sender and recipients of the current SMTP transaction."""

    sender: str | None = None
    recipients: list[str] = field(default_factory=list)


class SmartHost:
    """The state that all sessions of the smart host share: the throttle, the greylist and the ledger file."""

    def __init__(self, options: argparse.Namespace) -> None:
        """`options` is the result of `parse_arguments`."""
        self.options = options
        self.swallows = False
        self._file = os.open(options.ledger, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        self._pace = ServiceRate(options.rate, options.workers, options.spread) if options.rate > 0 else None
        self._workers = asyncio.Semaphore(options.workers)
        self._admitted_at: deque[float] = deque(maxlen=options.per_second_max)
        self._first_seen: dict[tuple[str, str], float] = {}
        self._session_count = 0

    async def listen(self) -> asyncio.Server:
        """Start to accept connections."""
        address = self.options.address
        port = self.options.port
        return await asyncio.start_server(self._serve, address, port, backlog=SESSIONS_MAX, limit=SIZE_BYTES_MAX)

    @contextlib.asynccontextmanager
    async def take_turn(self) -> AsyncIterator[float]:
        """Wait until the throttle admits another message, and yield the monotonic time at which to reply to it."""
        if self._pace is None:
            yield 0.0
            return
        asked_at = time.monotonic()
        async with self._workers:  # in order of arrival
            ends_at = self._pace.take(asked_at)
            try:
                yield ends_at
            finally:
                self._pace.give_back(ends_at, time.monotonic())

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._session_count += 1
        try:
            if self._session_count > SESSIONS_MAX:
                writer.write(b"421 4.7.0 Too many sessions\r\n")
            else:
                await SmartHostSession(self, reader, writer).run()
        except asyncio.LimitOverrunError:
            writer.write(b"552 5.3.4 Message too large\r\n")
        except (EOFError, TimeoutError, ConnectionError):
            pass
        finally:
            self._session_count -= 1
            writer.close()
            with contextlib.suppress(ConnectionError, TimeoutError):
                await writer.wait_closed()

    def admits(self, now: float) -> bool:
        """Count a message against `per_second_max`. Return False, without counting it, if it exceeds that limit."""
        admitted_at = self._admitted_at
        if admitted_at and len(admitted_at) == admitted_at.maxlen and now - admitted_at[0] < 1.0:
            return False
        admitted_at.append(now)
        return True

    def defers(self, sender: str, recipient: str) -> bool:
        """Return True if the recipient is greylisted and this sender first tried it less than `GREYLIST_S` ago."""
        if recipient.rpartition("@")[0] not in self.options.greylist:
            return False
        now = time.monotonic()
        return now - self._first_seen.setdefault((sender, recipient), now) < GREYLIST_S

    def forward(self, transaction: Transaction, data: bytes) -> None:
        """Deliver a message to the first MX host that takes it, unless the host swallows mail. This blocks."""
        if self.swallows:
            return
        for port in self.options.mx:
            with contextlib.suppress(OSError), smtplib.SMTP("127.0.0.1", port, "smart-host.test", timeout=10) as client:
                client.sendmail(transaction.sender or "", transaction.recipients, data)
                return

    def record(self, transaction: Transaction, client: str, port: int, data: bytes) -> None:
        """Append a message's line to the ledger file, unbuffered, so that it survives a kill of this process."""
        record = build_record(transaction, client, port, data, time.time())
        if self.swallows:
            record["swallowed"] = True
        line = json.dumps(record, separators=(",", ":"))
        os.write(self._file, line.encode() + b"\n")


def build_record(transaction: Transaction, client: str, port: int, data: bytes, at: float) -> dict[str, object]:
    """Build the ledger entry for a message. `received` lists its Received headers, unfolded and newest first."""
    head, _, body = data.partition(b"\r\n\r\n")
    if data.startswith(b"\r\n"):
        head = b""
        body = data[2:]
    fields = re.sub(rb"\r\n[ \t]+", b" ", head).decode("utf-8", "replace").split("\r\n")
    named: dict[str, list[str]] = {}
    for line in fields:
        name, colon, value = line.partition(":")
        if colon:
            named.setdefault(name.strip().lower(), []).append(value.strip())
    ids = named.get(ID_HEADER.lower()) or named.get("message-id") or named.get("subject") or [""]
    return {
        "id": ids[0],
        "at": round(at, 6),
        "size_bytes": len(data),
        "body_sha256": hashlib.sha256(body).hexdigest(),
        "client": client,
        "client_port": port,
        "sender": transaction.sender or "",
        "recipients": transaction.recipients,
        "subject": (named.get("subject") or [""])[0],
        "received": named.get("received", []),
    }


class SmartHostSession:
    """One SMTP session (RFC 5321), with PIPELINING, SIZE, 8BITMIME and SMTPUTF8."""

    def __init__(self, host: SmartHost, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._host = host
        self._reader = reader
        self._writer = writer
        self._client = ""
        self._port = int(writer.get_extra_info("peername")[1])
        self._transaction = Transaction()

    async def run(self) -> None:
        """Greet the client and answer its commands until QUIT."""
        self._reply("220 smart-host.test ESMTP")
        while True:
            await self._writer.drain()
            async with asyncio.timeout(IDLE_S):
                words = (await self._reader.readuntil(b"\n")).decode("utf-8", "replace").strip().split(None, 1)
            verb = words[0].upper() if words else ""
            argument = words[1] if len(words) > 1 else ""
            if verb == "QUIT":
                self._reply("221 2.0.0 Bye")
                return
            if verb == "DATA":
                await self._data()
            else:
                self._reply(self._answer(verb, argument))

    def _answer(self, verb: str, argument: str) -> str:
        match verb:
            case "EHLO" | "HELO":
                self._client = argument
                self._transaction = Transaction()
                return EHLO_REPLY if verb == "EHLO" else "250 smart-host.test"
            case "MAIL":
                return self._mail(argument)
            case "RCPT":
                return self._rcpt(argument)
            case "RSET":
                self._transaction = Transaction()
                return "250 2.0.0 Ok"
            case "NOOP":
                return "250 2.0.0 Ok"
            case "VRFY":
                return "252 2.5.0 Send some mail"
            case _:
                return "502 5.5.1 Command not implemented"

    def _mail(self, argument: str) -> str:
        path = _PATH.search(argument)
        if not argument.upper().startswith("FROM:") or path is None:
            return "501 5.5.4 Syntax: MAIL FROM:<address>"
        size = re.search(r"\bSIZE=(\d+)", argument[path.end() :], re.IGNORECASE)
        if size and int(size[1]) > SIZE_BYTES_MAX:
            return "552 5.3.4 Message too large"
        if not self._host.admits(time.monotonic()):
            return "454 4.7.0 Sending rate exceeded"
        self._transaction = Transaction(path[1])
        return "250 2.1.0 Ok"

    def _rcpt(self, argument: str) -> str:
        path = _PATH.search(argument)
        if not argument.upper().startswith("TO:") or path is None:
            return "501 5.5.4 Syntax: RCPT TO:<address>"
        if self._transaction.sender is None:
            return "503 5.5.1 MAIL first"
        if path[1].rpartition("@")[0] in self._host.options.refuse:
            return "550 5.1.1 No such mailbox"
        if self._host.defers(self._transaction.sender, path[1]):
            return "451 4.7.1 Greylisted, come back later"
        if len(self._transaction.recipients) >= RECIPIENTS_MAX:
            return "452 4.5.3 Too many recipients"
        self._transaction.recipients.append(path[1])
        return "250 2.1.5 Ok"

    async def _data(self) -> None:
        """Handle DATA: wait for a turn, read the message, and record it or forward it as a canary before the 250."""
        transaction = self._transaction
        if not transaction.recipients:
            self._reply("503 5.5.1 RCPT first")
            return
        async with self._host.take_turn() as ends_at:
            self._reply("354 Go on, end with a dot")
            async with asyncio.timeout(IDLE_S):
                data = await read_data(self._reader)
            await asyncio.sleep(max(0.0, ends_at - time.monotonic()))
            self._transaction = Transaction()
            if self._host.options.mx and transaction.recipients[0].startswith("canary@"):
                asyncio.get_running_loop().run_in_executor(None, self._host.forward, transaction, data)
            else:
                self._host.record(transaction, self._client, self._port, data)
            self._reply("250 2.0.0 Ok, written")

    def _reply(self, text: str) -> None:
        self._writer.write(f"{text}\r\n".encode())


async def run(arguments: argparse.Namespace) -> None:
    """Listen until SIGTERM or SIGINT."""
    host = SmartHost(arguments)
    for number in (signal.SIGUSR1, signal.SIGUSR2):
        asyncio.get_running_loop().add_signal_handler(number, setattr, host, "swallows", number == signal.SIGUSR1)
    server = await host.listen()
    port = server.sockets[0].getsockname()[1]
    if arguments.ready_file:
        partial = arguments.ready_file.with_suffix(".partial")
        partial.write_text(f"{port}\n")
        partial.replace(arguments.ready_file)
    else:
        sys.stdout.write(f"listening on {arguments.address}:{port}\n")
        sys.stdout.flush()
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    await stop.wait()
    server.close()


def parse_arguments(words: Sequence[str] | None = None) -> argparse.Namespace:
    """Parse the smart host's command line."""
    parser = argparse.ArgumentParser(
        prog="smart_host", description="An SMTP server of limited rate that keeps a ledger."
    )
    parser.add_argument("--ledger", type=Path, required=True, help="file to append one JSON line per message to")
    parser.add_argument("--rate", type=float, default=0.0, help="messages per second; 0 = as fast as it can")
    parser.add_argument("--workers", type=int, default=4, help="messages processed at once")
    parser.add_argument("--spread", type=float, default=0.0, help="how much reply times vary; 0.45 is realistic")
    parser.add_argument("--per-second-max", type=int, default=0, help="more messages in a second get 454; 0 = no limit")
    parser.add_argument("--address", default="127.0.0.1", help="IP address to listen on")
    parser.add_argument("--port", type=int, default=0, help="port to listen on; 0 picks a free one")
    parser.add_argument("--ready-file", type=Path, help="written with the port once the server listens")
    parser.add_argument("--refuse", action="append", default=[], help="local part to answer 550 (repeatable)")
    text = f"local part to answer 451 for {GREYLIST_S:.0f} s (repeatable)"
    parser.add_argument("--greylist", action="append", default=[], help=text)
    parser.add_argument("--mx", type=int, action="append", default=[], help="port that gets canaries (repeatable)")
    return parser.parse_args(words)


if __name__ == "__main__":
    asyncio.run(run(parse_arguments()))
