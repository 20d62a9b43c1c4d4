"""The types of configuration values, such as names, networks, domains and patterns, with their parsers."""

import re
from collections.abc import Callable
from functools import partial
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import Annotated, Any, Literal

from msgspec import Meta

from gossip.linkstate import TAG_PATTERN, TAGS_MAX
from router.limits.limit import Limit, parse_limit
from router.patterns import ADDRESSES, DOMAINS, EVERYTHING, HOSTS, USERS, PatternKind
from smtp_edge.config.values.database_urls import has_password
from smtp_edge.config.values.endpoints import DNS_PORT, Endpoint, check_host
from smtp_edge.config.values.section import show_value
from smtp_edge.config.values.table_names import TYPES, classify_item, is_plain_item, parse_table_name

_TAG = re.compile(TAG_PATTERN)
_HOSTNAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9-]*[A-Za-z0-9])?(?:\.[A-Za-z0-9](?:[A-Za-z0-9-]*[A-Za-z0-9])?)*")
_STATUS = re.compile(r"[45]\.\d{1,3}\.\d{1,3}")
_TABLE = re.compile(rf"(?:proxy:)?(?:{'|'.join(TYPES)}):[/{{]")
REPLY_CHARACTERS_MAX = 200
"""The longest text of a configured SMTP reply."""
NAME_CHARACTERS_MAX = 63
"""The longest name of a node or a section, which is also the limit for a label in DNS."""
NAME_PATTERN = rf"^[A-Za-z0-9][A-Za-z0-9._-]{{0,{NAME_CHARACTERS_MAX - 1}}}$"
PASSWORD_MECHANISMS = ("PLAIN", "LOGIN", "CRAM-MD5")
"""The AUTH mechanisms with which a node can send a password, in order of preference.

CRAM-MD5 comes last: TLS protects the password anyway, and many servers cannot check CRAM-MD5 for every account.
"""
TOKEN_MECHANISMS = ("XOAUTH2", "OAUTHBEARER")


FIELD_BYTES_MAX = 998
"""The longest line of a header (RFC 5322 section 2.1.1)."""
_AUTHORS_FIELD = re.compile(
    "from|sender|reply-to|to|cc|bcc|subject|date|message-id|in-reply-to|references|mime-version|(content|resent|list)-.*",
    re.IGNORECASE,
)
"""Matches the names of the fields that signers protect against additions (RFC 6376 sections 5.4.1 and 8.15)."""


def parse_header_condition(given: str) -> str:
    """Check a condition on a header field, and return it as `name: pattern` in lower case. Raises ValueError."""
    name, _, pattern = (part.strip() for part in given.lower().partition(":"))
    if not (re.fullmatch(r"[!-)+-9;-~]+", name) and pattern and pattern.isprintable()):
        raise ValueError(
            f'{show_value(given)} is not a condition on a header field; write "Precedence: bulk", '
            'or "List-Id: *" for any value'
        )
    return f"{name}: {pattern}"


def parse_added_field(given: str) -> str:
    """Check a header field that a smart host adds, and return it as `Name: value`. Raises ValueError."""
    name, _, value = (part.strip(" ") for part in given.partition(":"))
    field = f"{name}: {value}"
    if not re.fullmatch(r"[A-Za-z][!-9;-~]*: [ -~]+", field) or len(field) > FIELD_BYTES_MAX:
        raise ValueError(f'{show_value(given)} is not a header field; write "Name: value" in one line of ASCII')
    if _AUTHORS_FIELD.fullmatch(name):
        raise ValueError(f"{name} belongs to the message, and adding it this late can break DKIM signatures")
    return field


def parse_name(given: str) -> str:
    """Check and return the name of a node, smart host, route or similar item. Raises ValueError."""
    if not re.fullmatch(NAME_PATTERN, given):
        raise ValueError(
            f"{show_value(given)} is not a name; "
            f"use at most {NAME_CHARACTERS_MAX} letters, digits, dots, dashes and underscores"
        )
    return given


def parse_name_pattern(given: str) -> str:
    """Check and return a name in which `*` stands for any text. Raises ValueError."""
    if not re.fullmatch(NAME_PATTERN, given.replace("*", "x")):
        raise ValueError(f'{show_value(given)} is not the name of a node, or a pattern such as "branch-*"')
    return given


def parse_network(given: object) -> IPv4Network | IPv6Network:
    """Parse `192.0.2.0/24`, `2001:db8::/32` or one address. Raises ValueError with a suggested fix.

    The address may be in brackets, as Postfix writes it: `[::1]/128`.
    """
    given = re.sub(r"^\[([^]]*)\]", r"\1", str(given))
    try:
        return ip_network(given)
    except ValueError:
        pass
    try:
        meant = ip_network(given, strict=False)
    except ValueError:
        raise ValueError(f"{given!r} is not a network; write it like 192.0.2.0/24 or 2001:db8::/32") from None
    raise ValueError(f"{given!r} is an address in a network; did you mean {meant}?")


def parse_domain(given: str) -> str:
    """Check a domain, a pattern for its subdomains or `*`, and return it in lower case. Raises ValueError."""
    _refuse_table(given)
    parsed = DOMAINS.parse(given)
    if "*" in parsed.removeprefix("*.") and parsed != EVERYTHING:  # `*example.org` would include badexample.org
        raise ValueError(f"{given!r} is not a domain; write example.org, *.example.org for all its subdomains, or *")
    return given.lower()


def parse_list_item(parse: Callable[[str], object], given: object) -> object:
    """Parse an item of a list that also takes exceptions, files and tables, which stay text. Raises ValueError."""
    if not isinstance(given, str) or is_plain_item(given):
        return parse(str(given))
    text = given.lstrip("!")
    if classify_item(text).form == "literal":
        parse(text)
    else:
        parse_table_name(text)
    return given


def parse_host(given: str) -> str:
    """Check and return a host name or address without a port. Raises ValueError."""
    if not given or not given.isprintable() or re.search(r"[\s/@]", given):
        raise ValueError(f"{given!r} is not a host name or address")
    if given.count(":") == 1 or given.startswith("["):
        raise ValueError(f"{given!r} must be a host without port and brackets; the port has its own key")
    check_host(given)
    return given


def parse_certificate_name(given: str) -> str:
    """Check and return a name that a certificate must have, which may begin with `*.`. Raises ValueError."""
    parse_host(given.removeprefix("*."))
    return given


def parse_hostname(given: str) -> str:
    """Check and return the name that a machine uses in SMTP, which may be empty. Raises ValueError."""
    if given and (len(given) > 255 or not _HOSTNAME.fullmatch(given)):
        raise ValueError(
            f"{given!r} is not a host name; write mx1.example.org, and international names in their xn-- form"
        )
    return given


def parse_database_url(given: str) -> str:
    """Check and return a PostgreSQL URL without a password, or an empty string. Raises ValueError."""
    if not given:
        return given
    if not given.startswith(("postgresql://", "postgres://")):  # the value is not shown, as it may hold a password
        raise ValueError("is not a database URL; write postgresql://USER@HOST/DATABASE")
    if has_password(given):
        raise ValueError("contains a password; write it to a file and name that in queue.store_password_file")
    return given


def parse_mechanism(given: str) -> str:
    """Check the name of an AUTH mechanism, and return it in upper case. Raises ValueError."""
    known = PASSWORD_MECHANISMS + TOKEN_MECHANISMS
    if given.upper() not in known:
        raise ValueError(f"{show_value(given)} is not supported; use one of {', '.join(known)}")
    return given.upper()


def parse_word(given: str) -> str:
    """Return a configuration value unchanged, or raise ValueError if it has a line break or control character."""
    if not given.isprintable():
        raise ValueError(f"{given!r} contains a control character")
    return given


def parse_tag(given: str) -> str:
    """Check and return a tag of a node or smart host. Raises ValueError."""
    if not _TAG.fullmatch(given):
        raise ValueError(f"{given!r} is not a tag; use up to 32 of a-z 0-9 . _ - and begin with a letter or digit")
    return given


def check_pattern(kind: PatternKind, given: str) -> str:
    """Check a pattern, and return it in lower case but otherwise as written. Raises ValueError."""
    _refuse_table(given)
    kind.parse(given)
    return given.lower()


def _refuse_table(given: str) -> None:
    """Raise ValueError for the name of a table, which could pass for a user or host name that never matches."""
    if _TABLE.match(given):
        raise ValueError("this list takes no tables; `smtpmesh docs tables` says what to use instead")


def parse_server(given: str) -> str:
    """Check and return a DNS server, given as `ADDRESS` or `ADDRESS:PORT`. Raises ValueError."""
    server = Endpoint.parse(given, default_port=DNS_PORT)
    if server.address is None or not server.port:
        raise ValueError(f"{given!r} is not an IP address; write 127.0.0.1, 127.0.0.1:5353 or [::1]:5353")
    return given


def parse_dialled(given: str) -> str:
    """Check and return the `HOST:PORT` of a network service, or an empty string. Raises ValueError."""
    if not given:
        return given
    endpoint = Endpoint.parse(given)
    if endpoint.path or not endpoint.port:
        raise ValueError(f"{given!r} cannot be dialled; write HOST:PORT")
    check_host(endpoint.host)
    return given


def parse_status(given: str) -> str:
    """Check and return the enhanced status code of a refusal (RFC 3463), or an empty string. Raises ValueError."""
    if given and not _STATUS.fullmatch(given):
        raise ValueError(f"{show_value(given)} is not a status code; write it like 5.7.1 or 4.7.1")
    return given


def parse_reply_text(given: str) -> str:
    """Check and return the text of an SMTP reply, which is one line of ASCII. Raises ValueError."""
    if not (given.isascii() and given.isprintable()) or len(given) > REPLY_CHARACTERS_MAX:
        raise ValueError(f"must be one line of at most {REPLY_CHARACTERS_MAX} characters of ASCII")
    return given


def parse_source(given: str) -> str:
    """Check an IP address and return it in its normal form. Raises ValueError."""
    try:
        return str(ip_address(given))
    except ValueError:
        raise ValueError(f"{given!r} is not an IP address") from None


Seconds = Annotated[float, Meta(ge=0)]
Name = Annotated[str, parse_name]
NamePattern = Annotated[str, parse_name_pattern]
NodePatterns = tuple[NamePattern, ...]
Network = Annotated[IPv4Network | IPv6Network, parse_network]
Domain = Annotated[str, parse_domain]
NetworkItem = Annotated[IPv4Network | IPv6Network | str, partial(parse_list_item, parse_network)]
DomainItem = Annotated[str, partial(parse_list_item, parse_domain)]
Tags = Annotated[tuple[Annotated[str, parse_tag], ...], Meta(max_length=TAGS_MAX)]
Host = Annotated[str, parse_host]
CertificateName = Annotated[str, parse_certificate_name]
Hostname = Annotated[str, parse_hostname]
Mechanism = Annotated[str, parse_mechanism]
Word = Annotated[str, parse_word]
DatabaseUrl = Annotated[str, parse_database_url]
Dialled = Annotated[str, parse_dialled]
Source = Annotated[str, parse_source]
Server = Annotated[str, parse_server]
Port = Annotated[int, Meta(ge=1, le=65535)]
TlsWord = Literal["none", "opportunistic", "encrypted", "starttls", "dane", "implicit"]
LOCAL_NETWORKS = ("0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3", "::/127", "fe80::/10", "ff00::/8")
"""Addresses that no foreign MX host can have: unspecified, loopback, link-local, multicast and reserved."""
Limits = Annotated[tuple[Annotated[Limit | Any, parse_limit], ...], Meta(max_length=10)]
AddressPattern = Annotated[str, partial(check_pattern, ADDRESSES)]
AddressItem = Annotated[str, partial(parse_list_item, partial(check_pattern, ADDRESSES))]
HeaderCondition = Annotated[str, parse_header_condition]
AddedField = Annotated[str, parse_added_field]
HostPattern = Annotated[str, partial(check_pattern, HOSTS)]
UserPattern = Annotated[str, partial(check_pattern, USERS)]
