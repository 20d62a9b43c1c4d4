"""The stand-in for a provider: an aiosmtpd server that records each message, and that can be slow, refuse and hang.

    python -m smtp_edge.testing.stand_in --ledger FILE [--rate 40] [--port 0] [--ready-file FILE]

Each message is appended to the ledger file as one JSON line, in a single write before the 250. Whatever a client saw
accepted is therefore in the file, even after kill -9. As real servers do, it keeps a message whose client vanished
after the final dot, which is what causes duplicates at an exit (RFC 1047).

Canaries are not recorded, but delivered to a port of `--mx`. The faults are read from `--faults-file` at the start, and
again at each SIGUSR1.
"""

import argparse
import asyncio
import base64
import contextlib
import json
import math
import os
import pickle
import random
import signal
import smtplib
import ssl
import sys
import time
from collections import deque
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import AnyStr

from smtp_edge.base.runtime.tls_context import add_certificate
from smtp_edge.base.smtp.aiosmtpd_names import MISSING, SMTP, AuthResult, Envelope, Session
from smtp_edge.testing.fault_mark import FaultMark
from smtp_edge.testing.faults import OPENING_STAGES, Faults, HangRule, ReplyChooser, matches
from smtp_edge.testing.records import build_record
from smtp_edge.testing.service_rate import ServiceRate

SIZE_BYTES_MAX = 64 * 1024 * 1024
"""The size of the largest message, which the host keeps in memory."""
RECIPIENTS_MAX = 1000
"""Most recipients of one message. Further ones get 452."""
SESSIONS_MAX = 500
"""Most sessions at once. Further ones get 421."""
GREYLIST_S = 5.0
"""How long a greylisted recipient is deferred after a sender's first attempt."""
HOSTNAME = "smart-host.test"


class StandIn:
    """The state that all sessions of a stand-in share: the faults, the throttle, the greylist and the ledger file."""

    def __init__(self, options: argparse.Namespace) -> None:
        """`options` is the result of `parse_arguments`."""
        self.options = options
        self.faults = Faults()
        self.sessions: set[StandInSession] = set()
        self.tls: ssl.SSLContext | None = None
        if options.certificate:
            self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            add_certificate(self.tls, options.certificate, None)
        self._recovered = asyncio.Event()
        self._chooser = ReplyChooser()
        self._dot_count = 0
        self._file = os.open(options.ledger, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        self._pace = ServiceRate(options.rate, options.workers, options.spread) if options.rate > 0 else None
        self._workers = asyncio.Semaphore(options.workers)
        self._admitted_at: deque[float] = deque(maxlen=options.per_second_max)
        self._first_seen: dict[tuple[str, str], float] = {}

    async def listen(self) -> asyncio.Server:
        """Start to accept connections."""
        address = self.options.address
        port = self.options.port
        loop = asyncio.get_running_loop()
        return await loop.create_server(lambda: StandInSession(self), address, port, backlog=SESSIONS_MAX)

    def set_faults(self, faults: Faults) -> None:
        """Replace the faults. Open sessions would never meet a new fault before MAIL, so such a fault ends them."""
        ends_all = (faults.stages - self.faults.stages).intersection(OPENING_STAGES)
        for session in list(self.sessions):
            if ends_all or session.client_address in faults.blocked:
                session.hang_up()
        self.faults = faults
        if not faults.hangs:
            self._recovered.set()
            self._recovered.clear()

    def draw_hang(self, stage: str, sender: str, recipients: Sequence[str]) -> HangRule | None:
        """Return the hang that a session meets at this stage, or None."""
        hangs = (hang for hang in self.faults.hangs if hang.at == stage and hang.selects(sender, recipients))
        drawn = next((hang for hang in hangs if random.random() < hang.share), None)
        if drawn:
            self._record_met(stage, recipients)
        return drawn

    def _record_met(self, stage: str, recipients: Sequence[str]) -> None:
        """Record that a fault has affected a message, unless the session may be that of a probe or a canary."""
        if not self.options.faults_file or stage in OPENING_STAGES:
            return
        may_be_canary = bool(self.options.canary) if stage == "mail" else matches(recipients[0], self.options.canary)
        if not may_be_canary:
            FaultMark(self.options.faults_file).record_met()

    async def sit_out(self, hang: HangRule) -> None:
        """Wait for the delay of a hang. If it has none, wait until the hangs end."""
        if hang.delay_s < math.inf:
            await asyncio.sleep(hang.delay_s)
        elif self.faults.hangs:
            await self._recovered.wait()

    def find_refusal(self, stage: str, sender: str, recipients: Sequence[str]) -> str:
        """Return the negative reply that the faults call for at this stage, or an empty string."""
        for recipient in recipients:
            if reply := self._chooser.choose(self.faults.replies, stage, sender, recipient, time.monotonic()):
                self._record_met(stage, recipients)
                return reply.wire.decode().removesuffix("\r\n")
        if self._draw_error(stage):
            self._record_met(stage, recipients)
            return "451 4.3.0 Try again later"
        return ""

    def _draw_error(self, stage: str) -> bool:
        """Return True if the command of this stage is to fail with a temporary error."""
        if stage == "dot" and self.faults.error_interval:
            self._dot_count += 1
            return self._dot_count % self.faults.error_interval == 0
        return stage == "mail" and random.random() < self.faults.error_rate

    async def meet_faults(self, stage: str, sender: str = "", recipients: Sequence[str] = ("",)) -> str:
        """Hang at a stage if the faults say so. Then return their negative reply, or an empty string."""
        if hang := self.draw_hang(stage, sender, recipients):
            await self.sit_out(hang)
        return self.find_refusal(stage, sender, recipients)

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

    def accept(self, sender: str, recipients: Sequence[str], session: Session, data: bytes) -> None:
        """Forward a canary, or append another message to the ledger with one write that survives a kill."""
        is_swallowed = random.random() < self.faults.swallowed_share
        late_s = self.faults.late_s if random.random() < self.faults.late_share else 0.0
        if self.options.mx and matches(recipients[0], self.options.canary):
            if not is_swallowed:
                loop = asyncio.get_running_loop()
                loop.call_later(late_s, lambda: loop.run_in_executor(None, self._forward, sender, recipients, data))
            return
        if is_swallowed or late_s or self.faults.reply_delay_s:
            self._record_met("dot", recipients)
        record = build_record(sender, recipients, session.host_name or "", data, time.time())
        record["address"] = session.peer[0] if session.peer else ""
        if is_swallowed:
            record["swallowed"] = True
        if late_s:
            record["late_s"] = late_s
        if self.options.keep_data:
            record["data"] = base64.b64encode(data).decode()
        os.write(self._file, json.dumps(record, separators=(",", ":")).encode() + b"\n")

    def _forward(self, sender: str, recipients: Sequence[str], data: bytes) -> None:
        """Deliver a message to the first MX host that takes it. This blocks."""
        for port in self.options.mx:
            with contextlib.suppress(OSError), smtplib.SMTP("127.0.0.1", port, HOSTNAME, timeout=10) as client:
                client.sendmail(sender, recipients, data)
                return


class Handler:
    """The aiosmtpd handler of one session."""

    def __init__(self, host: StandIn) -> None:
        self._host = host
        self.sender = ""
        self.turn_ends_at = 0.0
        """The monotonic time at which the throttle lets the current message be answered."""

    async def handle_EHLO(
        self, _: SMTP, session: Session, envelope: Envelope, name: str, lines: list[str]
    ) -> list[str]:
        if refusal := await self._host.meet_faults("ehlo"):
            return [refusal]
        session.host_name = name
        return [*lines[:-1], "250-PIPELINING", "250 ENHANCEDSTATUSCODES"]

    async def handle_HELO(self, *_: object) -> object:
        return await self._host.meet_faults("ehlo") or MISSING

    async def handle_AUTH(self, *_: object) -> object:
        return await self._host.meet_faults("auth") or MISSING

    async def handle_MAIL(self, _: SMTP, session: Session, envelope: Envelope, address: str, options: object) -> str:
        self.sender = "" if address == "<>" else address
        if refusal := await self._host.meet_faults("mail", self.sender):
            return refusal
        if not self._host.admits(time.monotonic()):
            return "454 4.7.0 Sending rate exceeded"
        envelope.mail_from = address
        return "250 2.1.0 Ok"

    async def handle_RCPT(self, _: SMTP, session: Session, envelope: Envelope, address: str, options: object) -> str:
        if refusal := await self._host.meet_faults("rcpt", self.sender, [address]):
            return refusal
        if address.rpartition("@")[0] in self._host.options.refuse:
            return "550 5.1.1 No such mailbox"
        if self._host.defers(self.sender, address):
            return "451 4.7.1 Greylisted, come back later"
        if len(envelope.rcpt_tos) >= RECIPIENTS_MAX:
            return "452 4.5.3 Too many recipients"
        envelope.rcpt_tos.append(address)
        return "250 2.1.5 Ok"

    async def handle_DATA(self, _: SMTP, session: Session, envelope: Envelope) -> str:
        host = self._host
        if refusal := host.find_refusal("dot", self.sender, envelope.rcpt_tos):
            return refusal
        hang = host.draw_hang("dot", self.sender, envelope.rcpt_tos)
        if hang and not hang.keeps:
            await host.sit_out(hang)
        try:
            await asyncio.sleep(self.turn_ends_at - time.monotonic())
        finally:  # aiosmtpd cancels this call if the client leaves
            host.accept(self.sender, envelope.rcpt_tos, session, envelope.original_content or b"")
        if hang and hang.keeps:
            await host.sit_out(hang)
        await asyncio.sleep(host.faults.reply_delay_s)
        return "250 2.0.0 Ok, written"


class StandInSession(SMTP):
    """Adds the stages for which aiosmtpd calls no handler. With a certificate, it offers TLS and takes any login."""

    line_length_limit = SIZE_BYTES_MAX

    def __init__(self, host: StandIn) -> None:
        super().__init__(
            Handler(host),
            data_size_limit=SIZE_BYTES_MAX,
            enable_SMTPUTF8=True,
            hostname=HOSTNAME,
            tls_context=host.tls,
            auth_require_tls=host.tls is None,
            authenticator=lambda *_: AuthResult(success=True),
        )
        self._host = host

    @property
    def client_address(self) -> str:
        """The client's IP address, or an empty string if it has left already."""
        return self.session.peer[0] if self.session and self.session.peer else ""

    async def _handle_client(self) -> None:
        if self.client_address in self._host.faults.blocked:
            self.hang_up()
            return
        self._host.sessions.add(self)
        try:
            with contextlib.suppress(ConnectionError):
                if refusal := await self._find_greeting_refusal():
                    await self.push(refusal)
                else:
                    await super()._handle_client()
        finally:
            self._host.sessions.discard(self)
            self.hang_up()

    async def _find_greeting_refusal(self) -> str:
        if len(self._host.sessions) > SESSIONS_MAX:
            return "421 4.7.0 Too many sessions"
        return await self._host.meet_faults("connect") or await self._host.meet_faults("greeting")

    async def smtp_STARTTLS(self, arg: str) -> None:
        await self._host.meet_faults("starttls")
        await super().smtp_STARTTLS(arg)

    async def smtp_DATA(self, arg: str) -> None:
        assert self.envelope is not None
        if not self.envelope.rcpt_tos:
            await self.push("503 5.5.1 RCPT first")
        elif refusal := await self._host.meet_faults("data", self.event_handler.sender, self.envelope.rcpt_tos):
            await self.push(refusal)
        else:
            async with self._host.take_turn() as self.event_handler.turn_ends_at:
                await super().smtp_DATA(arg)

    async def push(self, status: AnyStr) -> None:
        """Send a reply. After 421 the session ends, and commands that were pipelined are not answered."""
        await super().push(status)
        if str(status).startswith("421"):
            raise ConnectionResetError

    def hang_up(self) -> None:
        """Close the connection without a reply."""
        if self.transport is not None:
            self.transport.close()


async def run(arguments: argparse.Namespace) -> None:
    """Listen until SIGTERM or SIGINT."""
    host = StandIn(arguments)
    server = await host.listen()
    port = server.sockets[0].getsockname()[1]
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, _get_ready, host, port)
    _get_ready(host, port)
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    await stop.wait()
    server.close()


def _get_ready(host: StandIn, port: int) -> None:
    """Read the file of faults, if there is one, and then say that the stand-in is ready."""
    options = host.options
    if options.faults_file and options.faults_file.exists():
        host.set_faults(pickle.loads(options.faults_file.read_bytes()))
    if options.ready_file:
        partial = options.ready_file.with_suffix(".partial")
        partial.write_text(f"{port}\n")
        partial.replace(options.ready_file)
    else:
        sys.stdout.write(f"listening on {options.address}:{port}\n")
        sys.stdout.flush()


def parse_arguments(words: Sequence[str] | None = None) -> argparse.Namespace:
    """Parse the stand-in's command line."""
    parser = argparse.ArgumentParser(prog="stand_in", description="An SMTP server of limited rate that keeps a ledger.")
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
    parser.add_argument("--canary", default="canary@*", help="pattern for the recipient of canaries")
    parser.add_argument("--certificate", type=Path, help="PEM file with a certificate and its key, for STARTTLS")
    parser.add_argument("--faults-file", type=Path, help="file with a pickled Faults object")
    parser.add_argument("--keep-data", action="store_true", help="write each whole message to the ledger")
    return parser.parse_args(words)


def main() -> None:
    """Run a stand-in with the options of the command line."""
    asyncio.run(run(parse_arguments()))


if __name__ == "__main__":
    main()
