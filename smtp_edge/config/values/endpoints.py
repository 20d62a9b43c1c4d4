"""Parses the network addresses at which services listen or are reached, in these forms:

    192.0.2.1:25    relay.example.org:25    [2001:db8::1]:25    unix:admin.sock

This module imports little, so that commands that need only an address start quickly.
"""

import re
from dataclasses import dataclass, replace
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path

UNIX = "unix:"
WAITING_SUFFIX = ".waiting"
"""Ends the name of the file beside the admin socket in which a node says why it cannot start yet."""
LOCAL_SOCKET = "unix:admin.sock"
"""The admin socket in node.data_dir, which a node has unless admin.listen names another socket."""
LOOPBACK = "127.0.0.1"
PORT_MAX = 65535
DNS_PORT = 53
AUTHORITY_PORT = 7900
"""The usual port of `smtpmesh invite` and `smtpmesh authority`."""
IMPLICIT_TLS_PORT = 465
"""The port on which SMTP begins with a TLS handshake instead of STARTTLS (RFC 8314)."""
_LABEL = r"[^\x00-\x2c./:-@\[-^`{-\xa0]{1,63}"
"""Matches one label of a host name: letters of any script, digits, hyphens and underscores."""
_HOST_NAME = re.compile(rf"{_LABEL}(?:\.{_LABEL})*\.?")
_HOST_PORT = re.compile(r"(\S+):([0-9]{1,10})")


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A host with its port, or the path of a Unix socket."""

    host: str = ""
    """A name, or an IP address without brackets; empty for a Unix socket."""
    port: int = 0
    """The TCP port. For a listening service, 0 means any free port."""
    path: str = ""
    """The path of a Unix socket. Empty for a host and port."""

    @classmethod
    def parse(cls, text: str, *, default_port: int | None = None) -> Endpoint:
        """Parse `HOST:PORT`, `[IPV6]:PORT` or `unix:PATH`. With `default_port`, the port may be left out.

        Raises ValueError with a message for the person who wrote the address.
        """
        if text.startswith(UNIX):
            if text == UNIX:
                raise ValueError(f"{text!r} names no path")
            return cls(path=text.removeprefix(UNIX))
        if default_port is not None and _is_bare_host(text):
            return cls(_parse_ipv6(text) or text, default_port)
        match = _HOST_PORT.fullmatch(text)
        if match is None:
            raise ValueError(f"{text!r} is not HOST:PORT")
        host = match[1]
        port = int(match[2])
        if port > PORT_MAX:
            raise ValueError(f"{text!r}: {port} is no port; ports end at {PORT_MAX}")
        looks_like_ipv6 = ":" in host or "[" in host
        if looks_like_ipv6 and not (host.startswith("[") and _parse_ipv6(host)):
            raise ValueError(f"{text!r} is not HOST:PORT; an IPv6 address stands in brackets: [2001:db8::1]:{port}")
        return cls(_parse_ipv6(host) or host, port)

    @classmethod
    def find(cls, text: str) -> Endpoint | None:
        """Parse an endpoint, or return None if the text is not one."""
        try:
            return cls.parse(text)
        except ValueError:
            return None

    def __str__(self) -> str:
        if self.path:
            return f"{UNIX}{self.path}"
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def address(self) -> IPv4Address | IPv6Address | None:
        """The host as an IP address; None for a name and for a Unix socket."""
        if not (self.host[-1:].isdigit() or ":" in self.host):  # `ip_address` raises three exceptions for a name
            return None
        try:
            return ip_address(self.host)
        except ValueError:
            return None

    @property
    def is_wildcard(self) -> bool:
        """True if the host is `0.0.0.0` or `::`, which stand for all addresses of a machine."""
        return self.address is not None and self.address.is_unspecified

    @property
    def is_local(self) -> bool:
        """True if only processes on this machine can reach the endpoint."""
        return bool(self.path) or is_loopback(self.host)

    def with_port(self, port: int) -> Endpoint:
        """Return a copy of this endpoint with another port."""
        return replace(self, port=port)

    def dialled_locally(self) -> Endpoint:
        """Return the endpoint at which a local process reaches this listener: loopback in place of a wildcard."""
        if self.address is None or not self.is_wildcard:
            return self
        return replace(self, host="127.0.0.1" if self.address.version == 4 else "::1")


@dataclass(frozen=True, slots=True)
class ClusterFiles:
    """The certificate and key files of [cluster] that are needed to connect to another machine."""

    ca: Path
    certificate: Path
    key: Path


def is_loopback(host: str) -> bool:
    """Return True if `host` is `localhost` or a loopback address."""
    address = Endpoint(host).address
    return host == "localhost" if address is None else address.is_loopback


def check_host(host: str) -> None:
    """Raise ValueError, with advice for the operator, unless `host` is an IP address or a possible host name."""
    if Endpoint(host).address is not None:
        return
    if "${" in host:
        raise ValueError(f"{host!r} is not a host name or address: it has a variable that is not set, or lacks braces")
    if "," in host or ";" in host:
        raise ValueError(f"{host!r} is not a host name or address: only one host can be named here")
    if not (host.isprintable() and _HOST_NAME.fullmatch(host)):
        raise ValueError(f"{host!r} is not a host name or address")
    if host.removesuffix(".").rpartition(".")[2].isdigit():  # no top-level domain is a number
        raise ValueError(f"{host!r} is not an IP address: write four numbers from 0 to 255, without leading zeros")


def needs_certificates(address: str) -> bool:
    """Return True if an admin address is not local, so that both sides must present cluster certificates."""
    endpoint = Endpoint.find(address)
    return endpoint is None or not endpoint.is_local


def find_advertised(listen: str, advertise: str) -> str:
    """Return the address at which other machines reach an admin service, or an empty string if they cannot."""
    endpoint = Endpoint.find(listen)
    unreachable = endpoint is not None and (endpoint.is_local or endpoint.is_wildcard)
    return advertise or ("" if unreachable else listen)


def find_fault(address: str) -> str:
    """Return the reason why no connection can be made to an address, or an empty string if it is valid."""
    endpoint = Endpoint.find(address)
    return "" if endpoint is not None and (endpoint.path or endpoint.port) else "expected unix:PATH or HOST:PORT"


def _is_bare_host(text: str) -> bool:
    """Return True if a text can be a host without a port."""
    return bool(text) and (":" not in text or bool(_parse_ipv6(text)))


def _parse_ipv6(text: str) -> str:
    """Return an IPv6 address without its brackets, or an empty string if the text is not one."""
    inner = text[1:-1] if text.startswith("[") and text.endswith("]") else text
    try:
        return inner if ip_address(inner).version == 6 else ""
    except ValueError:
        return ""
