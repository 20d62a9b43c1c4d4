"""Merges the logbooks of several nodes into one list of outages, and the availability of each provider.

That takes two rounds of calls, because the node that takes over the mail need not have seen the outage:

    plan_sightings, merge_sightings    what took no mail, and when
    plan_counts, add_counts            where the mail of those periods went

`gather_outages` makes the calls for commands and the console. The other functions do no I/O.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise, zip_longest
from operator import attrgetter, itemgetter
from typing import NamedTuple

from smtp_edge.admin.client.answers import (
    NodeAnswer,
    T,
    UnreachableError,
    describe_missing,
    list_named_values,
    list_values,
)
from smtp_edge.admin.client.cluster import Ask
from smtp_edge.admin.client.node_client import NodeClient
from smtp_edge.admin.client.search import Nodes
from smtp_edge.base.monitoring.histogram import DELAY_BOUNDS_S
from smtp_edge.core.queue.logbook import BLIND_S, FLAP_S, Kind
from smtpmesh.admin.v1 import admin_pb2 as pb

OUTAGES_MAX = 200
"""The most outages in one answer. Those that go on are kept first, and then the longest."""
DAY_S = 86_400
MARGIN_S = DAY_S
"""How far an outage is followed beyond the period that was asked for."""
AFTER_S = 120
"""For this long after an outage, deliveries are counted too, because mail that has waited leaves then."""
SAME_FAULT_S = 3
"""Nodes may notice the same short fault this far apart."""
WATCHED_SHARE_MIN = 0.9
"""A node that has watched this part of an outage without seeing it is named as unaffected."""
UNOBSERVED = "unobserved"
"""The kind of an entry for a period in which no node that has answered was running."""
HOST = "host:"

Logbooks = Sequence[NodeAnswer[pb.ListSightingsResponse]]


class _Seen(NamedTuple):
    """A sighting with the node that has made it. The times are repeated here, because protobuf is slow to read."""

    since_s: float
    until_s: float
    node: str
    sighting: pb.Sighting


def gather_outages(
    cluster: Nodes, since_s: float, until_s: float, missing: Mapping[str, str]
) -> pb.ListOutagesResponse:
    """Return the outages that touch a period with their mail. Blocks.

    `missing` has the reason for each node that has failed at an earlier call. Such nodes are not waited for again.
    """
    merged = merge_sightings(gather_sightings(cluster, since_s, until_s, missing), since_s, until_s)
    gather_counts(cluster, merged)
    return merged


def gather_sightings(cluster: Nodes, since_s: float, until_s: float, missing: Mapping[str, str]) -> Logbooks:
    """Make the first round of calls. Blocks."""
    request = plan_sightings(since_s, until_s)
    return _ask_remaining(cluster, lambda client: client.ListSightings(request), missing)


def gather_counts(cluster: Nodes, merged: pb.ListOutagesResponse) -> None:
    """Make the second round of calls at the nodes that have answered the first, and add the mail. Blocks."""
    if merged.outages:
        request = plan_counts(merged)
        add_counts(merged, _ask_remaining(cluster, lambda client: client.GetDelivered(request), merged.missing))


def _ask_remaining(cluster: Nodes, ask: Ask[T], missing: Mapping[str, str]) -> list[NodeAnswer[T]]:
    def ask_unless_missing(client: NodeClient) -> T:
        if client.node in missing:
            raise UnreachableError(missing[client.node])
        return ask(client)

    return cluster.ask(ask_unless_missing)


def plan_sightings(since_s: float, until_s: float) -> pb.ListSightingsRequest:
    return pb.ListSightingsRequest(since_unix_s=max(0.0, since_s - MARGIN_S), until_unix_s=until_s + MARGIN_S)


def merge_sightings(logbooks: Logbooks, since_s: float, until_s: float) -> pb.ListOutagesResponse:
    """Return the outages that touch a period, the latest first, and the availability of the providers in it."""
    subjects = _sort_sightings(logbooks)
    outages = [outage for outage in _list_outages(subjects) if _overlap_s(outage, since_s, until_s) >= 0]
    outages.sort(key=lambda outage: (not outage.ongoing, -outage.out_s))
    for outage in outages:
        outage.began_earlier = outage.since_unix_s <= since_s - MARGIN_S + FLAP_S
    return pb.ListOutagesResponse(
        outages=sorted(outages[:OUTAGES_MAX], key=lambda outage: -outage.since_unix_s),
        omitted=len(outages[OUTAGES_MAX:]),
        providers=compute_availability(logbooks, since_s, until_s),
        nodes=[name for name, _ in list_named_values(logbooks)],
        missing=describe_missing(logbooks),
        delay_bounds_s=DELAY_BOUNDS_S,
    )


def compute_availability(logbooks: Logbooks, since_s: float, until_s: float) -> Iterator[pb.Availability]:
    """Divide a period for each provider. A provider is available while any node that watches it can use it."""
    for subject, kinds in sorted(_sort_sightings(logbooks).items()):
        if not subject.startswith(HOST):
            continue
        watched_s = 0.0
        out_s = 0.0
        faults = kinds[Kind.FAILURE] + kinds[Kind.QUOTA]
        for length_s, (watching, failing) in _sweep([kinds[Kind.WATCHED], faults], since_s, until_s):
            watched_s += length_s * min(1.0, max(watching.values(), default=0.0))
            out_s += length_s * min((failing.get(node, 0.0) for node in watching), default=0.0)
        yield pb.Availability(
            provider=subject.removeprefix(HOST),
            available_s=round(max(0.0, watched_s - out_s), 1),
            unavailable_s=round(min(watched_s, out_s), 1),
            unknown_s=round(max(0.0, until_s - since_s - watched_s), 1),
        )


def plan_counts(merged: pb.ListOutagesResponse) -> pb.GetDeliveredRequest:
    """Return the request for the mail during each outage, and after it."""
    request = pb.GetDeliveredRequest()
    for outage in merged.outages:
        end_s = outage.until_unix_s
        request.periods.add(since_unix_s=outage.since_unix_s, until_unix_s=end_s, routes=outage.routes)
        after_s = 0 if outage.ongoing else AFTER_S
        request.periods.add(since_unix_s=end_s, until_unix_s=end_s + after_s, routes=outage.routes, only_backlog=True)
    return request


def add_counts(merged: pb.ListOutagesResponse, answers: Sequence[NodeAnswer[pb.GetDeliveredResponse]]) -> None:
    """Add the answers to the request of `plan_counts` to the outages."""
    merged.missing.update(describe_missing(answers))
    lists = [mail for outage in merged.outages for mail in (outage.meanwhile, outage.afterwards)]
    for mail, *periods in zip(lists, *(answer.periods for answer in list_values(answers)), strict=False):
        mail.extend(add_deliveries(item for period in periods for item in period.providers))


def add_deliveries(items: Iterable[pb.Delivered]) -> list[pb.Delivered]:
    """Add up the counts of each provider, and return the provider with the most mail first."""
    rows = defaultdict(list)
    for item in items:
        rows[item.provider].append(item.delay_counts)
    sums = {name: list(map(sum, zip_longest(*counts, fillvalue=0))) for name, counts in sorted(rows.items())}
    delivered = [pb.Delivered(provider=name, recipients=sum(row), delay_counts=row) for name, row in sums.items()]
    return sorted(delivered, key=lambda item: -item.recipients)


def _sort_sightings(logbooks: Logbooks) -> dict[str, defaultdict[str, list[_Seen]]]:
    """Return the sightings by subject and kind."""
    subjects: dict[str, defaultdict[str, list[_Seen]]] = defaultdict(lambda: defaultdict(list))
    for node, logbook in list_named_values(logbooks):
        for item in logbook.sightings:
            subjects[item.subject][item.kind].append(_Seen(item.since_unix_s, item.until_unix_s, node, item))
    return subjects


def _list_outages(subjects: Mapping[str, Mapping[str, list[_Seen]]]) -> Iterator[pb.Outage]:
    all_watched = []
    for kinds in subjects.values():
        watched = kinds.get(Kind.WATCHED, [])
        all_watched += watched
        for kind in sorted(kinds.keys() - {Kind.WATCHED}):
            yield from (_build_outage(run, watched) for run in _split_runs(kinds[kind], FLAP_S))
    runs = _split_runs(all_watched, BLIND_S)
    for number, run in enumerate(runs[1:]):
        since_s = max(seen.until_s for seen in runs[number])
        until_s = run[0].since_s
        yield pb.Outage(
            kind=UNOBSERVED, since_unix_s=since_s, until_unix_s=until_s, out_s=until_s - since_s, times=1, ended=True
        )


def _split_runs(sightings: Iterable[_Seen], gap_s: float) -> list[list[_Seen]]:
    """Order sightings by their start, and split them wherever none covers more than `gap_s`."""
    runs: list[list[_Seen]] = []
    end_s = 0.0
    for seen in sorted(sightings, key=attrgetter("since_s")):
        if not runs or seen.since_s - end_s > gap_s:
            runs.append([])
        runs[-1].append(seen)
        end_s = max(end_s, seen.until_s)
    return runs


def _build_outage(run: Sequence[_Seen], watched: Sequence[_Seen]) -> pb.Outage:
    """Combine the sightings of one outage, which are ordered by their start."""
    last = max(run, key=attrgetter("until_s")).sighting
    outage = pb.Outage(
        subject=last.subject, kind=last.kind, since_unix_s=run[0].since_s, until_unix_s=last.until_unix_s
    )
    by_node = defaultdict(list)
    for seen in run:
        by_node[seen.node].append(seen.sighting)
    stretches = _split_runs(run, SAME_FAULT_S)
    blind_s = list(_measure_blind_gaps(stretches, watched))
    outage.out_s = round(sum(map(_measure_stretch_s, stretches)) + sum(blind_s), 1)
    outage.untested_s = _measure_untested_s(run)
    outage.times = max(len(stretches) - len(blind_s), *map(_count_times, by_node.values()))
    outage.ongoing = any(own[-1].ongoing for own in by_node.values())
    outage.ended = last.ended and not outage.ongoing
    outage.seen_by.extend(sorted(by_node))
    outage.unaffected.extend(_list_unaffected(outage, watched))
    outage.faults.extend(_list_faults(run))
    routes = {tuple(seen.sighting.routes) for seen in run}
    if all(routes):
        outage.routes.extend(sorted(set().union(*routes)))
    return outage


def _measure_stretch_s(stretch: Sequence[_Seen]) -> float:
    """Return the time for which overlapping sightings prove a fault.

    The times of a sighting's interruptions are unknown, so adding it to another node's could count a fault twice.
    """
    own_s: dict[str, float] = defaultdict(float)
    for seen in stretch:
        own_s[seen.node] += seen.until_s - seen.since_s - seen.sighting.paused_s
    unbroken = [seen for seen in stretch if not seen.sighting.paused_s]
    length_s = max(seen.until_s for seen in stretch) - stretch[0].since_s
    return min(length_s, max(_measure_covered_s(unbroken, 0, math.inf), *own_s.values()))


def _measure_blind_gaps(stretches: Iterable[Sequence[_Seen]], watched: Sequence[_Seen]) -> Iterator[float]:
    """Yield the length of each gap in an outage in which no node saw a recovery, as when all nodes restart.

    A node that has just started may watch a subject for a moment before it meets the fault again.
    """
    for before, after in pairwise(stretches):
        last = max(before, key=attrgetter("until_s"))
        if not last.sighting.ended and _measure_covered_s(watched, last.until_s, after[0].since_s) <= BLIND_S:
            yield after[0].since_s - last.until_s


def _measure_covered_s(sightings: Sequence[_Seen], since_s: float, until_s: float) -> float:
    """Return how much of a period the sightings of any node cover."""
    pieces = _sweep([sightings], since_s, until_s)
    return sum(length_s * min(1.0, max(shares.values(), default=0.0)) for length_s, (shares,) in pieces)


def _measure_untested_s(run: Sequence[_Seen]) -> float:
    """Return the time from the last proof of the fault at any node to the end of an outage."""
    proven_s = max(seen.until_s - seen.sighting.untested_s for seen in run)
    return round(max(seen.until_s for seen in run) - max(proven_s, run[0].since_s), 1)


def _count_times(own: Sequence[pb.Sighting]) -> int:
    """Return how often one node saw the fault. A restart of that node does not count as a new time."""
    return sum(item.recoveries for item in own) + (not own[-1].ended)


def _list_faults(run: Iterable[_Seen]) -> list[pb.Fault]:
    """Return each state with the first reason that any node gave for it."""
    reasons: dict[str, str] = {}
    for seen in run:
        for fault in seen.sighting.faults:
            reasons[fault.state] = reasons.get(fault.state) or fault.reason
    return [pb.Fault(state=state, reason=reason) for state, reason in reasons.items()]


def _list_unaffected(outage: pb.Outage, watched: Iterable[_Seen]) -> list[str]:
    watched_s: dict[str, float] = defaultdict(float)
    for seen in watched:
        if seen.node not in outage.seen_by:
            watched_s[seen.node] += max(0.0, _overlap_s(outage, seen.since_s, seen.until_s))
    least_s = WATCHED_SHARE_MIN * (outage.until_unix_s - outage.since_unix_s)
    return sorted(node for node, length_s in watched_s.items() if length_s > least_s)


def _overlap_s(outage: pb.Outage, since_s: float, until_s: float) -> float:
    """Return the time that an outage shares with a period. It is negative if they are apart."""
    return min(outage.until_unix_s, until_s) - max(outage.since_unix_s, since_s)


def _sweep(
    layers: Sequence[Sequence[_Seen]], since_s: float, until_s: float
) -> Iterator[tuple[float, list[dict[str, float]]]]:
    """Cut a period wherever a sighting begins or ends, and yield the length and the shares of each piece.

    For each layer of sightings, the shares say by node which part of the piece is covered. The interruptions of a
    sighting count as spread evenly over it. The shares are valid only until the next piece.
    """
    shares: list[dict[str, float]] = [{} for _ in layers]
    steps = []
    for of_layer, layer in zip(shares, layers, strict=True):
        for start_s, end_s, node, sighting in layer:
            if max(start_s, since_s) < min(end_s, until_s):
                share = 1 - sighting.paused_s / (end_s - start_s)
                steps.append((max(start_s, since_s), of_layer, node, share))
                steps.append((min(end_s, until_s), of_layer, node, -share))
    before_s = since_s
    for at_s, of_layer, node, change in sorted(steps, key=itemgetter(0)):
        if at_s > before_s:
            yield at_s - before_s, shares
        before_s = at_s
        if (share := of_layer.pop(node, 0.0) + change) > 1e-9:  # what remains below that is an error of rounding
            of_layer[node] = share
