"""Builds the listeners of a node from its configuration, including their certificates, users and access rules.

`Listener` serves clients and other mail servers. `MeshListener` serves the other nodes of the cluster: with implicit
TLS, and only after both sides have shown a certificate of the cluster.
"""

import ssl
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any

from msgspec import structs

from gossip.limited_file import read_limited
from gossip.pki.expiry import CertificateEnd, CertificateKind, read_end
from gossip.pki.identity import Identity, IdentityError
from smtp_edge.auth.api import Authenticator, AuthError
from smtp_edge.auth.backends import load_for
from smtp_edge.auth.guard import Guard
from smtp_edge.auth.senders import SenderMap
from smtp_edge.base.runtime.tls_context import TlsFileError, add_certificate
from smtp_edge.base.runtime.watched_files import Watched
from smtp_edge.config.sections.listeners import AccessSettings, LimitsSettings, ListenerSettings, apply_own_defaults
from smtp_edge.config.settings import QueueSettings
from smtp_edge.config.values.networks import Networks
from smtp_edge.core.receive.data.receive_memory import ReceiveMemory
from smtp_edge.core.receive.data.writer import MailDataOptions
from smtp_edge.core.receive.listeners.listen_address import ListenerError
from smtp_edge.core.receive.listeners.listener_socket import MESH, ListenerSocket, Session
from smtp_edge.core.receive.policy.access_rules import AccessRules
from smtp_edge.core.receive.policy.name_lookups import NameLookups
from smtp_edge.core.receive.policy.own_refusals import OwnRefusals
from smtp_edge.core.receive.policy.relay_policy import RelayPolicy
from smtp_edge.core.receive.session.auth import PasswordCheck
from smtp_edge.core.receive.session.completion import Completion
from smtp_edge.core.receive.session.options import Acceptor, OnRefusal, SessionOptions
from smtp_edge.sinks.engine.chain import SinkChain
from smtp_edge.sinks.engine.session_hooks import SelectRoutes, select_nothing

AUTH_TIMEOUT_S = 10.0
LEGACY_CIPHERS = "DEFAULT:@SECLEVEL=0"
"""OpenSSL allows TLS 1.0 only at this security level."""
MESH_SETTINGS = ListenerSettings(
    name=MESH, recipients_max=50_000, connections_max=2000, connections_per_client_max=2000
)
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
"""The limits for sessions with other nodes of the cluster.

They are generous, because the first node has checked the message already, and loops between nodes are detected from
the list of nodes that it has visited.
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
    select_routes: SelectRoutes = select_nothing
    reuse_port: bool = False
    """Whether to set SO_REUSEPORT, so that other worker processes can listen on the same addresses."""
    on_refusal: OnRefusal = lambda _refused: None
    own_refusals: OwnRefusals = field(default_factory=OwnRefusals)
    name_lookups: NameLookups = field(default_factory=NameLookups)
    protocols: Protocols = field(default_factory=dict)
    canary_address: str = ""


@dataclass(frozen=True, slots=True)
class ListenerTls:
    """What is built from a listener's certificate and key. All fields are None for a listener without TLS."""

    context: ssl.SSLContext | None = None
    legacy: ssl.SSLContext | None = None
    """The context for clients in `legacy_networks`."""
    end: CertificateEnd | None = None


@dataclass(frozen=True, slots=True)
class PreparedListener:
    """A listener's new settings with all their files loaded, ready to be applied by `Listener.apply`."""

    options: SessionOptions
    """The options without what comes from `tls` and `senders`."""
    guard: Guard
    tls: Watched[ListenerTls]
    senders: Watched[SenderMap] | None
    authenticator: Authenticator | None


class Listener(ListenerSocket):
    """Accepts mail from clients and other servers. Call `prepare` and `apply` before it listens."""

    def __init__(self, settings: ListenerSettings, acceptor: Acceptor, shared: SharedListenerOptions) -> None:
        super().__init__(settings, acceptor, shared.memory, reuse_port=shared.reuse_port)
        self.watched_files: Sequence[Watched[Any]] = ()
        """The certificate, the users and the senders, which the node keeps up to date."""
        self.certificate_end: CertificateEnd | None = None
        self._guard: Guard | None = None

    def prepare(self, settings: ListenerSettings, shared: SharedListenerOptions) -> PreparedListener:
        """Build new options and read the files that they name. Blocks. Raises ListenerError."""
        tls = Watched(lambda: _load_tls(settings), settings.certificate, settings.key)
        limits = shared.limits.overridden_by(settings.limits)
        guard = self._choose_guard(limits)
        try:
            authenticator = load_for(settings, shared.authenticators)
            senders = SenderMap.watch(settings.senders) if settings.senders else None
        except AuthError as error:
            raise ListenerError(str(error)) from error
        try:
            policy = RelayPolicy(settings, shared.hostname)
            access = AccessRules(shared.access, settings.name)
        except (ValueError, OSError) as error:
            raise ListenerError(f"listener {settings.name}: {error}") from error
        timeout_s = shared.auth_timeouts.get(settings.auth, AUTH_TIMEOUT_S)
        login = None
        if authenticator is not None:
            login = PasswordCheck(authenticator, guard, limits, timeout_s=timeout_s, name=settings.auth)
        options = SessionOptions(
            settings,
            limits,
            shared.hostname,
            policy,
            MailDataOptions.from_settings(settings, limits, shared.queue),
            access=access,
            canary_address=shared.canary_address,
            proxies=Networks(settings.proxy_networks),
            login=login,
            has_logged_in=login.has_logged_in if login else lambda _address: False,
            completion=Completion.from_settings(settings, shared.hostname),
            legacy_networks=Networks(settings.legacy_networks),
            sinks=shared.sinks,
            select_routes=shared.select_routes,
            check_rate=self.check_rate,
            on_refusal=shared.on_refusal,
            own_refusals=shared.own_refusals,
            name_lookups=shared.name_lookups,
            other_session=None if settings.protocol == "smtp" else shared.protocols[settings.protocol](settings),
        )
        return PreparedListener(
            replace(options, own=_build_own(options, shared.queue)), guard, tls, senders, authenticator
        )

    def _choose_guard(self, limits: LimitsSettings) -> Guard:
        """Return the current counter of failed logins, or a new one if the limits on failed logins have changed."""
        bounds = limits.auth_failures_per_client, limits.auth_failures_per_user
        if self._guard is not None and self._guard.bounds == bounds:
            return self._guard
        return Guard(per_client=limits.auth_failures_per_client, per_user=limits.auth_failures_per_user)

    def apply(self, prepared: PreparedListener) -> None:
        """Apply the settings that `prepare` returned to all connections accepted from now on."""
        self._prepared = prepared
        self._guard = prepared.guard
        options = prepared.options
        users = prepared.authenticator.watched_files if prepared.authenticator is not None else ()
        tables = (*options.policy.watched_files, *options.access.watched_files)
        self.watched_files = (prepared.tls, *filter(None, [prepared.senders]), *users, *tables)
        prepared.tls.on_change = self._apply_files
        self._apply_files()

    def _apply_files(self) -> None:
        """Complete the prepared options with the current content of the listener's files."""
        options = self._prepared.options
        tls = self._prepared.tls.value
        senders = self._prepared.senders
        is_implicit = options.settings.tls == "implicit"
        implicit = tls.context if is_implicit else None
        starttls = None if is_implicit else tls.context
        self.certificate_end = tls.end
        self.configure(
            replace(options, implicit_tls=implicit, starttls=starttls, legacy_tls=tls.legacy, senders=senders)
        )


class MeshListener(ListenerSocket):
    """Accepts mail from other nodes of the cluster."""

    def __init__(
        self, listen: str, identity: Identity, acceptor: Acceptor, shared: SharedListenerOptions, size_bytes_max: int
    ) -> None:
        super().__init__(structs.replace(MESH_SETTINGS, listen=listen), acceptor, shared.memory)
        self._identity = identity
        self._context = identity.server_context()
        self.apply(shared, size_bytes_max)

    def apply(self, shared: SharedListenerOptions, size_bytes_max: int) -> None:
        """Set the options of new connections. The node's limits and access rules do not apply to peers."""
        options = SessionOptions(
            self.settings,
            MESH_LIMITS,
            shared.hostname,
            RelayPolicy(self.settings),  # it lets peers send anywhere, since the first node has checked their mail
            MailDataOptions(size_bytes_max, shared.queue.inline_bytes_max, hops_max=MESH_LIMITS.hops_max),
            implicit_tls=self._context,
            mesh=True,
            peer_of=self._peer_of,
            sinks=shared.sinks,
        )
        self.configure(options)

    def _peer_of(self, certificate_der: bytes) -> str:
        try:
            return self._identity.member(certificate_der, at=datetime.now(UTC)).node_id
        except IdentityError as error:
            raise ValueError(str(error)) from error


def _build_own(options: SessionOptions, queue: QueueSettings) -> SessionOptions:
    """Return a listener's options with the defaults for clients that may relay."""
    settings = apply_own_defaults(options.settings)
    limits = apply_own_defaults(options.limits)
    if settings.protocol == "http":  # it has no commands, and an address in a request is not to be guessed at
        settings = structs.replace(settings, syntax=options.settings.syntax)
    mail_data = MailDataOptions.from_settings(settings, limits, queue)
    completion = Completion.from_settings(settings, options.hostname)
    return replace(options, settings=settings, limits=limits, mail_data=mail_data, completion=completion)


def _load_tls(settings: ListenerSettings) -> ListenerTls:
    """Load the TLS contexts of a listener, and read when its certificate expires."""
    context = load_context(settings)
    if context is None or settings.certificate is None:
        return ListenerTls()
    legacy = load_context(settings, legacy=True) if settings.legacy_networks else None
    try:
        end = read_end(CertificateKind.LISTENER, settings.name, read_limited(settings.certificate))
    except (OSError, ValueError) as error:
        raise ListenerError(f"certificate {settings.certificate}: {error}") from error
    return ListenerTls(context, legacy, end)


def load_context(settings: ListenerSettings, *, legacy: bool = False) -> ssl.SSLContext | None:
    """Load the TLS context of a listener, or the one for its `legacy_networks`.

    Returns None if the listener has no TLS. Raises ListenerError.
    """
    certificate = settings.certificate
    key = settings.key
    if settings.tls == "none" or certificate is None:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    oldest = ssl.TLSVersion.TLSv1_3 if settings.tls_version_min == "1.3" else ssl.TLSVersion.TLSv1_2
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # the operator has asked for TLS 1.0
        context.minimum_version = ssl.TLSVersion.TLSv1 if legacy else oldest
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_COMPRESSION
    if legacy:
        context.set_ciphers(LEGACY_CIPHERS)
    try:
        add_certificate(context, certificate, key)
    except TlsFileError as error:
        raise ListenerError(str(error)) from error
    return context
