"""Builds the listeners of a node from its configuration, including their certificates, users and access rules.

`Listener` serves clients and other mail servers. `MeshListener` serves the other nodes of the cluster: with implicit
TLS, and only after both sides have shown a certificate of the cluster.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any

from gossip.pki.expiry import CertificateEnd, CertificateKind, read_end
from gossip.pki.identity import Identity, IdentityError
from smtp_edge.auth.api import Authenticator, AuthError
from smtp_edge.auth.backends import load_for
from smtp_edge.auth.guard import Guard
from smtp_edge.auth.senders import SenderMap
from smtp_edge.base.runtime.watched_files import Watched
from smtp_edge.config.sections.listeners import AccessSettings, LimitsSettings, ListenerSettings
from smtp_edge.config.settings import QueueSettings
from smtp_edge.config.values.networks import ClientKeys, Networks
from smtp_edge.core.queue.cut_through import PASS_BYTES_MAX
from smtp_edge.core.receive.data.receive_memory import ReceiveMemory
from smtp_edge.core.receive.data.writer import MailDataOptions
from smtp_edge.core.receive.listeners.listen_address import ListenerError
from smtp_edge.core.receive.listeners.listener_socket import MESH, ListenerSocket, Session, SocketOptions
from smtp_edge.core.receive.policy.access_rules import AccessRules
from smtp_edge.core.receive.policy.relay_policy import RelayPolicy
from smtp_edge.core.receive.session.auth import PasswordCheck
from smtp_edge.core.receive.session.completion import Completion
from smtp_edge.core.receive.session.options import Acceptor, OnRefusal, SessionOptions, ignore_refusal
from smtp_edge.core.receive.session.timeouts import TimeoutLimits
from smtp_edge.envelope import Client, Recipient
from smtp_edge.reply import Reply
from smtp_edge.sinks.engine.chain import SinkChain

AUTH_TIMEOUT_S = 10.0
LEGACY_CIPHERS = "DEFAULT:@SECLEVEL=0"
"""OpenSSL allows TLS 1.0 only at this security level."""
MESH_CONNECTIONS_MAX = 2000
MESH_RECIPIENTS_MAX = 50_000
MESH_LIMITS = LimitsSettings(
    command_line_bytes_max=16384,
    header_bytes_max=16 * 1024 * 1024,
    header_fields_max=1_000_000,
    hops_max=500,
    bad_commands_max=1000,
    idle_commands_max=100_000,
    refused_recipients_max=100_000,
    session_s_max=0,
)
"""The limits for sessions with other relays of the cluster.

They are generous, because the first relay has checked the message already, and loops between relays are detected from
the list of relays that it has visited.
"""
Protocols = Mapping[str, Callable[[ListenerSettings], Callable[..., Session]]]
"""The hook `listeners`: for each protocol other than SMTP, a function that returns what builds its sessions."""


@dataclass(frozen=True, slots=True)
class SharedListenerOptions:
    """Options that all listeners of a node have in common."""

    hostname: str
    queue: QueueSettings
    limits: LimitsSettings = field(default_factory=LimitsSettings)
    access: Sequence[AccessSettings] = ()
    authenticators: Mapping[str, Authenticator] = field(default_factory=dict)
    """The password checkers, by the name of their `[[auth]]` section."""
    auth_timeouts: Mapping[str, float] = field(default_factory=dict)
    memory: ReceiveMemory = field(default_factory=lambda: ReceiveMemory(256 * 1024 * 1024))
    sinks: SinkChain | None = None
    reuse_port: bool = False
    """Whether to set SO_REUSEPORT, so that other worker processes can listen on the same addresses."""
    on_refusal: OnRefusal = ignore_refusal
    protocols: Protocols = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ListenerTls:
    """What is built from a listener's certificate and key. All fields are None for a listener without TLS."""

    context: ssl.SSLContext | None = None
    legacy: ssl.SSLContext | None = None
    """The context for clients in `legacy_networks`."""
    end: CertificateEnd | None = None


@dataclass(frozen=True, slots=True)
class PreparedListener:
    """A listener's new settings with all their files loaded, ready to be applied by `Listener.configure`."""

    settings: ListenerSettings
    options: SocketOptions
    """The options without what comes from `tls` and `senders`."""
    guard: Guard | None
    tls: Watched[ListenerTls]
    senders: Watched[SenderMap | None]
    authenticator: Authenticator | None

    def complete_options(self) -> SocketOptions:
        """Return the options with the current content of the listener's files."""
        tls, implicit = self.tls.value, self.settings.tls == "implicit"
        starttls = None if implicit else tls.context
        session = replace(self.options.session, starttls=starttls, legacy_tls=tls.legacy, senders=self.senders.value)
        return replace(self.options, session=session, tls=tls.context if implicit else None)


class Listener:
    """Accepts mail from clients and other servers. Sessions keep the options that they began with."""

    def __init__(self, settings: ListenerSettings, acceptor: Acceptor, shared: SharedListenerOptions) -> None:
        self.settings = settings
        self.bound = ""
        """The address on which the listener is bound, as host:port; empty before `bind` is called."""
        self.watched_files: Sequence[Watched[Any]] = ()
        """The certificate, the users and the senders, which the node keeps up to date."""
        self.certificate_end: CertificateEnd | None = None
        self._prepared: PreparedListener | None = None
        self._guard: Guard | None = None
        self._shared_options = shared
        self._socket = ListenerSocket(
            settings.name, settings.listen, acceptor, shared.memory, reuse_port=shared.reuse_port
        )

    def prepare(self, settings: ListenerSettings, shared: SharedListenerOptions) -> PreparedListener:
        """Build new options and read the files that they name. Blocks. Raises ListenerError."""
        tls = Watched(lambda: _load_tls(settings), settings.certificate, settings.key)
        limits = shared.limits.overridden_by(settings.limits)
        guard = self._choose_guard(limits)
        try:
            authenticator = load_for(settings, shared.authenticators)
            senders = Watched(lambda: SenderMap.load(settings.senders) if settings.senders else None, settings.senders)
        except AuthError as error:
            raise ListenerError(str(error)) from error
        try:
            policy, access = RelayPolicy(settings, shared.hostname), AccessRules(shared.access, settings.name)
        except (ValueError, OSError) as error:
            raise ListenerError(f"listener {settings.name}: {error}") from error
        session = SessionOptions(
            listener=settings.name,
            hostname=shared.hostname,
            policy=policy,
            policy_with_tables=policy if settings.uses_tables else None,
            mail_data=build_mail_data_options(settings, limits, shared),
            limits=limits,
            recipients_max=settings.recipients_max,
            timeouts=build_timeouts(settings.idle_timeout_s, limits),
            access=access,
            tls_required=settings.tls_required,
            on_refusal=shared.on_refusal,
            login=self._build_login(authenticator, guard, settings, limits, shared),
            auth_required=settings.auth_required,
            pipelining=settings.pipelining,
            lenient=settings.syntax == "lenient",
            trusted=policy.networks,
            add_missing_headers=settings.add_missing_headers,
            completion=Completion.from_settings(settings, shared.hostname),
            hide_clients=settings.hide_clients,
            omit_received=settings.omit_received,
            smtputf8=settings.smtputf8,
            legacy_networks=Networks(settings.legacy_networks),
            sinks=shared.sinks,
            check_rate=self._socket.check_rate,
        )
        options = SocketOptions(
            session,
            settings.connections_max,
            settings.connections_per_client_max,
            proxies=Networks(settings.proxy_networks),
            other_session=None if settings.protocol == "smtp" else shared.protocols[settings.protocol](settings),
        )
        return PreparedListener(settings, options, guard, tls, senders, authenticator)

    def _choose_guard(self, limits: LimitsSettings) -> Guard:
        """Return the current counter of failed logins, or a new one if the limits on failed logins have changed."""
        bounds = limits.auth_failures_per_client, limits.auth_failures_per_user
        if self._guard is not None and self._guard.bounds == bounds:
            return self._guard
        return Guard(per_client=bounds[0], per_user=bounds[1])

    @staticmethod
    def _build_login(
        authenticator: Authenticator | None,
        guard: Guard,
        settings: ListenerSettings,
        limits: LimitsSettings,
        shared: SharedListenerOptions,
    ) -> PasswordCheck | None:
        if authenticator is None:
            return None
        keys = ClientKeys(limits.client_prefix_v4, limits.client_prefix_v6)
        timeout_s = shared.auth_timeouts.get(settings.auth, AUTH_TIMEOUT_S)
        return PasswordCheck(authenticator, guard, keys, timeout_s=timeout_s)

    async def start(self) -> str:
        """Listen, and return the bound host:port. Raises ListenerError for a port in use or an unusable file."""
        self.configure(self.prepare(self.settings, self._shared_options))
        bound = self.bind()
        await self.serve()
        return bound

    def configure(self, prepared: PreparedListener) -> None:
        """Apply the settings that `prepare` returned to all connections accepted from now on."""
        self.settings, self._guard = prepared.settings, prepared.guard
        self._socket.name = prepared.settings.name
        users = prepared.authenticator.watched_files if prepared.authenticator is not None else ()
        policy, access = prepared.options.session.policy_with_tables, prepared.options.session.access
        tables = (*(policy.watched_files if policy else ()), *access.watched_files)
        self.watched_files = (prepared.tls, prepared.senders, *users, *tables)
        self._prepared = prepared
        prepared.tls.on_change = prepared.senders.on_change = self._apply_files
        self._apply_files()

    def _apply_files(self) -> None:
        assert self._prepared is not None
        self.certificate_end = self._prepared.tls.value.end
        self._socket.configure(self._prepared.complete_options())

    def bind(self) -> str:
        """Bind the address without accepting connections yet, and return host:port. Raises ListenerError."""
        self.bound = self._socket.bind()
        return self.bound

    async def serve(self) -> None:
        """Accept connections."""
        await self._socket.serve()

    async def release(self) -> None:
        """Release the address until `bind` and `serve` are called. Sessions continue."""
        await self._socket.release()

    def drain(self, drained: bool) -> None:
        """Refuse new connections with 421, and end sessions after their transactions. With False, serve again."""
        self._socket.drain(drained)

    async def close(self) -> None:
        """Stop accepting for good. Sessions continue until they end."""
        await self._socket.close()

    async def stop(self, grace_s: float) -> None:
        """Stop accepting, give transactions `grace_s` to finish, then close all connections."""
        await self._socket.stop(grace_s)

    @property
    def session_count(self) -> int:
        """Number of open sessions."""
        return self._socket.session_count

    @property
    def present_count(self) -> int:
        """The number of open sessions, plus the connections that are still in their TLS or PROXY handshake."""
        return self._socket.present_count

    @property
    def stale_count(self) -> int:
        """The number of sessions and connections that still use the options from before the last reload."""
        return self._socket.stale_count


def _load_tls(settings: ListenerSettings) -> ListenerTls:
    context = load_context(settings)
    if context is None or settings.certificate is None:
        return ListenerTls()
    legacy = load_context(settings, legacy=True) if settings.legacy_networks else None
    try:
        return ListenerTls(
            context, legacy, read_end(CertificateKind.LISTENER, settings.name, settings.certificate.read_bytes())
        )
    except (OSError, ValueError) as error:
        raise ListenerError(f"certificate {settings.certificate}: {error}") from error


def load_context(settings: ListenerSettings, *, legacy: bool = False) -> ssl.SSLContext | None:
    """Load the TLS context of a listener, or the one for its `legacy_networks`.

    Returns None if the listener has no TLS. Raises ListenerError.
    """
    certificate, key = settings.certificate, settings.key
    if settings.tls == "none" or certificate is None:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    oldest = ssl.TLSVersion.TLSv1_3 if settings.tls_version_min == "1.3" else ssl.TLSVersion.TLSv1_2
    context.minimum_version = ssl.TLSVersion.TLSv1 if legacy else oldest
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_COMPRESSION
    if legacy:
        context.set_ciphers(LEGACY_CIPHERS)
    try:
        context.load_cert_chain(certificate, key, password="")  # otherwise OpenSSL would ask on the terminal
    except (OSError, ssl.SSLError) as error:
        raise ListenerError(f"certificate {certificate} with key {key or certificate}: {error}") from error
    return context


def build_mail_data_options(
    settings: ListenerSettings, limits: LimitsSettings, shared: SharedListenerOptions
) -> MailDataOptions:
    """Collect a listener's limits for messages from its settings."""
    return MailDataOptions(
        settings.size_bytes_max,
        shared.queue.inline_bytes_max,
        settings.bare_newlines,
        line_bytes_max=limits.mail_line_bytes_max,
        header_bytes_max=limits.header_bytes_max,
        header_fields_max=limits.header_fields_max,
        hops_max=limits.hops_max,
        kept_bytes_max=PASS_BYTES_MAX if shared.queue.cut_through else 0,
    )


def build_timeouts(idle_s: float, limits: LimitsSettings) -> TimeoutLimits:
    """Collect a listener's timeouts and its minimum data rate from its settings."""
    return TimeoutLimits(idle_s, limits.session_s_max, limits.data_bytes_per_s_min, limits.data_window_s)


class _AllowAll:
    """A relay policy that permits everything. It is used for mail from other relays, which have checked it already."""

    def permits(self, client: Client, recipient: Recipient) -> Reply | None:
        """Permit every recipient."""
        return None


class MeshListener:
    """Accepts mail from other nodes of the cluster."""

    def __init__(
        self,
        listen: str,
        identity: Identity,
        acceptor: Acceptor,
        *,
        hostname: str,
        queue: QueueSettings,
        size_bytes_max: int,
        memory: ReceiveMemory,
        sinks: SinkChain | None = None,
    ) -> None:
        self._identity, self._context = identity, identity.server_context()
        self._socket = ListenerSocket(MESH, listen, acceptor, memory)
        self.configure(hostname, queue, size_bytes_max, sinks)

    def configure(
        self, hostname: str, queue: QueueSettings, size_bytes_max: int, sinks: SinkChain | None = None
    ) -> None:
        """Set the options of new connections."""
        session = SessionOptions(
            listener=MESH,
            hostname=hostname,
            policy=_AllowAll(),
            mail_data=MailDataOptions(size_bytes_max, queue.inline_bytes_max, hops_max=MESH_LIMITS.hops_max),
            limits=MESH_LIMITS,
            recipients_max=MESH_RECIPIENTS_MAX,
            timeouts=build_timeouts(300, MESH_LIMITS),
            mesh=True,
            peer_of=self._peer_of,
            sinks=sinks,
        )
        self._socket.configure(SocketOptions(session, MESH_CONNECTIONS_MAX, MESH_CONNECTIONS_MAX, tls=self._context))

    async def start(self) -> str:
        """Listen, and return the bound host:port. Raises ListenerError if the port is in use."""
        bound = self._socket.bind()
        await self._socket.serve()
        return bound

    def drain(self, drained: bool) -> None:
        """Refuse new connections, and end sessions after their transactions. With False, serve normally again."""
        self._socket.drain(drained)

    @property
    def session_count(self) -> int:
        """Number of open sessions."""
        return self._socket.session_count

    async def stop(self, grace_s: float) -> None:
        """Stop accepting, give transactions `grace_s` to finish, then close all connections."""
        await self._socket.stop(grace_s)

    def _peer_of(self, certificate_der: bytes) -> str:
        try:
            return self._identity.member(certificate_der, at=datetime.now(UTC)).node_id
        except IdentityError as error:
            raise ValueError(str(error)) from error
