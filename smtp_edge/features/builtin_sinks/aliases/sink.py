"""The `aliases` sink, which replaces recipients according to a file like Postfix's aliases(5).

Instead of that file, the sink can use Postfix's virtual(5) tables, whose rules are in
`smtp_edge.base.tables.addresses`.

The most specific entry applies. The order is: the whole address, the address without its `plus` extension, the name
without a domain, patterns such as `@domain`, and finally `*`. The entry `*` matches every address except its own
targets.

ORCPT and NOTIFY are kept, so that bounces name the address that the sender wrote (RFC 3461 sections 5.2.7.1, 5.2.7.2).

Manual: docs/builtin-sinks.md.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

import structlog

from router.addresses import canonical_address
from router.patterns import ADDRESSES, DOMAINS, EVERYTHING, PatternMap, PatternSet
from smtp_edge.base.smtp.address import SyntaxFault, build_orcpt, parse_mailbox
from smtp_edge.base.tables.addresses import AddressMap
from smtp_edge.base.tables.file import list_watched, watch_table
from smtp_edge.features.builtin_sinks.aliases.file import TARGETS_MAX, AliasEntry, AliasError, has_domain, parse_entries
from smtp_edge.sinks.api import Expansion, Message, Recipient, Sink

log = structlog.get_logger()

_SERVER_TABLE = re.compile(r"\b(ldap|pgsql|mysql|sqlite|tcp|socketmap|unix):")
"""Finds a table whose look-ups may have to wait, also inside a `unionmap:` or after `proxy:`."""


class AliasTable:
    """The entries of an alias file, for looking up addresses. Raises TableError if the text has a mistake."""

    def __init__(self, text: str, domains: Iterable[str] = (), plus: str = "") -> None:
        self._domains = frozenset(map(DOMAINS.parse, domains))
        self._plus = plus
        self._own = PatternSet(DOMAINS, self._domains)
        self._entries: dict[str, AliasEntry] = {}
        self.repeated: list[AliasEntry] = []
        """The entries that are ignored because an earlier entry has the same name."""
        for entry in parse_entries(text):
            if entry.name == EVERYTHING and not all(map(has_domain, entry.targets)):
                raise AliasError(f"line {entry.line}: the targets of * need a domain")
            if "@" not in entry.name and entry.name != EVERYTHING and not self._domains:
                raise AliasError(f"line {entry.line}: {entry.name} has no domain, and `domains` is empty")
            if entry.name in self._entries:
                self.repeated.append(entry)
            self._entries.setdefault(entry.name, entry)
        patterns = {name: entry for name, entry in self._entries.items() if "*" in name and "@" in name}
        self._patterns = PatternMap(ADDRESSES, patterns)
        self._check_loops()

    def __len__(self) -> int:
        return len(self._entries)

    def lookup(self, address: str) -> tuple[str, ...] | None:
        """Return the direct targets of an address, or None if the address is not an alias."""
        entry = self._find(address)
        if entry is None:
            return None
        domain = address.rpartition("@")[2]
        return tuple(target if has_domain(target) else f"{target}@{domain}" for target in entry.targets)

    def resolve(self, address: str) -> tuple[str, ...] | None:
        """Expand an address recursively and return the final addresses, or None if it is not an alias.

        Raises AliasError if there are more than `TARGETS_MAX`.
        """
        if self.lookup(address) is None:
            return None
        ends: dict[str, str] = {}
        seen: set[str] = set()
        waiting = [address]
        while waiting:
            asked = waiting.pop()
            if canonical_address(asked) in seen:
                continue
            seen.add(canonical_address(asked))
            targets = self.lookup(asked)
            if targets is None or canonical_address(asked) in map(canonical_address, targets):
                ends.setdefault(canonical_address(asked), asked)
                if len(ends) > TARGETS_MAX:
                    raise AliasError(f"{address} leads to more than {TARGETS_MAX} addresses")
            if targets is not None:
                waiting += reversed(targets)
        return tuple(ends.values())

    def _find(self, address: str) -> AliasEntry | None:
        """Return the most specific entry for an address, in the order that the module's docstring gives, or None."""
        local, separator, domain = canonical_address(address).rpartition("@")
        if not separator:
            return None
        names = [local]
        if self._plus and self._plus in local[1:]:
            names.append(local[: local.index(self._plus, 1)])
        keys = [f"{name}@{domain}" for name in names]
        if self._own.matches(domain):
            keys += names
        entry = next((self._entries[key] for key in keys if key in self._entries), None)
        entry = entry or next(iter(self._patterns.find(address)), None)
        if entry is not None or EVERYTHING not in self._entries:
            return entry
        everybody = self._entries[EVERYTHING]
        return None if canonical_address(address) in map(canonical_address, everybody.targets) else everybody

    def _check_loops(self) -> None:
        """Raise AliasError if an alias expands back to itself through other aliases.

        Every such loop contains the target of some alias, so the search starts from each target.
        """
        done: set[str] = set()
        for start in self._all_targets():
            path: dict[str, Iterator[str]] = {}
            self._step_into(start, path, done)
            while path:
                last = next(reversed(path))
                target = next(path[last], None)
                if target is None:
                    done.add(last)
                    del path[last]
                elif target in path and target != last:
                    entry = self._find(target)
                    line = entry.line if entry else 0
                    raise AliasError(f"line {line}: {target} leads back to itself through {', '.join(path)}")
                elif target not in path:
                    self._step_into(target, path, done)

    def _step_into(self, address: str, path: dict[str, Iterator[str]], done: set[str]) -> None:
        """Add an address with its unvisited targets to the path of the search, unless it is known to have no loop."""
        if address not in done:
            path[address] = iter([canonical_address(target) for target in self.lookup(address) or ()])

    def _all_targets(self) -> Iterator[str]:
        """Yield every address that an alias leads to. A target without a domain gets each domain that it can have."""
        for name, entry in self._entries.items():
            domain = name.rpartition("@")[2]
            for target in map(canonical_address, entry.targets):
                if has_domain(target):
                    yield target
                elif "@" in name:
                    yield f"{target}@{domain}"
                else:
                    yield from (f"{target}@{own}" for own in self._domains)


class Aliases(Sink):
    """A sink that expands recipients from an alias file. Raises ValueError for bad settings or entries, or OSError.

    Settings:
        path: The [table](addresses.md) of aliases.
        tables: Instead of `path`: [Postfix's `virtual(5)` tables](tables.md).
        origin: For `tables`: the domain of targets that have none.
        keep_extension: For `tables`: add a detail that was not part of the key to the targets.
        domains: Domains in which names without a domain are aliases.
        plus: The character between a name and its detail (`ann+news`); empty: details are not recognised.
    """

    takes_own_mail = True

    def __init__(
        self,
        path: str = "",
        domains: Sequence[str] = (),
        plus: str = "",
        tables: str | Sequence[str] = (),
        origin: str = "",
        keep_extension: bool = True,
    ) -> None:
        if bool(path) == bool(tables) or (origin and path):
            raise ValueError("either path or tables is required, and origin needs tables")
        if plus and path and not _is_delimiter(plus):
            raise ValueError(f'plus must be one character, such as "+", not {plus!r}')
        self._path = path
        self._file = None
        if path:
            self._file = watch_table(self, path, AliasTable, tuple(domains), plus, build=self._review, kind="aliases")
        self._map = AddressMap(tables, domains if tables else (), plus, origin, keep_extension=keep_extension)
        self.watched_files = list_watched(self, self._map)
        names = [tables] if isinstance(tables, str) else tables
        self.expands_locally = not any(map(_SERVER_TABLE.search, [*names, *domains]))

    def _review(self, table: AliasTable) -> AliasTable:
        """Log the repeated names of a table that has been read, and return the table."""
        for entry in table.repeated:
            # Event aliases.repeated_name: A name has several entries in the alias file. The first one applies.
            log.warning("aliases.repeated_name", path=self._path, line=entry.line, name=entry.name)
        return table

    async def expand(self, message: Message) -> Expansion | None:
        """Replace the recipient if it is an alias. Raises AliasError if there are too many targets, or LookupFailed."""
        (recipient,) = message.envelope.recipients
        ends = await self._resolve(recipient.address)
        if ends is None:
            return None
        orcpt = recipient.orcpt or build_orcpt(recipient.address)
        return Expansion(tuple(replace(recipient, address=address, orcpt=orcpt) for address in ends))

    async def may_expand(self, recipient: Recipient) -> bool:
        """Return True if the recipient is an alias."""
        return await self._resolve(recipient.address) is not None

    def is_in_file(self, address: str) -> bool:
        """Return True if the file in `path` sends the mail for an address to others only. Tables are not asked."""
        targets = self._file.value.lookup(address) if self._file else None
        return targets is not None and canonical_address(address) not in map(canonical_address, targets)

    async def _resolve(self, address: str) -> Sequence[str] | None:
        """Return the addresses that replace a recipient, or None if it is no alias or leads only to itself."""
        if address.lower() == "postmaster":  # the only recipient that needs no domain (RFC 5321 section 4.5.1)
            address = f"{address}@{self.node.hostname}"
        ends = (await self._file.current()).resolve(address) if self._file else await self._map.expand(address)
        return None if ends is None or list(map(canonical_address, ends)) == [canonical_address(address)] else ends


def _is_delimiter(plus: str) -> bool:
    """Return True for one character that may stand in an address, and is neither a letter nor a digit."""
    if len(plus) != 1 or plus.isalnum():
        return False
    try:
        parse_mailbox(f"{plus}@domain")
    except SyntaxFault:
        return False
    return True
