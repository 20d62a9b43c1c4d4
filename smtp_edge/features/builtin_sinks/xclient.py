"""The `xclient` sink, which lets a trusted proxy or filter pass on the original client's details with the SMTP commands
XCLIENT and XFORWARD.

    XCLIENT NAME=mail.example.org ADDR=192.0.2.7 HELO=mail.example.org     the session continues as that client's
    XFORWARD ADDR=192.0.2.7 IDENT=4XyZ SOURCE=REMOTE                       for the log and the Received field only

The address of the connection, or the one in its PROXY header, decides who may use these commands. An address that an
earlier XCLIENT has set does not count. Attribute values may be xtext (RFC 3461 section 4) or unencoded, as nginx sends
them. `[UNAVAILABLE]` and `[TEMPUNAVAIL]` mean that a value is unknown.

The commands behave as Postfix's XCLIENT_README and XFORWARD_README describe. They are allowed only between
transactions, and unknown attributes are errors. XCLIENT restarts the session with a 220 reply, and logs the client out
unless it gives LOGIN. XFORWARD applies until the end of the next transaction.

Manual: docs/builtin-sinks.md.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

from smtp_edge.config.values.networks import Networks, parse_address
from smtp_edge.config.values.types import parse_network
from smtp_edge.envelope import NOT_FORWARDED, Client, Forwarded
from smtp_edge.reply import Reply
from smtp_edge.sinks.api import Become, Command, Sink, Verb

VALUE_MAX = 255
ATTRIBUTES_MAX = 16
UNKNOWN = frozenset({"[UNAVAILABLE]", "[TEMPUNAVAIL]"})
ATTRIBUTES = {
    "XCLIENT": ("NAME", "ADDR", "PORT", "PROTO", "HELO", "LOGIN", "DESTADDR", "DESTPORT"),
    "XFORWARD": ("NAME", "ADDR", "PORT", "PROTO", "HELO", "IDENT", "SOURCE"),
}
ARGUMENT_MAX = 4096
OK = Reply(250, "Ok", "2.0.0")

_PAIR = re.compile(r"([A-Za-z]+)=([!-~]*)")
_XTEXT = re.compile(r"(?:[^+]|\+[0-9A-Fa-f]{2})*")
_HEX = re.compile(rb"\+(..)")
_HOST = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9_.-]*[A-Za-z0-9_])?\.?")
_NOT_VISIBLE = re.compile(r"[^!-~]")


class AttributeFault(ValueError):
    """An XCLIENT or XFORWARD attribute is invalid. The exception's text never quotes the client's input."""


@dataclass(frozen=True, slots=True)
class Override:
    """The attributes of an XCLIENT command. None means not given, and an empty value means unknown."""

    name: str | None = None
    address: str | None = None
    port: int | None = None
    helo: str | None = None
    protocol: str | None = None
    """The protocol that the original client spoke: ESMTP or SMTP."""
    user: str | None = None
    local_address: str | None = None
    """The address that the client connected to."""
    local_port: int | None = None


class XClient(Sink):
    """A sink that offers XCLIENT and XFORWARD to trusted networks. Raises ValueError for invalid settings.

    Settings:
        networks: Networks of the filters. Anyone who connects from them can claim to be any client, also for access
            rules and AUTH.
    """

    def __init__(self, networks: Sequence[str]) -> None:
        if not networks:
            raise ValueError('networks must be a list of the filters\' networks, such as ["192.0.2.10/32"]')
        parsed = [parse_network(text) for text in networks]
        if any(network.prefixlen == 0 for network in parsed):
            raise ValueError("networks includes every address, so any client could impersonate another")
        trusted = Networks(parsed)
        xclient, xforward = (f"{verb} {' '.join(names)}" for verb, names in ATTRIBUTES.items())
        self.verbs = (
            Verb("XCLIENT", xclient, ARGUMENT_MAX, hello_first=False, origins=trusted),
            Verb("XFORWARD", xforward, ARGUMENT_MAX, hello_first=False, origins=trusted),
        )

    async def command(self, command: Command) -> Reply | Become:
        """Handle XCLIENT by restarting the session as the named client, or XFORWARD by storing its attributes."""
        try:
            if command.verb == "XFORWARD":
                forwarded = parse_xforward(command.argument, command.client.forwarded)
                return Become(replace(command.client, forwarded=forwarded), OK, anew=False)
            client = apply_override(command.client, parse_xclient(command.argument))
        except AttributeFault as fault:
            return Reply(501, str(fault), "5.5.4")
        return Become(client, Reply(220, f"{self.node.hostname} ESMTP smtpmesh"))


def apply_override(before: Client, override: Override) -> Client:
    """Return the client `before` with the XCLIENT attributes in `override` applied.

    Attributes that are not given stay unchanged, except that the HELO name and the login are cleared, because they
    belonged to the previous client.
    """
    return replace(
        before,
        address=(override.address or "unknown") if override.address is not None else before.address,
        port=override.port if override.port is not None else before.port,
        name=override.name if override.name is not None else before.name,
        helo=override.helo or "",
        protocol=override.protocol or before.protocol,
        user=override.user or "",
        forwarded=NOT_FORWARDED,
        local_address=override.local_address if override.local_address is not None else before.local_address,
        local_port=override.local_port if override.local_port is not None else before.local_port,
    )


def parse_xclient(argument: str) -> Override:
    """Parse the argument of XCLIENT. Raises AttributeFault if any attribute is invalid."""
    given = _parse_attributes(argument, ATTRIBUTES["XCLIENT"])
    login = given.get("LOGIN")
    if login is not None and not login.isprintable():
        raise AttributeFault("bad LOGIN")
    return Override(
        name=_host(given, "NAME"),
        address=_address(given),
        port=_port(given, "PORT"),
        helo=_clean(given, "HELO"),
        protocol=_protocol(given),
        user=login,
        local_address=_address(given, "DESTADDR"),
        local_port=_port(given, "DESTPORT"),
    )


def parse_xforward(argument: str, before: Forwarded) -> Forwarded:
    """Parse the argument of XFORWARD, and return `before` updated with its attributes. Raises AttributeFault."""
    given = _parse_attributes(argument, ATTRIBUTES["XFORWARD"])
    source = given.get("SOURCE", before.source).upper()
    if source not in ("", "LOCAL", "REMOTE"):
        raise AttributeFault("bad SOURCE")
    changes = {
        "name": _host(given, "NAME"),
        "address": _address(given),
        "helo": _clean(given, "HELO"),
        "protocol": _clean(given, "PROTO"),
        "ident": _clean(given, "IDENT"),
        "source": source,
    }
    port = _port(given, "PORT")
    if port is not None:
        changes["port"] = str(port or "")
    return replace(before, **{key: value for key, value in changes.items() if value is not None})


def _parse_attributes(argument: str, known: tuple[str, ...]) -> dict[str, str]:
    """Return the decoded values by their names in upper case, with "" for an unknown value. Raises AttributeFault."""
    words = argument.split()
    if not words or len(words) > ATTRIBUTES_MAX:
        raise AttributeFault("syntax: attribute=value ...")
    attributes: dict[str, str] = {}
    for word in words:
        match = _PAIR.fullmatch(word)
        name = match[1].upper() if match else ""
        if match is None or name not in known or name in attributes:
            raise AttributeFault("bad attribute")
        value = decode_xtext(match[2])
        if len(value) > VALUE_MAX:
            raise AttributeFault("an attribute is too long")
        attributes[name] = "" if value.upper() in UNKNOWN else value
    return attributes


def decode_xtext(text: str) -> str:
    """Decode xtext as UTF-8. Return the text unchanged if it is not valid xtext."""
    if not _XTEXT.fullmatch(text):
        return text
    try:
        return _HEX.sub(lambda match: bytes.fromhex(match[1].decode()), text.encode()).decode()
    except UnicodeDecodeError:
        return text


def _host(given: dict[str, str], key: str) -> str | None:
    value = given.get(key)
    if value and not _HOST.fullmatch(value):
        raise AttributeFault(f"bad {key}")
    return value


def _clean(given: dict[str, str], key: str) -> str | None:
    """Return the attribute `key` from `given`, with `?` in place of spaces and unprintable characters.

    The characters are replaced rather than refused, so that a malformed HELO name does not cause mail to be refused.
    """
    value = given.get(key)
    return value and _NOT_VISIBLE.sub("?", value)


def _address(given: dict[str, str], key: str = "ADDR") -> str | None:
    value = given.get(key)
    if not value:
        return value
    prefixed = value[:5].upper() == "IPV6:"
    parsed = parse_address(value[5:] if prefixed else value)
    if parsed is None or "%" in value:
        raise AttributeFault(f"bad {key}")
    return str(parsed)


def _port(given: dict[str, str], key: str) -> int | None:
    value = given.get(key)
    if value is None:
        return None
    if not value:
        return 0
    if not (value.isascii() and value.isdigit() and int(value) <= 65535):
        raise AttributeFault(f"bad {key}")
    return int(value)


def _protocol(given: dict[str, str]) -> str | None:
    value = given.get("PROTO")
    if value and value.upper() not in ("SMTP", "ESMTP"):
        raise AttributeFault("bad PROTO")
    return value and value.upper()
