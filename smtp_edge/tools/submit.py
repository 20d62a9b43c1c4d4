"""Builds a test message and submits it with aiosmtplib, for `send`, `sendmail` and the sandbox."""

import asyncio
import re
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from email.message import EmailMessage
from email.policy import SMTP, SMTPUTF8
from email.utils import format_datetime, make_msgid
from pathlib import Path
from typing import Any, NamedTuple, cast

import aiosmtplib

from smtp_edge.base.runtime.tls_context import TlsFileError, create_client_context
from smtp_edge.config.values.endpoints import Endpoint

TIMEOUT_S = 30.0
"""How long the server may take for the connection, and for each reply."""
BODY = "This is a test message from `smtpmesh send`."
_PADDING_LINE = b"x" * 70 + b"\r\n"
_QUEUED = re.compile(r"queued as (\S+)")
_FAILURES = (OSError, ValueError, aiosmtplib.SMTPException)


class EndpointError(ValueError):
    """The address of the SMTP server is missing or invalid."""


class SubmitError(Exception):
    """The SMTP transaction could not begin or was cut off. The exception's text gives the reason."""


class NoFinalReplyError(SubmitError):
    """The transaction was cut off in or after the mail data, so the server may have accepted the message."""


@dataclass(frozen=True, slots=True)
class SubmissionEndpoint:
    """The server to submit to, and how to secure the connection."""

    host: str
    port: int
    tls: str
    context: ssl.SSLContext | None
    helo: str = ""
    """The name in EHLO. If it is empty, this machine's name is looked up."""


class StepReply(NamedTuple):
    """The server's reply to one command."""

    step: str
    """The command as it is shown to the user."""
    code: int
    text: str


@dataclass(slots=True)
class TestMail:
    """A submitted message and the replies that it got."""

    server: str
    message_id: str
    replies: list[StepReply] = field(default_factory=list)
    queue_id: str = ""

    @property
    def code(self) -> int:
        """The worst reply code of the transaction. A permanent refusal is worse than a temporary one."""
        for lowest in (500, 400):
            for reply in self.replies:
                if reply.code >= lowest:
                    return reply.code
        return self.replies[-1].code

    def list_accepted(self, recipients: Sequence[str]) -> list[str]:
        """Return those of the transaction's recipients for whom the server has accepted the message."""
        if self.replies[-1].code >= 400:
            return []
        return [to for to, reply in zip(recipients, self.replies[1:-1], strict=True) if reply.code < 400]

    def describe(self) -> dict[str, Any]:
        """Return the fields of `send --json`."""
        replies = [reply._asdict() for reply in self.replies]
        return {"server": self.server, "queue_id": self.queue_id, "message_id": self.message_id, "replies": replies}


def submit(
    endpoint: SubmissionEndpoint,
    sender: str,
    recipients: Sequence[str],
    content: bytes,
    message_id: str,
    login: tuple[str, str] | None,
    dsn: Mapping[str, str] = {},
    *,
    requiretls: bool = False,
) -> TestMail:
    """Submit a message in one transaction and return the replies. Blocks. Raises SubmitError.

    `dsn` has the values of NOTIFY, RET and ENVID. They are sent if they are not empty and the server offers DSN.
    With `requiretls`, nothing is sent unless the server offers REQUIRETLS.
    """
    server = f"{endpoint.host}:{endpoint.port}"
    try:
        replies = asyncio.run(_submit(endpoint, sender, recipients, content, login, dsn, requiretls))
    except _FAILURES as error:
        raise SubmitError(f"{server}: {_explain(error)}") from error
    match = _QUEUED.search(replies[-1].text)
    return TestMail(server, message_id, replies, match[1] if match is not None else "")


async def _submit(
    endpoint: SubmissionEndpoint,
    sender: str,
    recipients: Sequence[str],
    content: bytes,
    login: tuple[str, str] | None,
    dsn: Mapping[str, str],
    requiretls: bool,
) -> list[StepReply]:
    """Connect, log in and make the transaction. Return the replies up to the first step that nothing can follow."""
    name = endpoint.helo or socket.getfqdn()
    client = aiosmtplib.SMTP(
        hostname=endpoint.host,
        port=endpoint.port,
        local_hostname=name if "." in name and name.isascii() else "[127.0.0.1]",  # RFC 5321 section 4.1.4
        timeout=TIMEOUT_S,
        use_tls=endpoint.tls == "implicit",
        start_tls=endpoint.tls == "starttls",
        tls_context=endpoint.context,
        validate_certs=endpoint.context is not None,
    )
    async with _connect(client):
        if login is not None:
            await client.login(*login)
        options, notify = await _choose_parameters(client, [sender, *recipients], dsn)
        if requiretls:
            await _demand_requiretls(client)
            options.append("REQUIRETLS")
        mail_reply = await _record(f"MAIL FROM:<{sender}>", client.mail(sender, options=options, encoding="utf-8"))
        if mail_reply.code >= 400:
            return [mail_reply]
        rcpt_replies = [
            await _record(f"RCPT TO:<{to}>", client.rcpt(to, options=notify, encoding="utf-8")) for to in recipients
        ]
        replies = [mail_reply, *rcpt_replies]
        if any(reply.code < 400 for reply in rcpt_replies):
            try:
                replies.append(await _record("the final dot", client.data(content)))
            except _FAILURES as error:
                raise NoFinalReplyError(f"{endpoint.host}:{endpoint.port}: {_explain(error)}") from error
    return replies


@asynccontextmanager
async def _connect(client: aiosmtplib.SMTP) -> AsyncIterator[None]:
    """Connect the client, and send QUIT and close its socket at the end.

    asyncio alone would keep the socket open until the server has ended TLS too, and the event loop stops before that.
    """
    transport = None
    try:
        async with client:
            transport = client.transport
            yield
    finally:
        if transport is not None:
            cast("asyncio.Transport", transport).abort()


async def _choose_parameters(
    client: aiosmtplib.SMTP, addresses: Sequence[str], dsn: Mapping[str, str]
) -> tuple[list[str], list[str]]:
    """Return the ESMTP parameters for MAIL and those for RCPT. Raises SMTPNotSupported if SMTPUTF8 is lacking."""
    needs_utf8 = not "".join(addresses).isascii()
    if (needs_utf8 or any(dsn.values())) and client.is_ehlo_or_helo_needed:
        await client.ehlo()
    if needs_utf8 and not client.supports_extension("smtputf8"):
        raise aiosmtplib.SMTPNotSupported("an address is not ASCII, and the server does not offer SMTPUTF8")
    for_mail = ["SMTPUTF8"] if needs_utf8 else []
    for_rcpt = []
    for key, value in dsn.items():
        if not value or not client.supports_extension("dsn"):
            continue
        if key == "NOTIFY":
            for_rcpt.append(f"{key}={value}")
        else:
            for_mail.append(f"{key}={value}")
    return for_mail, for_rcpt


async def _demand_requiretls(client: aiosmtplib.SMTP) -> None:
    """Raise SMTPNotSupported unless the server offers REQUIRETLS, which it does only over TLS (RFC 8689 section 2)."""
    if client.is_ehlo_or_helo_needed:
        await client.ehlo()
    if not client.supports_extension("requiretls"):
        raise aiosmtplib.SMTPNotSupported("the message has REQUIRETLS, so send it to a listener with TLS")


async def _record(step: str, command: Awaitable[aiosmtplib.SMTPResponse]) -> StepReply:
    """Await an SMTP command and return `step` with the code and text of the reply, even if it is a refusal."""
    try:
        code, text = await command
    except aiosmtplib.SMTPResponseException as error:
        if error.code < 400 or isinstance(error, aiosmtplib.SMTPHeloError):  # not a refusal of this command
            raise
        code = error.code
        text = error.message
    except ValueError as error:  # aiosmtplib does not send an address that could be read as a parameter
        code = 501
        text = str(error)
    return StepReply(step, code, _printable(text))


def find_submission_endpoint(settings: Any, server: str | None, tls: str | None) -> SubmissionEndpoint:
    """Return the endpoint of `server`, or else of the first SMTP listener in the settings. Raises EndpointError."""
    if server is not None:
        try:
            named = Endpoint.parse(server)
        except ValueError as error:
            raise EndpointError(str(error)) from None
        return SubmissionEndpoint(named.host, named.port, tls or "none", create_client_context())
    listener = next((item for item in settings.listener if item.protocol == "smtp"), None)
    if listener is None:
        raise EndpointError("the configuration has no [[listener]] for SMTP; add --server HOST:PORT")
    endpoint = Endpoint.parse(listener.listen).dialled_locally()
    return SubmissionEndpoint(endpoint.host, endpoint.port, tls or listener.tls, _trust(listener.certificate))


def _trust(certificate: Path | None) -> ssl.SSLContext | None:
    """Build a TLS context that trusts only the given certificate, whatever its issuer and name."""
    if certificate is None:
        return None
    try:
        context = create_client_context(certificate)
    except TlsFileError as error:
        raise EndpointError(str(error)) from None
    context.check_hostname = False
    return context


def build_message(
    given: bytes, sender: str, recipients: Sequence[str], subject: str, size: int, hostname: str
) -> tuple[bytes, str]:
    """Build a test message of about `size` bytes, and return it with its Message-ID.

    If `given` is not empty, return that message instead, with CRLF line ends and an empty id.
    """
    if given:
        return end_lines_with_crlf(given), ""
    message = EmailMessage()
    message["From"] = sender or f"postmaster@{hostname}"
    message["To"] = ", ".join(recipients)
    message["Subject"] = subject
    message["Date"] = format_datetime(datetime.now(UTC))
    message_id = make_msgid(domain=hostname)
    message["Message-ID"] = message_id
    message.set_content(BODY)
    has_ascii_addresses = "".join((sender, *recipients)).isascii()  # encoded words must not stand for an address
    content = message.as_bytes(policy=SMTP if has_ascii_addresses else SMTPUTF8)
    return content + _PADDING_LINE * ((size - len(content)) // len(_PADDING_LINE)), message_id


def end_lines_with_crlf(content: bytes) -> bytes:
    """Replace each bare LF of a message with CRLF."""
    return content.replace(b"\r\n", b"\n").replace(b"\n", b"\r\n")


def _explain(error: Exception) -> str:
    match error:
        case aiosmtplib.SMTPAuthenticationError():
            return f"AUTH was refused: {error.code} {_printable(error.message)}"
        case aiosmtplib.SMTPResponseException():
            return f"{error.code} {_printable(error.message)}"
        case OSError(__cause__=ConnectionRefusedError()):
            return "connection refused: is the node running and listening on this address? Is it drained?"
    return str(error)


def _printable(text: str) -> str:
    """Make the text of an SMTP reply printable, by replacing the surrogates that aiosmtplib uses for invalid UTF-8."""
    return text.encode("utf-8", "surrogateescape").decode("utf-8", "replace")
