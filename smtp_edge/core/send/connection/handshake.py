"""Opens a session with aiosmtplib: the greeting, EHLO, STARTTLS and AUTH.

`Handshake` adds to `aiosmtplib.SMTP` what a relay needs:

    aiosmtplib                                       `Handshake`
    discards data that follows the STARTTLS reply    ends the session (RFC 3207 section 6)
    discards replies that no command waits for       keeps them, so that the session is known to be out of step
    has no LHLO                                      sends it to LMTP servers
    tries HELO after any refusal of EHLO             tries it only if EHLO is unknown
    tries every mechanism after a refused login      tries the next only if the mechanism itself was refused, because
                                                     providers lock accounts after a few wrong passwords
    sends the user name with AUTH LOGIN              waits for the prompt, because some servers ignore that name
    has no OAUTHBEARER                               uses it where XOAUTH2 is not offered
"""

import re
from base64 import b64encode
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from itertools import islice

import aiosmtplib
from aiosmtplib.auth import auth_login_encode

from smtp_edge.base.monitoring.error_text import hide_secrets
from smtp_edge.config.values.types import PASSWORD_MECHANISMS, TOKEN_MECHANISMS
from smtp_edge.core.send.connection.reply_stream import HELLO_TEXT_MAX, ReplyStream, as_transport
from smtp_edge.reply import TEXT_MAX, Reply

EXTENSIONS_MAX = 100
UNKNOWN_COMMAND = frozenset({500, 501, 502, 504, 550, 554})
"""Replies to EHLO after which HELO is tried (RFC 5321 section 3.2, and the habits of old servers)."""
BAD_CHALLENGE = Reply(535, "the challenge makes no sense", "5.7.0")

_ABOUT_MECHANISM = re.compile(r"mechanism|auth(entication)? (type|method)", re.IGNORECASE)


class HandshakeRefused(Exception):
    """The server refused EHLO, STARTTLS or AUTH.

    If `own` is true, this node could not continue and generated `reply` itself.
    """

    def __init__(self, stage: str, reply: Reply, *, own: bool = False) -> None:
        super().__init__(f"{stage}: {reply}")
        self.stage = stage
        self.reply = reply
        self.own = own


class Handshake(aiosmtplib.SMTP):
    """An SMTP client for the steps before the first MAIL command: greeting, EHLO, STARTTLS and AUTH.

    After the greeting, replies are read by a `ReplyStream` instead of aiosmtplib's own protocol.
    """

    stream: ReplyStream
    _last_reply: Reply
    _secrets: tuple[str, ...] = ()
    """The password or token, and the encoded forms that were sent. A server may quote them in its refusal."""

    async def open(self) -> str:
        """Connect and return the text of the greeting. Raises aiosmtplib's exceptions."""
        greeting = await self.connect()
        self.stream = ReplyStream(as_transport(self.transport))
        self.protocol = None  # it refers to this object, and the cycle would keep both until a garbage collection
        return greeting.message

    async def execute_command(self, *args: bytes, timeout: object = None) -> aiosmtplib.SMTPResponse:
        """Send a command and return its reply. The caller limits the time. Raises ConnectionLost."""
        self.stream.write(b" ".join(args) + b"\r\n")
        reply = await self.stream.read_reply()
        if self._secrets:
            words = b" ".join(args).decode("ascii", "replace").split()
            self._secrets += tuple(words[2:] or words[:1])  # not the name of the mechanism
            if reply.code >= 400:
                reply = replace(reply, text=hide_secrets(reply.text, *self._secrets))
        self._last_reply = reply
        return aiosmtplib.SMTPResponse(reply.code, reply.text)

    async def say_hello(self, hostname: str, *, lmtp: bool, extended: bool = True) -> dict[str, str]:
        """Send EHLO, HELO or LHLO, and return the extensions by lower-case keyword. Raises HandshakeRefused.

        Unless `extended` is true, only HELO is sent.
        """
        self.esmtp_extensions = {}
        self.server_auth_methods = []
        if not extended:
            await self._check("HELO", self.helo(hostname=hostname))
            return {}
        self.stream.text_max = HELLO_TEXT_MAX
        try:
            if lmtp:
                self.last_ehlo_response = await self._command("LHLO", 250, b"LHLO", hostname.encode())
            else:
                await self._check("EHLO", self.ehlo(hostname=hostname))
        except HandshakeRefused as error:
            if lmtp or error.reply.code not in UNKNOWN_COMMAND:
                raise
            await self._check("HELO", self.helo(hostname=hostname))
        finally:
            self.stream.text_max = TEXT_MAX
        return dict(islice(self.esmtp_extensions.items(), EXTENSIONS_MAX))

    async def ask_for_tls(self) -> None:
        """Send STARTTLS and read its reply. After success, start the TLS handshake with `ReplyStream.secure`.

        Raises HandshakeRefused if the reply is not 220.
        """
        await self._command("STARTTLS", 220, b"STARTTLS")

    async def log_in(self, user: str, password: str, mechanisms: Sequence[str] = ()) -> None:
        """Log in with a password, by the first of `mechanisms` that the server supports. Raises HandshakeRefused."""
        logins: dict[str, Callable[[], Awaitable[object]]] = {
            "PLAIN": lambda: self.auth_plain(user, password),
            "LOGIN": lambda: self._answer_challenges(b"AUTH LOGIN", *auth_login_encode(user, password)),
            "CRAM-MD5": lambda: self.auth_crammd5(user, password),
        }
        self._secrets = (password,)
        await self._try_mechanisms({name: logins[name] for name in mechanisms or PASSWORD_MECHANISMS})

    async def log_in_by_token(
        self, user: str, token: str, endpoint: tuple[str, int], mechanisms: Sequence[str] = ()
    ) -> None:
        """Log in with an access token, by XOAUTH2 or OAUTHBEARER (RFC 7628). Raises HandshakeRefused."""
        host, port = endpoint
        quoted = user.replace("=", "=3D").replace(",", "=2C")
        bearer = b64encode(f"n,a={quoted},\1host={host}\1port={port}\1auth=Bearer {token}\1\1".encode())
        logins: dict[str, Callable[[], Awaitable[object]]] = {
            "XOAUTH2": lambda: self.auth_xoauth2(user, token),
            # A server explains a refusal in a challenge, and sends the 535 only after an answer to it.
            "OAUTHBEARER": lambda: self._answer_challenges(b"AUTH OAUTHBEARER " + bearer, b64encode(b"\1")),
        }
        self._secrets = (token,)
        await self._try_mechanisms({name: logins[name] for name in mechanisms or TOKEN_MECHANISMS})

    async def _try_mechanisms(self, logins: dict[str, Callable[[], Awaitable[object]]]) -> None:
        """Log in by the first mechanism in `logins` that the server offers and does not refuse as unsupported."""
        offered = [name for name in logins if name.lower() in self.server_auth_methods]
        if not offered:
            theirs = " ".join(dict.fromkeys(self.server_auth_methods)).upper()[:200] or "none"
            text = f"the host offers no mechanism that we may use ({' '.join(logins)}); it offers {theirs}"
            raise HandshakeRefused("AUTH", Reply(504, text, "5.5.4"), own=True)
        for name in offered:
            try:
                await self._check("AUTH", logins[name]())
            except HandshakeRefused as error:
                if name == offered[-1] or not refuses_mechanism(error.reply):
                    raise
            else:
                return

    async def _answer_challenges(self, *lines: bytes) -> aiosmtplib.SMTPResponse:
        """Send an AUTH command, and one more line for each challenge. Raises HandshakeRefused."""
        for line in lines:
            response = await self.execute_command(line)
            if response.code != 334:
                break
        if response.code != 235:
            raise HandshakeRefused("AUTH", self._last_reply)
        return response

    async def _command(self, stage: str, expected: int, *words: bytes) -> aiosmtplib.SMTPResponse:
        """Send a command. Raises HandshakeRefused unless the reply has the expected code."""
        response = await self.execute_command(*words)
        if response.code != expected:
            raise HandshakeRefused(stage, self._last_reply)
        return response

    async def _check(self, stage: str, step: Awaitable[object]) -> None:
        """Await a method of aiosmtplib, and translate its refusal into HandshakeRefused."""
        try:
            await step
        except aiosmtplib.SMTPResponseException as error:
            if error.message != self._last_reply.text:  # the library could not decode a CRAM-MD5 challenge
                raise HandshakeRefused(stage, BAD_CHALLENGE, own=True) from None
            raise HandshakeRefused(stage, self._last_reply) from None


def refuses_mechanism(reply: Reply) -> bool:
    """Return True if a reply to AUTH refuses the mechanism, and so says nothing about the password.

    RFC 4954 has 504 for that, but servers also use 534 and 535, so the text counts as well.
    """
    return reply.code in (502, 504) or (reply.permanent and _ABOUT_MECHANISM.search(reply.text) is not None)
