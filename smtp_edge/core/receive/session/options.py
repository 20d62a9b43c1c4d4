"""Defines the settings with which a listener starts each SMTP session, and the interfaces that sessions call.

A session keeps the options that it began with. A reload creates new options for later sessions.
"""

import ssl
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Protocol

from router.policy import NO_SENDER, Submission
from smtp_edge.auth.senders import SenderMap
from smtp_edge.base.runtime.watched_files import Watched
from smtp_edge.base.storage.spool import SpoolWriter
from smtp_edge.config.sections.listeners import LimitsSettings, ListenerSettings
from smtp_edge.config.values.networks import Networks
from smtp_edge.core.receive.data.writer import MailDataOptions
from smtp_edge.core.receive.policy.access_rules import AccessRules
from smtp_edge.core.receive.policy.client_limits import ClientEvent
from smtp_edge.core.receive.policy.name_lookups import NameLookups
from smtp_edge.core.receive.policy.own_refusals import OwnRefusals
from smtp_edge.core.receive.policy.relay_policy import RelayPolicy
from smtp_edge.core.receive.session.completion import Completion
from smtp_edge.envelope import Client, ReceivedMessage, Recipient, RefusedMail
from smtp_edge.reply import Reply
from smtp_edge.sinks.engine.chain import SinkChain
from smtp_edge.sinks.engine.session_hooks import SelectRoutes, select_nothing


class Acceptor(Protocol):
    """The interface through which an SMTP session hands received mail to the queue.

    `smtp_edge.core.dispatch.accept.acceptor.QueueAcceptor` implements it.
    """

    def admit(self, size_bytes: int) -> Reply | None:
        """Decide at MAIL whether the queue can take a message. Return None if so, else a 452 or 421 reply."""

    def check_recipient(
        self, client: Client, recipient: Recipient, size_bytes: int = 0, submission: Submission = NO_SENDER
    ) -> Reply | None:
        """Return the refusal if no route takes a recipient, else None. `size_bytes` is what MAIL declared, or 0."""

    def receive(self, message: ReceivedMessage, on_reply: Callable[[Reply], None]) -> None:
        """Take a complete message, and call `on_reply` once with the reply, after this call has returned.

        A 250 means that the message is on stable storage or has been delivered.
        """

    def spool(self) -> SpoolWriter:
        """Create a file to which a large message is written while it arrives."""


class Login(Protocol):
    """Checks passwords and limits guessing: `auth.PasswordCheck`, or the HTTP listener's cache in front of it."""

    async def check(self, user: str, password: str, client: Client) -> tuple[Reply, str]:
        """Check a password. Return the reply (235, 535 or 454), and with 235 the user's name."""

    def still_admits(self, user: str, password: str, client: Client) -> bool | None:
        """Return whether a login that has succeeded is known to hold, or None if only a server could tell."""

    async def check_again(self, user: str, password: str, client: Client) -> bool | None:
        """Return whether a login that has succeeded still does, or None if it cannot be checked now."""


OnRefusal = Callable[[RefusedMail], None]


@dataclass(frozen=True, slots=True)
class SessionOptions:
    """A listener's settings, with what is built from them once for all of its connections."""

    settings: ListenerSettings
    limits: LimitsSettings
    """The node's limits, with the listener's own in their place."""
    hostname: str
    policy: RelayPolicy
    mail_data: MailDataOptions
    access: AccessRules = field(default_factory=AccessRules)
    canary_address: str = ""
    """The address of the cluster's test messages, if listeners take them. No rule or sink is asked about it."""
    starttls: ssl.SSLContext | None = None
    implicit_tls: ssl.SSLContext | None = None
    """The TLS context if connections begin with a TLS handshake."""
    proxies: Networks = field(default_factory=lambda: Networks(()))
    login: Login | None = None
    senders: Watched[SenderMap] | None = None
    completion: Completion | None = None
    """Completes addresses and fields in mail from clients that may relay. None if neither is wanted."""
    legacy_networks: Networks = field(default_factory=lambda: Networks(()))
    """The networks of old devices, which may log in without TLS or with TLS 1.0."""
    legacy_tls: ssl.SSLContext | None = None
    """The TLS context for clients in `legacy_networks`."""
    mesh: bool = False
    """True if the clients are other nodes of this cluster, which are offered the `XSMTPMESH` extension."""
    peer_of: Callable[[bytes], str] | None = None
    """Returns the node id in a peer's certificate (DER), and raises ValueError for any other. Set with `mesh`."""
    sinks: SinkChain | None = None
    """The sinks (plug-ins) that may refuse SMTP commands, or add commands of their own.

    In sessions with other nodes of the cluster, they can only add commands.
    """
    select_routes: SelectRoutes = select_nothing
    check_rate: Callable[[ClientEvent, str], Reply | None] = lambda _event, _address: None
    """Counts an event of a client, and returns the refusal if there were too many within a minute."""
    on_refusal: OnRefusal = lambda _refused: None
    """Called with each refusal of a client or its mail, so that it can be found and counted."""
    other_session: Callable[..., Any] | None = None
    """Builds a session of another protocol, such as HTTP, from the arguments of `SmtpSession`. None for SMTP."""
    own: SessionOptions | None = None
    """The options for clients that may relay, or None if these apply to them too.

    They differ in `settings`, `limits`, `mail_data` and `completion`.
    """
    own_refusals: OwnRefusals = field(default_factory=OwnRefusals)
    name_lookups: NameLookups = field(default_factory=NameLookups)
    has_logged_in: Callable[[str], bool] = lambda _address: False
    """Returns True if a user has recently logged in from an address."""

    @property
    def has_handshake(self) -> bool:
        """True if TLS or a PROXY header may come before the greeting."""
        return self.implicit_tls is not None or bool(self.proxies)

    def choose_rules(self, *, own: bool) -> SessionOptions:
        """Return the options whose limits and strictness apply to an own client, or to a stranger."""
        return self.own if own and self.own is not None else self

    def choose_tls(self, context: ssl.SSLContext | None, address: str) -> ssl.SSLContext | None:
        """Return the TLS context for a client: `context`, or the one for old devices."""
        legacy = self.legacy_tls is not None and self.legacy_networks.hold(address)
        return self.legacy_tls if legacy and context is not None else context
