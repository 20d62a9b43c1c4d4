"""Looks up mail addresses by their parts, and maps them to other addresses, as Postfix does.

The keys for `ann+news@example.org` are tried in the order of canonical(5) and virtual(5):

    ann+news@example.org
    ann@example.org          if `plus` has the character +
    ann+news, then ann       if example.org is one of the local domains
    @example.org
"""

import asyncio
import re
from collections.abc import Sequence

from router.addresses import (
    canonical_address,
    canonical_domain,
    fold_text,
    split_address,
    unicode_domain,
    unquote,
)
from smtp_edge.base.runtime.watched_files import FileOwner
from smtp_edge.base.smtp.address import parse_mailbox, quote_local
from smtp_edge.base.smtp.address_list import find_addresses
from smtp_edge.base.tables.address_keys import list_address_keys, split_extension
from smtp_edge.base.tables.file import list_watched
from smtp_edge.base.tables.lookup import Found, Tables
from smtp_edge.base.tables.match_list import MatchList
from smtp_edge.base.tables.table import BadEntry
from smtp_edge.config.values.section import show_value

DEPTH_MAX = 100
"""Most times in a row that an address is mapped. A longer chain is taken for a loop."""
ADDRESSES_MAX = 10_000
"""Most addresses that one address may lead to. This bounds the look-ups for one recipient."""


async def find_address(tables: Tables, address: str, *, plus: str = "", local: MatchList | None = None) -> Found | None:
    """Search tables for an address and then for its parts. Raises LookupFailed.

    `plus` has the characters that begin an address extension. A name alone is a key in the `local` domains.
    """
    name, at, domain = split_address(address)
    keys = list_address_keys(address, plus)
    if at and local and await local.matches(domain):
        base, _ = split_extension(unquote(name), plus)
        keys += [unquote(name), base]
    if at:
        keys += [f"@{canonical_domain(domain)}", f"@{unicode_domain(canonical_domain(domain))}"]
    return await tables.find(list(dict.fromkeys(keys)))


class AddressMap(FileOwner):
    """Tables whose values are addresses, as in virtual(5) and canonical(5). Raises ValueError or OSError.

    A name alone is a key in `domains`. `origin` completes a value without a domain; if it is empty, the domain of the
    key does. With `keep_extension`, an extension that was not part of the key is added to the values.
    """

    def __init__(
        self, tables: Sequence[str], domains: Sequence[str], plus: str, origin: str, *, keep_extension: bool = True
    ) -> None:
        self._tables = Tables(tables)
        self._local = MatchList(domains, "domains")
        self._plus = plus
        self._origin = origin
        self._keep_extension = keep_extension
        self.watched_files = list_watched(self._tables, self._local)

    async def map(self, address: str) -> list[str]:
        """Return the addresses that the tables give for an address, if any. Raises LookupFailed."""
        await asyncio.sleep(0)  # one message may have thousands of addresses, and other sessions must run meanwhile
        entry = await find_address(self._tables, address, plus=self._plus, local=self._local)
        if entry is None:
            return []
        name, _, _ = split_address(address)
        key_name, _, _ = split_address(entry.key)
        base, extension = split_extension(unquote(name), self._plus)
        if fold_text(unquote(key_name)) == fold_text(unquote(name)):  # the key includes any extension
            base = unquote(name)
            extension = ""
        value = quote_local(base) + entry.value if entry.value.startswith("@") else entry.value
        try:
            return [self._complete(target, extension, address) for target in _split_targets(value)]
        except ValueError:
            raise BadEntry(f"the value {show_value(entry.value)} of {entry.key} is no list of addresses") from None

    async def expand(self, address: str, *, first_only: bool = False) -> list[str]:
        """Map an address, and its results again, until each has no entry or maps to itself. Raises LookupFailed."""
        ends: list[str] = []
        seen: set[str] = set()
        waiting: list[tuple[str, tuple[str, ...]]] = [(address, ())]  # each with the addresses that have led to it
        while waiting:
            asked, ancestors = waiting.pop()
            key = canonical_address(asked)
            if key in ancestors or len(ancestors) > DEPTH_MAX or len(seen) > ADDRESSES_MAX:
                raise BadEntry(f"{address} leads into a loop, or to more than {ADDRESSES_MAX} addresses")
            if key not in seen:
                seen.add(key)
                targets = (await self.map(asked))[: 1 if first_only else None] or [asked]
                ends += [target for target in targets if canonical_address(target) == key][:1]
                waiting += [
                    (target, (*ancestors, key)) for target in reversed(targets) if canonical_address(target) != key
                ]
        return ends

    def _complete(self, target: str, extension: str, address: str) -> str:
        """Add the extension and a missing domain to a value for `address`. Raises ValueError if it is no address."""
        name, _, own_domain = split_address(target)
        asked, _, domain = split_address(address)
        sign = unquote(name)[:1]
        # These signs begin a program or a file, as in aliases(5), unless a pattern has copied them from the address.
        if sign in ("|", "/") and not (own_domain and sign in asked):
            raise ValueError(target)
        name = quote_local(unquote(name) + (extension if self._keep_extension else ""))
        return parse_mailbox(f"{name}@{own_domain or self._origin or domain}")


def _split_targets(value: str) -> list[str]:
    """Return the addresses in a value, which are separated by commas or blanks. Raises ValueError if there are none."""
    if re.search(r'["<(]', value):
        targets = [item.address for item in find_addresses(value)]
    else:
        targets = re.findall(r"[^\s,]+", value)
    if not targets or ":include:" in value:
        raise ValueError(value)
    return [target.removeprefix("\\") for target in targets]
