"""The `transport` sink, which chooses the next hop of each recipient from Postfix's transport tables (transport(5)).

The keys for `ann+news@a.example.org` are that address, `ann@a.example.org`, `a.example.org`, `.example.org`, `.org` and
`*`. A server that a table names must be a [[smart_host]], because its TLS, login and limits are configured there.

Settings: docs/tables.md.
"""

import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from router.addresses import split_address, unicode_domain
from smtp_edge.base.tables.address_keys import list_address_keys
from smtp_edge.base.tables.file import list_watched
from smtp_edge.base.tables.match_list import list_parents
from smtp_edge.sinks.api import (
    Client,
    Envelope,
    MatchList,
    NextHop,
    Recipient,
    Reject,
    Route,
    RouteRequest,
    Sink,
    Tables,
    TempFail,
    Unreachable,
    canonical_domain,
    find_address,
)

RETRY_S = 60.0
"""The time after which the tables are asked again about mail that waits because of their answer."""
TEXT_CHARACTERS_MAX = 200
VALUES_NAMED_MAX = 10
_SMTP = ("", "smtp", "relay")
_STATUS = re.compile(r"[45](\.\d{1,3}\.\d{1,3})(?: +|$)")
_DOMAIN = re.compile(r"[\w-]+(?:\.[\w-]+)+\.?")
_RELAYHOST = re.compile(r"\[.*|[^:]*|[^:]*\.[^:]*:.*|[^:]*:\d+")
"""Matches a value that is a next hop without a transport, as in `sender_dependent_relayhost_maps`."""


class Entry(NamedTuple):
    """The two parts of a value `transport:nexthop`. Either may be empty."""

    transport: str = ""
    next_hop: str = ""

    def explain(self, default_status: str) -> tuple[str, str]:
        """Return the text of an `error:` or `retry:` entry, and its status code in the class of `default_status`."""
        status = _STATUS.match(self.next_hop)
        text = re.sub(r"[^ -~]", "?", self.next_hop[status.end() if status else 0 :])[:TEXT_CHARACTERS_MAX]
        code = default_status[0] + status[1] if status else default_status
        return text or "address is undeliverable", code


class Transport(Sink):
    """A sink that routes, refuses or discards each recipient as tables say. Raises ValueError or OSError.

    Settings:
        tables: `transport(5)` tables. The keys are `ann+news@a.example`, `ann@a.example`, `a.example`, `.example` and
            `*`.
        sender_tables: Tables of [senders](tables.md), or `<>`, for mail that `tables` leave open. They never apply to a
            client that may not relay.
        hosts: The name of the `[[smart_host]]` for a value such as `slow:`, or for its next hop alone. `"mx"` means the
            MX hosts. A list of names is tried in its order.
        aliases: Tables of further addresses that are not refused at RCPT. Those of an `aliases` sink never are.
        parent_matches: `example.org` matches its subdomains too, in place of `.example.org`.
        plus: The characters that begin an address extension.
        domains: The domains in which a name alone is a key of `sender_tables` and `aliases`.
    """

    checks_existence = True
    routes_each_recipient = True

    def __init__(
        self,
        tables: str | Sequence[str] = (),
        sender_tables: str | Sequence[str] = (),
        hosts: Mapping[str, str | Sequence[str]] = {},
        aliases: str | Sequence[str] = (),
        domains: Sequence[str] = (),
        plus: str = "",
        parent_matches: bool = False,
    ) -> None:
        self._tables = Tables(tables)
        self._senders = Tables(sender_tables)
        self._aliases = Tables(aliases)
        if not (self._tables or self._senders):
            raise ValueError("tables or sender_tables is required")
        self._hosts = {
            _fold_next_hop(value): [names] if isinstance(names, str) else names for value, names in hosts.items()
        }
        self._local = MatchList(domains, "domains")
        self._plus = plus
        self._parent_matches = parent_matches
        self.events = ("rcpt", "route") if self._tables else ("route",)
        self.watched_files = list_watched(self._tables, self._senders, self._aliases, self._local)
        if unknown := ", ".join(self._list_unknown()[:VALUES_NAMED_MAX]):
            self.setting_warnings = (f"mail will wait, because `hosts` lacks these values: {unknown}",)

    async def rcpt(self, client: Client, envelope: Envelope, recipient: Recipient) -> Reject | TempFail | None:
        """Refuse a recipient whose transport is `error:` or `retry:`, so that no bounce is needed."""
        entry = await self._find(recipient.address)
        if entry.transport not in ("error", "retry"):
            return None
        if await find_address(self._aliases, recipient.address, plus=self._plus, local=self._local):
            return None
        text, status = entry.explain("5.1.1" if entry.transport == "error" else "4.1.1")
        return Reject(text, 550, status) if entry.transport == "error" else TempFail(text, 450, status)

    async def route(self, delivery: RouteRequest) -> Route | Unreachable | None:
        """Return the next hops that the tables name, or None to leave the choice to the routes."""
        recipient = delivery.recipients[0]
        entry = await self._find(recipient.address)
        by_recipient = any(entry)
        if not by_recipient and not delivery.stranger:  # a stranger may give any sender, and must not choose an account
            entry = await self._find_sender(delivery.sender)
        if not any(entry):
            return None
        if entry.transport == "error":
            text, status = entry.explain("5.0.0")
            return Unreachable(text, for_good=True, status=status)
        if entry.transport == "discard":
            return Unreachable("discarded by a transport table", for_good=True, status="2.0.0")
        if entry.transport == "retry":
            text, _ = entry.explain("4.0.0")
            return Unreachable(text, retry_in_s=RETRY_S)
        hops = self._find_hops(entry, recipient.domain)
        if not (all(hops) or recipient.domain or entry.next_hop):
            return None  # <postmaster> has no domain whose MX hosts could get the mail
        if not all(hops):
            return Unreachable(f"{':'.join(entry)} is not in `hosts` of the transport sink", retry_in_s=RETRY_S)
        return Route(tuple(map(NextHop, hops)), by_recipient=by_recipient)

    async def _find(self, address: str) -> Entry:
        """Return the entry for a recipient, for its domain or a parent, or for `*`. It is empty if there is none."""
        domain = canonical_domain(split_address(address)[2])
        names = [domain, *list_parents(domain, dotted=not self._parent_matches)] if domain else []
        keys = [
            *list_address_keys(address, self._plus),
            *(key for name in names for key in (name, unicode_domain(name))),
        ]
        match = await self._tables.find(list(dict.fromkeys(keys))) or await self._tables.find(["*"])
        return _parse_entry(match.value) if match else Entry()

    async def _find_sender(self, sender: str) -> Entry:
        if sender:
            match = await find_address(self._senders, sender, plus=self._plus, local=self._local)
        else:
            match = await self._senders.find(["<>"])
        return _parse_sender_entry(match.value) if match else Entry()

    def _list_unknown(self) -> list[str]:
        """Return the values in the tables that lead to no next hop, as far as that is known without a look-up."""
        entries = {*map(_parse_entry, self._tables.list_values())}
        entries |= {*map(_parse_sender_entry, self._senders.list_values())}
        routed = (entry for entry in entries if entry.transport not in ("error", "retry", "discard"))
        unknown = (":".join(entry) for entry in routed if not all(self._find_hops(entry, "example.org")))
        return sorted(value for value in unknown if "$" not in value)

    def _find_hops(self, entry: Entry, domain: str) -> list[str]:
        """Return the ids of an entry's hops in their order, with an empty string for each that is unknown."""
        if names := self._find_names(entry):
            return [_find_mx(entry.next_hop, domain) if name == "mx" else f"host:{name}" for name in names]
        next_hops = re.findall(r"[^\s,]+", entry.next_hop) or [""]
        if next_hops != [entry.next_hop]:
            return [hop for each in next_hops for hop in self._find_hops(Entry(entry.transport, each), domain)]
        return [_find_mx(entry.next_hop, domain) if entry.transport in _SMTP else ""]

    def _find_names(self, entry: Entry) -> Sequence[str]:
        """Return what `hosts` has for a whole entry, or else for its next hop alone."""
        return self._hosts.get(_fold_next_hop(":".join(entry))) or self._hosts.get(_fold_next_hop(entry.next_hop), ())


def _find_mx(next_hop: str, domain: str) -> str:
    """Return the hop id for the MX hosts of a next hop, or else of the recipient's domain; empty if it is no domain."""
    domain = _fold_next_hop(next_hop) or domain
    is_direct = _DOMAIN.fullmatch(domain) if next_hop else domain  # a recipient's domain may be an address literal
    return f"mx:{canonical_domain(domain)}" if is_direct else ""


def _parse_entry(value: str) -> Entry:
    transport, _, next_hop = value.partition(":")
    return Entry() if value.upper() == "DUNNO" else Entry(transport.strip().lower(), next_hop.strip())


def _parse_sender_entry(value: str) -> Entry:
    """Parse a value of `sender_tables`, which may be a next hop alone."""
    is_next_hop = _RELAYHOST.fullmatch(value) and not value.startswith(("error:", "retry:"))
    return Entry("", value) if is_next_hop and value.upper() != "DUNNO" else _parse_entry(value)


def _fold_next_hop(text: str) -> str:
    return text.lower().removesuffix(":25")
