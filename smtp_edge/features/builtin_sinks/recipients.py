"""The `recipients` sink, which refuses unknown recipients at RCPT so that no bounce goes to a forged sender later.

    path    a file of valid addresses; every address is valid in domains that the file does not mention
    tables  Postfix's tables of valid addresses, as in `relay_recipient_maps`
    ask     a mail store that is asked with MAIL and RCPT; its answers are cached

If the mail store cannot answer, the recipient is accepted and the mail is queued. Manual: docs/builtin-sinks.md.
"""

import asyncio
import re
import time
from collections.abc import Callable, Sequence
from typing import cast

import aiosmtplib
import structlog

from router.addresses import canonical_address, split_address
from router.patterns import ADDRESSES, DOMAINS, EVERYTHING, PatternMap, PatternSet
from smtp_edge.base.replies.parsing import build_reply
from smtp_edge.base.runtime.watched_files import Watched
from smtp_edge.base.tables.file import accept_early, list_watched, watch_table
from smtp_edge.config.tables import Line, split_fields, split_lines
from smtp_edge.config.values.endpoints import Endpoint
from smtp_edge.envelope import Client, Envelope, Recipient
from smtp_edge.sinks.api import MatchList, OutsideServer, Reject, ServerOut, Sink, Tables, find_address

log = structlog.get_logger()

UNKNOWN = Reject("no such user", status="5.1.1")
UNKNOWN_SENDER = Reject("no such sender", status="5.1.0")
VALID_S = 3600.0
"""How long the mail store's answer is cached for a valid address."""
UNKNOWN_S = 300.0
"""How long the mail store's answer is cached for an unknown address. It is short, so a new mailbox soon gets mail."""
ANSWERS_MAX = 20_000
TIMEOUT_S = 10.0
QUESTIONS_MAX = 10
"""Most simultaneous connections to the mail store."""
OF_VALID_ADDRESSES = frozenset({"5.2.2", "5.2.3", "5.2.4"})
"""The status codes (RFC 3463) that report a problem with a mailbox that exists."""
_MAP_ENTRY = re.compile(r"(?:\*?\.|[^\s,;@]*@)[^\s,;]*\s+[^\s,;]")
"""Matches a line that begins with a pattern and has a value after a blank, as in Postfix's maps."""


class AnswerCache:
    """Caches whether the mail store knows each address. `now` is a time in seconds."""

    def __init__(self) -> None:
        self._answers: dict[str, tuple[bool, float]] = {}

    def find(self, address: str, now: float) -> bool | None:
        """Return whether the address is valid, or None if no unexpired answer is cached."""
        valid, until = self._answers.get(address, (False, 0.0))
        return valid if now < until else None

    def add(self, address: str, valid: bool, now: float) -> None:
        """Cache an answer. If the cache is full, drop the oldest answer."""
        self._answers.pop(address, None)
        if len(self._answers) >= ANSWERS_MAX:
            del self._answers[next(iter(self._answers))]
        self._answers[address] = valid, now + (VALID_S if valid else UNKNOWN_S)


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
            hour, unknown ones for five minutes. If it does not answer, the recipient is accepted. Its replies are
            [read like a smart host's](refusals.md); an unclear 5xx counts only if the store still accepts an address
            that it knew.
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
        self._store = Endpoint.parse(ask, default_port=25) if ask else None
        errors = (aiosmtplib.SMTPException,)
        self._server = OutsideServer(f"the mail store {ask}", TIMEOUT_S, probe=lambda: self._talk(""), errors=errors)
        self.outside_servers = (self._server,)
        self._hello = b"LHLO" if lmtp else b"EHLO"
        self._cache = AnswerCache()
        self._slots = asyncio.Semaphore(QUESTIONS_MAX)
        self._known = ""
        """The address that the mail store has last accepted."""
        self._now: Callable[[], float] = time.monotonic

    async def rcpt(self, client: Client, envelope: Envelope, recipient: Recipient) -> Reject | None:
        """Refuse an unknown recipient. Raises LookupFailed."""
        if self._store is not None:
            return UNKNOWN if await self._ask_with_cache(recipient.address) is False else None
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

    async def _ask_with_cache(self, address: str) -> bool | None:
        """Return whether the mail store knows an address, from the cache if possible, or None if it cannot tell."""
        key = address.lower()  # not canonical, because a mail store may know only one spelling
        valid = self._cache.find(key, self._now())
        if valid is None and key.isascii():
            valid = await self._ask(address)
            if valid is not None:
                self._cache.add(key, valid, self._now())
        return valid

    async def _ask(self, address: str) -> bool | None:
        """Ask the mail store whether it knows the address. Return None if it cannot tell now."""
        try:
            async with self._server.call(), self._slots:
                return await self._talk(address)
        except ServerOut as error:
            # Event recipients.store_silent: The mail store did not answer, so the recipient was accepted.
            log.warning("recipients.store_silent", store=str(self._store), reason=str(error))
            return None

    async def _talk(self, address: str) -> bool | None:
        """Hold a session with the mail store. Without an address it ends after MAIL."""
        assert self._store is not None
        server = aiosmtplib.SMTP(hostname=self._store.host, port=self._store.port, timeout=None, start_tls=False)
        try:
            await server.connect()
            for words in ((self._hello, self.node.hostname.encode()), (b"MAIL", b"FROM:<>")):
                if (await server.execute_command(*words)).code != 250:
                    return None
            return await self._judge(server, address) if address else None
        finally:
            if server.transport is not None:  # the mail store would log a missing QUIT as an error
                cast(asyncio.Transport, server.transport).write(b"QUIT\r\n")
            server.close()

    async def _judge(self, server: aiosmtplib.SMTP, address: str) -> bool | None:
        """Send RCPT, and return whether the address exists, or None if the reply is about something else.

        A 5xx reply that does not blame the recipient stands if the mail store still accepts an address that it knew.
        """
        response = await server.execute_command(b"RCPT", f"TO:<{address}>".encode())
        code = response.code
        if code < 300:
            self._known = address
            return True
        reply = build_reply([(code, line) for line in response.message.split("\n")]) if 500 <= code < 600 else None
        if reply is None or reply.status in OF_VALID_ADDRESSES:
            return None
        about = self.node.read_refusal(reply, address, str(self._store))
        if about == "recipient":
            return False
        if self._known and about in ("unknown", "account", "address"):
            control = await server.execute_command(b"RCPT", f"TO:<{self._known}>".encode())
            return False if control.code < 300 else None
        return False if about == "unknown" and not reply.status and code in (550, 551, 553) else None
