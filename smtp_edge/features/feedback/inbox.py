"""Keeps the reports that wait for their message, and looks for those messages in this node's history.

Every node has every waiting report, and the one that finds the message withdraws the report. Most reports are about
the last minutes, so new ones are looked for there at once. Those that nobody has withdrawn are then looked for in the
whole history, at ever longer intervals. Each search serves all reports that are due, and is followed by a pause that is
several times as long.

A report that only *may* fit a message could fit one at several nodes. Each of them then *claims* it with the time of
its message, and the latest claim that has stood for `CLAIM_S` wins.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

import msgspec
import structlog
from msgspec.structs import replace

from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.queue.entry import HistoryNote
from smtp_edge.core.queue.late_outcomes import LateOutcome, list_handovers, list_late_outcomes
from smtp_edge.core.queue.query import Query, Status
from smtp_edge.core.queue.sql.finding.messages import FoundMail
from smtp_edge.features.feedback.journal import Fact, Journal, JournalError
from smtp_edge.features.feedback.report import Fit, Report

log = structlog.get_logger()

KIND = "report"
WAITING_MAX = {True: 100_000, False: 10_000}
"""The most verified reports that may wait, and the most others. Strangers thus cannot crowd out a provider."""
LIFETIME_S = 3 * 86400.0
"""How long a report waits, for example for a node that is down."""
RECENT = timedelta(minutes=10)
"""A new report is first looked for in the mail that has arrived within this time ..."""
NEW_S = 10.0
"""... and for this long, since it may come before the history is written."""
FULL_SEARCH_FIRST_S = 3.0
"""After this time, a report is looked for in the whole history."""
FULL_SEARCH_FACTOR = 4
"""Each further wait for such a search is this many times as long as all earlier ones."""
PAUSE_MIN_S = 0.5
PAUSE_FACTOR = 9
"""The pause after a search is this many times as long as the search, so that mail keeps most of the processor."""
PAGE_COUNT = 100
CLAIM_S = 2.0
"""The time in which a node with a later message can replace a claim."""
CLAIM_LIFETIME_S = 300.0
"""After this time any node may replace a claim, because its node may be gone."""
WITHDRAWN = 1e18
"""The version that withdraws a report. It is above that of every claim, which is its time."""


class InboxFull(Exception):
    """Raised when too many reports wait."""


class ReportClaim(msgspec.Struct, frozen=True):
    """A node's word that it has a message which may be that of a report. The names of the fields are stored."""

    node_id: str
    taken_s: float
    """When the exit took that message."""
    at_s: float


class Stored(msgspec.Struct, frozen=True, omit_defaults=True):
    """The body of a report's fact. The names of the fields are stored."""

    report: Report
    received_s: float
    claim: ReportClaim | None = None


@dataclass(slots=True)
class _Waiting:
    """A report with the times of its searches at this node, in monotonic seconds."""

    key: str
    stored: Stored
    seen_at: float
    full_search_at: float


@dataclass(frozen=True, slots=True)
class Match:
    """A report, and the message that it is about."""

    report: Report
    mail: FoundMail
    taken: HistoryNote
    """The line of the history in which the exit has accepted the message."""
    outcome: LateOutcome
    is_new: bool
    """False if the history has this outcome already."""


class Inbox:
    """The waiting reports of one node.

    `act` stores what follows from matches. It may be called again for a match after a crash, and raises StoreError or
    JournalError.
    """

    def __init__(self, context: Context, journal: Journal, act: Callable[[Sequence[Match]], Awaitable[None]]) -> None:
        self._context = context
        self._journal = journal
        self._act = act
        self._waiting: dict[str, _Waiting] = {}
        self._new: dict[str, _Waiting] = {}
        """The reports that are looked for in recent mail, oldest first."""
        self._counts: Counter[bool] = Counter()
        """The numbers of the waiting reports that are verified, and of those that are not."""
        self._has_new = asyncio.Event()
        self._acting = asyncio.Lock()

    def __len__(self) -> int:
        return len(self._waiting)

    async def store(self, reports: Sequence[Report]) -> None:
        """Store reports on disk, all or none. Raises InboxFull or JournalError."""
        new = [report for report in reports if report.key not in self._waiting]
        counts = self._counts + Counter(report.is_verified for report in new)
        if any(counts[report.is_verified] > WAITING_MAX[report.is_verified] for report in new):
            raise InboxFull("too many reports wait that match no mail of this cluster")
        now_s = self._context.clock().timestamp()
        await self._journal.write([_build_fact(report.key, Stored(report, now_s), 0.0) for report in new])

    def apply(self, fact: Fact) -> None:
        """Take a fact of this module's kind."""
        self._drop(fact.key)
        with contextlib.suppress(msgspec.DecodeError):
            stored = msgspec.json.decode(fact.body, type=Stored)
            now = self._context.now()
            waiting = _Waiting(fact.key, stored, now, now + FULL_SEARCH_FIRST_S)
            self._waiting[fact.key] = waiting
            self._new[fact.key] = waiting
            self._counts[stored.report.is_verified] += 1
            self._has_new.set()

    def prune(self, now_s: float) -> None:
        """Forget the reports that have waited for their whole lifetime."""
        expired = [item.key for item in self._waiting.values() if item.stored.received_s + LIFETIME_S <= now_s]
        for key in expired:
            self._drop(key)
        if expired:
            # Event feedback.unmatched: Reports were dropped after three days, because no node has their messages.
            log.info("feedback.unmatched", count=len(expired))

    def _drop(self, key: str) -> None:
        self._new.pop(key, None)
        if (waiting := self._waiting.pop(key, None)) is not None:
            self._counts[waiting.stored.report.is_verified] -= 1

    # -- searching -----------------------------------------------------------------------------------------------------

    async def search_recent(self) -> None:
        """Look for the messages of new reports in recent mail, until cancelled."""
        while True:
            await self._has_new.wait()
            due = list(self._new.values())
            since = self._context.now() - NEW_S
            self._new = {item.key: item for item in due if item.seen_at > since}
            if not self._new:
                self._has_new.clear()
            await self._search_and_pause(due, self._context.clock() - RECENT, PAUSE_MIN_S)

    async def search_all(self) -> None:
        """Look for the messages of the remaining reports in the whole history, until cancelled."""
        while True:
            if not self._waiting:
                await self._has_new.wait()
            now = self._context.now()
            due = [item for item in self._waiting.values() if item.full_search_at <= now]
            for item in due:
                item.full_search_at = now + FULL_SEARCH_FACTOR * (now - item.seen_at)
            await self._search_and_pause(due, None, FULL_SEARCH_FIRST_S)

    async def _search_and_pause(self, due: Sequence[_Waiting], since_at: datetime | None, pause_min_s: float) -> None:
        """Settle the reports whose messages have arrived since a time. After a failure, a later search repeats that."""
        search = _Search(due)
        searched_s = 0.0
        with contextlib.suppress(StoreError, JournalError):  # both report their own trouble
            async for page, took_s in self._read_pages(search, since_at):
                searched_s += took_s
                await self._settle(search, page)
        await asyncio.sleep(max(pause_min_s, PAUSE_FACTOR * searched_s))

    async def _read_pages(self, search: _Search, since_at: datetime | None) -> AsyncIterator[tuple[list[str], float]]:
        """Yield the queue ids of mail that may fit an open report, newest first, with the time that this took."""
        before = ""
        while addresses := search.list_addresses(self._waiting):
            began = self._context.now()
            query = Query(statuses=frozenset({Status.DELIVERED}), since_at=since_at, addresses=addresses)
            page = await self._context.store.finder.search(query, before, PAGE_COUNT)
            found = [mail.queue_id for mail in page.found if isinstance(mail, FoundMail) and search.may_fit(mail)]
            yield found, self._context.now() - began
            before = page.before
            if not before:
                return

    async def _settle(self, search: _Search, queue_ids: Sequence[str]) -> None:
        """Act on the reports that are about these messages, and withdraw them. Claim those that may be."""
        if not queue_ids:
            return
        async with self._acting:  # the histories are read again, since the other search may have added to them
            found = await self._context.store.finder.look_up(queue_ids)
            at = self._context.clock()
            matches = []
            facts = []
            for waiting, fit, match in search.take_matches(found, self._waiting, at):
                if fit is Fit.CERTAIN or self._has_won(waiting.stored.claim, match, at):
                    matches.append(match)
                    facts.append(Fact(KIND, waiting.key, WITHDRAWN, waiting.stored.received_s + LIFETIME_S))
                else:
                    facts += self._plan_claim(waiting, match, at)
            await self._act(matches)
            await self._journal.write(facts)

    def _has_won(self, claim: ReportClaim | None, match: Match, at: datetime) -> bool:
        return claim is not None and self._is_own(claim, match) and at.timestamp() >= claim.at_s + CLAIM_S

    def _is_own(self, claim: ReportClaim, match: Match) -> bool:
        return (claim.node_id, claim.taken_s) == (self._context.node_id, match.taken.at.timestamp())

    def _plan_claim(self, waiting: _Waiting, match: Match, at: datetime) -> list[Fact]:
        """Return the fact that claims a report for a message, unless the present claim is that one or a better one."""
        claim = waiting.stored.claim
        own = ReportClaim(self._context.node_id, match.taken.at.timestamp(), at.timestamp())
        if claim is not None:
            is_valid = claim.node_id != own.node_id and own.at_s < claim.at_s + CLAIM_LIFETIME_S
            if self._is_own(claim, match) or (is_valid and claim.taken_s >= own.taken_s):
                return []
            own = replace(own, at_s=max(own.at_s, math.nextafter(claim.at_s, math.inf)))
        return [_build_fact(waiting.key, replace(waiting.stored, claim=own), own.at_s)]


class _Search:
    """The reports for which one search has found no message yet. It does no I/O."""

    def __init__(self, due: Sequence[_Waiting]) -> None:
        self._open: dict[str, dict[str, _Waiting]] = defaultdict(dict)
        """The reports by their recipients and keys."""
        for waiting in due:
            self._open[waiting.stored.report.recipient][waiting.key] = waiting

    def list_addresses(self, keys: Collection[str]) -> frozenset[str]:
        """Return the recipients of the open reports that are still among `keys`."""
        return frozenset(address for address, reports in self._open.items() if any(key in keys for key in reports))

    def may_fit(self, mail: FoundMail) -> bool:
        """Return True if some open report may be about a message."""
        return next(self._list_fits(mail), None) is not None

    def take_matches(
        self, found: Sequence[object], current: dict[str, _Waiting], at: datetime
    ) -> Iterator[tuple[_Waiting, Fit, Match]]:
        """Yield each open report that is `current` with the newest of the messages that it fits, and close it."""
        messages = [mail for mail in found if isinstance(mail, FoundMail)]
        for mail in sorted(messages, key=lambda mail: mail.queue_id, reverse=True):
            known = list(list_late_outcomes(mail.notes))
            for waiting, fit, spelling, taken in list(self._list_fits(mail)):
                report = waiting.stored.report
                outcome = LateOutcome(report.kind, spelling, taken.hop, report.words, report.is_verified, at)
                is_new = not any(other.covers(outcome) for other in known)
                is_open = waiting.key in self._open[report.recipient] and waiting.key in current
                if is_open and (is_new or fit is Fit.CERTAIN):
                    del self._open[report.recipient][waiting.key]
                    known.append(outcome)
                    yield current[waiting.key], fit, Match(report, mail, taken, outcome, is_new)

    def _list_fits(self, mail: FoundMail) -> Iterator[tuple[_Waiting, Fit, str, HistoryNote]]:
        """Yield the open reports that fit a message, each with its recipient as sent and the exit's acceptance."""
        for address, spelling, taken in list_handovers(mail.history, self._open):
            for waiting in self._open[address].values():
                fit = waiting.stored.report.fit(mail.facts.message_id, taken.hop, taken.reply)
                was_sent_before = taken.at.timestamp() <= waiting.stored.received_s + CLAIM_S
                if fit is Fit.CERTAIN or (fit is Fit.POSSIBLE and was_sent_before):
                    yield waiting, fit, spelling, taken


def _build_fact(key: str, stored: Stored, version: float) -> Fact:
    return Fact(KIND, key, version, stored.received_s + LIFETIME_S, msgspec.json.encode(stored).decode())
