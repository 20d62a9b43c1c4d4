"""Lists of networks, domains or addresses, written as Postfix's `mynetworks` and `relay_domains` are.

    192.0.2.0/24   example.org    a network, a domain or a pattern for addresses
    /etc/postfix/networks         a file of further items, which is read again when it changes
    cidr:/etc/postfix/clients     a table, which matches if it has the key, whatever the value
    !192.0.2.7                    an exception; any item may be one

The first item that matches decides.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from operator import itemgetter
from typing import Any, Literal

from router.addresses import canonical_domain, split_address, unicode_domain, unquote
from router.patterns import ADDRESSES, DOMAINS, EVERYTHING, NULL_SENDER, PatternSet
from smtp_edge.base.runtime.watched_files import FileOwner, Watched
from smtp_edge.base.tables.address_keys import list_address_keys
from smtp_edge.base.tables.file import list_watched, watch_table
from smtp_edge.base.tables.lookup import Tables
from smtp_edge.config.files.tables import Line, TableError
from smtp_edge.config.values.networks import Networks, parse_address
from smtp_edge.config.values.table_names import ListItem, classify_item, split_names
from smtp_edge.config.values.types import parse_domain, parse_network

ListKind = Literal["networks", "domains", "addresses"]
_Item = tuple[ListItem, Any]
"""The kind of an item, and its parsed network or pattern, or the name of its file or table."""
_Part = tuple[bool, Networks | PatternSet | str]
"""False for an exception, and an index of adjacent items, or the name of a file or a table that is not open yet."""

FILES_NESTED_MAX = 5
"""Most levels of files that name other files. This also ends a file that names itself."""
COMMENT = re.compile(r"(?<![^\s,])#.*")
"""Matches a comment in a file of items. A `#` inside an item does not begin one."""


class MatchList(FileOwner):
    """A list of networks, of domains or of mail addresses. Raises ValueError for a bad item, or OSError.

    With `subdomains`, a domain also matches its subdomains (Postfix's `parent_domain_matches_subdomains`). Without it,
    they are matched by `.example.org`.
    """

    def __init__(self, items: Iterable[str], kind: ListKind, *, subdomains: bool = False, depth: int = 0) -> None:
        if isinstance(items, str):
            raise ValueError(f"{kind} must be a list, not one text")
        self._kind = kind
        self._subdomains = subdomains
        self._depth = depth
        self._parts: list[tuple[bool, Networks | PatternSet | Tables | Watched[MatchList]]] = []
        """The items, each after False if it is an exception."""
        self._open(_index([_parse_item(str(item), kind) for item in items], kind, subdomains))

    def __bool__(self) -> bool:
        return bool(self._parts)

    async def matches(self, text: str) -> bool:
        """Return True if an IP address, a domain or a mail address is in the list. Raises LookupFailed."""
        if self._kind == "networks":
            address = parse_address(text)
            return address is not None and bool(await self._decide(str(address), [str(address)]))
        keys = self._list_address_keys(text) if self._kind == "addresses" else self._list_domain_keys(text)
        return bool(keys and await self._decide(text, keys))

    def matches_patterns(self, text: str) -> bool:
        """Return True if the list's own patterns include a domain or a mail address. No file or table is asked."""
        verdicts = (wanted for wanted, part in self._parts if isinstance(part, PatternSet) and part.matches(text))
        return next(verdicts, False)

    def _list_domain_keys(self, text: str) -> list[str]:
        return list_domain_keys(text, parent_matches=self._subdomains) if canonical_domain(text) else []

    def _list_address_keys(self, address: str) -> list[str]:
        """Return the keys that Postfix's access(5) tries for an address, and also `@domain` as in virtual(5)."""
        if not address:
            return [NULL_SENDER]
        name, _, domain = split_address(address)
        domains = self._list_domain_keys(domain)
        own = [f"@{key}" for key in domains if not key.startswith(".")]
        return [*list_address_keys(address, plus=""), *own, *domains, f"{unquote(name)}@"]

    async def _decide(self, text: str, keys: Sequence[str]) -> bool | None:
        """Return False if the first item that matches is an exception, True if it is not, and None without a match.

        Networks and patterns are compared with `text`, and tables are searched for `keys`.
        """
        for wanted, part in self._parts:
            if isinstance(part, Watched):
                inner_list = await part.current()
                verdict = await inner_list._decide(text, keys)
                if verdict is not None:
                    return verdict == wanted
            elif isinstance(part, Tables):
                if await part.find(keys) is not None:
                    return wanted
            elif isinstance(part, Networks):
                if part.hold(text):
                    return wanted
            elif part.matches(text):
                return wanted
        return None

    def _open(self, parts: Iterable[_Part]) -> None:
        """Add parts to the list, and open the files and tables among them. Raises ValueError or OSError."""
        for wanted, part in parts:
            if not isinstance(part, str):
                self._parts.append((wanted, part))
            elif classify_item(part).form == "file":
                self._parts.append((wanted, self._watch_file(part)))
            else:
                self._parts.append((wanted, Tables(part)))
        tables = (part for _, part in self._parts if isinstance(part, Tables))
        self.watched_files = list_watched(self, *tables)

    def _watch_file(self, path: str) -> Watched[MatchList]:
        """Open a file of further items, whose warning is that of the tables that it names."""
        watched = watch_table(self, path, _parse_file, self._kind, self._subdomains, build=self._build_inner)
        watched.find_warning = lambda inner: "; ".join(inner.list_file_warnings())
        return watched

    def _build_inner(self, parts: Iterable[_Part]) -> MatchList:
        """Return the list of the parts in a file. Raises TableError or OSError."""
        if self._depth >= FILES_NESTED_MAX:
            raise TableError(f"files name each other more than {FILES_NESTED_MAX} levels deep")
        inner = MatchList((), self._kind, subdomains=self._subdomains, depth=self._depth + 1)
        try:
            inner._open(parts)
        except ValueError as error:
            raise TableError(str(error)) from None
        return inner


def _parse_file(text: str, kind: ListKind, subdomains: bool) -> list[_Part]:
    """Parse the text of a file of further items. Raises TableError."""
    return _index(_parse_lines(text, kind), kind, subdomains)


def _parse_lines(text: str, kind: ListKind) -> Iterator[_Item]:
    for number, line in enumerate(text.split("\n"), 1):
        try:
            for written in split_names(COMMENT.sub("", line) if "#" in line else line):
                item = _parse_item(written, kind)
                if kind == "domains" and item[1] == EVERYTHING:  # it matches nothing in Postfix
                    raise ValueError("* is not a domain")
                yield item
        except ValueError as error:
            raise Line(number, line).refuse(str(error)) from None


def _parse_item(written: str, kind: ListKind) -> _Item:
    """Parse a network or a pattern. The name of a file or a table stays as it is. Raises ValueError."""
    item = classify_item(written)
    text = written.lstrip("!")
    if item.form != "literal":
        return item, text
    if kind == "networks":
        return item, parse_network(text)
    return item, ADDRESSES.parse(text) if kind == "addresses" else DOMAINS.parse(parse_domain(text))


def _index(items: Iterable[_Item], kind: ListKind, subdomains: bool) -> list[_Part]:
    """Return the parts of a list, in which adjacent networks or patterns are indexed together."""
    parts: list[_Part] = []
    for (wanted, form), group in groupby(items, itemgetter(0)):
        values = [value for _, value in group]
        if form != "literal":
            parts += [(wanted, name) for name in values]
        elif kind == "networks":
            parts.append((wanted, Networks(values)))
        elif kind == "addresses":
            parts.append((wanted, PatternSet(ADDRESSES, values)))
        else:
            below = [f"*.{domain}" for domain in values if subdomains and "*" not in domain]
            parts.append((wanted, PatternSet(DOMAINS, values + below)))
    return parts


def list_domain_keys(name: str, *, parent_matches: bool) -> list[str]:
    """Return the keys for a host name: itself, then its parent domains, with a leading dot unless `parent_matches`."""
    domain = canonical_domain(name)
    names = [domain, *list_parents(domain, dotted=not parent_matches)]
    return list(dict.fromkeys(spelling for each in names for spelling in (each, unicode_domain(each))))


def list_parents(domain: str, *, dotted: bool) -> list[str]:
    """Return the domains above a domain, the nearest first. With `dotted`, each begins with a dot."""
    parents = [domain[at:] for at, sign in enumerate(domain) if sign == "." and at > 0]
    return parents if dotted else [parent[1:] for parent in parents]
