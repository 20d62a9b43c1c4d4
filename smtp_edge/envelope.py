"""The envelope and mail data of a message, as values.

Mail data is kept dot-stuffed (RFC 5321 section 4.5.2), without the terminating dot line: what arrives by DATA is sent
on without a copy or a scan, and what arrives by BDAT is stuffed when it is received. It ends in CRLF and has no bare CR
or LF, except for `BodyType.BINARY_MIME`, which may contain anything and end anywhere. Dots are stuffed at the beginning
and after each CRLF, in binary data too, so that unstuffing restores the bytes that were sent. Small data is inline,
large data is a spool file.
"""

from __future__ import annotations

import base64
import enum
import hmac
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from router.value import value
from smtp_edge.reply import Reply


class BodyType(enum.StrEnum):
    """BODY parameter of MAIL (RFC 6152, RFC 3030)."""

    SEVEN_BIT = "7BIT"
    EIGHT_BIT_MIME = "8BITMIME"
    BINARY_MIME = "BINARYMIME"
    """May contain NUL and bare CR or LF, so it is sent on by BDAT only. Dot-stuffed like other mail data."""


SEVEN_BIT: Final = BodyType.SEVEN_BIT
BINARY_MIME: Final = BodyType.BINARY_MIME
"""As constants, for speed (see `router.decision.ACCEPTED`)."""


class Notify(enum.Flag):
    """NOTIFY parameter of RCPT (RFC 3461 section 4.1). The default, absent NOTIFY, is FAILURE | DELAY."""

    NEVER = 0
    SUCCESS = enum.auto()
    FAILURE = enum.auto()
    DELAY = enum.auto()
    STATED = enum.auto()
    """The client gave the default explicitly, so it must be passed on (RFC 3461 section 5.2.1)."""


NOTIFY_DEFAULT = Notify.FAILURE | Notify.DELAY
"""A constant, because combining flags for each recipient is slow."""


@dataclass(frozen=True, slots=True)
class Recipient:
    """A forward-path with its DSN parameters. `address` is the mailbox as received, without angle brackets."""

    address: str
    orcpt: str = ""
    notify: Notify = NOTIFY_DEFAULT
    domain: str = field(init=False, repr=False, compare=False)
    """Lower-case domain; empty for a bare local part (`postmaster`)."""

    def __post_init__(self) -> None:
        _, at, domain = self.address.rpartition("@")
        object.__setattr__(self, "domain", domain.lower() if at else "")


@value
class MailData:
    """Dot-stuffed mail data; exactly one of `inline` and `path` is set."""

    size_bytes: int
    """Length on the wire (dot-stuffed), without the terminating dot line."""
    inline: bytes | None = None
    path: Path | None = None
    header: bytes = b""
    """The header section with its blank line, at most `HEADER_KEPT_MAX` bytes; for DSNs and loop detection."""


HEADER_KEPT_MAX = 64 * 1024


@dataclass(frozen=True, slots=True)
class Envelope:
    """MAIL and RCPT of one transaction. `sender` is the reverse-path, empty for the null reverse-path."""

    sender: str
    recipients: tuple[Recipient, ...]
    body_type: BodyType = BodyType.SEVEN_BIT
    smtputf8: bool = False
    envid: str = ""
    ret: str = ""
    """RET parameter: `FULL`, `HDRS` or empty."""
    requiretls: bool = False
    """REQUIRETLS (RFC 8689): send only over verified TLS, to hops that support it."""
    verp: bool = False
    """VERP: each recipient gets its own reverse-path, made from `sender` by `own_sender`. Never sent to others."""
    verp_key: str = ""
    """Secret key; with it a VERP reverse-path contains a tag of the recipient instead of the address."""


LOCAL_PART_BYTES_MAX = 64
"""RFC 5321 section 4.5.3.1.1."""
TAG_BYTES = 10
"""Bytes of the MAC in a tag; 16 characters."""


def own_sender(sender: str, recipient: str, key: str = "") -> str:
    """The reverse-path of one recipient (VERP): `local+user=domain@sender-domain`, or `local+TAG@...` with a key.

    Returns `sender` if the local part would be too long or need quoting.
    """
    local, _, domain = sender.rpartition("@")
    own = f"{local}+{verp_tag(key, recipient) if key else recipient.replace('@', '=')}"
    if len(own.encode("utf-8", "surrogateescape")) > LOCAL_PART_BYTES_MAX or '"' in own:
        return sender
    return f"{own}@{domain}"


def verp_tag(key: str, recipient: str) -> str:
    """A tag of 16 letters and digits for an address, in any case; only the holder of the key can compute it."""
    mac = hmac.digest(key.encode(), recipient.lower().encode("utf-8", "surrogateescape"), "sha256")
    return base64.b32encode(mac[:TAG_BYTES]).decode().lower()


@value
class Transfer:
    """What peers send beside the envelope (`XSMTPMESH`): identity, trace and age of a message.

    `token` identifies one message to one set of recipients in the whole mesh. A relay that has stored it answers a
    repeat with success and stores nothing, so a lost final reply never duplicates a message between peers.
    """

    token: str
    """`ORIGIN_NODE_ID/QUEUE_ID/COPY`, printable ASCII without space, `=` or `+`."""
    trace: tuple[str, ...] = ()
    """Node ids visited, oldest first, the sender of this transfer last."""
    age_s: int = 0
    """Seconds since the first relay accepted the message, so that its lifetime does not restart at each hop."""
    attempts: int = 0
    """Attempts so far, so that the pauses between them continue to grow."""
    due_s: int = 0
    """Seconds until the next attempt; 0 = now. Only a draining relay hands over mail that is not due."""
    delay_notified: bool = False
    """The sender has had a delay notice."""


@dataclass(frozen=True, slots=True)
class Forwarded:
    """XFORWARD: the original client of a message that comes back from a filter. Empty = unknown."""

    name: str = ""
    address: str = ""
    port: str = ""
    protocol: str = ""
    helo: str = ""
    ident: str = ""
    """Queue id on that server."""
    source: str = ""
    """LOCAL or REMOTE."""

    def __str__(self) -> str:
        """The known parts as `helo name [address] ident source`, for the log and the Received field."""
        address = f"[{self.address}]" if self.address else ""
        return " ".join(word for word in (self.helo, self.name, address, self.ident, self.source) if word)


NOT_FORWARDED = Forwarded()


@dataclass(frozen=True, slots=True)
class Client:
    """The client of an inbound session."""

    address: str
    port: int = 0
    name: str = ""
    """Host name, if a trusted proxy gave it (XCLIENT)."""
    helo: str = ""
    protocol: str = "SMTP"
    """`with` word of the Received field (RFC 3848): SMTP, ESMTP, ESMTPS, ESMTPSA, UTF8SMTP..."""
    user: str = ""
    """Authenticated user, empty if none."""
    peer_id: str = ""
    """Node id of an authenticated peer, else empty."""
    listener: str = ""
    tls: str = ""
    """Such as `TLSv1.3 TLS_AES_256_GCM_SHA384`; empty without TLS."""
    forwarded: Forwarded = NOT_FORWARDED
    """The original client if this one is a filter; for the log and the Received field of the next message."""
    local_address: str = ""
    """IP address of this relay that the client connected to."""
    local_port: int = 0


@value
class ReceivedMessage:
    """A complete transaction that has not been stored: what a session passes to the acceptor."""

    client: Client
    envelope: Envelope
    data: MailData
    transfer: Transfer | None = None
    held: tuple[tuple[Recipient, str], ...] = ()
    """Recipients whose mail sinks have put into quarantine, and why; it waits for an operator."""
    refused: tuple[tuple[Recipient, Reply], ...] = ()
    """Recipients that are refused although the reply was 250; the sender gets a report."""
    stranger: bool = False
    """Its client may not relay, so the sender may be forged: refusals are answers to the client if possible."""
    completed: bool = False
    """Date and Message-ID are added if they are missing."""
    anonymous: bool = False
    """The Received field does not name its client."""
