"""Checks the passwords of SMTP clients by asking Dovecot, over one connection to its `auth-client` socket.

    VERSION 1 2, CPID PID                                     each side says hello; theirs ends with DONE
    AUTH 7 PLAIN service=smtp secured rip=ADDRESS resp=...    a request with a number; words are separated by tabs
    OK 7 user=...   or   FAIL 7 code=temp_fail                its answer, in any order (`temp` before Dovecot 2.3)

If the connection is lost, open requests fail (454, the client retries), and the next one opens a new connection.
Protocol: https://doc.dovecot.org/2.3/developer_manual/design/auth_protocol/
"""

import asyncio
import base64
import os
from pathlib import Path

import structlog

from smtp_edge.auth.api import Authenticator, AuthError, AuthUnavailable
from smtp_edge.base.runtime.unix_sockets import connect_unix
from smtp_edge.envelope import Client

log = structlog.get_logger()

SERVICE = "smtp"
LINE_BYTES_MAX = 8192
REQUESTS_MAX = 1000
"""Most requests that may wait for Dovecot's answer."""
MAJOR = "1"
"""The major version of Dovecot's authentication protocol that this client speaks."""
HANDSHAKE_LINES_MAX = 100


class Dovecot(Authenticator):
    """Checks passwords with the Dovecot server whose socket is at `path`."""

    def __init__(self, path: Path, service: str = SERVICE) -> None:
        if not service.isalnum():
            raise AuthError(f"service {service!r} is not the name of a Dovecot service")
        self._path = path
        self._service = service
        self._connecting = asyncio.Lock()
        self._writer: asyncio.StreamWriter | None = None
        self._reading: asyncio.Task[None] | None = None
        self._answers: dict[str, asyncio.Future[list[str]]] = {}
        self._requests_count = 0
        self.probe = self._try_unknown_user

    async def stop(self) -> None:
        """Close the connection."""
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.gather(self._reading, return_exceptions=True)

    async def verify(self, user: str, password: str, client: Client) -> str | None:
        """Return the user's name as Dovecot has it, or None if Dovecot refuses the login. Raises AuthUnavailable."""
        return await self._check(user, password, f"rip={client.address}")

    async def _try_unknown_user(self) -> None:
        """Make a login that reaches Dovecot's password database, and whose failure is held against nobody."""
        await self._check("smtpmesh-probe", os.urandom(16).hex(), "no-penalty")

    async def _check(self, user: str, password: str, origin: str) -> str | None:
        """Ask Dovecot, and interpret its answer as `verify` does.

        `origin` is the parameter that describes the client.
        """
        answer = await self._ask(user, password, origin)
        fields = dict(word.partition("=")[::2] for word in answer[2:])
        if answer[0] == "OK":
            return fields.get("user") or user
        if answer[0] == "FAIL" and "temp" not in fields and fields.get("code") != "temp_fail":
            return None
        raise AuthUnavailable(f"Dovecot answers {answer[0]} {fields.get('reason', 'for now')}")

    async def _ask(self, user: str, password: str, origin: str) -> list[str]:
        """Send an AUTH request, and return the words of Dovecot's answer. Raises AuthUnavailable."""
        if len(self._answers) >= REQUESTS_MAX:
            raise AuthUnavailable("too many requests to Dovecot are open")
        writer = await self._connect()
        self._requests_count += 1
        number = str(self._requests_count % 2**31)
        response = base64.b64encode(f"\0{user}\0{password}".encode()).decode()
        words = ["AUTH", number, "PLAIN", f"service={self._service}", "secured", origin]
        self._answers[number] = asyncio.get_running_loop().create_future()
        try:
            writer.write(("\t".join([*words, f"resp={response}"]) + "\n").encode())
            return await self._answers[number]
        finally:
            self._answers.pop(number, None)

    async def _connect(self) -> asyncio.StreamWriter:
        """Return the writer of the shared connection, which is opened first if there is none."""
        async with self._connecting:
            if self._writer is None or self._writer.is_closing():
                reader, self._writer = await self._open()
                self._reading = asyncio.create_task(self._read(reader, self._writer))
            return self._writer

    async def _open(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to Dovecot's socket and exchange the handshakes. Raises AuthUnavailable."""
        writer = None
        try:
            reader, writer = await asyncio.open_unix_connection(
                sock=await connect_unix(self._path), limit=LINE_BYTES_MAX
            )
            writer.write(f"VERSION\t{MAJOR}\t2\nCPID\t{os.getpid()}\n".encode())
            await _read_hello(reader)
        except (OSError, ValueError, asyncio.IncompleteReadError, asyncio.LimitOverrunError) as error:
            if writer is not None:
                writer.close()
            raise AuthUnavailable(f"{self._path}: {error}") from error
        return reader, writer

    async def _read(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Pass each answer to the request with its number. When the connection ends, fail all open requests."""
        try:
            while line := await reader.readline():
                words = line.decode("utf-8", "replace").rstrip("\n").split("\t")
                future = self._answers.get(words[1]) if len(words) > 1 else None
                if words[0] in ("OK", "FAIL", "CONT") and future is not None and not future.done():
                    future.set_result(words)
        except (OSError, ValueError) as error:
            # Event auth.dovecot_lost: The connection to Dovecot's authentication service has broken.
            log.warning("auth.dovecot_lost", path=str(self._path), reason=str(error))
        finally:
            writer.close()
            for future in self._answers.values():
                if not future.done():
                    future.set_exception(AuthUnavailable("the connection to Dovecot was lost"))


async def _read_hello(reader: asyncio.StreamReader) -> None:
    """Read Dovecot's handshake up to DONE. Raises ValueError for another protocol, or if PLAIN is not offered."""
    mechanisms: set[str] = set()
    for _ in range(HANDSHAKE_LINES_MAX):
        words = (await reader.readuntil(b"\n")).decode("utf-8", "replace").rstrip("\n").split("\t")
        if words[0] == "VERSION" and words[1:2] != [MAJOR]:
            raise ValueError(f"it speaks version {words[1:2]}, not {MAJOR}")
        if words[0] == "MECH" and len(words) > 1:
            mechanisms.add(words[1])
        if words[0] == "DONE":
            if "PLAIN" not in mechanisms:
                raise ValueError("it offers no PLAIN")
            return
    raise ValueError("its handshake does not end")
