"""Keeps the reports that wait for their message, and looks for those messages in this node's history.

Every node has every waiting report, and the one that finds the message withdraws the report. Most reports are about
the last minutes, so new ones are looked for there at once. Those that nobody has withdrawn are then looked for in the
whole history, at ever longer intervals. Each search serves all reports that are due, and is followed by a pause that is
several times as long.

A report that only *may* fit a message could fit one at several nodes. Each of them then *claims* it with the time of
its message, and the latest claim that has stood for `CLAIM_S` wins. A report that fits several messages equally well,
at one node or at several, counts for its address and for none of the messages.
"""

import asyncio
import contextlib
import dataclasses
import itertools
import math
from collections import OrderedDict, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import NamedTuple

import msgspec
import structlog
from msgspec.structs import replace

from smtp_edge.base.monitoring.causes import WARNING, Cause
from smtp_edge.base.monitoring.findings import Finding
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.control.shared_facts.journal import Fact, Journal, JournalError, decode_body, encode_body
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.queue.entry import HistoryNote
from smtp_edge.core.queue.late_outcomes import LateOutcome, list_handovers, list_late_outcomes
from smtp_edge.core.queue.search.query import Query, Status
from smtp_edge.core.queue.sql.finding.messages import FoundMail
from smtp_edge.features.feedback.report import FeedbackReport, Fit

log = structlog.get_logger()

KIND = "report"
WAITING_MAX = {True: 100_000, False: 10_000}
"""The most verified reports that may wait, and the most others. Strangers thus cannot crowd out a provider.

Beyond that, the oldest report of the webhook with the most reports gives way.
"""
MATCHED_KIND = "matched"
"""The kind of the fact that a report of a webhook has found its message within `LIFETIME_S`."""
MATCHED_RENEWAL_S = 3600.0
UNMATCHED_MIN = 5
"""Without such a fact, `health` names a webhook of which this many reports ..."""
UNMATCHED_S = 30.0
"""... have waited for this long."""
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
CANDIDATES_MAX = 10
"""When this many messages fit a report, the search for a better one ends."""
CLAIM_S = 7.0
"""The time in which the other nodes search their whole histories, and contest a claim. It is below `NEW_S`."""
NAMED_CLAIM_S = 1.0
"""That time for a report with a Message-ID. Such reports are many, so only recent mail is searched for a twin."""
CLOCK_SKEW_S = 2.0
"""A message may seem to have left this long after its report has come."""
CLAIM_LIFETIME_S = 300.0
"""After this time any node may replace a claim, because its node may be gone."""
WITHDRAWN = 1e18
"""The version that withdraws a report. It is above that of every claim, which is its time."""


class ReportClaim(msgspec.Struct, frozen=True):
    """A node's word that it has a message which may be that of a report. The names of the fields are stored."""

    node_id: str
    taken_s: float
    """When the exit took that message."""
    at_s: float
    is_ambiguous: bool = False
    """True if a further message fits the report."""


class Stored(msgspec.Struct, frozen=True, omit_defaults=True):
    """The body of a report's fact. The names of the fields are stored."""

    report: FeedbackReport
    received_s: float
    claim: ReportClaim | None = None


@dataclass(slots=True, eq=False)
class _Waiting:
    """A report with the times of its searches at this node, in monotonic seconds."""

    key: str
    stored: Stored
    seen_at: float
    full_search_at: float
    candidates: tuple[str, ...] | None = None
    """The queue ids of the messages that fit, once the whole history has been searched."""


@dataclass(frozen=True, slots=True)
class Match:
    """A report, and the message that it is about."""

    report: FeedbackReport
    mail: FoundMail
    taken: HistoryNote
    """The line of the history in which the exit has accepted the message."""
    outcome: LateOutcome
    is_new: bool
    """False if the history has this outcome already."""
    is_ambiguous: bool = False
    """True if the report may as well be about an earlier message."""

    @property
    def is_exact(self) -> bool:
        """Whether both the message and the recipient are known, so that the history and an event may name them."""
        return not (self.is_ambiguous or self.report.complaint_id)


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
        self._by_exit: dict[str, OrderedDict[str, _Waiting]] = defaultdict(OrderedDict)
        """The reports of each webhook, oldest first. Those that came by mail are under the empty name."""
        self._displaced: list[str] = []
        """The keys of the reports that have given way, and are still on disk."""
        self._matched_s: dict[str, float] = {}
        self._has_new = asyncio.Event()
        self._acting = asyncio.Lock()

    def __len__(self) -> int:
        return len(self._waiting)

    async def store(self, reports: Sequence[FeedbackReport]) -> None:
        """Store reports on disk, all or none. Raises JournalError."""
        new = [report for report in reports if report.key not in self._waiting]
        now_s = self._context.clock().timestamp()
        await self._journal.write([_build_fact(report.key, Stored(report, now_s), 0.0) for report in new])
        self._context.counters.reports.update((report.exit, "received") for report in new)

    def apply(self, fact: Fact) -> None:
        """Take a fact about a report."""
        before = self._drop(fact.key)
        stored = decode_body(fact, Stored)
        if stored is None:
            if before is not None:
                self._note_matched(before.stored.report.exit)
            return
        now = self._context.now()
        waiting = before or _Waiting(fact.key, stored, now, now + FULL_SEARCH_FIRST_S)
        waiting.stored = stored
        waiting.seen_at = now
        waiting.full_search_at = min(waiting.full_search_at, now + NEW_S)
        self._waiting[fact.key] = waiting
        self._new[fact.key] = waiting
        self._by_exit[stored.report.exit][fact.key] = waiting
        self._make_room(is_verified=stored.report.is_verified)
        self._has_new.set()

    def apply_matched(self, fact: Fact) -> None:
        """Take the fact that a report of a webhook has found its message."""
        self._matched_s[fact.key] = fact.version

    def list_facts(self) -> list[Fact]:
        """Return the facts of the waiting reports, for a journal that has lost them."""
        return [_build_fact(item.key, item.stored, 0.0) for item in self._waiting.values()]

    def list_findings(self, webhooks: Collection[str], now_s: float) -> Iterator[Finding]:
        """Yield a warning for each of these webhooks whose reports never find their messages."""
        for name in webhooks:
            reports = self._by_exit[name]
            oldest = itertools.islice(reports.values(), UNMATCHED_MIN)
            overdue_count = sum(item.stored.received_s + UNMATCHED_S <= now_s for item in oldest)
            if overdue_count == UNMATCHED_MIN and self._matched_s.get(name, -math.inf) + LIFETIME_S <= now_s:
                text = f"no report to the webhook of {name} matches mail of this cluster, and {len(reports)} wait"
                advice = "# Check that the URL at the provider ends with the name of the right smart host."
                yield Finding(Cause.WEBHOOK_UNMATCHED, name, WARNING, text, advice)

    async def delete_displaced(self) -> None:
        """Delete the reports that have given way from the disk. Raises JournalError."""
        keys = self._displaced
        self._displaced = []
        await self._journal.forget(KIND, keys)

    def prune(self, now_s: float) -> None:
        """Forget the reports that have waited for their whole lifetime."""
        expired = [item for item in self._waiting.values() if item.stored.received_s + LIFETIME_S <= now_s]
        for item in expired:
            self._drop(item.key)
            self._context.counters.reports[item.stored.report.exit, "expired"] += 1
        if expired:
            # Event feedback.unmatched: Reports were dropped after three days, because no node has their messages.
            log.info("feedback.unmatched", count=len(expired))

    def _make_room(self, *, is_verified: bool) -> None:
        counts = {name: len(reports) for name, reports in self._by_exit.items() if bool(name) is is_verified}
        if sum(counts.values()) > WAITING_MAX[is_verified]:
            name = max(counts, key=counts.__getitem__)
            oldest = next(iter(self._by_exit[name]))
            self._drop(oldest)
            self._displaced.append(oldest)
            self._context.counters.reports[name, "displaced"] += 1

    def _note_matched(self, name: str) -> None:
        now_s = self._context.clock().timestamp()
        if name and self._matched_s.get(name, -math.inf) + MATCHED_RENEWAL_S <= now_s:
            self._matched_s[name] = now_s
            self._journal.write_soon(Fact(MATCHED_KIND, name, now_s, now_s + LIFETIME_S, "{}"))

    def _drop(self, key: str) -> _Waiting | None:
        self._new.pop(key, None)
        if (waiting := self._waiting.pop(key, None)) is not None:
            del self._by_exit[waiting.stored.report.exit][key]
        return waiting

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
        is_whole = since_at is None
        searched_s = 0.0
        with contextlib.suppress(StoreError, JournalError):  # both report their own trouble
            async for page, took_s in self._read_pages(search, since_at):
                searched_s += took_s
                await self._settle(search.take_decided(page), is_whole=is_whole)
            await self._settle(search.take_rest(), is_whole=is_whole)
        await asyncio.sleep(max(pause_min_s, PAUSE_FACTOR * searched_s))

    async def _read_pages(
        self, search: _Search, since_at: datetime | None
    ) -> AsyncIterator[tuple[list[FoundMail], float]]:
        """Yield the mail to the recipients of open reports, newest first, with the time that the search took."""
        before = ""
        while addresses := search.list_addresses(self._waiting):
            began = self._context.now()
            query = Query(statuses=frozenset({Status.DELIVERED}), since_at=since_at, addresses=addresses)
            page = await self._context.store.finder.search(query, before, PAGE_COUNT)
            yield [mail for mail in page.found if isinstance(mail, FoundMail)], self._context.now() - began
            before = page.before
            if not before:
                return

    async def _settle(self, candidates: Mapping[str, Collection[str]], *, is_whole: bool) -> None:
        """Act on reports, given the queue ids that fit the key of each, and withdraw them. Claim those that only may.

        `is_whole` says that the search has covered the whole history.
        """
        if not candidates:
            return
        async with self._acting:  # the histories are read again, since the other search may have added to them
            found = await self._context.store.finder.look_up(sorted(set[str]().union(*candidates.values())))
            due = [self._waiting[key] for key in candidates if key in self._waiting]
            at = self._context.clock()
            matches = []
            facts = []
            for waiting, fit, match in _Search(due).choose_matches(found, at):
                if is_whole:
                    waiting.candidates = tuple(candidates[waiting.key])
                claim = self._plan_claim(waiting.stored.claim, match, at) if fit < Fit.CERTAIN else None
                if claim is None or self._has_won(waiting, fit, claim, at):
                    matches.append(dataclasses.replace(match, is_ambiguous=(claim or match).is_ambiguous))
                    facts.append(Fact(KIND, waiting.key, WITHDRAWN, waiting.stored.received_s + LIFETIME_S))
                elif claim != waiting.stored.claim:
                    facts.append(_build_fact(waiting.key, replace(waiting.stored, claim=claim), claim.at_s))
            await self._act(sorted(matches, key=lambda match: match.taken.at))
            await self._journal.write(facts)

    def _has_won(self, waiting: _Waiting, fit: Fit, claim: ReportClaim, at: datetime) -> bool:
        if claim.node_id != self._context.node_id:
            return False
        stood_s = at.timestamp() - claim.at_s
        if fit is Fit.NAMED:
            return stood_s >= NAMED_CLAIM_S
        return stood_s >= CLAIM_S and waiting.candidates is not None

    def _plan_claim(self, claim: ReportClaim | None, match: Match, at: datetime) -> ReportClaim:
        """Return the claim that a report should have, given its present one and a message of this node."""
        own = ReportClaim(self._context.node_id, match.taken.at.timestamp(), at.timestamp(), match.is_ambiguous)
        if claim is None:
            return own
        is_foreign = claim.node_id != own.node_id
        is_valid = is_foreign and own.at_s < claim.at_s + CLAIM_LIFETIME_S
        has_twin = is_foreign and claim.taken_s != own.taken_s  # a takeover copies a message with its history
        best = claim if is_valid and claim.taken_s >= own.taken_s else own
        best = replace(best, is_ambiguous=has_twin or claim.is_ambiguous or own.is_ambiguous, at_s=claim.at_s)
        return claim if best == claim else replace(best, at_s=max(own.at_s, math.nextafter(claim.at_s, math.inf)))


class _Candidate(NamedTuple):
    """A message that fits a report. Of two candidates, the one with the higher `rank` is meant."""

    fit: Fit
    match: Match

    @property
    def rank(self) -> tuple[Fit, bool]:
        return self.fit, self.match.is_new


class _Search:
    """The reports for which one search still looks for messages. It does no I/O."""

    def __init__(self, due: Sequence[_Waiting]) -> None:
        self._open: dict[str, dict[str, _Waiting]] = defaultdict(dict)
        """The reports by their recipients and keys."""
        self._found: dict[str, set[str]] = defaultdict(set)
        """The queue ids of the messages that fit so far, by the keys of the reports."""
        for waiting in due:
            self._open[waiting.stored.report.recipient][waiting.key] = waiting
            if waiting.candidates:
                self._found[waiting.key].update(waiting.candidates)

    def list_addresses(self, keys: Collection[str]) -> frozenset[str]:
        """Return the recipients of the open reports that are still among `keys`."""
        return frozenset(address for address, reports in self._open.items() if any(key in keys for key in reports))

    def take_decided(self, page: Sequence[FoundMail]) -> dict[str, set[str]]:
        """Read a page of the history. Close and return the reports for which older mail would change nothing."""
        decided = {}
        for mail in page:
            for waiting, candidate in self._list_candidates(mail, mail.entry.received_at):
                self._found[waiting.key].add(mail.queue_id)
                if candidate.fit is Fit.CERTAIN or len(self._found[waiting.key]) >= CANDIDATES_MAX:
                    del self._open[waiting.stored.report.recipient][waiting.key]
                    decided[waiting.key] = self._found.pop(waiting.key)
        return decided

    def take_rest(self) -> dict[str, set[str]]:
        """Return the queue ids that fit the reports which are still open at the end of the search."""
        return self._found

    def choose_matches(self, found: Sequence[object], at: datetime) -> Iterator[tuple[_Waiting, Fit, Match]]:
        """Yield each report with the newest of the messages that it fits best."""
        candidates: dict[_Waiting, list[_Candidate]] = defaultdict(list)
        for mail in (mail for mail in found if isinstance(mail, FoundMail)):
            for waiting, candidate in self._list_candidates(mail, at):
                candidates[waiting].append(candidate)
        added: dict[str, list[LateOutcome]] = defaultdict(list)
        for waiting, some in sorted(candidates.items(), key=lambda item: item[0].stored.report.has_private_id):
            best = max(some, key=lambda candidate: (candidate.rank, candidate.match.taken.at))
            match = dataclasses.replace(best.match, is_ambiguous=sum(item.rank == best.rank for item in some) > 1)
            if match.is_exact:  # two reports in one search may have the same outcome
                outcomes = added[match.mail.queue_id]
                is_repeat = any(other.covers(match.outcome) for other in outcomes)
                match = dataclasses.replace(match, is_new=match.is_new and not is_repeat)
                outcomes.append(match.outcome)
            yield waiting, best.fit, match

    def _list_candidates(self, mail: FoundMail, at: datetime) -> list[tuple[_Waiting, _Candidate]]:
        """Return the open reports that fit a message, each with the acceptance that it fits best."""
        known = list(list_late_outcomes(mail.notes))
        best: dict[_Waiting, _Candidate] = {}
        for address, spelling, taken in list_handovers(mail.history, self._open):
            for waiting in self._open[address].values():
                report = waiting.stored.report
                fit = report.fit(mail.facts.message_id, taken.hop, taken.reply, mail.queue_id)
                if fit <= (best[waiting].fit if waiting in best else Fit.NONE):
                    continue
                outcome = LateOutcome(report.kind, spelling, taken.hop, report.words, report.is_verified, at)
                is_new = bool(report.complaint_id) or not any(other.covers(outcome) for other in known)
                was_sent_before = taken.at.timestamp() <= waiting.stored.received_s + CLOCK_SKEW_S
                if fit is not Fit.POSSIBLE or (is_new and was_sent_before):
                    best[waiting] = _Candidate(fit, Match(report, mail, taken, outcome, is_new))
        return list(best.items())


def _build_fact(key: str, stored: Stored, version: float) -> Fact:
    return Fact(KIND, key, version, stored.received_s + LIFETIME_S, encode_body(stored))
