"""The settings of the SMTP server: listeners, session limits, access rules and password checks.

`[limits]` applies to every listener. A listener's own `limits = { ... }` replaces only the keys that it names. 0 means
"no limit" only where the field says so.

The defaults of the fields are made for strangers, whose servers retry. A client that may relay is often an application
without a queue, so `OWN_DEFAULTS` replaces some of them. A key that the file sets applies to both kinds of client.
"""

import sys
from pathlib import Path
from typing import Annotated, Any, Literal

from msgspec import Meta, field
from msgspec.structs import replace

from smtp_edge.config.values.marks import Mark
from smtp_edge.config.values.section import Explicit, Section
from smtp_edge.config.values.table_names import is_plain_item
from smtp_edge.config.values.types import (
    AddressItem,
    DomainItem,
    Hostname,
    HostPattern,
    Name,
    Network,
    NetworkItem,
    UserPattern,
    parse_reply_text,
    parse_status,
)

MIB = 1024 * 1024
SENDMAIL = "sendmail"
"""The listener name that rules and `omit_received` use for mail from the `sendmail` command, which has no listener."""
PerMinute = Annotated[int, Meta(ge=0, le=10_000_000)]
"""A limit on events per minute; 0 means no limit. A client may use up a whole minute's allowance at once."""
OWN_DEFAULTS: dict[str, Any] = {
    "bare_newlines": "normalise",
    "pipelining": "lenient",
    "syntax": "lenient",
    "connections_per_client_max": sys.maxsize,
    "bad_commands_max": sys.maxsize,
    "idle_commands_max": sys.maxsize,
    "refused_recipients_max": sys.maxsize,
    "session_s_max": 0,
    "data_bytes_per_s_min": 0,
    "handshake_timeout_s": 300,
}
"""The defaults for own clients, which are those that may relay, of keys in [[listener]] and [limits]."""
STRANGERS_KEYS = frozenset({*OWN_DEFAULTS, "connections_max", "handshakes_max", "buffer_bytes_max"})
"""The keys that turn own clients away only if the file sets them."""


def apply_own_defaults[E: Explicit](section: E) -> E:
    """Return a listener's settings or limits as they apply to own clients."""
    unset = OWN_DEFAULTS.keys() & set(section.__struct_fields__) - section.given
    return replace(section, **{name: OWN_DEFAULTS[name] for name in unset})


ReceivedWord = Literal[
    "SMTP", "ESMTP", "ESMTPA", "ESMTPS", "ESMTPSA", "UTF8SMTP", "UTF8SMTPA", "UTF8SMTPS", "UTF8SMTPSA", "sendmail"
]
"""The protocol that a Received header names after `with` (RFC 3848, RFC 6531), or `sendmail` for that command."""


class LimitsSettings(Explicit):
    """[limits]: the limits for each session and each client, on all listeners."""

    command_line_bytes_max: Annotated[int, Meta(ge=512, le=65536)] = 4096
    """The longest command line. RFC 5321 has 512, and extensions need more."""
    mail_line_bytes_max: Annotated[int, Meta(ge=0, le=16 * MIB)] = 0
    """The longest line of a message, with its CRLF. Longer lines are refused, never folded.

    0 = no limit. 1000 follows RFC 5321, but refuses some mail.
    """
    header_bytes_max: Annotated[int, Meta(ge=1024, le=16 * MIB)] = 256 * 1024
    """The largest header of a message."""
    header_fields_max: Annotated[int, Meta(ge=10, le=1_000_000)] = 2000
    """Most header fields of a message."""
    hops_max: Annotated[int, Meta(ge=5, le=500)] = 50
    """A message with this many Received fields is refused as a mail loop."""
    bad_commands_max: Annotated[int, Meta(ge=1, le=1000)] = 20
    """The session ends after this many malformed or misplaced commands.

    If absent: 20, only for unauthenticated clients outside `allow_networks`.
    """
    idle_commands_max: Annotated[int, Meta(ge=5, le=100_000)] = 100
    """The session ends after this many commands without a message.

    These are NOOP, RSET, EHLO, VRFY, HELP, AUTH, and MAIL without mail data.

    If absent: 100, only for unauthenticated clients outside `allow_networks`.
    """
    refused_recipients_max: Annotated[int, Meta(ge=1, le=100_000)] = 100
    """The session ends after this many refused recipients. Low values slow down the guessing of addresses.

    If absent: 100, only for unauthenticated clients outside `allow_networks`.
    """
    messages_per_session_max: Annotated[int, Meta(ge=0, le=1_000_000)] = 0
    """Most messages in one session, which clients are told as MAILMAX (RFC 9422). 0 = no limit."""
    session_s_max: Annotated[float, Meta(ge=0, le=7 * 86400)] = 7200
    """A session of this age ends between two messages. 0 = no limit.

    If absent: 7200, only for unauthenticated clients outside `allow_networks`.
    """
    greeting_delay_s: Annotated[float, Meta(ge=0, le=60)] = 0
    """The pause before the greeting, which delays all clients.

    With strict pipelining, one that sends during it is disconnected.
    """
    data_bytes_per_s_min: Annotated[int, Meta(ge=0, le=MIB)] = 100
    """A slower transfer of a message ends the session. 0 = no limit.

    If absent: 100, only for unauthenticated clients outside `allow_networks`.
    """
    data_window_s: Annotated[float, Meta(gt=0, le=3600)] = 60
    """The period over which `data_bytes_per_s_min` is measured."""
    handshakes_max: Annotated[int, Meta(ge=1, le=10_000)] = 200
    """Most handshakes of implicit TLS at the same time. More need CPU and memory. Further clients wait.

    If absent: 200, only for unauthenticated clients outside `allow_networks`.
    """
    handshake_timeout_s: Annotated[float, Meta(gt=0, le=300)] = 30
    """The time to complete a TLS handshake.

    If absent: 30, or 300 if the client may relay.
    """
    proxy_timeout_s: Annotated[float, Meta(gt=0, le=60)] = 5
    """The time for a load balancer to send the PROXY header."""
    client_prefix_v4: Annotated[int, Meta(ge=8, le=32)] = 32
    """IPv4 addresses that share this many bits count as one client."""
    client_prefix_v6: Annotated[int, Meta(ge=16, le=128)] = 64
    """IPv6 addresses that share this many bits count as one client."""
    connections_per_minute: PerMinute = 0
    """The rate limit for one client. Further connections get 421. 0 = no limit."""
    messages_per_minute: PerMinute = 0
    """The rate limit for one client. Further messages get 450, and are retried. 0 = no limit."""
    recipients_per_minute: PerMinute = 0
    """The rate limit for one client. Further recipients get 450. 0 = no limit."""
    handshakes_per_minute: PerMinute = 0
    """The rate limit for the TLS handshakes of one client, with STARTTLS or implicit TLS. 0 = no limit."""
    exempt_networks: tuple[Network, ...] = ()
    """Clients to which the limits per minute and `connections_per_client_max` do not apply."""
    auth_failures_per_session_max: Annotated[int, Meta(ge=1, le=100)] = 3
    """The session ends after this many wrong passwords."""
    auth_failures_per_client: Annotated[int, Meta(ge=0, le=100_000)] = 30
    """Most different wrong passwords from one client in an hour. 0 = no limit.

    Then only users who have logged in from the address before can still do so.
    """
    auth_failures_per_user: Annotated[int, Meta(ge=0, le=100_000)] = 100
    """Most wrong passwords for one user in an hour. 0 = no limit.

    Addresses from which the user has logged in before are not blocked, so that an attacker cannot lock the user out.
    """
    buffer_bytes_max: Annotated[int, Meta(ge=MIB, le=1024 * 1024 * MIB)] = 256 * MIB
    """The memory for incoming mail of all listeners. Near this limit, MAIL gets 452.

    A quarter of it is for mail of up to 1 MiB until that is stored.
    """

    def overridden_by(self, own: LimitsSettings | None) -> LimitsSettings:
        """Return a copy of these limits in which each key that is explicitly set in `own` has the value from `own`."""
        if own is None:
            return self
        return replace(self, **{name: getattr(own, name) for name in own.given}, given=self.given | own.given)


class ListenerSettings(Explicit):
    """[[listener]]: an address on which the node accepts mail from clients and other servers. There can be several."""

    name: Annotated[Name, Mark.INHERITED] = "smtp"
    """The name in logs and access rules."""
    listen: str = "127.0.0.1:2525"
    """An IP address of this machine, and a port."""
    loopback: bool = False
    """If true, a listener on one network address also listens on 127.0.0.1, unless its port is taken there.

    `smtpmesh init` writes `true`.
    """
    when_drained: Annotated[Literal["reply", "refuse"], Mark.INHERITED] = "refuse"
    """A drained SMTP listener refuses connections so that clients try their next address, or replies 421.

    With `refuse`, TCP probes fail too.
    """
    protocol: Literal["smtp", "http"] = "smtp"
    """With `http`, messages come by `POST /v1/messages` (docs/http-submission.md)."""
    tls: Literal["none", "starttls", "implicit"] = "none"
    """How sessions use TLS. AUTH is offered only under TLS, or to clients in `legacy_networks`."""
    tls_required: Annotated[bool, Mark.RESTRICTS_RELAYING] = False
    """If true, with `starttls`, mail before STARTTLS is refused. Some servers then cannot deliver."""
    tls_version_min: Literal["1.2", "1.3"] = "1.2"
    """The oldest TLS version of clients outside `legacy_networks`. Some servers and devices lack 1.3."""
    certificate: Path | None = None
    """A PEM file with the certificate, which `starttls` and `implicit` require.

    Example: "tls.crt"
    """
    key: Path | None = None
    """A PEM file with the key.

    If absent: the key is in the certificate's file.
    Example: "tls.key"
    """
    allow_networks: tuple[NetworkItem, ...] = ()
    """Clients that may send to any domain without a password, as ["192.0.2.0/24"]. Empty = none.

    Items may be tables, as "cidr:/path" (docs/tables.md).
    """
    relay_domains: tuple[DomainItem, ...] = ()
    """Domains for which anyone may deliver, as ["example.org", "*.example.org"]. Items may be tables."""
    relay_domains_match_subdomains: bool = False
    """If true, each domain in `relay_domains` and its tables also matches its subdomains, as by default in Postfix."""
    relay_refusal: Annotated[Literal["reject", "defer"], Mark.INHERITED] = "reject"
    """A client that may not relay gets 550 with `reject`.

    With `defer` it gets 454, so that a mistake here loses no mail.
    """
    auth_users: Path | None = None
    """A file of `user:hash` lines, which `smtpmesh user add` keeps. It needs TLS or `legacy_networks`.

    Example: "users"
    """
    auth: str = ""
    """The name of an [[auth]] that checks passwords, instead of `auth_users`. It needs TLS or `legacy_networks`."""
    auth_any_password: bool = False
    """If true, clients in `allow_networks` may log in with any user and password. They get no user's rights."""
    auth_required: Annotated[bool, Mark.RESTRICTS_RELAYING] = False
    """If true, mail of clients that have not logged in is refused, even from `allow_networks`."""
    senders: Path | None = None
    """A file of "user: address, @domain" lines with the senders that each user may use.

    If absent: users may send from any address.
    Example: "senders"
    """
    proxy_networks: Annotated[tuple[Network, ...], Mark.RESTRICTS_RELAYING] = ()
    """Load balancers, whose connections must begin with a PROXY header (v1 or v2). Others must not send one."""
    size_bytes_max: Annotated[int, Meta(ge=1024, le=1024**4), Mark.INHERITED] = 50 * MIB
    """The largest message. Larger ones are refused with 552."""
    recipients_max: Annotated[int, Meta(ge=1, le=50_000), Mark.INHERITED] = 1000
    """Most recipients of a message. Further ones get 452, and are sent again."""
    connections_max: Annotated[int, Meta(ge=1), Mark.INHERITED] = 1000
    """Most open sessions, of some 30 KiB each.

    If absent: 1000 of unauthenticated clients outside `allow_networks`, and 1000 of clients that may relay, whose
    further connections wait (docs/old-devices.md).
    """
    connections_per_client_max: Annotated[int, Meta(ge=1), Mark.INHERITED] = 100
    """Most open sessions of one client (see `limits.client_prefix_v4`).

    If absent: 100, only for unauthenticated clients outside `allow_networks`.
    """
    idle_timeout_s: Annotated[float, Meta(gt=0), Mark.INHERITED] = 300
    """A silent client is disconnected after this time. RFC 5321 recommends 300."""
    bare_newlines: Annotated[Literal["refuse", "normalise"], Mark.INHERITED] = "refuse"
    """What happens to lines that end in CR or LF alone.

    If absent: `refuse` only for unauthenticated clients outside `allow_networks`.
    """
    pipelining: Annotated[Literal["strict", "lenient"], Mark.INHERITED] = "strict"
    """`strict` disconnects a client that talks out of turn: before the greeting, or after EHLO, DATA or AUTH.

    If absent: `strict` only for unauthenticated clients outside `allow_networks`.
    """
    syntax: Annotated[Literal["strict", "lenient"], Mark.INHERITED] = "strict"
    """`lenient` reads the commands, addresses and headers of clients that may relay as Postfix does.

    If absent: `lenient` for their commands and envelope only (docs/old-devices.md).
    """
    add_missing_headers: Annotated[bool, Mark.INHERITED] = False
    """If true, mail of clients that may relay gets From, Date and Message-ID if it lacks them."""
    remove_bcc: Annotated[bool, Mark.INHERITED] = True
    """If true, Bcc and Resent-Bcc are removed from mail of clients that may relay."""
    origin_domain: Annotated[Hostname, Mark.INHERITED] = ""
    """The domain for addresses without one, such as `root`, in the envelope and header of clients that may relay.

    Empty = `node.hostname`, or such addresses are refused if the file sets `syntax` to `strict`.
    """
    parent_domain: Annotated[Hostname, Mark.INHERITED] = ""
    """The domain that is appended to one without a dot, as in `root@web1`.

    It applies to the envelope and header of clients that may relay.
    """
    hide_clients: Annotated[bool, Mark.INHERITED] = False
    """If true, Received names neither the clients that may relay nor their addresses."""
    omit_received: Annotated[tuple[ReceivedWord, ...], Mark.INHERITED] = ()
    """Mail that comes "with" these protocols gets no Received, although RFC 5321 requires one.

    This can hide mail loops.
    """
    smtputf8: Annotated[bool, Mark.INHERITED] = True
    """If false, SMTPUTF8 is not offered, so that addresses which are not ASCII are refused."""
    dsn: Annotated[bool, Mark.INHERITED] = True
    """If false, DSN is not offered and its parameters are refused, so that forged senders get no notices of success.

    Bounces are still sent.
    """
    legacy_networks: tuple[Network, ...] = ()
    """Old devices that may log in without TLS or with TLS 1.0, as ["192.0.2.40"]."""
    limits: Annotated[LimitsSettings | None, Mark.INHERITED] = None
    """The values of [limits] that differ for this listener.

    Example: { messages_per_minute = 600 }
    """

    @property
    def uses_tables(self) -> bool:
        """True if allow_networks and relay_domains are more than plain lists of networks and domains."""
        items = (*self.allow_networks, *self.relay_domains)
        return self.relay_domains_match_subdomains or not all(map(is_plain_item, items))


class AuthSettings(Section):
    """[[auth]]: a service that checks the passwords of clients, such as a users file or Dovecot."""

    name: Name
    """The name by which listeners refer to it in `auth`.

    Example: "staff"
    """
    use: str
    """`file`, `dovecot`, an entry point of the group smtpmesh.auth, or module:Class.

    Example: "dovecot"
    """
    path: Path | None = None
    """Dovecot's socket, or the users file. The class gets it as the argument `path`.

    Example: "/run/dovecot/auth-client"
    """
    timeout_s: Annotated[float, Meta(gt=0, le=300)] = 10
    """The time limit for checking one password. Without an answer by then, the client gets 454."""
    with_: dict[str, Any] = field(default_factory=dict, name="with")
    """Further arguments of the class."""


ACCESS_LISTS = ("client", "sender", "recipient")
"""The conditions of an access rule that take tables."""


class AccessSettings(Section):
    """[[access]]: an access rule, which matches if all its conditions do. The first rule that matches decides.

    Each condition is a list of alternatives. `client`, `sender` and `recipient` also take files, tables and
    !exceptions.
    """

    action: Literal["permit", "reject", "defer"]
    """After `defer`, the client tries again later.

    `permit` does not allow relaying: that needs `allow_networks`, `relay_domains` or AUTH.

    Example: "reject"
    """
    listener: tuple[Name, ...] = ()
    """The names of listeners.

    Example: ["smtp"]
    """
    client: tuple[NetworkItem, ...] = ()
    """The networks of clients.

    Example: ["192.0.2.0/24"]
    """
    helo: tuple[HostPattern, ...] = ()
    """Names in HELO or EHLO. * matches any text, and upper and lower case are the same.

    Example: ["*.dialup.example.net"]
    """
    user: tuple[UserPattern, ...] = ()
    """Users who have logged in. "*" = any user.

    Example: ["*"]
    """
    sender: tuple[AddressItem, ...] = ()
    """Addresses, domains or patterns. "<>" = the empty sender of bounces.

    Example: ["example.net", "<>"]
    """
    recipient: tuple[AddressItem, ...] = ()
    """Addresses, domains or patterns.

    Example: ["secret@example.org"]
    """
    code: Annotated[int, Meta(ge=400, le=599)] | None = None
    """The reply code: 5xx for `reject`, and 4xx for `defer`.

    If absent: 550 or 450.
    Example: 550
    """
    status: Annotated[str, parse_status] = ""
    """The enhanced status code.

    If absent: 5.7.1 for `reject`, and 4.7.1 for `defer`.
    Example: "5.7.1"
    """
    text: Annotated[str, parse_reply_text] = ""
    """The text of the reply, which remote clients see: one line of ASCII.

    Example: "access denied"
    """

    @property
    def lists_with_tables(self) -> list[str]:
        """The names of the conditions that have tables, files or exceptions, and so need a look-up."""
        return [key for key in ACCESS_LISTS if not all(map(is_plain_item, getattr(self, key)))]
