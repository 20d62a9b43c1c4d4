"""Checks the syntax of mail addresses in SMTP commands (RFC 5321 sections 4.1.2 and 4.1.3, RFC 6531).

Addresses are kept as they were written: the local part belongs to its host (RFC 5321 section 2.4). Local parts may be
longer than the 64 octets of RFC 5321, which bounce addresses of mailing lists often are.
"""

import ipaddress
import re
import string
from functools import lru_cache

from router.addresses import canonical_domain

ADDRESS_BYTES_MAX = 900
"""The longest address that is accepted. With the name of a header field, it still fits in a line of 998 octets."""
DOMAIN_BYTES_MAX = 253
LABEL_BYTES_MAX = 63
ENVID_MAX = 100
"""The most characters in the ENVID parameter (RFC 3461 section 4.4)."""
ORCPT_MAX = 500
"""The most characters in the ORCPT parameter (RFC 3461 section 4.2)."""
XTEXT = r"(?:[!-*,-<>-~]|\+[0-9A-Fa-f]{2})+"
"""A regular expression for xtext, the encoding of the ENVID and ORCPT parameters (RFC 3461 section 4)."""


def beyond_ascii(characters: str) -> str:
    """Return a regular expression for one of the given ASCII characters, or any character that is not ASCII.

    The expression lists what is excluded, because `re` needs a hundred times longer to compile a range up to U+10FFFF.
    """
    excluded = "".join(re.escape(chr(code)) for code in range(128) if chr(code) not in characters)
    return f"[^{excluded}]"


_ALPHANUMERIC = string.ascii_letters + string.digits
_ATEXT = f"{_ALPHANUMERIC}!#$%&'*+/=?^_`{{|}}~-"
_ATOM = f"{beyond_ascii(_ATEXT)}+"
_DOT_STRING = re.compile(rf"{_ATOM}(?:\.{_ATOM})*")
_QTEXT = "".join(chr(code) for code in range(32, 127) if chr(code) not in '"\\')
_QUOTED = re.compile(rf'"(?:{beyond_ascii(_QTEXT)}|\\[ -~])*"')
_END = beyond_ascii(_ALPHANUMERIC)
LABEL = f"{_END}(?:{beyond_ascii(f'{_ALPHANUMERIC}_-')}*{_END})?"
_DOMAIN = re.compile(rf"{LABEL}(?:\.{LABEL})*\.?")
_UTF8_ADDRESS_ESCAPED = re.compile(r"[^\x21-\x2a\x2c-\x3c\x3e-\x5b\x5d-\x7e]")
_NOT_XCHAR = re.compile(r"[^!-*,-<>-~]")
_LOOSE_DOTS = re.compile(f"{beyond_ascii(f'{_ATEXT}.')}+")
"""Matches an unquoted local part with dots in any position, such as `ups.` or `a..b`, which RFC 5321 forbids."""
_ASCII_ATOM = f"[{re.escape(_ATEXT)}]++"
_ASCII_LABEL = "[A-Za-z0-9][A-Za-z0-9-]*+(?<!-)"
ASCII_MAILBOX = rf"{_ASCII_ATOM}(?:\.{_ASCII_ATOM})*@(?=.{{1,255}}+\Z){_ASCII_LABEL}(?:\.{_ASCII_LABEL})*"
"""A regular expression for mailboxes that `parse_mailbox` returns unchanged: ASCII, no quotes, no brackets."""


class SyntaxFault(ValueError):
    """Raised for an SMTP command with a malformed argument. `code`, `status` and the message form the reply."""

    def __init__(self, text: str, status: str = "5.5.4", *, code: int = 501) -> None:
        super().__init__(text)
        self.status = status
        self.code = code


def parse_mailbox(text: str, *, lenient: bool = False) -> str:
    """Check `local@domain` or a bare `postmaster`, and return it without the domain's final dot. Raises SyntaxFault.

    `lenient` allows dots anywhere in the local part, which is then returned in quotes: `"ups."@example.org`.
    """
    if text.lower() == "postmaster":
        return text
    local = _QUOTED.match(text) if text.startswith('"') else _DOT_STRING.match(text)
    if lenient and (local is None or text[local.end() : local.end() + 1] == "."):
        local = _LOOSE_DOTS.match(text)
        if local is not None:
            return parse_mailbox(f'"{local.group()}"{text[local.end() :]}')
    if local is None or text[local.end() : local.end() + 1] != "@":
        raise SyntaxFault("bad address syntax", "5.1.3")
    if len(text.encode()) > ADDRESS_BYTES_MAX:
        raise SyntaxFault("the address is too long", "5.1.3")
    domain = text[local.end() + 1 :]
    if not (_is_literal(domain) or (_DOMAIN.fullmatch(domain) and len(domain.encode()) <= 255)):
        raise SyntaxFault("bad domain syntax", "5.1.2")
    return f"{local.group()}@{domain.removesuffix('.')}"


def quote_local(local: str) -> str:
    """Quote a local part if it contains characters that require quoting. An empty one stays empty."""
    if not local or _DOT_STRING.fullmatch(local):
        return local
    return '"' + re.sub(r'(["\\])', r"\\\1", local) + '"'


def encode_utf8_address(address: str) -> str:
    """Return the address in printable ASCII, with the escapes of RFC 6533 section 3."""
    return _UTF8_ADDRESS_ESCAPED.sub(lambda match: f"\\x{{{ord(match[0]):02X}}}", address)


def build_orcpt(address: str) -> str:
    """Build the ORCPT parameter that names an alias (RFC 3461 section 4.2, RFC 6533), cut to its greatest length."""
    if address.isascii():
        kind = "rfc822;"
        pieces = [_NOT_XCHAR.sub(lambda match: f"+{ord(match[0]):02X}", character) for character in address]
    else:
        kind = "utf-8;"
        pieces = [encode_utf8_address(character) for character in address]
    orcpt = kind + "".join(pieces)
    while len(orcpt) > ORCPT_MAX:
        orcpt = orcpt.removesuffix(pieces.pop())
    return orcpt


@lru_cache(maxsize=4096)
def can_exist(domain: str) -> bool:
    """Return False for a domain that DNS cannot hold: a label or name is too long, or an address lacks brackets."""
    if not domain or domain.startswith("["):
        return True
    labels = domain.split(".")
    if labels[-1].isascii() and labels[-1].isdigit():
        return False
    name = canonical_domain(domain)
    return name.isascii() and len(name) <= DOMAIN_BYTES_MAX and max(map(len, name.split("."))) <= LABEL_BYTES_MAX


def _is_literal(domain: str) -> bool:
    """Return True for an IPv4 or IPv6 address in brackets (RFC 5321 section 4.1.3)."""
    if not (domain.startswith("[") and domain.endswith("]")):
        return False
    inner = domain[1:-1]
    try:
        if inner[:5].lower() == "ipv6:":
            ipaddress.IPv6Address(inner[5:])
        else:
            ipaddress.IPv4Address(inner)
    except ValueError:
        return False
    return True
