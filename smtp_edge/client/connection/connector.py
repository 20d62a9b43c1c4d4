"""Opens connections that are ready for MAIL: connect, greeting, EHLO, TLS, AUTH.

Each failure is raised as a `ConnectFailed` that names the cause. Mail is never sent unencrypted where TLS is required,
and a password is never sent unencrypted at all.
"""

from __future__ import annotations

import asyncio
import contextlib
import encodings.idna  # noqa: F401  # a later import would fail when no file descriptor is free
import os
import socket
import ssl
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address

import aiosmtplib

from gossip.pki.identity import Identity
from router.decision import HopKind, OutcomeKind
from smtp_edge.client.attempt import DeliveryTarget
from smtp_edge.client.connection.access_tokens import AccessTokens, TokenFault
from smtp_edge.client.connection.handshake import Handshake, HandshakeRefused
from smtp_edge.client.connection.limits_extension import NO_LIMITS, PeerLimits, read_limits
from smtp_edge.client.connection.reply_stream import OUT_OF_TURN, ConnectionLost, ReplyStream
from smtp_edge.client.tls.contexts import TlsContexts, TlsRefused, describe_session, judge_session
from smtp_edge.client.tls.policy import CLEAR, Level, TlsDemand
from smtp_edge.client.tls.sessions import TlsEndpoint, TlsSessions, offering
from smtp_edge.config.settings import OutboundSettings
from smtp_edge.config.text_files import TextFileError, read_password
from smtp_edge.reply import Reply, clean_text

INSECURE_STATUS = "4.7.5"
CONNECT, GREETING = "connect", "greeting"
SIZE_DIGITS_MAX = 20
"""Most digits in the argument of SIZE (RFC 1870 section 4)."""
PROBED_GREETING_MAX_S = 60.0
"""Longest wait for the greeting of a smart host."""
KEEPALIVE = {"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 10, "TCP_KEEPCNT": 127}
"""TCP keepalive settings, which detect a host that restarted while we wait for its reply to the final dot.

The count is so high that the timeouts of the transaction expire first.
"""
ALLOWED_MIN_S = 1.0
USUAL_FACTOR = 4.0
USUAL_WEIGHT = 0.2
"""The weight of a new measurement in the moving average of the time that a host needs to open a session.

It applies only to faster measurements; a slower one replaces the average. The connect timeout is derived from the
average.
"""
ENDPOINTS_MAX = 10_000
"""Most addresses for which the usual time to open a session is remembered. The table is cleared when full."""

Endpoint = tuple[str, int]


class ConnectFailed(Exception):
    """No session could be opened. `reply` is from the remote, or from this node if `own` is true."""

    def __init__(self, kind: OutcomeKind, reason: str, reply: Reply | None = None, *, own: bool = False) -> None:
        super().__init__(reason)
        self.kind, self.reason, self.reply, self.own = kind, reason, reply, own


@dataclass(frozen=True, slots=True)
class ServerAddress:
    """An address at which a session is tried."""

    host: str
    """The host name, used in logs and for TLS."""
    address: str
    """IP address; empty for a Unix socket."""
    demands: tuple[TlsDemand, ...] = (CLEAR,)
    """The TLS requirements to try, in order. If TLS fails, the next one is tried on a new connection."""


@dataclass(slots=True, eq=False)
class SmtpConnection:
    """An open session."""

    target: DeliveryTarget
    stream: ReplyStream
    extensions: dict[str, str]
    """The keywords of the reply to EHLO in lower case, with their arguments."""
    remote: str
    tls: str
    verified: bool = False
    """Whether the server's certificate was verified: by a certificate authority, by DANE, or as a cluster member's."""
    pooled: bool = True
    """The connection may be used for further messages."""
    limits: PeerLimits = NO_LIMITS
    domains: set[str] = field(default_factory=set)
    """The recipient domains that were named in this session. Tracked only if the remote limits them."""
    idle_since: float = 0.0
    used_count: int = 0
    needs_reset: bool = False
    size_max: int = field(init=False)
    """The size of the largest message that the remote accepts, or 0 if it announced none."""

    def __post_init__(self) -> None:
        size = self.extensions.get("size", "").strip()
        self.size_max = int(size) if size.isascii() and size.isdigit() and len(size) <= SIZE_DIGITS_MAX else 0

    def close(self) -> None:
        """Send QUIT without waiting for the reply, and close the connection."""
        with contextlib.suppress(ConnectionLost):
            self.stream.write(b"QUIT\r\n")
        self.stream.close()


class ConnectTimeouts:
    """The time allowed for each step of opening a session, by address.

    It is a few times the usual duration, so that a dead host is recognised early. A host without history gets
    `first_s`. After a timeout the time doubles: up to `first_s` if the connection was not accepted, and up to `most_s`
    if it was, because some hosts greet late.
    """

    def __init__(self, first_s: float, most_s: float = 0.0) -> None:
        self.first_s, self.most_s = first_s, max(first_s, most_s)
        self._usual_s: dict[Endpoint, float] = {}

    def allow(self, endpoint: Endpoint) -> float:
        """Return the seconds allowed for each step with this address."""
        usual_s = self._usual_s.get(endpoint)
        if usual_s is None:
            return self.first_s
        return min(self.most_s, max(ALLOWED_MIN_S, USUAL_FACTOR * usual_s))

    def note_session(self, endpoint: Endpoint, took_s: float) -> None:
        """Record how long it took to open a session."""
        usual_s = self._usual_s.get(endpoint, took_s)
        self._note(endpoint, max(took_s, usual_s + USUAL_WEIGHT * (took_s - usual_s)))

    def note_timeout(self, endpoint: Endpoint, *, accepted: bool = False) -> None:
        """Record that no session was opened in time. `accepted` is true if the TCP connection was established."""
        allowed_s = self.allow(endpoint)
        if accepted or (endpoint in self._usual_s and allowed_s < self.first_s):
            most_s = self.most_s if accepted else self.first_s
            self._note(endpoint, min(most_s, 2 * allowed_s) / USUAL_FACTOR)

    def _note(self, endpoint: Endpoint, usual_s: float) -> None:
        if len(self._usual_s) >= ENDPOINTS_MAX:
            self._usual_s.clear()
        self._usual_s[endpoint] = usual_s


class Connector:
    """Opens connections for one node."""

    def __init__(
        self,
        *,
        hostname: str,
        identity: Identity | None,
        connect_timeout_s: float,
        greeting_timeout_s: float = 0.0,
        settings: OutboundSettings | None = None,
        on_fallback: Callable[[ServerAddress, TlsDemand, str], None] | None = None,
        tokens: AccessTokens | None = None,
    ) -> None:
        self._tokens = tokens or AccessTokens()
        self._hostname, self._on_fallback = hostname, on_fallback
        self._timeouts = ConnectTimeouts(connect_timeout_s, greeting_timeout_s)
        self._contexts = TlsContexts(identity, settings)
        self._sessions = TlsSessions()

    async def open(self, target: DeliveryTarget, server: ServerAddress) -> SmtpConnection:
        """Open a session with a server, trying its TLS requirements in order. Raises ConnectFailed."""
        for demand in server.demands[:-1]:
            try:
                return await self._open_resuming(target, server, demand)
            except ConnectFailed as error:
                if error.kind is not OutcomeKind.TLS_FAILED:
                    raise
                if self._on_fallback is not None:
                    self._on_fallback(server, demand, error.reason)
        return await self._open_resuming(target, server, server.demands[-1])

    async def _open_resuming(self, target: DeliveryTarget, server: ServerAddress, demand: TlsDemand) -> SmtpConnection:
        """Open a session with TLS resumption. If that fails, try a full handshake before giving up on TLS."""
        endpoint = TlsEndpoint(server.address or str(target.socket), target.port, demand)
        session = self._sessions.find(endpoint, time.monotonic())
        try:
            with offering(session):
                connection = await self._open_in_time(target, server, demand)
        except ConnectFailed as error:
            self._sessions.forget(endpoint)
            if session is None or error.kind is not OutcomeKind.TLS_FAILED:
                raise
            return await self._open_resuming(target, server, demand)
        self._sessions.keep(endpoint, connection.stream.info("ssl_object"), time.monotonic())
        return connection

    async def _open_in_time(self, target: DeliveryTarget, server: ServerAddress, demand: TlsDemand) -> SmtpConnection:
        endpoint = (server.address or str(target.socket), target.port)
        began, allowed_s = time.monotonic(), min(self._timeouts.allow(endpoint), self._most_s(target))
        stage = [CONNECT]
        try:
            async with asyncio.timeout(allowed_s * 3):
                connection = await self._open(target, server, demand, allowed_s, stage)
        except TimeoutError:
            self._timeouts.note_timeout(endpoint, accepted=True)
            raise ConnectFailed(OutcomeKind.TIMEOUT, "timeout before the session was ready") from None
        except ConnectFailed:
            if time.monotonic() - began >= allowed_s:
                self._timeouts.note_timeout(endpoint, accepted=stage[0] != CONNECT)
            raise
        self._timeouts.note_session(endpoint, time.monotonic() - began)
        return connection

    def _most_s(self, target: DeliveryTarget) -> float:
        """Return the longest timeout for one step of opening a session with the target, in seconds.

        It is shorter for smart hosts and peers than for MX hosts. They are probed while they are down, and a probe that
        hangs would delay noticing that they are back.
        """
        match target.hop.kind:
            case HopKind.MX:
                return self._timeouts.most_s
            case HopKind.SMART_HOST:
                return max(self._timeouts.first_s, PROBED_GREETING_MAX_S)
            case HopKind.PEER:
                return self._timeouts.first_s

    async def _open(
        self, target: DeliveryTarget, server: ServerAddress, demand: TlsDemand, allowed_s: float, stage: list[str]
    ) -> SmtpConnection:
        """Open a session and translate errors into ConnectFailed. `stage[0]` is kept set to the current step."""
        handshake = None
        try:
            handshake = await self._greet(target, server, demand, allowed_s, stage)
            return await self._prepare(handshake, target, server, demand, stage)
        except BaseException as error:
            if handshake is not None:
                handshake.stream.abort()
            ours = _translate(error, stage[0])
            if ours is error:
                raise
            raise ours from error

    async def _greet(
        self, target: DeliveryTarget, server: ServerAddress, demand: TlsDemand, allowed_s: float, stage: list[str]
    ) -> Handshake:
        """Connect, start TLS if it is implicit, and read the greeting."""
        context, connected = None, None
        if target.tls == "mesh":
            context = self._contexts.mesh()
        elif target.tls == "implicit":
            context = self._contexts.find(demand)
        if not target.socket:
            async with asyncio.timeout(min(allowed_s, self._timeouts.first_s)):
                connected = await _connect_socket(server.address, target.port, target.source)
            stage[0] = GREETING
        handshake = Handshake(
            hostname=server.host,
            socket_path=target.socket,
            sock=connected,
            local_hostname=self._hostname,
            timeout=allowed_s,
            use_tls=context is not None,
            start_tls=False,
            tls_context=context,
        )
        async with asyncio.timeout(allowed_s):
            greeting = await handshake.open()
        if target.hop.kind is HopKind.MX and greeting.partition(" ")[0].lower() == self._hostname.lower():
            handshake.stream.close()
            raise ConnectFailed(OutcomeKind.CONNECT_FAILED, "connect: the host there has our own name, mail would loop")
        return handshake

    async def _prepare(
        self, handshake: Handshake, target: DeliveryTarget, server: ServerAddress, demand: TlsDemand, stage: list[str]
    ) -> SmtpConnection:
        """Send EHLO, STARTTLS and AUTH as needed. `stage[0]` is kept set to the current step."""
        stream, checked, lmtp = handshake.stream, "", target.protocol == "lmtp"
        if target.tls == "mesh":
            self._contexts.check_peer(stream.info("ssl_object"), target.hop.name)
        elif target.tls == "implicit":
            checked = judge_session(stream.info("ssl_object"), demand)
        stage[0] = "EHLO"
        name = choose_name(target.helo or self._hostname, stream.info("sockname"), stream.info("peername"))
        extensions = await handshake.say_hello(name, lmtp=lmtp)
        if target.tls not in ("mesh", "implicit") and demand.level > Level.NONE:
            if "starttls" in extensions:
                stage[0] = "STARTTLS"
                await handshake.ask_for_tls()
                await stream.secure(self._contexts.find(demand), demand.host)
                checked = judge_session(stream.info("ssl_object"), demand)
                stage[0] = "EHLO"
                extensions = await handshake.say_hello(name, lmtp=lmtp)
            elif demand.level > Level.OPPORTUNISTIC:
                raise TlsRefused("STARTTLS is not offered, and TLS is demanded for this host")
        if target.user:
            stage[0] = "AUTH"
            await self._log_in(handshake, target)
        if not stream.usable:  # an extra reply would be taken for the answer to MAIL
            raise ConnectionLost(OUT_OF_TURN)
        return _adopt(stream, target, server, extensions, checked)

    async def _log_in(self, handshake: Handshake, target: DeliveryTarget) -> None:
        if handshake.stream.info("ssl_object") is None:
            raise TlsRefused("the session is in the clear, where no password goes")
        if target.oauth is None:
            await handshake.log_in(target.user, _read_password(target))
            return
        endpoint, refused = (target.host, target.port), ""
        while True:
            try:
                token = await self._tokens.get(target.oauth, refused=refused)
            except TokenFault as error:
                raise ConnectFailed(
                    OutcomeKind.CONNECT_FAILED, f"AUTH: [[oauth]] {target.oauth.name}: {error}"
                ) from error
            try:
                await handshake.log_in_by_token(target.user, token, endpoint)
            except HandshakeRefused as error:
                if refused or error.own or not error.reply.permanent:
                    raise
                refused = token  # the token may have been revoked, so try once with a new one
            else:
                return


def choose_name(name: str, local: object, remote: object) -> str:
    """Choose the name to give in EHLO. `local` and `remote` are the socket's addresses.

    A machine without a fully qualified name gives its address literal to servers on the internet.
    """
    if "." in name and not name.endswith((".localdomain", ".localhost")):
        return name
    if not (
        isinstance(local, tuple) and isinstance(remote, tuple) and ip_address(remote[0].partition("%")[0]).is_global
    ):
        return name
    return f"[IPv6:{local[0]}]" if ":" in local[0] else f"[{local[0]}]"


async def _connect_socket(address: str, port: int, source: Sequence[str] = ()) -> socket.socket:
    """Return a socket that is connected from one of the local addresses in `source`, if any. Raises OSError."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    own = next((local for local in source if (":" in local) == (":" in address)), "")
    if source and not own:
        raise OSError(f"source has no address of the family of {address}")
    made = socket.socket(family, socket.SOCK_STREAM)
    try:
        made.setblocking(False)
        _keep_alive(made)
        if own:
            made.bind((own, 0))
        await asyncio.get_running_loop().sock_connect(made, (address, port))
    except BaseException:
        made.close()
        raise
    return made


def _keep_alive(connection: socket.socket) -> None:
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in KEEPALIVE.items():
        if hasattr(socket, name):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def _read_password(target: DeliveryTarget) -> str:
    try:
        return read_password(target.password_file) if target.password_file else ""
    except (OSError, TextFileError) as error:
        raise ConnectFailed(OutcomeKind.CONNECT_FAILED, f"AUTH: {target.password_file}: {error}") from error


def _adopt(
    stream: ReplyStream, target: DeliveryTarget, server: ServerAddress, extensions: dict[str, str], checked: str
) -> SmtpConnection:
    tls, peer = stream.info("ssl_object"), stream.info("peername")
    words = [describe_session(tls), checked]
    return SmtpConnection(
        target,
        stream,
        extensions,
        remote=f"{server.host}[{peer[0]}]:{peer[1]}" if isinstance(peer, tuple) else str(target.socket),
        tls=" ".join(word for word in words if word),
        verified=bool(checked) or target.tls == "mesh",
        limits=read_limits(extensions, target.recipients_max),
        idle_since=time.monotonic(),
    )


def _translate(error: BaseException, stage: str) -> BaseException:
    """Convert a connection error into ConnectFailed. Return errors that are not about the remote unchanged."""
    match error:
        case ConnectFailed():
            return error
        case HandshakeRefused():
            kind = OutcomeKind.TLS_FAILED if error.stage == "STARTTLS" else OutcomeKind.HOP_TEMPFAIL
            if error.stage.startswith("AUTH") and not error.own and not error.reply.transient:
                kind = OutcomeKind.LOGIN_REFUSED
            return ConnectFailed(kind, str(error), error.reply, own=error.own)
        case TlsRefused():
            return _insecure(stage, str(error))
        case ConnectionLost() if stage == "STARTTLS":
            return _insecure(stage, str(error))
        case aiosmtplib.SMTPResponseException():
            return ConnectFailed(OutcomeKind.HOP_TEMPFAIL, f"{stage}: {_describe(error)}", _reply_of(error))
        case TimeoutError():  # aiosmtplib's are TimeoutErrors, too
            if stage in (CONNECT, GREETING):
                return ConnectFailed(OutcomeKind.CONNECT_FAILED, f"{stage}: timeout")
            return error
        case _ if _is_tls(error):
            return _insecure(stage, _describe(error))
        case OSError() if stage == "STARTTLS":
            return _insecure(stage, _describe(error))
        case OSError() | ConnectionLost():
            return ConnectFailed(OutcomeKind.CONNECT_FAILED, f"{stage}: {_describe(error)}")
        case aiosmtplib.SMTPException():
            return ConnectFailed(OutcomeKind.HOP_TEMPFAIL, f"{stage}: {_describe(error)}")
        case _:
            return error


def _insecure(stage: str, reason: str) -> ConnectFailed:
    text = f"{stage}: {reason}"
    return ConnectFailed(OutcomeKind.TLS_FAILED, text, Reply(454, text, INSECURE_STATUS), own=True)


def _describe(error: BaseException) -> str:
    """Describe an error in the operating system's words (`Connection refused`) if possible, else in the library's."""
    if isinstance(error, aiosmtplib.SMTPConnectError) and error.__cause__ is not None:
        return _describe(error.__cause__)  # aiosmtplib is given a connected socket, so its own text says "port None"
    if isinstance(error, aiosmtplib.SMTPServerDisconnected) and error.__cause__ is None:
        return "the remote closed the connection"
    for cause in (error, error.__cause__):
        if isinstance(cause, ssl.SSLCertVerificationError):
            return clean_text(f"certificate: {cause.verify_message or cause.reason}")
        if isinstance(cause, OSError) and cause.errno is not None and not isinstance(cause, ssl.SSLError):
            return os.strerror(cause.errno) if cause.errno > 0 else clean_text(str(cause))
    return clean_text(str(error)) or type(error).__name__


def _is_tls(error: BaseException | None) -> bool:
    while error is not None:
        if isinstance(error, ssl.SSLError):
            return True
        error = error.__cause__
    return False


def _reply_of(error: aiosmtplib.SMTPResponseException) -> Reply | None:
    return Reply(error.code, clean_text(error.message)) if 200 <= error.code <= 599 else None
