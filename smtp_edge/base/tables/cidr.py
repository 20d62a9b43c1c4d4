"""`cidr:` tables, which map IP addresses to values by the first network that contains them (cidr_table(5))."""

import re
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address

from smtp_edge.base.tables.rules import Rule, apply_rules, parse_rules, split_negation
from smtp_edge.base.tables.table import LookupTable
from smtp_edge.base.tables.text import TextTable
from smtp_edge.config.files.tables import Skip, skip_nothing
from smtp_edge.config.values.networks import Networks
from smtp_edge.config.values.table_names import TableName
from smtp_edge.config.values.types import parse_network

_Network = IPv4Network | IPv6Network
_NOT_FOR_POSTFIX = re.compile(r"/\d+\.|%")
"""Matches what Python accepts in a network but Postfix does not, so that a rule which Postfix skips permits nobody."""


@dataclass(frozen=True, slots=True)
class _Pattern:
    network: _Network
    negated: bool
    value: str

    def match(self, address: IPv4Address | IPv6Address) -> str | None:
        """Return the value if the address matches. An address of the other IP version matches not even a negation."""
        same_version = address.version == self.network.version
        return self.value if same_version and (address in self.network) != self.negated else None


class CidrRules:
    """The rules of a `cidr:` table. Raises TableError.

    Block lists have many thousands of lines. The rules outside of `if` that are not negated are therefore indexed, and
    only the others are tried one by one.
    """

    has_names = False

    def __init__(self, text: str, skip: Skip = skip_nothing) -> None:
        self._rules = parse_rules(text, _parse_pattern, skip)
        self._first: dict[_Network, int] = {}
        """For each indexed network, the position of its first rule."""
        self._others: list[tuple[int, list[Rule[_Pattern]]]] = []
        """Each negated rule and each whole `if` block, after its position."""
        position = 0
        while position < len(self._rules):
            rule = self._rules[position]
            end = rule.end or position + 1
            if rule.end is None and not rule.pattern.negated:
                self._first.setdefault(rule.pattern.network, position)
            else:
                block = [Rule(item.pattern, item.end and item.end - position) for item in self._rules[position:end]]
                self._others.append((position, block))
            position = end
        self._networks = Networks(list(self._first))

    def list_values(self) -> list[str]:
        return [rule.pattern.value for rule in self._rules if rule.end is None]

    def get(self, key: str) -> str | None:
        """Return the value for an IP address. Return None if no rule matches, or if the key is not an address."""
        try:
            address = ip_address(key)
        except ValueError:
            return None
        first = min(map(self._first.__getitem__, self._networks.find(address)), default=len(self._rules))
        for position, block in self._others:
            if position > first:
                break
            if (value := apply_rules(block, lambda pattern: pattern.match(address))) is not None:
                return value
        return self._rules[first].pattern.value if first < len(self._rules) else None


def open_cidr(name: TableName) -> LookupTable:
    """Open a `cidr:` table. Raises ValueError or OSError."""
    return TextTable(name, _parse_table, takes_partial_keys=False)


def _parse_table(text: str, _type: str, skip: Skip) -> CidrRules:
    return CidrRules(text, skip)


def _parse_pattern(text: str, is_condition: bool) -> _Pattern:
    negated, text = split_negation(text)
    network, *value = re.split(r"\s+", text, maxsplit=1)
    if bool(value) == is_condition:
        raise ValueError("expected `if NETWORK`, or a network and a value, such as: 192.0.2.0/24 OK")
    if _NOT_FOR_POSTFIX.search(network):
        raise ValueError(f"{network!r} has a dotted mask or an interface; write it like 192.0.2.0/24 or fe80::/64")
    return _Pattern(parse_network(network), negated, "".join(value))
