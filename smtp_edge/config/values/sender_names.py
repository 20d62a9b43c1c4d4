"""Names the senders of mail for limits and stops: by login, envelope address, domain or client.

    user:alice            sender:alice@example.org
    domain:example.org    client:192.0.2.7, client:2001:db8::/48

Case and `+tags` are ignored, in logins too. People may leave the prefix out. Since a login can look like an address or
a domain, such a name then stands for both. Stops and selections of queued mail read pasted text with `read_pasted`.
"""

import re
from collections.abc import Iterable
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import NamedTuple
from urllib.parse import unquote

from router.addresses import canonical_address, canonical_domain, fold_text
from smtp_edge.config.values.networks import Networks, parse_address

NAME_CHARACTERS_MAX = 320
NULL_SENDER = "<>"
KINDS = ("user", "sender", "domain", "client")
EXAMPLES = "a login (alice), an address (alice@example.org), a domain (@example.org) or a client (192.0.2.7)"
_LIKE_IPV4 = re.compile(r"\d+\.\d+\.[\d./:]+")
"""Matches mistyped addresses too. Taken for a login, such a name would stop nobody and still report success."""
_QUOTES = "'`\u2018\u2019\u201c\u201d\u201e\u00ab\u00bb"
_INVISIBLE = "\ufeff\u200b\u200e\u200f\u202a\u202b\u202c\u2060"
"""Characters that come along when text is copied from a page or a mail program."""
_WORD = r'[^\s"<>()\[\],;:@]+'
_LABEL = r"(?:[a-z0-9_*-]|[^\x00-\x7f\s])++"
_ADDRESS = rf'(?:"(?:[^"\\]|\\.)*"|{_WORD})?@(?:\[[^\[\]\s]+\]|\.?{_LABEL}(?:\.{_LABEL})*\.?)'
_BARE = re.compile(rf"{_ADDRESS}|{_WORD}|\[[0-9.]+\]|\[IPv6:[0-9a-f:.]+\]|[0-9a-f:./]+", re.IGNORECASE)
"""Matches one address, domain, login or network with nothing around it."""
_COMMENT = r"(?:\s*\([^()]*\))?"
_DISPLAY_NAME = rf'(?:{_ADDRESS}\s*|(?:"[^"]*"|[^"<>@])*+)'
_WRAPPED = re.compile(
    rf"{_DISPLAY_NAME}<\s*({_BARE.pattern})\s*>{_COMMENT}|(?:[a-z-]+:\s+)?({_ADDRESS}){_COMMENT}", re.IGNORECASE
)
"""Matches an address with a display name, a comment or the name of its header field (RFC 5322 section 3.4)."""
_IN_QUOTES = re.compile(rf'["{_QUOTES}]([^"]*)["{_QUOTES}]')
_MAILTO = re.compile(r"\bmailto:([^\s<>?\]]*)(?:\?[^\s<>]*)?", re.IGNORECASE)
"""Matches a link (RFC 6068), and captures its addresses."""


class Sender(NamedTuple):
    """Who has sent a message, in the form in which names are compared. A field is empty if it does not apply."""

    user: str = ""
    sender: str = ""
    domain: str = ""
    client: str = ""


@lru_cache(maxsize=256)  # it is asked for each recipient, and again for the message
def identify(user: str, reverse_path: str, address: str) -> Sender:
    """Return who has sent a message, given the login, the envelope sender and the client's IP address."""
    sender = _fold_address(reverse_path) if reverse_path else NULL_SENDER
    return Sender(_fold_user(user), sender, sender.rpartition("@")[2] if "@" in sender else "", address)


def read_pasted(text: str) -> str:
    """Return the one address, domain, login or network in a pasted text, without a display name or punctuation.

    Raises ValueError if the text has none, or several.
    """
    text = text.strip().strip(_INVISIBLE).strip().rstrip(",; ")
    if quoted := _IN_QUOTES.fullmatch(text):
        text = quoted[1].strip()
    text = _MAILTO.sub(lambda link: unquote(link[1]), text)
    if text == NULL_SENDER or _BARE.fullmatch(text):
        return text
    if wrapped := _WRAPPED.fullmatch(text):
        return wrapped[1] or wrapped[2]
    is_list = text.count("@") > 1 or "," in text or ";" in text
    raise ValueError(f"{text!r} must be {'one name, and not a list' if is_list else EXAMPLES}")


def unwrap_name(text: str) -> str:
    """Return a pasted name, with its prefix, as it would be typed. Raises ValueError.

    Only a login after `user:` is taken as it stands, since it may have any characters.
    """
    kind, colon, rest = text.strip().partition(":")
    if colon and kind.lower() == "user":
        return text
    if colon and kind.lower() in KINDS:
        return f"{kind}:{read_pasted(rest)}"
    bare = read_pasted(text)
    return f"<{bare}>" if f"<{bare}>" in text and not bare.startswith("@") else bare


def parse_name(text: str) -> str:
    """Return the canonical form of a name as a person has typed or pasted it. Raises ValueError."""
    return _check_covers(parse_stored_name(unwrap_name(text)))


def parse_stored_name(text: str) -> str:
    """Return the canonical form of a name that a stored order may have, even if it covers nobody. Raises ValueError."""
    name = _parse_once(text)
    if _parse_once(name) != name:  # such as "@ a": when read again, the name would stand for another sender
        raise ValueError(f"must be {EXAMPLES}")
    return name


def _check_covers(name: str) -> str:
    """Return a canonical name. Raises ValueError if no sender can have it."""
    kind, _, key = name.partition(":")
    if kind == "user":
        return name
    key = key if kind in KINDS else name
    if key.startswith(".") or "@." in key:
        raise ValueError(f"must be {EXAMPLES}; a domain cannot stand for its subdomains")
    is_address_as_domain = kind == "domain" and "@" in key
    is_malformed = kind != "domain" and key.startswith(("[", "@"))
    if is_address_as_domain or is_malformed:
        raise ValueError(f"must be {EXAMPLES}")
    return name


def _parse_once(text: str) -> str:
    """Return a typed name in its canonical form, with the prefix that its shape implies. Raises ValueError."""
    text = text.strip()
    if not 0 < len(text) <= NAME_CHARACTERS_MAX or not text.isprintable() or "*" in text:
        raise ValueError(f"must be {EXAMPLES}, without wildcards and of at most {NAME_CHARACTERS_MAX} characters")
    kind, _, rest = text.partition(":")
    if kind.lower() in KINDS:
        return _parse_kind(kind.lower(), rest.strip())
    if text.startswith("<"):
        return _parse_kind("sender", text)
    if text.startswith("@"):
        return _parse_kind("domain", text)
    if parse_address(text.partition("/")[0]) is not None or _LIKE_IPV4.fullmatch(text.rstrip(".")):
        return _parse_kind("client", text)
    if "@" in text:
        return _fold_address(text)
    return fold_text(text).rstrip(".") if "." in text.strip(".") else _parse_kind("user", text)


def expand_name(name: str) -> tuple[str, ...]:
    """Return the names with a prefix for which a canonical name stands."""
    if name.partition(":")[0] in KINDS:
        return (name,)
    return f"user:{_fold_user(name)}", f"sender:{name}" if "@" in name else f"domain:{canonical_domain(name)}"


def narrow_names(names: Iterable[str], by: str) -> list[str]:
    """Return the names with a prefix that fit a limit which counts `by` user, sender, domain or client.

    In a limit on logins, `news@example.org` is only the login, since every other user could claim that address.
    """
    kinds = ("sender:", "domain:") if by == "sender" else (f"{by}:",)
    return [full for name in names for full in expand_name(name) if full.startswith(kinds)]


class SenderNames:
    """A set of canonical names, in which the sender of a message is found with a few look-ups."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = {full: name for name in names for full in expand_name(name)}
        self._clients: dict[IPv4Network | IPv6Network, str] = {
            ip_network(full.partition(":")[2]): name for full, name in self._names.items() if full.startswith("client:")
        }
        self._networks = Networks(list(self._clients))

    def __bool__(self) -> bool:
        return bool(self._names)

    def find_any(self, user: str, reverse_paths: Iterable[str], address: str) -> str:
        """Return one of the names that cover a message which has had these envelope senders, or an empty string."""
        return next(filter(None, (self.find(identify(user, path, address)) for path in reverse_paths)), "")

    def find(self, sender: Sender) -> str:
        """Return one of the names that cover the sender, or an empty string if none does."""
        names = self._names
        name = names.get(f"user:{sender.user}") or names.get(f"sender:{sender.sender}")
        name = name or names.get(f"domain:{sender.domain}")
        if not name and self._networks.hold(sender.client):
            return self._clients[self._networks.find(parse_address(sender.client))[0]]
        return name or ""


def _parse_kind(kind: str, text: str) -> str:
    """Return the canonical name, with its prefix, of a client, sender, user or domain. Raises ValueError."""
    if kind == "client":
        try:
            network = ip_network(text if "/" in text else parse_address(text) or text, strict=False)
        except ValueError:
            raise ValueError(f"{text!r} is neither an IP address nor a network such as 192.0.2.0/24") from None
        return f"client:{network.network_address if network.num_addresses == 1 else network}"
    if kind == "sender":
        if text != NULL_SENDER and "@" not in text:
            raise ValueError(f"{text!r} is not an address")
        key = text if text == NULL_SENDER else _fold_address(text.removeprefix("<").removesuffix(">"))
    else:
        key = _fold_user(text) if kind == "user" else canonical_domain(text.lstrip("@"))
    if not key.strip():
        raise ValueError(f"must be {EXAMPLES}")
    return f"{kind}:{key}"


def _fold_user(user: str) -> str:
    return _fold_address(user) if "@" in user else _strip_tag(fold_text(user))


def _fold_address(address: str) -> str:
    local, at, domain = canonical_address(address).rpartition("@")
    return f"{_strip_tag(local)}{at}{domain}" if at else _strip_tag(domain)


def _strip_tag(local: str) -> str:
    """Cut off a `+tag`, and make the rest storable. A name that begins with `+`, such as a phone number, is kept."""
    plain = local[:1] + local[1:NAME_CHARACTERS_MAX].partition("+")[0]
    return plain if plain.isascii() else plain.encode("utf-8", "replace").decode()
