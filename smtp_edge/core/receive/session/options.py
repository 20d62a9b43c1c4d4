"""Defines the settings with which a listener starts each SMTP session, and the interfaces that sessions call.

A session keeps the options that it began with. A reload creates new options for later sessions.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal, Protocol

from router.policy import NO_SENDER, Submission
from smtp_edge.auth.senders import SenderMap
from smtp_edge.config.sections.listeners import LimitsSettings
from smtp_edge.config.values.networks import Networks
from smtp_edge.core.receive.data.writer import MailDataOptions, SpoolWriter
from smtp_edge.core.receive.policy.access_rules import AccessRules
from smtp_edge.core.receive.policy.client_limits import ClientEvent
from smtp_edge.core.receive.policy.relay_policy import RelayPolicy
from smtp_edge.core.receive.policy.session_lists import SessionList
from smtp_edge.core.receive.session.completion import Completion
from smtp_edge.core.receive.session.timeouts import TimeoutLimits
from smtp_edge.envelope import Client, ReceivedMessage, Recipient, RefusedMail
from smtp_edge.reply import Reply
from smtp_edge.sinks.engine.chain import SinkChain


class Acceptor(Protocol):
    """The interface through which an SMTP session hands received mail to the queue.

    `smtp_edge.core.dispatch.accept.acceptor.QueueAcceptor` implements it.
    """

    def admit(self, size_bytes: int) -> Reply | None:
        """Decide at MAIL whether there is room for a message. Return None if so, else a 452 or 421 reply."""
        ...

    def check_recipient(
        self, client: Client, recipient: Recipient, size_bytes: int = 0, submission: Submission = NO_SENDER
    ) -> Reply | None:
        """Return the refusal if no route takes a recipient, else None. `size_bytes` is what MAIL declared, or 0."""
        ...

    def receive(self, message: ReceivedMessage, on_reply: Callable[[Reply], None]) -> None:
        """Take a complete message, and call `on_reply` once with the reply, after this call has returned.

        A 250 means that the message is on stable storage or has been delivered.
        """
        ...

    def spool(self) -> SpoolWriter:
        """Create a file to which a large message is written while it arrives."""
        ...


class RelayPermission(Protocol):
    """Decides who may send to whom (`smtp_edge.core.receive.policy.relay_policy.RelayPolicy`)."""

    def permits(self, client: Client, recipient: Recipient) -> Reply | None:
        """Return None if the client may send to the recipient, else the refusal."""
        ...


class Login(Protocol):
    """Checks passwords and limits guessing (`smtp_edge.core.receive.session.auth.PasswordCheck`)."""

    async def check(self, user: str, password: str, client: Client) -> tuple[Reply, str]:
        """Check a password. Return the reply (235, 535 or 454), and with 235 the user's name."""
        ...


def allow_any_rate(_event: ClientEvent, _address: str) -> Reply | None:
    """Return None, which allows the event. This is the rate check of sessions that have no rate limits."""
    return None


OnRefusal = Callable[[RefusedMail], None]


def ignore_refusal(_refused: RefusedMail) -> None:
    """Do nothing. This is for listeners whose refusals are only logged."""


@dataclass(frozen=True, slots=True)
class SessionOptions:
    """The settings, limits and policies that a listener gives to each of its SMTP sessions."""

    listener: str
    hostname: str
    policy: RelayPermission
    mail_data: MailDataOptions
    limits: LimitsSettings
    recipients_max: int
    timeouts: TimeoutLimits
    access: AccessRules = field(default_factory=AccessRules)
    starttls: ssl.SSLContext | None = None
    tls_required: bool = False
    login: Login | None = None
    auth_required: bool = False
    senders: SenderMap | None = None
    pipelining: Literal["strict", "lenient"] = "strict"
    lenient: bool = False
    """Whether to accept the malformed addresses and EHLO names that old devices send."""
    add_missing_headers: bool = False
    """Add Date and Message-ID to mail from clients that may relay."""
    completion: Completion | None = None
    """Completes addresses and removes Bcc in mail from clients that may relay. None if neither is wanted."""
    hide_clients: bool = False
    """Whether the Received field omits the name and address of clients that are allowed to relay."""
    omit_received: tuple[str, ...] = ()
    """The protocols, such as ESMTPSA, whose mail gets no Received field."""
    smtputf8: bool = True
    trusted: Networks | SessionList = field(default_factory=lambda: Networks(()))
    """The networks whose clients may relay without logging in. Their EHLO names are not checked."""
    policy_with_tables: RelayPolicy | None = None
    """The relay policy if it uses tables. Each session then replaces `policy` and `trusted` with its own copies."""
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

    In sessions with other relays of the cluster, they can only add commands.
    """
    check_rate: Callable[[ClientEvent, str], Reply | None] = allow_any_rate
    """Counts an event of a client, and returns the refusal if there were too many within a minute."""
    on_refusal: OnRefusal = ignore_refusal
    """Called with each refusal of a client or its mail, so that it can be found and counted."""

    def choose_tls(self, context: ssl.SSLContext | None, address: str) -> ssl.SSLContext | None:
        """Return the TLS context for a client: `context`, or the one for old devices."""
        legacy = self.legacy_tls is not None and self.legacy_networks.hold(address)
        return self.legacy_tls if legacy and context is not None else context
