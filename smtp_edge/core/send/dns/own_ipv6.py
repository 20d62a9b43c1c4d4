"""Finds out whether this machine has an IPv6 address from which it could reach other machines."""

import math
from pathlib import Path

from smtp_edge.config.file_lookup import exists

ADDRESSES = Path("/proc/self/net/if_inet6")
"""Linux lists an address on each line, with its scope in the fourth column."""
LOCAL_SCOPES = ("10", "20")
"""The scopes of the loopback address and of link-local ones, which every machine has."""
READ_AGAIN_S = 10.0
"""How long a reading holds. With a longer time, a new address is used later."""


class OwnIpv6:
    """Follows the IPv6 addresses of this machine."""

    def __init__(self) -> None:
        self._is_configured = True
        self._read_due_at = -math.inf

    def is_configured(self, now: float) -> bool:
        """Return False only if it is certain that the machine has no such address."""
        if now >= self._read_due_at:
            self._read_due_at = now + READ_AGAIN_S
            self._is_configured = _read_is_configured()
        return self._is_configured


def _read_is_configured() -> bool:
    try:
        if not exists(ADDRESSES):
            return not exists(ADDRESSES.with_name("route"))  # a kernel without IPv6 still lists its routes for IPv4
        lines = ADDRESSES.read_text().splitlines()
    except OSError:
        return True
    return any(line.split()[3] not in LOCAL_SCOPES for line in lines)
