"""Finds the local IP address from which this machine connects to a server, to show it to operators."""

import re
import socket
from collections.abc import Sequence

_ADDRESS_AND_PORT = re.compile(r"\[([^][]+)\]:(\d+)\Z")


def find_local_address(remote: str, source: Sequence[str]) -> str:
    """Return the local address of connections to `remote` (`host[address]:port`), or an empty string if there is none.

    `source` are the local addresses that the operator has set. Without them, the kernel's routing table is asked by
    connecting a UDP socket, which sends nothing.
    """
    match = _ADDRESS_AND_PORT.search(remote)
    if match is None:
        return ""
    address, port = match.groups()
    is_ipv6 = ":" in address
    if source:
        return next((local for local in source if (":" in local) == is_ipv6), "")
    try:
        with socket.socket(socket.AF_INET6 if is_ipv6 else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((address, int(port)))
            return str(probe.getsockname()[0])
    except OSError:
        return ""
