"""The admin calls with which a node answers for its own mail: searches, reports, and the series for charts."""

import math
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from operator import add

from msgspec import structs

from router.hop_ids import name_provider
from smtp_edge.admin.calls.handler import reads
from smtp_edge.admin.calls.members import node_names
from smtp_edge.admin.calls.selection import SelectionError, read_words
from smtp_edge.admin.responses.convert import convert_time
from smtp_edge.admin.responses.records import (
    convert_mail,
    convert_refusal,
    find_members,
    list_own_replies,
    narrow_recipients,
)
from smtp_edge.base.monitoring.histogram import BUCKETS, DELAY_BOUNDS_S
from smtp_edge.core.queue.search.query import (
    COPIES_MAX,
    AttemptFilter,
    Field,
    Query,
    Status,
    build_condition,
    build_word_condition,
)
from smtp_edge.core.queue.search.searched_recipients import SearchedRecipients, list_targets
from smtp_edge.core.queue.sql.finding.finder import Found, compute_span
from smtp_edge.core.queue.sql.finding.presence import INHERITED
from smtp_edge.core.queue.sql.finding.refusals import FoundRefusal
from smtp_edge.core.queue.statistics.tally import (
    BOUNCED,
    FAILED,
    FAILING,
    LATE_VOLUMES,
    NAMES_STORED,
    QUARTER_S,
    Counts,
)
from smtp_edge.node.node import Node
from smtpmesh.admin.v1 import admin_pb2 as pb

RECORDS_DEFAULT = 50
"""How many records a page has if the request sets no limit."""
RECORDS_MAX = 500
"""The most records on a page, and the most ids in a request."""
RECIPIENTS_DEFAULT = 20
"""How many recipients a record lists if the request sets no limit."""
PATTERNS_MAX = 50
"""The most words and patterns in one search. Each is compared with the whole index."""
CHARACTERS_MAX = 1000
"""The longest word or pattern. A Message-ID may be nearly as long as a line of a header."""
UNIX_S_MAX = 32_503_680_000
"""The beginning of the year 3000, after which no time is accepted."""
REPORT_DAYS_MAX = 400
"""The longest time that one report may cover, which is a little more than a year."""
REPORT_PERIODS_MAX = 1000
"""The most periods into which a report may be divided. This bounds the size of the response."""
NAMES_SUMMED_MAX = 100_000
"""Beyond this many names, which takes over ten days, a ranking drops its rarer half. This bounds a report's memory."""
STEP_DEFAULT_S = 3600
"""The length of a report's periods if the request sets none."""
FILTERED = tuple(field for field in Field if field is not Field.QUEUE_ID)
"""The fields that a `MailFilter` has under the same name."""
INCLUDED = {Status.BOUNCED: Status.BOUNCED_LATER, Status.DELIVERED: Status.COMPLAINED}
"""A search for the first status also finds mail with the second."""
_NETWORK = re.compile(r"[0-9a-fA-F.:]+[.:][0-9a-fA-F]*/\d+")


@reads
async def search(node: Node, request: pb.SearchRequest) -> pb.SearchResponse:
    """Return a page of the messages and refusals that match a filter, or all records of some messages."""
    finder = node.store.finder
    settings = node.settings.queue
    names = node_names(node)
    query = read_query(request.filter, names)
    _check_texts("origins", [request.before, *request.origins], RECORDS_MAX + 1)
    _check_filter(request.named_by, request.named_by.recipients)
    response = pb.SearchResponse(
        history_s=settings.history_s, keeps_subjects=settings.history_subjects, knows_attempts=True
    )
    if request.origins:
        items = _drop_other_copies(await finder.look_up(request.origins), query)
    else:
        page = await finder.search(query, request.before, min(RECORDS_MAX, request.limit or RECORDS_DEFAULT))
        items = list(page.found)
        response.before = page.before
    response.finished_since, response.refused_since = map(convert_time, await finder.find_reach())
    span = compute_span(query)
    searched = SearchedRecipients.read(request.filter.recipients, request.filter.words)
    named_by = SearchedRecipients.read(request.named_by.recipients, request.named_by.words)
    given = frozenset(request.given)
    for item in items:
        has_texts = query.matches(item.facts)
        named = searched.select_stored(item.facts) if has_texts or searched.required else set()
        named |= named_by.select_stored(item.facts) | list_targets(item.facts, given)
        if named and query.reads_replies and not isinstance(item, FoundRefusal):
            has_texts &= query.matches(structs.replace(item.facts, replies=list_own_replies(item, named)))
        members = [] if isinstance(item, FoundRefusal) else find_members(item, named)
        if isinstance(item, FoundRefusal):
            record = convert_refusal(item, node.settings.node.name, with_events=request.with_events)
        else:
            mark_missed = node.senders.held.mark_missed
            record = convert_mail(
                replace(item, deliveries=tuple(map(mark_missed, item.deliveries))),
                node.settings.node.name,
                names,
                with_events=request.with_events,
                outages=node.canaries.outages,
                named=named,
                members=list(map(mark_missed, members)),
                find_cause=node.dispatcher.describe_cause,
            )
        count_max = request.recipients_max or RECIPIENTS_DEFAULT
        narrow_recipients(record, named, count_max, only_named=bool(members or searched.required))
        record.matches = span.first_id <= item.queue_id < span.end_id and has_texts
        record.matches &= _has_name_and_status(record, query)
        record.matches &= not (request.origins and query.attempt)  # a look-up does not check the attempts
        if record.matches or request.origins:
            response.records.append(record)
    return response


@reads
async def get_report(node: Node, request: pb.GetReportRequest) -> pb.GetReportResponse:
    """Add up the counts of the quarters of an hour that begin in a period."""
    starts_s = _read_periods(request, QUARTER_S)
    volumes = [Counter[str]() for _ in starts_s]
    delays: Counter[int] = Counter()
    rankings: dict[str, Counter[str]] = defaultdict(Counter)
    async for start_s, counts in node.store.finder.read_counts(starts_s.start, starts_s.stop):
        volume = volumes[(start_s - starts_s.start) // starts_s.step]
        volume.update(counts.volumes)
        volume.update(counts.further.get(LATE_VOLUMES, {}))
        delays.update(counts.delays)
        rankings[FAILING].update(counts.further.get(FAILING, {}))
        for ranking, names in (counts.rankings | {"providers": counts.providers, "overflow": counts.overflow}).items():
            rankings[ranking].update(names)
            if len(rankings[ranking]) > NAMES_SUMMED_MAX:
                rankings[ranking] = Counter(dict(rankings[ranking].most_common(NAMES_SUMMED_MAX // 2)))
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


@reads
async def get_series(node: Node, request: pb.GetSeriesRequest) -> pb.GetSeriesResponse:
    """Add up each provider's counts of the minutes that begin in a period."""
    starts_s = _read_periods(request, 60)
    sums: dict[tuple[str, int], list[int]] = defaultdict(lambda: [0] * (BOUNCED + 1))
    async for start_s, counts in node.store.finder.read_counts(starts_s.start // QUARTER_S * QUARTER_S, starts_s.stop):
        for provider, rows in _get_minutes(counts).items():
            for minute, row in rows.items():
                at_s = start_s + 60 * minute
                if starts_s.start <= at_s < starts_s.stop:
                    period = (at_s - starts_s.start) // starts_s.step
                    sums[provider, period] = list(map(add, sums[provider, period], row, strict=False))
    return pb.GetSeriesResponse(
        points=(
            pb.SeriesPoint(
                provider=name,
                period=period,
                delay_counts=row[:BUCKETS],
                failed_attempts=row[FAILED],
                bounced=row[BOUNCED],
            )
            for (name, period), row in sums.items()
        )
    )


@reads
async def list_presences(node: Node, _request: pb.ListPresencesRequest) -> pb.ListPresencesResponse:
    """List the periods in which this node saw each member running."""
    response = pb.ListPresencesResponse()
    running = node.list_running()
    for stored_id, name, since_s, until_s in await node.store.finder.read_presences():
        node_id = stored_id.removeprefix(INHERITED)
        item = response.presences.add(node_id=node_id, name=name, since_unix_s=since_s, until_unix_s=until_s)
        item.own = node_id == node.identity.node_id or stored_id.startswith(INHERITED)
        item.running = node_id in running
    return response


def read_query(asked: pb.MailFilter, node_ids: Collection[str]) -> Query:
    """Convert the filter of a search. Raises SelectionError.

    A queue id is also looked for as an origin at each of `node_ids`, so that a message is found by the id that its
    client was given even if its first node is dead.
    """
    texts = {field: getattr(asked, field) for field in FILTERED if getattr(asked, field)}
    _check_filter(asked, [text for field_texts in texts.values() for text in field_texts])
    conditions = [build_condition(field, field_texts) for field, field_texts in texts.items()]
    conditions += [build_word_condition(word) for word in asked.words if word.strip()]
    attempt = _read_attempt_filter(asked)
    statuses = read_words(asked.statuses, Status, "status")
    origins = [f"{node_id}/{name}" for name in asked.ids if "/" not in name for node_id in node_ids]
    return Query(
        conditions=tuple(conditions),
        names=(*asked.ids, *origins),
        statuses=frozenset((*statuses, *(INCLUDED[status] for status in statuses if status in INCLUDED))),
        since_at=None if attempt else _read_time(asked.since_unix_s),  # mail may have arrived long before its attempt
        until_at=_read_time(asked.until_unix_s),
        attempt=attempt,
    )


def _drop_other_copies(items: Sequence[Found], query: Query) -> list[Found]:
    """Leave out the records that do not match, if a peer has passed on more than `COPIES_MAX` copies of a message."""
    origins = [item.queue_id if isinstance(item, FoundRefusal) else item.entry.global_id for item in items]
    counts = Counter(origins)
    pairs = zip(items, origins, strict=True)
    return [item for item, origin in pairs if counts[origin] <= COPIES_MAX or query.matches(item.facts)]


def _check_filter(asked: pb.MailFilter, patterns: Sequence[str]) -> None:
    """Raise SelectionError if a filter, whose fields have `patterns`, is too large or has an invalid value."""
    _check_texts("words and patterns", [*asked.words, *patterns], PATTERNS_MAX)
    _check_texts("ids", asked.ids, RECORDS_MAX)
    _check_texts("providers", asked.exits, PATTERNS_MAX)
    if not 0 <= asked.slower_s <= UNIX_S_MAX:
        raise SelectionError("a delay must lie between 0 and a thousand years")
    if not all(0 <= unix_s <= UNIX_S_MAX for unix_s in (asked.since_unix_s, asked.until_unix_s)):
        raise SelectionError("a time must lie between the years 1970 and 3000")
    if any(map(_NETWORK.fullmatch, asked.clients)):
        raise SelectionError("write a network with a wildcard, such as 192.0.2.*, instead of a prefix length")


def _read_attempt_filter(asked: pb.MailFilter) -> AttemptFilter | None:
    """Return the part of a filter that concerns delivery attempts, or None if it has none. Raises SelectionError."""
    if not (asked.exits or asked.slower_s or asked.failed_attempt):
        return None
    if asked.ids:
        raise SelectionError("an id names one message, and cannot be combined with a provider or a delay")
    providers = tuple(name.lower() for name in asked.exits)
    since_at = _read_time(asked.since_unix_s)
    until_at = _read_time(asked.until_unix_s)
    return AttemptFilter(providers, since_at, until_at, asked.slower_s, asked.failed_attempt)


def _read_time(unix_s: float) -> datetime | None:
    """Convert a time of a filter, in which 0 means no bound."""
    return datetime.fromtimestamp(unix_s, UTC) if unix_s else None


def _check_texts(kind: str, texts: Collection[str], count_max: int) -> None:
    if len(texts) > count_max:
        raise SelectionError(f"{len(texts)} {kind} are too many: at most {count_max}")
    if any(len(text) > CHARACTERS_MAX or "\0" in text for text in texts):
        raise SelectionError(f"{kind} may have at most {CHARACTERS_MAX} characters each, and no NUL")


def _get_minutes(counts: Counts) -> Mapping[str, Mapping[int, Sequence[int]]]:
    """Return the rows of a quarter of an hour by provider and minute.

    If the quarter has delays but no rows, its delays are returned as the first minute of a provider without a name.
    """
    if counts.minutes or not counts.delays:
        return counts.minutes
    return {"": {0: [counts.delays.get(place, 0) for place in range(BOUNCED + 1)]}}


def _has_name_and_status(record: pb.MailRecord, query: Query) -> bool:
    """Return True if a record meets the query's conditions on ids, statuses and providers.

    If the search names some recipients, one of these must meet them.
    """
    if query.names and record.queue_id not in query.names and record.origin not in query.names:
        return False
    outcomes = [outcome for outcome in record.outcomes if outcome.named_count] or list(record.outcomes)
    attempt = query.attempt
    if attempt and attempt.providers and not attempt.failed:
        # Mail that a wanted provider was only tried for, and that went on to another provider, does not match.
        outcomes = [outcome for outcome in outcomes if name_provider(outcome.hop).lower() in attempt.providers]
    elif not query.statuses:
        return True
    return any(not query.statuses or outcome.status in query.statuses for outcome in outcomes)


def _read_periods(request: pb.GetReportRequest | pb.GetSeriesRequest, unit_s: int) -> range:
    """Return the starts of the periods of a report, in seconds since 1970. Raises SelectionError."""
    step_s = request.step_s or STEP_DEFAULT_S
    since_s = request.since_unix_s
    until_s = request.until_unix_s
    if not 0 <= since_s < until_s <= min(UNIX_S_MAX, since_s + REPORT_DAYS_MAX * 86400):
        raise SelectionError(f"a report must end after it begins, and may cover at most {REPORT_DAYS_MAX} days")
    starts_s = range(math.ceil(since_s), math.ceil(until_s), step_s)
    if step_s % unit_s or len(starts_s) > REPORT_PERIODS_MAX:
        raise SelectionError(f"a report has at most {REPORT_PERIODS_MAX} periods, each a multiple of {unit_s} s")
    return starts_s
