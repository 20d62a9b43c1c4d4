"""Merges what several nodes answer to `Search` and `GetReport` into one list of messages, or one report.

A message that crossed nodes has a record at each of them, with different queue ids and one origin. The messages with
which a list or an alias has replaced it count as its parts. These functions do no I/O; `search.py` makes the calls.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from operator import attrgetter

from smtp_edge.base.monitoring.histogram import find_bucket
from smtp_edge.core.queue.history_events import HistoryEvent
from smtp_edge.core.queue.search.query import COPIES_MAX
from smtp_edge.core.queue.search.searched_recipients import SearchedRecipients
from smtpmesh.admin.v1 import admin_pb2 as pb
lazy from smtp_edge.core.queue.old_rows import read_parent_id

BY_URGENCY = (
    "held",
    "waiting",
    "bounced",
    "bounced-later",
    "removed",
    "refused",
    "complained",
    "delivered",
    "passed",
    "expanded",
)
"""The statuses of recipients. A message has the first of these that any of its recipients has."""
RANKINGS = (
    "senders",
    "sender_domains",
    "recipients",
    "recipient_domains",
    "bounce_reasons",
    "deferral_reasons",
    "refusal_reasons",
    "refused_clients",
    "providers",
    "overflow",
    "failing_recipients",
)
"""The fields of a report that list names with counts."""


def cut_page(pages: Sequence[pb.SearchResponse], limit: int) -> tuple[list[pb.MailRecord], str]:
    """Return the records of the newest `limit` messages in the nodes' pages, and the position of the next page.

    Records are left for the next page if some node has not searched as far back yet, so that the order holds.
    """
    searched_to = max((page.before for page in pages), default="")
    records = [record for page in pages for record in page.records if record.queue_id >= searched_to]
    records.sort(key=attrgetter("queue_id"), reverse=True)
    origins: set[str] = set()
    for number, record in enumerate(records):
        origins.add(record.origin)
        if len(origins) > limit:
            return records[:number], records[number - 1].queue_id
    return records, searched_to


def drop_other_members(records: Sequence[pb.MailRecord], wanted: pb.MailFilter) -> list[pb.MailRecord]:
    """Leave out the peers' copies for other recipients, if the search names one of more than `COPIES_MAX`.

    A peer that has got only a few copies cannot tell that they belong to a large message.
    """
    searched = SearchedRecipients.read(wanted.recipients, wanted.words)

    def is_named(record: pb.MailRecord) -> bool:
        return bool(searched.select(record.sender, record.recipients))

    large = {record.origin for record in records if record.recipient_count > COPIES_MAX and is_named(record)}

    def is_other_copy(record: pb.MailRecord) -> bool:
        return record.origin in large and record.relays_before > 0 and not is_named(record)

    return [record for record in records if record.matches or not is_other_copy(record)]


def merge_records(records: Iterable[pb.MailRecord], before: str = "") -> list[pb.FoundMessage]:
    """Group records into messages, newest first. Of two records with one node and queue id, the later one counts.

    A message is left out if one of its matching records is not below the position `before`, because an earlier page
    has shown it.
    """
    latest = {(record.node_name, record.queue_id): record for record in records}
    by_origin: dict[str, list[pb.MailRecord]] = defaultdict(list)
    for record in latest.values():
        by_origin[record.origin].append(record)
    for group in by_origin.values():
        group.sort(key=lambda record: (record.relays_before, record.queue_id, _rank_owner(record)))
    _join_expansions(by_origin)
    messages = [_build_message(group) for group in by_origin.values() if not _was_shown(group, before)]
    return sorted(messages, key=attrgetter("id"), reverse=True)


def _join_expansions(by_origin: dict[str, list[pb.MailRecord]]) -> None:
    """Move the records of each message that an alias or a list has created into the group of the original message."""
    parents = {record.queue_id: record.origin for group in by_origin.values() for record in group}
    # The newest come first, so that an expansion has collected its own expansions before it is moved.
    for origin in sorted(by_origin, key=lambda origin: by_origin[origin][0].queue_id, reverse=True):
        parent = parents.get(find_parent_id(by_origin[origin][0]), origin)
        if parent != origin and parent in by_origin:
            by_origin[parent] += by_origin.pop(origin)


def _was_shown(records: Sequence[pb.MailRecord], before: str) -> bool:
    """Return True if one of a message's records has matched on a page above the position `before`."""
    return bool(before) and any(record.matches and record.queue_id >= before for record in records)


def list_expansions(records: Iterable[pb.MailRecord], parents: Iterable[pb.MailRecord]) -> list[pb.MailRecord]:
    """Return the records that carry one of `parents` on to the targets of an alias, and are not notices about it."""
    queue_ids = {parent.queue_id for parent in parents}
    return [record for record in records if find_parent_id(record) in queue_ids]


def find_parent_id(record: pb.MailRecord) -> str:
    """Return the queue id of the message from which an alias or a list has made this one, or an empty string."""
    return record.parent_id if record.HasField("parent_id") else read_parent_id(record.client)


def _build_message(records: list[pb.MailRecord]) -> pb.FoundMessage:
    """Combine the records of one message, oldest first. The most urgent of their outcomes becomes its status."""
    _drop_repeated_outcomes(records)
    _name_certain_targets(records)
    first = records[0]
    message = pb.FoundMessage(id=first.origin.rpartition("/")[2], first=first, records=records)
    message.first.subject = next((record.subject for record in records if record.subject), "")
    outcomes = [outcome for record in reversed(records) for outcome in record.outcomes]
    if outcomes:
        outcome = min(outcomes, key=lambda outcome: rank_status(outcome.status))
        message.status = outcome.status
        message.node_name = outcome.node_name
        message.outcome.CopyFrom(outcome)
        message.mixed = any(other.status not in (outcome.status, "expanded", "passed") for other in outcomes)
    message.timeline.extend(_merge_events(_drop_other_parts(records)))
    for record in (message.first, *message.records):
        record.ClearField("events")
    return message


def list_named(record: pb.MailRecord) -> list[str]:
    """Return the listed recipients of a record that the search names."""
    return [address for outcome in record.outcomes for address in outcome.recipients[: outcome.named_count]]


def _name_certain_targets(records: Sequence[pb.MailRecord]) -> None:
    """Name the targets of a named alias in the records that do not know their sources, where no doubt is possible.

    That is so if the message has no other alias, and for the addresses that an earlier node has named.
    """
    parents = {record.queue_id for record in records if _names_all_aliases(record)}
    whole = {record.origin for record in records if find_parent_id(record) in parents}
    named = defaultdict[str, set[str]](set)
    for record in records:
        for outcome in () if record.knows_sources or list_named(record) else record.outcomes:
            known = named[record.origin]
            outcome.recipients.sort(key=lambda address: address not in known)
            is_whole = record.origin in whole
            outcome.named_count = outcome.recipient_count if is_whole else len(known.intersection(outcome.recipients))
        named[record.origin].update(list_named(record))


def _names_all_aliases(record: pb.MailRecord) -> bool:
    aliases = [outcome for outcome in record.outcomes if outcome.status == "expanded"]
    has_all_outcomes = sum(outcome.recipient_count for outcome in record.outcomes) == record.recipient_count
    is_complete = has_all_outcomes or len(record.expanded_to) == 1
    return is_complete and {outcome.named_count == outcome.recipient_count for outcome in aliases} == {True}


def _drop_other_parts(records: Sequence[pb.MailRecord]) -> Sequence[pb.MailRecord]:
    """Leave out the later records that certainly have none of the recipients whom a search names."""
    if not any(map(list_named, records)):
        return records
    untraced = {record.origin for record in records if find_parent_id(record) and not record.knows_sources}
    first, *later = records
    return [first, *(record for record in later if list_named(record) or record.origin in untraced)]


def _drop_repeated_outcomes(records: Sequence[pb.MailRecord]) -> None:
    """Remove the second copy of each outcome from before a takeover, which both the old and the new owner report."""
    reporters: dict[tuple[str, ...], str] = {}
    for record in records:
        for number, outcome in reversed(list(enumerate(record.outcomes))):
            key = record.queue_id, outcome.node_name, outcome.status, outcome.reply, *outcome.recipients
            if reporters.setdefault(key, record.node_name) != record.node_name:
                del record.outcomes[number]


def rank_status(status: str) -> int:
    """Return a sort key that puts the status first that needs most attention."""
    return BY_URGENCY.index(status) if status in BY_URGENCY else 0  # a newer node may know more statuses


def _rank_owner(record: pb.MailRecord) -> tuple[bool, int]:
    """Return a sort key that puts the former owners of a message before the node that has taken it over."""
    has_moved = any((outcome.status, outcome.state) == ("passed", "failed") for outcome in record.outcomes)
    return not has_moved, sum(event.event == HistoryEvent.ADOPTED for event in record.events)


def _merge_events(records: Sequence[pb.MailRecord]) -> list[pb.MailEvent]:
    """Return the events node by node. Sorting all by time would put a delivery before the transfer that led to it.

    After a takeover, two nodes have one queue id and the same early events, which are returned once.
    """
    by_id: dict[str, list[pb.MailEvent]] = defaultdict(list)
    for record in records:
        events = by_id[record.queue_id]
        known = {(event.at, event.event, event.detail) for event in events}
        events += [event for event in record.events if (event.at, event.event, event.detail) not in known]
        if known:
            events.sort(key=attrgetter("at"))
    return [event for events in by_id.values() for event in events]


def merge_reports(reports: Sequence[pb.GetReportResponse]) -> pb.GetReportResponse:
    """Add up the nodes' reports about one period. A node counts only the mail that entered or left the mesh there."""
    merged = pb.GetReportResponse()
    if not reports:
        return merged
    for periods in zip(*(report.periods for report in reports), strict=False):
        volumes = _add_volumes([period.volumes for period in periods])
        merged.periods.add(start_unix_s=periods[0].start_unix_s, volumes=volumes)
    merged.total.CopyFrom(_add_volumes([report.total for report in reports]))
    merged.delay_bounds_s.extend(reports[0].delay_bounds_s)
    merged.delay_counts.extend(map(sum, zip(*(report.delay_counts for report in reports), strict=False)))
    for field in RANKINGS:
        counts: Counter[str] = Counter()
        for report in reports:
            counts.update({item.name: item.count for item in getattr(report, field)})
        for name, count in sorted(counts.items(), key=lambda item: (-item[1], item[0])):
            getattr(merged, field).add(name=name, count=count)
    merged.counted_since = min((report.counted_since for report in reports if report.counted_since), default="")
    return merged


def _add_volumes(parts: Sequence[pb.Volumes]) -> pb.Volumes:
    names = [field.name for field in pb.Volumes.DESCRIPTOR.fields]
    return pb.Volumes(**{name: sum(getattr(part, name) for part in parts) for name in names})


def find_delay_s(report: pb.GetReportResponse, share: float) -> float | None:
    """Return a time within which at least `share` (0 to 1) of the report's deliveries were made, or None without any.

    The result is one of the report's bounds, or infinity if the deliveries took longer than the last bound.
    """
    bucket = find_bucket(report.delay_counts, share)
    return None if bucket is None else (*report.delay_bounds_s, math.inf)[bucket]
