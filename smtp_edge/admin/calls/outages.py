"""The admin calls that tell of past outages: from this node's outage log, and merged from those of all nodes."""

import asyncio
import contextlib
import math
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime

from google.protobuf.message import Message

from gossip.status import EventKind, GossipEvent, MemberState, MemberStatus
from smtp_edge.admin import outage_words
from smtp_edge.admin.calls.forwarder import AWAY, Forwarder
from smtp_edge.admin.calls.handler import INVALID_ARGUMENT, reads
from smtp_edge.admin.calls.search import UNIX_S_MAX
from smtp_edge.admin.client.answers import CallError, Failure, NodeAnswer
from smtp_edge.admin.client.connection import READER_HEADER
from smtp_edge.admin.client.outages import DAY_S, OUTAGES_MAX, add_counts, merge_sightings, plan_counts, plan_sightings
from smtp_edge.base.monitoring.histogram import BUCKETS
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.queue.statistics.outage_log import (
    Page,
    Summary,
    count_mail,
    find_quarter,
    join_spells,
    list_estimated,
)
from smtp_edge.node.events import NamedEvent
from smtp_edge.node.node import Node
from smtpmesh.admin.v1 import admin_pb2 as pb

MEMBER_S = 4.0
"""How long another member may take for each of the two rounds. Both must fit into a caller's usual timeout."""
RECALL_S = 2.0
"""How long a stream of events waits for the stored outages. It must also begin while the disk hangs."""


@reads
async def list_outages(node: Node, request: pb.ListOutagesRequest) -> pb.ListOutagesResponse:
    """Merge the outages that all members have seen in a period, and add the mail that they delivered meanwhile."""
    until_s = request.until_unix_s or node.context.clock().timestamp()
    since_s = request.since_unix_s or max(0.0, until_s - DAY_S)
    _check_period(since_s, until_s)
    name = node.settings.node.name
    others = _list_others(node.gossip.members())
    first = plan_sightings(since_s, until_s)
    outage_logs = [NodeAnswer(name, await list_sightings.function(node, first))]
    outage_logs += await _ask(node, others, "ListSightings", first, pb.ListSightingsResponse.FromString)
    merged = await asyncio.to_thread(merge_sightings, outage_logs, since_s, until_s)
    if merged.outages:
        second = plan_counts(merged)
        others = [member for member in others if member.name in merged.nodes]
        counts = [NodeAnswer(name, await get_delivered.function(node, second))]
        counts += await _ask(node, others, "GetDelivered", second, pb.GetDeliveredResponse.FromString)
        add_counts(merged, counts)
    return merged


@reads
async def list_sightings(node: Node, request: pb.ListSightingsRequest) -> pb.ListSightingsResponse:
    """List what this node has seen in the quarters of an hour that touch a period."""
    _check_period(request.since_unix_s, request.until_unix_s)
    last_look_s = node.store.finder.outage_log.last_look_s
    return convert_outage_log(await _read_summaries(node, request.since_unix_s, request.until_unix_s), last_look_s)


@reads
async def get_delivered(node: Node, request: pb.GetDeliveredRequest) -> pb.GetDeliveredResponse:
    """Count the recipients that each provider has taken from this node in some periods."""
    if len(request.periods) > 2 * OUTAGES_MAX:
        raise CallError(f"a request may have at most {2 * OUTAGES_MAX} periods", INVALID_ARGUMENT)
    ends_s = []
    for period in request.periods:
        _check_period(period.since_unix_s, period.until_unix_s)
        ends_s += [period.since_unix_s, period.until_unix_s]
    pages = await _read_pages(node, ends_s) if ends_s else []
    response = pb.GetDeliveredResponse()
    for period in request.periods:
        providers = response.periods.add().providers
        routes = set(period.routes)
        mail = count_mail(pages, period.since_unix_s, period.until_unix_s, routes, only_backlog=period.only_backlog)
        estimated = list_estimated(pages, period.since_unix_s, period.until_unix_s, routes)
        for name in dict.fromkeys([*mail, *sorted(estimated)]):
            counts = [mail[name][bucket] for bucket in range(BUCKETS)]
            providers.add(provider=name, recipients=sum(counts), delay_counts=counts, is_estimate=name in estimated)
        await asyncio.sleep(0)  # mail goes on between the periods
    return response


async def recall_outages(node: Node) -> list[NamedEvent]:
    """Return an event for each outage that this node saw before its start, the oldest first."""
    name = node.settings.node.name
    until_s = node.events.began_at.timestamp()
    outage_log = pb.ListSightingsResponse()
    with contextlib.suppress(StoreError, TimeoutError):
        async with asyncio.timeout(RECALL_S):
            outage_log = await list_sightings.function(node, plan_sightings(0, until_s))
    events = []
    for outage in reversed(merge_sightings([NodeAnswer(name, outage_log)], 0, until_s).outages):
        if outage.subject:
            text = ": ".join(filter(None, (outage_words.summarise(outage), outage_words.describe_reason(outage))))
            event = GossipEvent(EventKind.OUTAGE, node.identity.node_id, text)
            events.append(NamedEvent(datetime.fromtimestamp(outage.since_unix_s, UTC), event, name))
    return events


def convert_outage_log(pages: Iterable[Summary], last_look_s: float) -> pb.ListSightingsResponse:
    """Return the sightings on some pages. Those that reach the node's last look go on."""
    response = pb.ListSightingsResponse()
    for spell in join_spells(pages):
        response.sightings.add(
            subject=spell.subject,
            kind=spell.kind,
            faults=[pb.Fault(state=state, reason=reason) for state, reason in spell.reasons.items()],
            since_unix_s=spell.since_s,
            until_unix_s=spell.until_s,
            paused_s=spell.paused_s,
            pauses_unix_s=spell.pauses_s,
            recoveries=spell.recoveries,
            ongoing=not spell.has_ended and spell.until_s >= last_look_s,
            ended=spell.has_ended,
            routes=spell.routes,
            untested_s=spell.untested_s,
            untested_before_s=spell.untested_before_s,
            own_since_unix_s=spell.own_since_s,
            is_compared=spell.unheard is not None,
            unheard=spell.unheard,
            stopped_unix_s=spell.stopped_s,
            waiting_max=spell.waiting_max,
        )
    return response


def _check_period(since_s: float, until_s: float) -> None:
    if not 0 <= since_s <= until_s <= UNIX_S_MAX:
        raise CallError("a period must end after it begins, between the years 1970 and 3000", INVALID_ARGUMENT)


async def _read_summaries(node: Node, since_s: float, until_s: float) -> list[Summary]:
    """Return the summaries of the pages that touch a period, as far as the history reaches."""
    now_s = node.context.clock().timestamp()
    start_s = find_quarter(max(since_s, now_s - node.settings.queue.report_s))
    return await node.store.finder.read_outage_log(Summary, start_s, math.ceil(min(until_s, now_s)) + 1)


async def _read_pages(node: Node, ends_s: Sequence[float]) -> list[Summary]:
    """Return the pages between some moments. Slices are read only for the quarters of an hour with such a moment."""
    pages = await _read_summaries(node, min(ends_s), max(ends_s))
    cut = set(map(find_quarter, ends_s)).intersection(page.start_s for page in pages)
    pages = [page for page in pages if page.start_s not in cut]
    for start_s in cut:
        pages += await node.store.finder.read_outage_log(Page, start_s, start_s + 1)
    return pages


def _list_others(members: Iterable[MemberStatus]) -> list[MemberStatus]:
    """Return the other members, without those that a running member with the same name has replaced."""
    by_name = {member.name: member for member in sorted(members, key=lambda member: member.state not in AWAY)}
    return [member for _, member in sorted(by_name.items()) if member.state is not MemberState.SELF]


async def _ask[T](
    node: Node, members: Iterable[MemberStatus], method: str, request: Message, parse: Callable[[bytes], T]
) -> list[NodeAnswer[T]]:
    """Make a call at several members at once, with the rights of a reader."""
    forwarder = Forwarder(node)
    body = request.SerializeToString()

    async def ask(member: MemberStatus) -> NodeAnswer[T]:
        call = pb.ForwardRequest(node_id=member.node_id, method=method, request=body, timeout_s=MEMBER_S)
        answer = await forwarder.forward(call, ((READER_HEADER, "1"),))
        if answer.code:
            return NodeAnswer(member.name, failure=Failure.SILENT, reason=answer.reason)
        return NodeAnswer(member.name, parse(answer.response))

    try:
        return await asyncio.gather(*map(ask, members))
    finally:
        await forwarder.close()
