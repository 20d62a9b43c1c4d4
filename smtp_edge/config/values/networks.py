"""Matches client addresses against networks, and decides which addresses count as one client."""

from collections.abc import Sequence
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address

CACHE_MAX = 10_000
"""Most addresses whose result is cached."""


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
            answer = bool(self.find(parse_address(address)))
            self._answers[address] = answer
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


@lru_cache(maxsize=CACHE_MAX)
def find_client_key(address: str, prefix_v4: int = 32, prefix_v6: int = 64) -> str:
    """Return the key under which a client is counted, such as `192.0.2.7` or `2001:db8:1:2::/64`.

    Addresses with one prefix share a key. Any other text is its own key.
    """
    parsed = parse_address(address)
    if parsed is None:
        return address
    prefix = prefix_v4 if parsed.version == 4 else prefix_v6
    shift = parsed.max_prefixlen - prefix
    return f"{type(parsed)(int(parsed) >> shift << shift)}/{prefix}" if shift else str(parsed)
