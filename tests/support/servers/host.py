"""A smart host on loopback. It takes everything, unless a subclass answers otherwise."""

import asyncio
import contextlib
import ssl
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

GREETING, MAIL, RCPT, DOT = STAGES = ("greeting", "MAIL", "RCPT", "dot")
CAPABILITIES = "250-host.test\r\n250-PIPELINING\r\n250 ENHANCEDSTATUSCODES"


@dataclass(slots=True)
class Mail:
    """The envelope so far."""

    sender: str = ""
    recipients: list[str] = field(default_factory=list)
    """At RCPT the last one is the one in question."""
    open: bool = False
    """MAIL was accepted."""


class Host:
    """Counts what it takes. `latency_s`: from the final dot to its reply."""

    latency_s = 0.0

    def __init__(self) -> None:
        self.taken: dict[str, float] = {}
        """Reverse-path -> when its (last) message was accepted."""
        self.copies = 0
        self.reports = 0
        """Accepted messages with the null reverse-path."""

    def answer(self, stage: str, mail: Mail) -> str:
        """A negative reply at one of `STAGES`; empty: it accepts."""
        return ""

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """One session."""
        mail = Mail()
        try:
            refusal = self.answer(GREETING, mail)
            writer.write(f"{refusal or '220 host.test ESMTP'}\r\n".encode())
            while not refusal and (line := (await reader.readline()).decode()):
                verb, _, path = line.strip().partition(":")
                address = path.partition("<")[2].partition(">")[0]
                reply = "250 2.0.0 ok"
                match verb.upper().split(" ")[0]:
                    case "EHLO":
                        reply = CAPABILITIES
                    case "MAIL":
                        mail = Mail(address)
                        refusal_here = self.answer(MAIL, mail)
                        mail.open, reply = not refusal_here, refusal_here or reply
                    case "RCPT" if mail.open:
                        mail.recipients.append(address)
                        if refusal_here := self.answer(RCPT, mail):
                            mail.recipients.pop()
                            reply = refusal_here
                    case "DATA" if mail.recipients:
                        writer.write(b"354 go on\r\n")
                        await self.read_data(reader)
                        await asyncio.sleep(self.latency_s)
                        reply = self.answer(DOT, mail) or self._take(mail)
                    case "RCPT" | "DATA":
                        reply = "503 5.5.1 MAIL and RCPT first"
                    case "QUIT":
                        break
                writer.write(f"{reply}\r\n".encode())
        except OSError, asyncio.IncompleteReadError, asyncio.CancelledError:
            pass
        finally:
            writer.close()

    async def read_data(self, reader: asyncio.StreamReader) -> None:
        """Up to the final dot."""
        await reader.readuntil(b"\r\n.\r\n")

    def _take(self, mail: Mail) -> str:
        self.copies += 1
        self.reports += not mail.sender
        self.taken[mail.sender] = time.monotonic()
        return "250 2.0.0 taken"


@contextlib.asynccontextmanager
async def listening(host: Host, tls: ssl.SSLContext | None = None) -> AsyncIterator[int]:
    """The host's port, while it listens."""
    server = await asyncio.start_server(host.serve, "127.0.0.1", 0, backlog=1000, ssl=tls)
    yield server.sockets[0].getsockname()[1]
    server.close()
