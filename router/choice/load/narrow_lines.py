"""Routes large mail over lines whose bandwidth is known. Mail on other lines is not affected.

The rules are the same for a link of this node (`router.links.bandwidth`) and for the lines behind a peer, whose load
the peer reports with its credit:

1. A full line begins no further message. Its link counts as full, which opens longer paths. Each line takes mail as it
   drains, so the split needs no arithmetic.
2. Mail of a smaller size class overtakes.
3. A narrow line leaves a message to quicker ones if these would finish their whole backlog first. Otherwise one
   attachment ends a burst minutes late.

Bandwidth is no part of a path's length, so light mail keeps its shortest path.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter

from router.bit_rate import format_bit_rate
from router.choice.load.backlog import Backlogs
from router.choice.load.traffic import PeerCredit, Traffic
from router.choice.views.class_view import ClassView
from router.choice.views.context import RoutingContext
from router.choice.views.tier import Tier
from router.decision import Credit, RouteQuery
from router.links.bandwidth import JUST_MOVED_S
from router.links.measured_link import MeasuredLink
from router.uploads import (
    SIZE_CLASS_COUNT,
    LineLoad,
    classify_size,
    is_upload,
    join_loads,
    sum_by_class,
)
from router.value import replace, value
from router.waiting import NoHop, Obstacle

CREDIT_DELAY_S = 2.0
"""A message is sent to a peer if the bytes ahead of it will need at most this long when it arrives there.

Waiting mail is routed again once a second, so with a lower value the peer's lines run idle.
"""
TOLERATED_S = 2.0
"""A message takes any free line that finishes it within this time."""


@value
class PathEstimate:
    """A first hop, and what the lines from there on would do with one message."""

    link: MeasuredLink
    finish_s: float
    """When the message would have passed all lines that are known."""
    bytes_per_s: float
    """The rate at which the path takes mail off the backlog."""
    ahead_bytes: int


# -- the lines behind a peer -------------------------------------------------------------------------------------------


def add_onward_load(
    credit: Credit,
    view: ClassView,
    query: RouteQuery,
    traffic: Traffic,
    list_sizes: Callable[[], Sequence[int]],
    now: float,
) -> Credit:
    """Add to a peer's credit the load of the lines on which its mail goes on, if the bandwidths of all are known."""
    links = [link for tier in view.list_working_tiers()[:1] for link in _list_onward(tier, query)]
    loads = [_find_bottleneck(link, _read_credit(traffic, link, query), now) for link in links]
    if not loads or None in loads:
        return credit
    sizes_bytes = list_sizes()
    line = join_loads(list(filter(None, loads))).add(sum_by_class(sizes_bytes))
    waiting_class = min(map(classify_size, sizes_bytes), default=0 if credit.pause_s else SIZE_CLASS_COUNT)
    return replace(credit, line=line, waiting_class=waiting_class)


def has_room_behind(link: MeasuredLink, credit: PeerCredit, size_bytes: int, now: float) -> bool:
    """Return True if the lines behind a peer will have room for a message when it has crossed the link."""
    behind = _estimate_behind(link, credit, now)
    if behind is None or not is_upload(size_bytes):
        return True
    own = link.line.describe_load(now)
    crossing_s = own.estimate_finish_s(size_bytes) if own is not None else 0.0
    return behind.has_room(size_bytes, CREDIT_DELAY_S + crossing_s)


def is_draining(tier: Tier, query: RouteQuery, traffic: Traffic, now: float) -> bool:
    """Return True if a message's way to a tier has a full line that makes progress, here or behind a peer."""
    for link in _list_onward(tier, query):
        behind = _estimate_behind(link, _read_credit(traffic, link, query), now)
        if link.line.is_moving(now) or (behind is not None and any(behind.bytes_by_class[1:])):
            return True
    return False


# -- the choice of a line ----------------------------------------------------------------------------------------------


def list_too_narrow(
    context: RoutingContext, links: Mapping[MeasuredLink, bool], backlogs: Backlogs
) -> tuple[MeasuredLink, ...]:
    """Return those of a message's first hops that should leave it to quicker ones. `links` says which are free."""
    query = context.query
    traffic = backlogs.read_traffic(query.class_id)
    estimates = [_estimate_path(context, link, _read_credit(traffic, link, query), links[link]) for link in links]
    upstream_count = sum(backlogs.get_peer_load(node_id, query.class_id).waiting_count for node_id in query.trace)
    backlog_bytes = (backlogs.count_waiting(query.class_id) + upstream_count) * traffic.mean_bytes
    too_narrow = []
    for estimate in estimates:
        quicker = [other for other in estimates if other.finish_s < estimate.finish_s and other.bytes_per_s]
        if quicker and estimate.finish_s > max(TOLERATED_S, _estimate_backlog_s(quicker, backlog_bytes)):
            too_narrow.append(estimate.link)
    return tuple(too_narrow)


def list_on_same_uplink(context: RoutingContext, link: MeasuredLink) -> tuple[MeasuredLink, ...]:
    """Return the exits to which a large message need not overflow from an exit, since they share its full uplink."""
    line = link.line
    if context.now >= line.shares_uplink_until or not is_upload(context.query.size_bytes):
        return ()
    if link.hop in context.exclusions or not line.is_moving(context.now, JUST_MOVED_S):
        return ()
    return tuple(other for other in context.view.exits if other.hop in line.shares_uplink_with)


def waits_for_line(context: RoutingContext, link: MeasuredLink) -> bool:
    """Return True if a link's line is known to be narrow, and does not take a message now."""
    if not link.line.bandwidth:
        return False
    return link in context.too_narrow or not link.has_room(context.query.size_bytes, context.now)


def passes_soon(context: RoutingContext, exits: Sequence[MeasuredLink], backlogs: Backlogs) -> bool:
    """Return True if some exits need little time for the large mail that waits here, so that it should stay.

    Credit lets a peer's mail arrive in bunches. Passing these on would use up lines, and leave the exits idle later.
    """
    if not is_upload(context.query.size_bytes):
        return False
    usable = [link for link in exits if link.hop not in context.exclusions and link not in context.too_narrow]
    lines = [link.line for link in usable if link.is_moving(context.now)]
    bytes_per_s = sum(line.estimate_throughput(context.now) for line in lines)
    ahead_bytes = (context.waiting_count - 1) * backlogs.read_traffic(context.query.class_id).mean_bytes
    return ahead_bytes < CREDIT_DELAY_S * bytes_per_s


def keeps_mail(context: RoutingContext, link: MeasuredLink) -> bool:
    """Return True if a message waits for the line to an exit, and does not overflow to a dearer or a later exit.

    That one may turn out to share the uplink. So it gets only mail for which the first exit would lack slots too.
    """
    if link.has_room(context.query.size_bytes, context.now) or link.hop in context.exclusions:
        return False
    return link.is_moving(context.now) and context.waiting_count <= link.free_slots(context.now)


# -- mail that waits ---------------------------------------------------------------------------------------------------


def refine_wait(context: RoutingContext, answer: NoHop, traffic: Traffic) -> NoHop:
    """Add a message's size class to its reason for waiting if that matters, and name the line if one is the cause."""
    query = context.query
    now = context.now
    view = context.view
    links = [link for link in (*view.exits, *view.fallbacks, *view.peers) if link.usable]
    credits = {link: _read_credit(traffic, link, query) for link in links}
    is_any_narrow = any(link.line.bandwidth or credits[link].line for link in links)
    if not is_any_narrow and not any(link.line.treats_sizes_apart for link in links):
        return answer
    answer = replace(answer, size_class=classify_size(query.size_bytes))
    awaited = view.named or (*context.busy_exits, *context.busy_peers)
    full = [link for link in links if link in awaited and _is_full(link, credits[link], query.size_bytes, now)]
    loads = {link: load for link in full if (load := _find_bottleneck(link, credits[link], now)) is not None}
    if not loads or answer.obstacle not in (Obstacle.NO_SLOT, Obstacle.NO_CREDIT):
        return answer
    widest = max(loads, key=lambda link: loads[link].bytes_per_s)
    load = loads[widest]
    detail = f"{load.count_ahead(query.size_bytes) / 1e6:.1f} MB ahead, {format_bit_rate(load.bytes_per_s)}"
    is_own_line = load.bytes_per_s == widest.line.bandwidth
    obstacle = Obstacle.LINE_FULL if is_own_line else Obstacle.ONWARD_LINE_FULL
    return replace(answer, obstacle=obstacle, hop=widest.hop.id, detail=detail)


# -- helpers -----------------------------------------------------------------------------------------------------------


def _read_credit(traffic: Traffic, link: MeasuredLink, query: RouteQuery) -> PeerCredit:
    return traffic.read_credit(link.hop.name, query.urgent, bool(query.refused_by or query.binding))


def _list_onward(tier: Tier, query: RouteQuery) -> list[MeasuredLink]:
    """Return the first hops on a message's shortest ways to a tier."""
    links = (*tier.list_exits(query.trace), *(path.link for path in tier.list_paths(query.trace)))
    return [link for link in links if link.usable]


def _estimate_behind(link: MeasuredLink, credit: PeerCredit, now: float) -> LineLoad | None:
    """Return the present load of the lines behind a peer, with the mail that is on its way there."""
    if credit.line is None or link.is_exit:
        return None
    on_the_way = sum_by_class([upload.size_bytes for upload in link.line.uploads])
    return credit.line.drain(now - credit.granted_at).add(on_the_way)


def _list_loads(link: MeasuredLink, credit: PeerCredit, now: float) -> list[LineLoad]:
    """Return the known ones of a link's own line and the lines behind its peer."""
    return list(filter(None, (link.line.describe_load(now), _estimate_behind(link, credit, now))))


def _find_bottleneck(link: MeasuredLink, credit: PeerCredit, now: float) -> LineLoad | None:
    return min(_list_loads(link, credit, now), key=attrgetter("bytes_per_s"), default=None)


def _is_full(link: MeasuredLink, credit: PeerCredit, size_bytes: int, now: float) -> bool:
    return not (link.has_room(size_bytes, now) and has_room_behind(link, credit, size_bytes, now))


def _estimate_path(context: RoutingContext, link: MeasuredLink, credit: PeerCredit, is_free: bool) -> PathEstimate:
    """Estimate a path. If something other than its lines holds it up, it counts with its recent rate."""
    size_bytes = context.query.size_bytes
    now = context.now
    loads = _list_loads(link, credit, now)
    bytes_per_s = min((load.bytes_per_s for load in loads), default=math.inf)
    if not (is_free or _is_full(link, credit, size_bytes, now)):
        bytes_per_s = min(bytes_per_s, link.line.estimate_throughput(now))
    ahead_bytes = max((load.count_ahead(size_bytes) for load in loads), default=0)
    waits_s = max((load.count_ahead(size_bytes) / load.bytes_per_s for load in loads), default=0.0)
    return PathEstimate(link, waits_s + sum(size_bytes / load.bytes_per_s for load in loads), bytes_per_s, ahead_bytes)


def _estimate_backlog_s(estimates: Sequence[PathEstimate], backlog_bytes: float) -> float:
    """Return how long some paths together need for what they have, and for a backlog."""
    return (backlog_bytes + sum(estimate.ahead_bytes for estimate in estimates)) / sum(
        estimate.bytes_per_s for estimate in estimates
    )
