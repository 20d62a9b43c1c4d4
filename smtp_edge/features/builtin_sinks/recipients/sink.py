"""The `recipients` sink, which refuses unknown recipients at RCPT so that no bounce goes to a forged sender later.

    path    a file of valid addresses; every address is valid in domains that the file does not mention
    tables  Postfix's tables of valid addresses, as in `relay_recipient_maps`
    ask     a mail store that is asked with MAIL and RCPT; its answers are cached

While the mail store is silent, strangers can write only to addresses that it has confirmed earlier.

Manual: docs/builtin-sinks.md.
"""

import re
import time
from collections.abc import Sequence
from typing import Literal

from router.addresses import canonical_address, split_address
from router.patterns import ADDRESSES, DOMAINS, EVERYTHING, PatternMap, PatternSet
from smtp_edge.base.runtime.watched_files import Watched
from smtp_edge.base.tables.file import accept_early, list_watched, watch_table
from smtp_edge.config.files.tables import Line, split_fields, split_lines
from smtp_edge.envelope import Client, Envelope, Recipient
from smtp_edge.features.builtin_sinks.recipients.confirmed import ConfirmedAddresses
from smtp_edge.features.builtin_sinks.recipients.store import Answer, AnswerCache, MailStore
from smtp_edge.sinks.api import MatchList, Reject, Sink, Tables, TempFail, Verdict, find_address, offload

UNKNOWN = Reject("no such user", status="5.1.1")
UNKNOWN_SENDER = Reject("no such sender", status="5.1.0")
UNVERIFIED = TempFail("this address cannot be verified now", 450, "4.1.1")
_MAP_ENTRY = re.compile(r"(?:\*?\.|[^\s,;@]*@)[^\s,;]*\s+[^\s,;]")
"""Matches a line that begins with a pattern and has a value after a blank, as in Postfix's maps."""


class RecipientList:
    """The valid addresses in a file. Raises TableError for a line that has none, or that is ambiguous."""

    def __init__(self, text: str, plus: str = "") -> None:
        self._plus = plus
        lines = split_lines(text, stands_alone=lambda line: "@" in line)
        valid = {line.parse_pattern(field): True for line in lines for field in _find_addresses(line)}
        self._count = len(valid)
        self._valid = PatternMap(ADDRESSES, valid)
        domains = (pattern.rpartition("@")[2] for pattern in valid)
        self._checked = PatternSet(DOMAINS, (domain for domain in domains if domain != EVERYTHING))
        """The domains that the file names. `postmaster@` names none, or it would close all other mailboxes."""

    def __len__(self) -> int:
        return self._count

    def contains(self, address: str) -> bool:
        """Return True if the address is listed, or is in a domain that the list does not mention."""
        local, at, domain = split_address(canonical_address(address))
        if not at or not self._checked.matches(domain) or self._valid.find(address):
            return True
        return bool(self._plus and self._valid.find(f"{local[:1]}{local[1:].partition(self._plus)[0]}@{domain}"))


def _find_addresses(line: Line) -> list[str]:
    """Return the fields of a line that name valid recipients. Raises TableError.

    The line may be an entry of a Postfix map, whose value is ignored, a list of addresses, or a row of a spreadsheet
    with one address among its columns.
    """
    fields = split_fields(line.text)
    if len(fields) == 1 or _MAP_ENTRY.match(line.text):
        return fields[:1]
    addresses = [field for field in fields if "@" in field]
    if not addresses:
        raise line.refuse("it has no address; put # before a title or a comment")
    if len(set(addresses)) > 1 and len(addresses) < len(fields):
        raise line.refuse("it has several addresses among other columns; keep only the valid recipients")
    return addresses


class Recipients(Sink):
    """A sink that refuses unknown recipients. Raises ValueError for invalid settings, or OSError.

    Settings:
        ask: Host and port of the mail store. It is asked with `MAIL` and `RCPT`; valid addresses are remembered for an
            hour, unknown ones for five minutes. Its replies are [read like a smart host's](refusals.md); an unclear 5xx
            counts only if the store still accepts an address that it knew.
        unverified: For `ask`, if the store is silent or replies 4xx: `defer` gives a stranger 450, unless the store has
            confirmed the address within 31 days. `accept` suits a backup MX, but unknown addresses then bounce later.
        lmtp: The store speaks LMTP.
        path: Instead of `ask`: a [table](addresses.md) of valid addresses and patterns, such as the
            `relay_recipient_maps` of Postfix or a CSV export. Domains that do not occur in it are not checked.
        tables: Instead of `ask`: [Postfix's tables](tables.md) of valid addresses, of any type.
        domains: For `tables`: the domains that are checked; empty = all.
        local_domains: For `tables`: the domains in which a name alone is a key; empty = `domains`.
        senders: For `tables`: check the sender instead of the recipient.
        plus: For `path` and `tables`: the character between a name and its detail (`ann+news`); empty: details are not
            recognised.
    """

    def __init__(
        self,
        path: str = "",
        ask: str = "",
        lmtp: bool = False,
        plus: str = "",
        tables: str | Sequence[str] = (),
        domains: Sequence[str] = (),
        local_domains: Sequence[str] = (),
        senders: bool = False,
        unverified: Literal["defer", "accept"] = "defer",
    ) -> None:
        if sum(map(bool, (path, ask, tables))) != 1:
            raise ValueError("either path or ask or tables is required")
        needs_tables = domains or local_domains or senders
        if needs_tables and not tables:
            raise ValueError("domains needs tables, and so do local_domains and senders")
        is_plus_usable = tables or (path and len(plus) == 1)
        if plus and not is_plus_usable:
            raise ValueError('plus must be one character, such as "+", and needs path')
        self._file: Watched[RecipientList] | None = watch_table(self, path, RecipientList, plus) if path else None
        self._tables = Tables(tables)
        self._domains = MatchList(domains, "domains")
        self._plus = plus
        self._local = MatchList(local_domains, "domains") if local_domains else self._domains
        self._checks_senders = senders
        self.checks_existence = not senders
        self.watched_files = list_watched(self, self._tables, self._domains, self._local)
        self._store = MailStore(ask, lmtp=lmtp) if ask else None
        self.outside_servers = (self._store.server,) if self._store else ()
        self._defers = unverified == "defer"
        self._cache = AnswerCache()

    async def start(self) -> None:
        """Prepare the questions to the mail store, if there is one."""
        if self._store is not None:
            self._store.node = self.node
            self._confirmed = ConfirmedAddresses(self.node.data_dir / "confirmed.sqlite")

    def list_faults(self) -> Sequence[str]:
        """Return a warning while the mail store turns the questions down."""
        return (self._store.fault,) if self._store is not None and self._store.fault else ()

    async def rcpt(self, client: Client, envelope: Envelope, recipient: Recipient) -> Verdict | None:
        """Refuse an unknown recipient. Raises LookupFailed."""
        if self._store is not None:
            return await self._verify(self._store, recipient.address, stranger=envelope.stranger)
        checked = Recipient(envelope.sender) if self._checks_senders else recipient
        if await accept_early(self, lambda: self._is_listed(checked), accepting=True):
            return None
        return UNKNOWN_SENDER if self._checks_senders else UNKNOWN

    async def _is_listed(self, checked: Recipient) -> bool:
        """Return True if the file or the tables list an address, or need not list its domain. Raises LookupFailed."""
        if self._file is not None:
            return (await self._file.current()).contains(checked.address)
        if not checked.domain or (self._domains and not await self._domains.matches(checked.domain)):
            return True
        return await find_address(self._tables, checked.address, plus=self._plus, local=self._local) is not None

    async def _verify(self, store: MailStore, address: str, *, stranger: bool) -> Verdict | None:
        """Judge a recipient by the mail store's answer, or by an earlier one if the store gives none now."""
        key = address.lower()  # not canonical, because a mail store may know only one spelling
        if not key.isascii():
            return None
        if (valid := self._cache.find(key, time.monotonic())) is not None:
            return None if valid else UNKNOWN
        answer = await store.ask(address)
        if answer is Answer.VALID:
            await offload(self._confirmed.add, key, time.time())
            self._cache.add(key, True, time.monotonic())
        elif answer is Answer.UNKNOWN:
            await offload(self._confirmed.remove, key)
            self._cache.add(key, False, time.monotonic())
            return UNKNOWN
        may_defer = answer is Answer.LATER and stranger and self._defers
        if may_defer and not await offload(self._confirmed.contains, key, time.time()):
            store.server.note_refusal()
            return UNVERIFIED
        return None
