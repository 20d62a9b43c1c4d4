"""Finds the sinks that a message's author concerns, so that a key for each of many domains costs no time."""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence

from router.addresses import canonical_domain, list_suffixes
from smtp_edge.base.smtp.headers.mailboxes import find_author_domain
from smtp_edge.sinks.api import Sink
from smtp_edge.sinks.engine.rules import MessageFacts


class AuthorIndex:
    """The positions of some sinks, by their `author_domains`."""

    def __init__(self, sinks: Sequence[Sink]) -> None:
        self._count = len(sinks)
        self._general = [position for position, sink in enumerate(sinks) if not sink.author_domains]
        """The positions of the sinks that any mail concerns."""
        self._by_domain: dict[str, list[int]] = {}
        for position, sink in enumerate(sinks):
            for domain in sink.author_domains:
                self._by_domain.setdefault(domain, []).append(position)

    def select(self, facts: Callable[[], MessageFacts]) -> Iterable[int]:
        """Return the positions for a message in order. `facts` is called after each sink that may have edited it.

        Without a From field, as when an operator describes a message, no sink is left out.
        """
        return self._select(lambda: self._find_for_message(facts())) if self._by_domain else self._general

    def select_for_address(self, address: str) -> Iterable[int]:
        """Return the positions for one address in order."""
        return self._select(lambda: self._find([_find_domain(address)]))

    def _select(self, find: Callable[[], Sequence[int]]) -> Iterator[int]:
        """Merge the general sinks with those that `find` returns, and call that anew after each general one."""
        last = -1
        for general in (*self._general, self._count):
            if general > last + 1:
                found = find()
                yield from found[bisect_right(found, last) : bisect_left(found, general)]
            if general < self._count:
                yield general
            last = general

    def _find_for_message(self, facts: MessageFacts) -> Sequence[int]:
        authors = facts.headers("from")
        return self._find([find_author_domain(authors), _find_domain(facts.sender)]) if authors else range(self._count)

    def _find(self, domains: Sequence[str]) -> list[int]:
        names = (name for domain in domains for name in list_suffixes(domain))
        return sorted({position for name in names for position in self._by_domain.get(name, ())})


def _find_domain(address: str) -> str:
    return canonical_domain(address.rpartition("@")[2])
