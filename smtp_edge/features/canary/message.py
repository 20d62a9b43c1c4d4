"""Builds canaries, and recognises those that come back. This module does no I/O.

Providers replace Message-ID, strip X- fields, add footers and re-encode the text. So a canary is recognised only by
a token of letters and digits, which stands in its subject and in its text. The token is not in an address, because
each new address would be greylisted. It ends in an HMAC, whose key only the nodes of the cluster know.

Replies, forwards and bounces quote that token. A message is counted as an arrival unless it looks like one of these,
but it is deleted only if it also looks like the canary itself, because a mistake there would destroy somebody's mail.
"""

import email.errors
import email.header
import email.utils
import hashlib
import hmac
import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from email.message import Message
from typing import NamedTuple

from smtp_edge.base.smtp.address_list import find_addresses
from smtp_edge.base.smtp.mime.bounded_parser import parse_message
from smtp_edge.base.smtp.mime.transfer_encoding import decode_part
from smtp_edge.features.canary.record import Canary

SUBJECT = "smtpmesh canary"
READ_BYTES_MAX = 64 * 1024
"""Only this much of a message is searched for a token."""
PARTS_MAX = 10
ENCODING = "Content-Transfer-Encoding"
_TOKEN = re.compile(rb"canary([0-9a-f]{11})([0-9a-f]{11})([0-9a-f]{8})([0-9a-f]{24})")
_OWN_SUBJECT = re.compile(rb"(?:\[[^\]]*+\]\s*+)*+%s\s++%s" % (SUBJECT.encode(), _TOKEN.pattern))
"""The subject of a canary, before which filters may have put tags such as `[External]`."""
_ANSWER_SUBJECT = re.compile(rb"\b(?:re|fwd?|aw|wg|sv|tr|rv)\s?:", re.IGNORECASE)
_THREAD_FIELDS = ("In-Reply-To", "References")
_TEXT_TYPES = frozenset({"text/plain", "text/html", "multipart/alternative"})
_TEXT = """\
This is a test message. It shows that the smart host {host} delivers mail.
No reply is needed.

{token}
"""


class Token(NamedTuple):
    """What a message that looks like a canary says about itself."""

    canary: Canary
    host_digest: str
    signature: str

    def find_host(self, hosts: Collection[str], keys: Collection[str]) -> str | None:
        """Return the smart host through which the canary was sent, or None unless one of `keys` has signed it."""
        for host in (name for name in hosts if _digest(name) == self.host_digest):
            if any(hmac.compare_digest(_sign(key, host, self.canary), self.signature) for key in keys):
                return host
        return None


class Sighting(NamedTuple):
    """A message that contains the token of a canary."""

    token: Token
    is_answer: bool
    """True for a bounce, a reply or a forward, which may quote a canary that was never delivered."""
    is_original: bool
    """True if the message has the form of the canary itself. That says nothing about the token's signature."""


def build_canary(host: str, canary: Canary, key: str, sender: str, recipient: str) -> bytes:
    """Return the content of a canary, with CRLF line ends."""
    token = f"canary{canary.number:011x}{canary.sent_ms:011x}{_digest(host)}{_sign(key, host, canary)}"
    lines = [
        f"From: {sender}",
        f"To: {recipient}",
        f"Subject: {SUBJECT} {token}",
        f"Date: {email.utils.format_datetime(datetime.fromtimestamp(canary.sent_ms / 1000, UTC))}",
        f"Message-ID: <{canary.sent_ms}.{canary.number}.{_digest(host)}@{sender.rpartition('@')[2]}>",
        "Auto-Submitted: auto-generated",
        "MIME-Version: 1.0",
        "Content-Type: text/plain; charset=us-ascii",
        "",
        *_TEXT.format(host=host, token=token).splitlines(),
    ]
    return "".join(f"{line}\r\n" for line in lines).encode()


def find_sighting(content: bytes, senders: Collection[str] = ()) -> Sighting | None:
    """Return the first token in a message and what kind of message it is, or None. Call this in a thread.

    `senders` are the addresses from which the cluster sends canaries.
    """
    try:
        message = parse_message(content[:READ_BYTES_MAX], PARTS_MAX)
        subject = _decode_subject(message)
        texts = list(_decode_parts(message))
    except ValueError, TypeError:  # a parameter cannot be decoded
        return None
    match = next(filter(None, map(_TOKEN.search, [subject, *texts])), None)
    if match is None:
        return None
    number, sent_ms, host_digest, signature = match.groups()
    token = Token(Canary(int(number, 16), int(sent_ms, 16)), host_digest.decode(), signature.decode())
    if _is_answer(message, subject):
        return Sighting(token, is_answer=True, is_original=False)
    is_original = (
        len(content) < READ_BYTES_MAX
        and _has_own_form(message, subject)
        and _has_own_text(message, b" ".join(texts), match[0], senders)
    )
    return Sighting(token, is_answer=False, is_original=is_original)


def _is_answer(message: Message, subject: bytes) -> bool:
    """Return True for a bounce, an automatic reply, and a person's reply or forward."""
    is_bounce = message.get_content_type() == "multipart/report" or _read_field(message, "Return-Path") == "<>"
    if is_bounce or _read_field(message, "Auto-Submitted").startswith("auto-replied"):
        return True
    # A provider that replaces the Message-ID may refer to the former one.
    is_in_thread = _is_in_thread(message) and not _is_generated(message)
    return is_in_thread or _ANSWER_SUBJECT.search(subject) is not None


def _has_own_form(message: Message, subject: bytes) -> bool:
    """Return True if a message has the subject of a canary and no attachment, and nobody has answered or resent it."""
    if _is_in_thread(message) or "Resent-From" in message:
        return False
    is_only_text = all(part.get_content_type() in _TEXT_TYPES for part in message.walk())
    return is_only_text and _OWN_SUBJECT.fullmatch(subject.strip()) is not None


def _has_own_text(message: Message, text: bytes, token: bytes, senders: Collection[str]) -> bool:
    """Return True if a message has the text of a canary, and whatever was added to it is from a provider.

    Providers add footers and banners, drop fields, or replace the author. One that does all of this makes a canary look
    like a person's mail.
    """
    pattern = re.escape(b"".join(_TEXT.format(host="HOST", token=token.decode()).encode().split()))
    words = b"".join(text.split())
    match = re.search(pattern.replace(b"HOST", b".{1,200}?"), words)
    if match is None:
        return False
    authors = {listed.address for listed in find_addresses(_read_field(message, "From"))}
    if authors and authors <= {sender.lower() for sender in senders}:
        return match.start() == 0 or _is_generated(message)
    return match[0] == words and _is_generated(message)


def _is_in_thread(message: Message) -> bool:
    return any(name in message for name in _THREAD_FIELDS)


def _is_generated(message: Message) -> bool:
    return _read_field(message, "Auto-Submitted") == "auto-generated"


def _read_field(message: Message, name: str) -> str:
    """Return the value of a field in lower case, or an empty string."""
    return str(message.get(name, "")).strip().lower()


def _decode_subject(message: Message) -> bytes:
    """Return the subject without the encoding of RFC 2047, or nothing if that encoding is damaged."""
    with suppress(email.errors.HeaderParseError):
        words = email.header.decode_header(message.get("Subject", ""))
        return b"".join(word if isinstance(word, bytes) else word.encode("ascii", "replace") for word, _ in words)
    return b""


def _decode_parts(message: Message) -> Iterator[bytes]:
    """Yield the decoded bodies of the parts of a message."""
    for part in message.walk():
        if ENCODING in part:  # the library does not decode a part if blanks surround the value
            part.replace_header(ENCODING, str(part[ENCODING]).strip())
        if not part.is_multipart():
            yield decode_part(part)


def _digest(host: str) -> str:
    return hashlib.sha256(host.encode()).hexdigest()[:8]


def _sign(key: str, host: str, canary: Canary) -> str:
    return hmac.digest(key.encode(), f"{host} {canary.number} {canary.sent_ms}".encode(), "sha256").hex()[:24]
