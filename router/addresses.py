"""Converts mail addresses and domains to the one form in which they are compared.

    as written                       canonical form
    Bücher.Example.                  xn--bcher-kva.example     RFC 5890, UTS 46
    [IPv6:2001:DB8:0::1]             [ipv6:2001:db8::1]
    "St\\aff"@Example.org             staff@example.org         RFC 5321 section 4.1.2

The canonical form is only for comparisons. Mail is stored and sent with its addresses as they were received, because
only the host of a mailbox may interpret the local part (RFC 5321 section 2.4).
"""

import re
import unicodedata
from collections.abc import Iterable
from functools import lru_cache
from ipaddress import IPv6Address

import idna

_DOTS = re.compile("[.\u3002\uff0e\uff61]")
"""Matches the characters that separate the labels of an international domain (UTS 46 section 2.3)."""
_QUOTED = re.compile(r'"((?:[^"\\]|\\.)*)"', re.DOTALL)
_ESCAPED = re.compile(r"\\(.)", re.DOTALL)
_GENERATED = re.compile(r"=|\d\D*\d\D*\d")
_FIRST_WORD = re.compile(r"[^\W\d_]+(?![^\W_])")


def canonical_domain(domain: str) -> str:
    """Return a domain in lower case, as A-labels (IDNA 2008) and without a final dot.

    A label that has no A-label stays in Unicode, so the result is ASCII only if DNS can hold the domain.
    """
    if domain.isascii() and ":" not in domain:
        return domain.lower().rstrip(".")
    return _convert_domain(domain.lower())


def canonical_address(address: str) -> str:
    """Return an address in lower case and Unicode NFC, with an unquoted local part and a canonical domain."""
    if address.isascii() and '"' not in address and ":" not in address:  # nearly always
        return address.lower().rstrip(".")
    local, at, domain = split_address(address)
    plain = fold_text(unquote(local))
    if plain.startswith('"'):  # without its own quotes, it would lose these in a second conversion
        plain = '"' + re.sub(r'(["\\])', r"\\\1", plain) + '"'
    return f"{plain}{at}{canonical_domain(domain)}"


def list_domains(addresses: Iterable[str]) -> tuple[str, ...]:
    """Return the canonical domains of some addresses, each once."""
    return tuple(dict.fromkeys(canonical_domain(address.rpartition("@")[2]) for address in addresses))


def is_look_alike(domain: str) -> bool:
    """Return True if a domain has characters that only resemble those of its canonical form, such as full-width ones.

    Not every server reads such a name as the domain that it resembles.
    """
    if domain.isascii():
        return False
    written = ".".join(map(_decode_label, fold_text(domain).rstrip(".").split(".")))
    return written != unicode_domain(canonical_domain(domain))


def list_spellings(address: str) -> list[str]:
    """Return the forms in which a folder or database may hold an address, all in lower case and without repeats.

    The first is the address as given. The others are canonical, with the domain in A-labels and in Unicode.
    """
    canonical = canonical_address(address)
    local, at, domain = split_address(canonical)
    return list(dict.fromkeys((address.lower(), fold_text(address), canonical, f"{local}{at}{unicode_domain(domain)}")))


def split_address(address: str) -> tuple[str, str, str]:
    """Split an address into local part, `@` and domain. The last two are empty if there is no domain."""
    local, at, domain = address.rpartition("@")
    return (local, at, domain) if at and not _QUOTED.fullmatch(address) else (address, "", "")


def unquote(local: str) -> str:
    """Remove the quotes and backslashes of a quoted local part. Return any other local part unchanged."""
    quoted = _QUOTED.fullmatch(local)
    return _ESCAPED.sub(r"\1", quoted[1]) if quoted else local


def fold_text(text: str) -> str:
    """Convert text to lower case and Unicode NFC, so that equal words compare equal however they were typed."""
    return text.lower() if text.isascii() else unicodedata.normalize("NFC", text.lower())


def unicode_domain(domain: str) -> str:
    """Return a canonical domain with its A-labels decoded, as people write it."""
    return ".".join(map(_decode_label, domain.split("."))) if "xn--" in domain else domain


@lru_cache(maxsize=4096)
def _convert_domain(domain: str) -> str:
    """Return the canonical form of a lower-case international domain or IPv6 address literal."""
    if domain.startswith("[ipv6:") and domain.endswith("]"):
        try:
            return f"[ipv6:{IPv6Address(domain[6:-1])}]"
        except ValueError:
            return domain
    return ".".join(map(_encode_label, _DOTS.split(domain))).rstrip(".")


def _encode_label(label: str) -> str:
    """Return one label of a domain in ASCII (IDNA 2008), or in normalised Unicode if it cannot be encoded."""
    # Python's own codec follows IDNA 2003, in which `faß.de` becomes `fass.de`, somebody else's domain.
    try:
        return label if label.isascii() else idna.encode(label, uts46=True).decode()
    except UnicodeError:
        return fold_text(label)


def _decode_label(label: str) -> str:
    try:
        return idna.decode(label) if label.startswith("xn--") else label
    except UnicodeError:
        return label


def fold_sender(sender: str) -> str:
    """Return the address under which an envelope sender counts.

    Bulk mail often has another reverse-path for each recipient (VERP), and must still count as one sender. So the local
    part ends at `+`, and only its first word counts if it looks generated: if it contains `=` or three digits.
    """
    local, _, domain = sender.lower().rpartition("@")
    local = local.partition("+")[0]
    if _GENERATED.search(local):
        word = _FIRST_WORD.match(local)
        local = word[0] if word else ""
    return f"{local}@{domain}"


def list_suffixes(domain: str) -> list[str]:
    """Return a domain and those above it, the nearest first. Only the last 127 labels count, as in DNS."""
    labels = domain.rsplit(".", 127)
    return [".".join(labels[start:]) for start in range(len(labels))]
