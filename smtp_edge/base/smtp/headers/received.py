"""Builds the Received trace field (RFC 5321 section 4.4, RFC 3848)."""

import re
from collections.abc import Sequence
from datetime import datetime, tzinfo
from email.utils import format_datetime
from functools import lru_cache

from smtp_edge.envelope import NOT_FORWARDED, Client, Recipient

_UNSAFE = re.compile(r"[^!-'*-:<-\[\]-~]")
"""Matches what may not stand in the field unquoted: parentheses, semicolon, backslash and all but visible ASCII."""
_UNSAFE_BUT_BLANK = re.compile(r"[^ !-'*-:<-\[\]-~]")
_TEXT_MAX = 255
FROM_PEER = "(relay of this cluster)"
"""The comment that marks a transfer between nodes, so that the search for loops does not count it."""


def build_received(
    client: Client,
    *,
    hostname: str,
    queue_id: str,
    at: datetime,
    recipients: Sequence[Recipient],
    tls: str,
    anonymous: bool = False,
) -> bytes:
    """Return the Received field that this node puts before a message, folded and ending in CRLF.

    What the client said about itself is reduced to visible ASCII. The recipient is named only when there is just one,
    so that the field never reveals a blind copy. `anonymous` leaves out everything about the client.
    """
    forwarded = "" if client.forwarded is NOT_FORWARDED else str(client.forwarded)
    source = "" if anonymous else _describe_source(client.helo, client.name, client.address, tls, forwarded)
    if client.peer_id:
        source += f"{FROM_PEER}\r\n\t"
    only = recipients[0].address if len(recipients) == 1 else ""
    target = f"\r\n\tfor <{only}>" if 0 < len(only) <= _TEXT_MAX and not _UNSAFE.search(only) else ""
    return (
        f"Received: {source}by {_clean(hostname)} (smtpmesh) with {client.protocol} id {queue_id}{target};\r\n"
        f"\t{_date(at.timestamp() // 1, at.tzinfo)}\r\n"
    ).encode("ascii")


@lru_cache(maxsize=256)
def _describe_source(helo: str, name: str, address: str, tls: str, forwarded: str) -> str:
    """Return the lines of the Received field that describe the client."""
    address = f"IPv6:{address}" if ":" in address else address
    name = f"{_clean(name)} " if name else ""
    text = f"from {_clean(helo) or 'unknown'} ({name}[{_clean(address)}])\r\n\t"
    if tls:
        text += f"(using {_clean(tls, _UNSAFE_BUT_BLANK)})\r\n\t"
    if forwarded:
        text += f"(forwarded for {_clean(forwarded, _UNSAFE_BUT_BLANK)})\r\n\t"
    return text


@lru_cache(maxsize=8)
def _date(second: float, zone: tzinfo | None) -> str:
    """Format a time as in RFC 5322 section 3.3."""
    return format_datetime(datetime.fromtimestamp(second, zone))


def protocol_word(*, extended: bool, tls: bool, authenticated: bool, utf8: bool) -> str:
    """Return the protocol name for the `with` clause of Received (RFC 3848, RFC 6531 section 4.3)."""
    if not extended:
        return "SMTP"
    return ("UTF8SMTP" if utf8 else "ESMTP") + ("S" if tls else "") + ("A" if authenticated else "")


@lru_cache(maxsize=1024)
def _clean(text: str, unsafe: re.Pattern[str] = _UNSAFE) -> str:
    return unsafe.sub("?", text[:_TEXT_MAX])
