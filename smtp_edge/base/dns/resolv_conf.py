"""Finds the name servers in /etc/resolv.conf as the C library does (resolv.conf(5)).

Lines and options that are not understood are ignored. `search` and `ndots` do not apply, because the names that mail
needs are absolute. dnspython's own parser refuses the whole file for one odd line.
"""

import re
import socket
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from gossip.search_list import RESOLV_CONF
from smtp_edge.config.values.endpoints import DNS_PORT, Endpoint

THIS_MACHINE = "127.0.0.1"
SERVERS_MAX = 3
"""The C library ignores further `nameserver` lines (MAXNS)."""


class NameServers(NamedTuple):
    """The servers to ask, and the options of resolv.conf that say how."""

    endpoints: tuple[Endpoint, ...]
    rotate: bool = False
    use_tcp: bool = False


def read_resolv_conf() -> NameServers:
    """Read the file as it is now. Raises OSError for a passing fault, such as a lack of descriptors."""
    try:
        return parse_resolv_conf(Path(RESOLV_CONF).read_bytes())
    except FileNotFoundError, PermissionError, IsADirectoryError:
        return parse_resolv_conf(b"")


@lru_cache(maxsize=1)
def parse_resolv_conf(content: bytes) -> NameServers:
    """Return the servers that the content names, or else the one on this machine."""
    text = content.decode("utf-8-sig", "replace")
    addresses: list[str] = []
    for word in re.findall(r"(?m)^nameserver[ \t]+([^\s#;]+)", text):
        with suppress(OSError, ValueError):
            addresses.append(_parse_address(word))
    options = " ".join(re.findall(r"(?m)^options[ \t](.*)", text)).split()
    endpoints = tuple(Endpoint(address, DNS_PORT) for address in addresses[:SERVERS_MAX] or [THIS_MACHINE])
    return NameServers(endpoints, "rotate" in options, "use-vc" in options)


def _parse_address(word: str) -> str:
    """Parse a name server's address, which may look like `127.1` or `fe80::1%eth0`. Raises OSError or ValueError."""
    *_, socket_address = socket.getaddrinfo(word.encode(), None, flags=socket.AI_NUMERICHOST)[0]
    if ":" in word:  # IPv6 stays as it was written, with its scope
        return word
    address = str(socket_address[0])
    return THIS_MACHINE if address == "0.0.0.0" else address
