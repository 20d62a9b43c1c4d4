"""The admin calls `Search` and `GetReport`, with which a node answers for its own mail."""

from __future__ import annotations

import math
import re
from collections import Counter, defaultdict
from collections.abc import Collection
from datetime import UTC, datetime

from smtp_edge.admin.calls.handler import reads
from smtp_edge.admin.calls.members import node_names
from smtp_edge.admin.calls.selection import SelectionError, read_words
from smtp_edge.admin.responses.convert import convert_time
from smtp_edge.admin.responses.records import convert_mail, convert_refusal, narrow_recipients
from smtp_edge.base.monitoring.histogram import DELAY_BOUNDS_S
from smtp_edge.core.queue.query import Field, Query, Status, build_condition, build_word_condition
from smtp_edge.core.queue.sql.finding.finder import find_span
from smtp_edge.core.queue.sql.finding.refusals import FoundRefusal
from smtp_edge.core.queue.tally import NAMES_STORED, QUARTER_S
from smtp_edge.node.node import Node
from smtpmesh.admin.v1 import admin_pb2 as pb

RECORDS_DEFAULT, RECORDS_MAX = 50, 500
RECIPIENTS_DEFAULT = 20
PATTERNS_MAX = 50
"""The most words and patterns in one search. Each is compared with the whole index."""
CHARACTERS_MAX = 1000
"""The longest word or pattern. A Message-ID may be nearly as long as a line of a header."""
UNIX_S_MAX = 32_503_680_000
"""The beginning of the year 3000, after which no time is accepted."""
REPORT_DAYS_MAX, REPORT_PERIODS_MAX = 400, 1000
STEP_DEFAULT_S = 3600
FILTERED = tuple(field for field in Field if field is not Field.QUEUE_ID)
"""The fields that a `MailFilter` has under the same name."""
_NETWORK = re.compile(r"[0-9a-fA-F.:]+[.:][0-9a-fA-F]*/\d+")


@reads
async def search(node: Node, request: pb.SearchRequest) -> pb.SearchResponse:
    """Return a page of the messages and refusals that match a filter, or all records of some messages."""
    finder, settings, names = node.store.finder, node.settings.queue, node_names(node)
    query = read_query(request.filter, names)
    _check_texts("origins", [request.before, *request.origins], RECORDS_MAX + 1)
    response = pb.SearchResponse(history_s=settings.history_s, keeps_subjects=settings.history_subjects)
    if request.origins:
        found = await finder.look_up(request.origins)
    else:
        page = await finder.search(query, request.before, min(RECORDS_MAX, request.limit or RECORDS_DEFAULT))
        found, response.before = list(page.found), page.before
    response.finished_since, response.refused_since = map(convert_time, await finder.find_reach())
    span, recipients = find_span(query), build_condition(Field.RECIPIENT, request.filter.recipients)
    named = recipients or build_condition(Field.RECIPIENT, request.filter.words)
    for item in found:
        if isinstance(item, FoundRefusal):
            record = convert_refusal(item, node.settings.node.name, with_events=request.with_events)
        else:
            record = convert_mail(item, node.settings.node.name, names, with_events=request.with_events)
        narrow_recipients(record, item.facts, recipients, named, request.recipients_max or RECIPIENTS_DEFAULT)
        record.matches = span.first_id <= item.queue_id < span.end_id and query.matches(item.facts)
        record.matches &= _has_name_and_status(record, query)
        if record.matches or request.origins:
            response.records.append(record)
    return response


@reads
async def get_report(node: Node, request: pb.GetReportRequest) -> pb.GetReportResponse:
    """Add up the counts of the quarters of an hour that begin in a period."""
    starts_s = _read_periods(request)
    volumes, delays = [Counter[str]() for _ in starts_s], Counter[int]()
    rankings = defaultdict[str, Counter[str]](Counter)
    async for start_s, counts in node.store.finder.read_counts(starts_s.start, starts_s.stop):
        volumes[(start_s - starts_s.start) // starts_s.step].update(counts.volumes)
        delays.update(counts.delays)
        for ranking, names in (counts.rankings | {"providers": counts.providers, "overflow": counts.overflow}).items():
            rankings[ranking].update(names)
    counted_since = convert_time(await node.store.finder.find_first_count())
    response = pb.GetReportResponse(
        total=pb.Volumes(**sum(volumes, Counter())),
        delay_bounds_s=DELAY_BOUNDS_S,
        delay_counts=[delays[number] for number in range(len(DELAY_BOUNDS_S) + 1)],
        counted_since=counted_since,
    )
    for start_s, volume in zip(starts_s, volumes, strict=True):
        response.periods.add(start_unix_s=start_s, volumes=pb.Volumes(**volume))
    for ranking, ranked in rankings.items():
        for name, count in ranked.most_common(NAMES_STORED):
            getattr(response, ranking).add(name=name, count=count)
    return response


def read_query(asked: pb.MailFilter, node_ids: Collection[str]) -> Query:
    """Convert the filter of a search. Raises SelectionError.

    A queue id is also looked for as an origin at each of `node_ids`, so that a message is found by the id that its
    client was told even if its first relay is dead.
    """
    texts = {field: getattr(asked, field) for field in FILTERED if getattr(asked, field)}
    _check_texts(
        "words and patterns", [*asked.words, *(text for each in texts.values() for text in each)], PATTERNS_MAX
    )
    _check_texts("ids", asked.ids, RECORDS_MAX)
    if not all(0 <= unix_s <= UNIX_S_MAX for unix_s in (asked.since_unix_s, asked.until_unix_s)):
        raise SelectionError("a time must lie between the years 1970 and 3000")
    if any(map(_NETWORK.fullmatch, asked.clients)):
        raise SelectionError("write a network with a wildcard, such as 192.0.2.*, instead of a prefix length")
    conditions = [build_condition(field, each) for field, each in texts.items()]
    conditions += [build_word_condition(word) for word in asked.words if word.strip()]
    return Query(
        conditions=tuple(conditions),
        names=(*asked.ids, *(f"{node_id}/{name}" for name in asked.ids if "/" not in name for node_id in node_ids)),
        statuses=frozenset(read_words(asked.statuses, Status, "status")),
        since_at=datetime.fromtimestamp(asked.since_unix_s, UTC) if asked.since_unix_s else None,
        until_at=datetime.fromtimestamp(asked.until_unix_s, UTC) if asked.until_unix_s else None,
    )


def _check_texts(kind: str, texts: Collection[str], count_max: int) -> None:
    if len(texts) > count_max:
        raise SelectionError(f"{len(texts)} {kind} are too many: at most {count_max}")
    if any(len(text) > CHARACTERS_MAX or "\0" in text for text in texts):
        raise SelectionError(f"{kind} may have at most {CHARACTERS_MAX} characters each, and no NUL")


def _has_name_and_status(record: pb.MailRecord, query: Query) -> bool:
    if query.names and record.queue_id not in query.names and record.origin not in query.names:
        return False
    return not query.statuses or any(outcome.status in query.statuses for outcome in record.outcomes)


def _read_periods(request: pb.GetReportRequest) -> range:
    """Return the starts of the periods of a report, in seconds since 1970. Raises SelectionError."""
    step_s, since_s, until_s = request.step_s or STEP_DEFAULT_S, request.since_unix_s, request.until_unix_s
    if not 0 <= since_s < until_s <= min(UNIX_S_MAX, since_s + REPORT_DAYS_MAX * 86400):
        raise SelectionError(f"a report must end after it begins, and may cover at most {REPORT_DAYS_MAX} days")
    starts_s = range(math.ceil(since_s), math.ceil(until_s), step_s)
    if step_s % QUARTER_S or len(starts_s) > REPORT_PERIODS_MAX:
        raise SelectionError(f"a report has at most {REPORT_PERIODS_MAX} periods, each a multiple of {QUARTER_S} s")
    return starts_s
