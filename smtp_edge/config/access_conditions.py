"""Indexes the conditions of the `[[access]]` rules, for sessions and for the search for rules that never apply."""

from collections.abc import Collection, Hashable, Iterator, Sequence
from typing import Any

from msgspec.structs import replace

from router.patterns import ADDRESSES, HOSTS, USERS, PatternSet, RuleIndex
from smtp_edge.config.sections.listeners import AccessSettings
from smtp_edge.config.values.networks import Networks

# The positions of the conditions of an access rule, in the order in which a session reveals their values.
LISTENER = 0
CLIENT = 1
HELO = 2
USER = 3
SENDER = 4
RECIPIENT = 5
_KINDS = {HELO: HOSTS, USER: USERS, SENDER: ADDRESSES, RECIPIENT: ADDRESSES}
_ANY: frozenset[Any] = frozenset()


class AccessConditions:
    """The parsed conditions of a list of access rules."""

    def __init__(self, sections: Sequence[AccessSettings]) -> None:
        self.rules = [_parse(section) for section in sections]
        """For each rule, the patterns of each of its conditions.

        A condition with tables has no patterns here, and so matches everything until its tables are asked.
        """
        self.with_tables = {number for number, section in enumerate(sections) if section.lists_with_tables}
        """The numbers of the rules with tables. Matching patterns alone do not show that such a rule applies."""
        self.networks = Networks([network for rule in self.rules for network in rule[CLIENT]])
        self.patterns = {
            place: PatternSet(kind, (pattern for rule in self.rules for pattern in rule[place]))
            for place, kind in _KINDS.items()
        }
        """The patterns of all rules together, by the position of their condition."""

    def find_unreachable(self) -> Iterator[tuple[int, int]]:
        """Yield the number of each rule that never applies, with that of the first rule that takes all its cases."""
        index = RuleIndex({number: rule for number, rule in enumerate(self.rules) if number not in self.with_tables})
        for number, rule in enumerate(self.rules):
            wider = [[self._find_wider(place, item) for item in items] for place, items in enumerate(rule)]
            for earlier in index.select([alternatives[0] if alternatives else () for alternatives in wider]):
                if earlier >= number:
                    break
                if _covers(self.rules[earlier], wider):
                    yield number, earlier
                    break

    def _find_wider(self, place: int, item: Any) -> Collection[Hashable]:
        """Return the patterns or networks of all rules that include `item`, an alternative of one condition."""
        if place == LISTENER:
            return (item,)
        if place == CLIENT:
            networks = self.networks.find(item.network_address)
            return [network for network in networks if network.prefixlen <= item.prefixlen]
        return self.patterns[place].find(item)


def _covers(rule: Sequence[frozenset[Any]], wider: Sequence[Sequence[Collection[Hashable]]]) -> bool:
    """Return True if no alternative of another rule lies outside the conditions of `rule`.

    `wider` has, for each alternative of each condition of the other rule, the patterns that include it.
    """
    pairs = zip(rule, wider, strict=True)
    return not any(patterns and any(map(patterns.isdisjoint, alternatives)) for patterns, alternatives in pairs)


def _parse(section: AccessSettings) -> tuple[frozenset[Any], ...]:
    """Return the patterns of each condition of a rule, by position. A condition with tables has none."""
    if keys := section.lists_with_tables:
        section = replace(section, **dict.fromkeys(keys, ()))
    written = section.helo, section.user, section.sender, section.recipient
    return (
        frozenset(section.listener) or _ANY,
        frozenset(section.client) or _ANY,
        *[
            frozenset(map(kind.parse, items)) if items else _ANY
            for kind, items in zip(_KINDS.values(), written, strict=True)
        ],
    )
