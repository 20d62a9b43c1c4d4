"""Asks a mail store with MAIL and RCPT whether it knows an address, and caches its answers."""

import asyncio
import enum
from typing import cast

import aiosmtplib
import structlog

from smtp_edge.base.replies.parsing import build_reply
from smtp_edge.base.runtime.tls_context import create_unverified_context
from smtp_edge.config.values.endpoints import Endpoint
from smtp_edge.sinks.api import NodeServices, OutsideServer, ServerOut

log = structlog.get_logger()

VALID_S = 3600.0
"""How long the mail store's answer is cached for a valid address."""
UNKNOWN_S = 300.0
"""How long the mail store's answer is cached for an unknown address. It is short, so a new mailbox soon gets mail."""
ANSWERS_MAX = 20_000
TIMEOUT_S = 10.0
QUESTIONS_MAX = 10
"""Most simultaneous connections to the mail store."""
OF_VALID_ADDRESSES = frozenset({"5.2.2", "5.2.3", "5.2.4"})
"""The status codes (RFC 3463) that report a problem with a mailbox that exists."""


class Answer(enum.Enum):
    """What a mail store has said about an address."""

    VALID = enum.auto()
    UNKNOWN = enum.auto()
    LATER = enum.auto()
    """The store was silent, or has replied 4yz."""
    REFUSED = enum.auto()
    """The store has replied 5yz to the question itself."""


class QuestionRefused(Exception):
    """The mail store has given a negative reply that is not about the address."""

    def __init__(self, step: str, code: int, text: str) -> None:
        super().__init__(step, code, text)
        self.step = step
        self.code = code
        self.text = text


class AnswerCache:
    """Caches whether the mail store knows each address. `now` is a time in seconds."""

    def __init__(self) -> None:
        self._answers: dict[str, tuple[bool, float]] = {}

    def find(self, address: str, now: float) -> bool | None:
        """Return whether the address is valid, or None if no unexpired answer is cached."""
        valid, until = self._answers.get(address, (False, 0.0))
        return valid if now < until else None

    def add(self, address: str, valid: bool, now: float) -> None:
        """Cache an answer. If the cache is full, drop the oldest answer."""
        self._answers.pop(address, None)
        if len(self._answers) >= ANSWERS_MAX:
            del self._answers[next(iter(self._answers))]
        self._answers[address] = valid, now + (VALID_S if valid else UNKNOWN_S)


class MailStore:
    """The mail store at `HOST:PORT`. Set `node` before the first question. Raises ValueError for a bad address."""

    node: NodeServices

    def __init__(self, address: str, *, lmtp: bool) -> None:
        self._endpoint = Endpoint.parse(address, default_port=25)
        errors = (aiosmtplib.SMTPException,)
        self.server = OutsideServer(f"the mail store {address}", TIMEOUT_S, probe=lambda: self._talk(""), errors=errors)
        self._hello = b"LHLO" if lmtp else b"EHLO"
        self._slots = asyncio.Semaphore(QUESTIONS_MAX)
        self._known = ""
        """The address that the mail store has last accepted."""
        self.fault = ""
        """How the store has turned the last question down, or an empty string if it has answered one since."""

    async def ask(self, address: str) -> Answer:
        """Ask the mail store whether it knows an address."""
        try:
            async with self.server.call(), self._slots:
                answer = await self._talk(address)
        except ServerOut as error:
            # Event recipients.store_silent: The mail store did not answer the question about a recipient.
            log.warning("recipients.store_silent", store=str(self._endpoint), reason=str(error))
            return Answer.LATER
        if answer in (Answer.VALID, Answer.UNKNOWN):
            self.fault = ""
        return answer

    async def _talk(self, address: str) -> Answer:
        """Hold a session with the mail store. Without an address it ends after MAIL."""
        server = aiosmtplib.SMTP(hostname=self._endpoint.host, port=self._endpoint.port, timeout=None, start_tls=False)
        try:
            await server.connect()
            try:
                return await self._put_question(server, address)
            except QuestionRefused as refusal:
                if refusal.code < 500 or not await _start_tls(server):
                    raise
            return await self._put_question(server, address)
        except QuestionRefused as refusal:
            return self._note_refusal(refusal.step, refusal.code, refusal.text)
        except aiosmtplib.SMTPConnectResponseError as error:
            if error.code < 500:
                raise
            return self._note_refusal("a connection", error.code, error.message)
        finally:
            if server.transport is not None:  # the mail store would log a missing QUIT as an error
                cast(asyncio.Transport, server.transport).write(b"QUIT\r\n")
            server.close()

    async def _put_question(self, server: aiosmtplib.SMTP, address: str) -> Answer:
        """Send EHLO or LHLO, MAIL, and RCPT if there is an address. Raises QuestionRefused."""
        response = await server.execute_command(self._hello, self.node.hostname.encode())
        if response.code != 250:
            raise QuestionRefused(self._hello.decode(), response.code, response.message)
        server.last_ehlo_response = response
        response = await server.execute_command(b"MAIL", b"FROM:<>")
        if response.code != 250:
            raise QuestionRefused("MAIL", response.code, response.message)
        return await self._judge(server, address) if address else Answer.LATER

    async def _judge(self, server: aiosmtplib.SMTP, address: str) -> Answer:
        """Send RCPT, and interpret the reply. Raises QuestionRefused."""
        response = await server.execute_command(b"RCPT", f"TO:<{address}>".encode())
        code = response.code
        if code < 300:
            self._known = address
            return Answer.VALID
        if not 500 <= code < 600:
            return Answer.LATER
        reply = build_reply([(code, line) for line in response.message.split("\n")])
        if reply.status in OF_VALID_ADDRESSES:
            return Answer.VALID
        about = self.node.read_refusal(reply, address, str(self._endpoint))
        if self._known and about in ("unknown", "account", "address"):
            # A reply that does not blame the recipient stands if the store still accepts an address that it knew.
            is_unknown = (await server.execute_command(b"RCPT", f"TO:<{self._known}>".encode())).code < 300
        else:
            is_bare = about == "unknown" and not reply.status and code in (550, 551, 553)
            is_unknown = about == "recipient" or is_bare
        if not is_unknown:
            raise QuestionRefused("RCPT", code, reply.status)
        return Answer.UNKNOWN

    def _note_refusal(self, step: str, code: int, text: str) -> Answer:
        """Record a negative reply that is not about the address, and return the answer that it stands for."""
        is_permanent = code >= 500
        effect = "accepts every recipient" if is_permanent else "cannot check recipients"
        self.fault = f"{effect}, because {self.server.name} answers {step} with {code} {text}"
        return Answer.REFUSED if is_permanent else Answer.LATER


async def _start_tls(server: aiosmtplib.SMTP) -> bool:
    """Begin the session anew over TLS, which the store may demand. Return False if it offers none, or TLS fails.

    Any certificate will do, because the same question is also asked in the clear.
    """
    if not server.supports_extension("starttls"):
        return False
    try:
        await server.execute_command(b"RSET")
        await server.starttls(tls_context=create_unverified_context())
    except OSError, aiosmtplib.SMTPException:
        return False
    return True
