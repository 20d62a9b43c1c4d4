"""The `dkim` sink: adds a DKIM-Signature (RFC 6376, RFC 8463) to mail of the given domains.

A later change would break the signature, so this must be the last sink at `data`. For the same reason the sink first
converts 8-bit text and overlong lines, which some next hops refuse (RFC 6376 section 5.3).

A signature tells receivers that the From address is genuine, so the sink never signs a stranger's message.

Manual: docs/builtin-sinks.md.
"""

import base64
import hashlib
import hmac
import re
import time
from collections.abc import AsyncIterable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Literal

from router.addresses import canonical_domain, list_suffixes
from smtp_edge.base.runtime.batched_calls import run_batched
from smtp_edge.base.smtp.headers.mailboxes import find_author_domain
from smtp_edge.features.builtin_sinks.authres.body_hash import BodyHash, BodyHashParameters
from smtp_edge.features.builtin_sinks.dkim.keys import SigningKey, load_key
from smtp_edge.sinks.api import Message, Sink
from smtp_edge.sinks.message.fields import Field
from smtp_edge.sinks.message.new_body import CHUNK_BYTES

SIGNED = (
    *("from", "reply-to", "subject", "to", "cc"),
    *("date", "message-id", "mime-version", "content-type", "content-transfer-encoding", "in-reply-to", "references"),
    *("sender", "list-id", "list-help", "list-unsubscribe", "list-unsubscribe-post", "list-subscribe", "list-post"),
    *("list-owner", "list-archive"),
)
"""The header fields that are signed if they are present (RFC 6376 section 5.4.1)."""
SEALED = frozenset(SIGNED[:5])
"""The header fields that are always oversigned, so that adding one breaks the signature (RFC 6376 section 8.15)."""
SEALED_IF_PRESENT = frozenset(SIGNED[5:12])
"""The header fields that are oversigned only if present, because relays add some of them when they are missing.

The remaining fields of `SIGNED` are never oversigned, because mailing lists add them.
"""
LOOP_BYTES_MAX = 16 * 1024
"""The most bytes of a body that the event loop hashes itself. More would take longer than a trip to a thread."""
LINE_MAX = 72
NAME = "DKIM-Signature"
MAIL = {"own": ("data", "originate"), "submitted": ("data",), "originated": ("originate",)}
"""Maps each value of the setting `mail` to the sink events at which mail is signed."""
_NAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9-]*[A-Za-z0-9])?(?:\.[A-Za-z0-9_](?:[A-Za-z0-9_-]*[A-Za-z0-9])?)*")
_WORD_END = re.compile(r"(?<=[;:]) ?")


class DKIM(Sink):
    """A sink that signs mail with DKIM. Raises ValueError for invalid settings, or OSError for an unreadable key.

    Settings:
        domain: Signs mail whose From address is in this domain, or in one of this list, or below it.
        selector: The public key is published in DNS at `SELECTOR._domainkey.DOMAIN`.
        key: PEM file with an RSA or Ed25519 private key.
        mail: `submitted` signs the mail of clients that may relay. `originated` signs mail that begins at this node:
            that of [lists](#lists) and other sinks, and bounces and other DSNs. Such mail is also signed if only its
            envelope sender is in the domain. `own` signs both. No value signs for a From address that a
            [stranger](glossary.md#other-words) has written.
        convert: Before signing, [convert](configuration.md) 8-bit text, UTF-8 header fields and lines above 998 bytes,
            so that the signature stays valid at hosts that refuse them (RFC 6376 section 5.3). With `false`, a
            conversion for such a host breaks the signature.
        unsigned: Header fields that are not signed, such as `["Message-ID"]`. If absent: those that the
            [providers](builtin-sinks.md#dkim) of the node's smart hosts replace.
    """

    signs = True
    is_repeatable = True
    strangers = "skipped"

    def __init__(
        self,
        domain: str | Sequence[str],
        selector: str,
        key: str,
        mail: Literal["own", "submitted", "originated"] = "submitted",
        now: Callable[[], float] = time.time,
        convert: bool = True,
        unsigned: Sequence[str] | None = None,
    ) -> None:
        self.events = MAIL[mail]
        self.author_domains = frozenset(parse_domains(domain))
        self._selector = parse_selector(selector)
        self._now = now
        self._convert = convert
        self._unsigned = parse_unsigned(unsigned or ())
        self._key = self.watch_files(lambda: SigningKey(load_key(Path(key))), key)

    async def data(self, message: Message) -> None:
        """Sign a submitted message if its From address is in a signing domain or a subdomain."""
        if domain := self._choose_for_author(message):
            await self._sign(message, domain)

    async def originate(self, message: Message) -> None:
        """Sign mail that this node creates if its From address or envelope sender is in a signing domain.

        The envelope sender counts so that a mailing list can sign posts that own clients write for other domains.
        """
        if domain := self._choose_for_author(message):
            # The new signature proves all that the earlier ones did, and Amazon SES refuses mail that has two.
            message.remove_earlier_headers(NAME)
            await self._sign(message, domain)
        elif domain := self._choose(canonical_domain(message.envelope.sender.rpartition("@")[2])):
            await self._sign(message, domain)

    async def has_signed(self, message: Message) -> bool:
        """Return True if a message has this sink's signature for its author, and no signed part was changed or added.

        Both algorithms are deterministic, so the signature is made again and compared.
        """
        domain = self._choose_for_author(message)
        if not domain:
            return False
        own_tags = re.compile(re.escape(f";d={domain};s={self._selector};t=") + "([0-9]{1,12});h=([^;]*)")
        for value in map(_remove_blanks, message.headers.all(NAME)):
            if tags := own_tags.search(value):
                unsigned = self._unsigned.difference(tags[2].split(":"))  # another node may sign more fields
                expected = _remove_blanks(await self._compute_signature(message, domain, int(tags[1]), unsigned))
                return value.isascii() and hmac.compare_digest(value, expected)
        return False

    def signs_for(self, address: str) -> bool:
        """Return True if an address is in a signing domain or a subdomain."""
        return bool(self._choose(canonical_domain(address.rpartition("@")[2])))

    def _choose_for_author(self, message: Message) -> str:
        return self._choose(find_author_domain(message.headers.all("from")))

    def _choose(self, name: str) -> str:
        """Return the nearest signing domain that covers a name, or an empty string."""
        return next((domain for domain in list_suffixes(name) if domain in self.author_domains), "")

    async def _sign(self, message: Message, domain: str) -> None:
        """Add a signature, in place of any earlier one with the same domain and selector."""
        message.fields = tuple(field for field in message.fields if not self._is_own(field, domain))
        if self._convert:
            await message.convert_to_seven_bit()
        message.add_header(NAME, await self._compute_signature(message, domain, int(self._now()), self._unsigned))

    def _is_own(self, field: Field, domain: str) -> bool:
        """Return True if a header field is a signature for a domain with this sink's selector."""
        if not field.is_named(NAME):
            return False
        tags = _remove_blanks(field.value).lower().split(";")
        return f"d={domain}" in tags and f"s={self._selector.lower()}" in tags

    async def _compute_signature(
        self, message: Message, domain: str, timestamp_s: int, unsigned: frozenset[str]
    ) -> str:
        """Return the value of a message's DKIM-Signature field."""
        body_hash = BodyHash(BodyHashParameters(relaxed=True))
        last = await feed_all_but_last(body_hash, message.body())
        chosen = [(name, field) for name, field in choose_fields(message.fields) if name not in unsigned]
        key = self._key.value
        prepare = partial(self._prepare_signature, key.algorithm, body_hash, last, chosen, domain, timestamp_s)
        if len(last) > LOOP_BYTES_MAX:  # the hash needs a thread, and a trip to the child process would be a second one
            value, signature = await run_batched(partial(_sign_in_thread, key, prepare))
        else:
            value, digest = prepare()
            signature = await key.sign(digest)
        return value + fold_tail(base64.b64encode(signature).decode())

    def _prepare_signature(
        self,
        algorithm: str,
        body_hash: BodyHash,
        last: bytes,
        chosen: list[tuple[str, Field | None]],
        domain: str,
        timestamp_s: int,
    ) -> tuple[str, bytes]:
        """Hash the last chunk of a body. Return the field's value without the signature, and the digest to sign."""
        body_hash.feed(last)
        value = "; ".join(
            (
                f"v=1; a={algorithm}; c=relaxed/relaxed; d={domain}; s={self._selector}",
                f"t={timestamp_s}",
                f"h={':'.join([name for name, _ in chosen])}",
                f"bh={base64.b64encode(body_hash.finish()).decode()}",
                "b=",
            )
        )
        value = fold(value)
        signed = b"".join([canonical_field(field) for _, field in chosen if field is not None])
        signed += canonical_field(Field(f"{NAME}: {value}\r\n".encode())).removesuffix(b"\r\n")
        return value, hashlib.sha256(signed).digest()


def parse_domains(given: object) -> tuple[str, ...]:
    """Return the setting `domain`, which is one name or a list, as names in DNS form. Raises ValueError."""
    names: Sequence[Any] = given if isinstance(given, list | tuple) and given else [given]
    for name in names:
        if not (isinstance(name, str) and _NAME.fullmatch(canonical_domain(name))):
            raise ValueError(f"domain = {name!r} is not a valid DNS name")
    return tuple(dict.fromkeys(map(canonical_domain, names)))


def parse_selector(given: object) -> str:
    """Return the setting `selector`. Raises ValueError."""
    if not (isinstance(given, str) and _NAME.fullmatch(given)):
        raise ValueError(f"selector = {given!r} is not a valid DNS name in quotes")
    return given


def parse_unsigned(given: Sequence[str]) -> frozenset[str]:
    """Return the setting `unsigned` in lower case. Raises ValueError."""
    optional = [name for name in SIGNED if name != "from"]  # RFC 6376 section 5.4
    for name in given:
        if name.lower() not in optional:
            raise ValueError(f"unsigned has {name!r}, but only these fields can be left out: {', '.join(optional)}")
    return frozenset(map(str.lower, given))


def covers(domain: str, name: str) -> bool:
    """Return True if a name is a signing domain or one of its subdomains."""
    return name == domain or name.endswith(f".{domain}")


def choose_fields(fields: Sequence[Field]) -> list[tuple[str, Field | None]]:
    """Return the names and header fields to sign, each name from the bottom up (RFC 6376 section 5.4.2).

    A field of None oversigns the name: it asserts that there is no further field with that name.
    """
    chosen: list[tuple[str, Field | None]] = []
    named: dict[str, list[tuple[str, Field]]] = {}
    for field in reversed(fields):
        named.setdefault(field.key, []).append((field.key, field))
    for name in SIGNED:
        chosen += named.get(name, ())
        if name in SEALED or (name in named and name in SEALED_IF_PRESENT):
            chosen.append((name, None))
    return chosen


def canonical_field(field: Field) -> bytes:
    """Return a header field in DKIM's relaxed canonical form (RFC 6376 section 3.4.2)."""
    name, _, value = field.raw.partition(b":")
    words = value.replace(b"\r\n", b"").replace(b"\t", b" ").split(b" ")
    return name.rstrip(b" \t").lower() + b":" + b" ".join(filter(None, words)) + b"\r\n"


async def feed_all_but_last(body_hash: BodyHash, chunks: AsyncIterable[bytes]) -> bytes:
    """Hash a body in a thread, and return its last chunk, which is hashed together with the header.

    Short chunks are joined, because a body's final line end arrives by itself, and would cost a further trip.
    """
    last = b""
    async for chunk in chunks:
        if len(last) + len(chunk) > CHUNK_BYTES:
            await run_batched(partial(body_hash.feed, last))
            last = b""
        last += chunk
    return last


def _sign_in_thread(key: SigningKey, prepare: Callable[[], tuple[str, bytes]]) -> tuple[str, bytes]:
    value, digest = prepare()
    return value, key.sign_blocking(digest)


def fold(value: str) -> str:
    """Fold the value of a DKIM-Signature header into short lines, after semicolons and colons."""
    lines: list[str] = []
    line = ""
    width_max = LINE_MAX - len(NAME)
    for word in _WORD_END.split(value):
        if line and len(line) + len(word) > width_max:
            lines.append(line)
            line = ""
            width_max = LINE_MAX
        line += (" " if line and line.endswith(";") else "") + word
    return "\r\n ".join([*lines, line])


def fold_tail(signature: str) -> str:
    """Fold the base64 signature, the value of the `b=` tag, into continuation lines."""
    return "".join([f"\r\n {signature[at : at + LINE_MAX]}" for at in range(0, len(signature), LINE_MAX)])


def _remove_blanks(value: str) -> str:
    return re.sub(r"[ \t\r\n]", "", value)
