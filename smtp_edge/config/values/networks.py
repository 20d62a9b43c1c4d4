"""Matches client addresses against networks, and decides which addresses count as one client."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address

CACHE_MAX = 10_000
"""Most addresses whose result is cached. The cache is cleared when full."""


def parse_address(text: str) -> IPv4Address | IPv6Address | None:
    """Parse an IP address, dropping its zone and unmapping IPv4-mapped ones. Return None for any other text."""
    try:
        parsed = ip_address(text.partition("%")[0])
    except ValueError:
        return None
    if isinstance(parsed, IPv6Address) and parsed.ipv4_mapped is not None:
        return parsed.ipv4_mapped
    return parsed


class Networks:
    """A list of networks. It caches its answers, because it is consulted for every recipient."""

    def __init__(self, networks: Sequence[IPv4Network | IPv6Network]) -> None:
        self._networks: dict[tuple[int, int], dict[int, IPv4Network | IPv6Network]] = {}
        """The networks by IP version and number of host bits, and then by their prefix."""
        for network in networks:
            host_bits = network.max_prefixlen - network.prefixlen
            prefix = int(network.network_address) >> host_bits
            self._networks.setdefault((network.version, host_bits), {})[prefix] = network
        self._answers: dict[str, bool] = {}

    def __bool__(self) -> bool:
        """Return True if the list has any network."""
        return bool(self._networks)

    def hold(self, address: str) -> bool:
        """Return True if `address` is a valid IP address in one of the networks."""
        if not self._networks:
            return False
        answer = self._answers.get(address)
        if answer is None:
            if len(self._answers) >= CACHE_MAX:
                self._answers.clear()
            answer = self._answers[address] = bool(self.find(parse_address(address)))
        return answer

    def find(self, address: IPv4Address | IPv6Address | None) -> list[IPv4Network | IPv6Network]:
        """Return the networks that contain an address. The time depends only on the number of prefix lengths."""
        if address is None:
            return []
        number = int(address)
        return [
            by_prefix[number >> host_bits]
            for (version, host_bits), by_prefix in self._networks.items()
            if version == address.version and number >> host_bits in by_prefix
        ]


class ClientKeys:
    """Maps addresses to the keys under which clients are counted. Addresses with one prefix share a key."""

    def __init__(self, prefix_v4: int, prefix_v6: int) -> None:
        self._shift_v4, self._shift_v6 = 32 - prefix_v4, 128 - prefix_v6
        self._keys: dict[str, str] = {}

    def key(self, address: str) -> str:
        """Return the key of an address, such as `192.0.2.7` or `2001:db8:1:2::/64`. Any other text is its own key."""
        key = self._keys.get(address)
        if key is None:
            if len(self._keys) >= CACHE_MAX:
                self._keys.clear()
            key = self._keys[address] = self._build(address)
        return key

    def _build(self, address: str) -> str:
        parsed = parse_address(address)
        if parsed is None:
            return address
        shift = self._shift_v4 if parsed.version == 4 else self._shift_v6
        if not shift:
            return str(parsed)
        first = type(parsed)(int(parsed) >> shift << shift)
        return f"{first}/{parsed.max_prefixlen - shift}"
