"""Finds the parts of the cluster's history that no node has any more, so that searches and reports name them.

Each node records when it saw each member running, and when it ran itself. A member's history is missing for the time
in which others saw it and it has no record of its own: it is gone, or its queue was lost or restored from a backup.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from smtp_edge.admin.client.answers import NodeAnswer, list_values
from smtp_edge.admin.client.search import Nodes
from smtpmesh.admin.v1 import admin_pb2 as pb

EARLY_S = 30
"""How long before a member's own record of its start others may see it running, because clocks differ."""
LATE_S = 1200
"""How long after a member's own record ends others may see it running.

A killed node has not recorded its last minutes, and short pauses are not recorded (`presence.RENEW_S`).
"""


@dataclass(frozen=True, slots=True)
class Gap:
    """A period for which the history of a node's mail is missing."""

    node: str
    since: datetime
    until: datetime


def find_gaps(
    cluster: Nodes, answers: Sequence[NodeAnswer[object]], since_s: float = 0, until_s: float = 0
) -> list[Gap]:
    """Return the gaps that touch a period, at most one for each name. An `until_s` of 0 means no end.

    `answers` are those to the search or report. Nodes that failed there are left out, because they are named already.
    """
    answered = [answer.node for answer in answers if answer.value is not None]
    if not answered:
        return []
    lists = cluster.ask(lambda client: client.ListPresences(pb.ListPresencesRequest()), nodes=answered)
    unanswered = {answer.node for answer in (*answers, *lists) if answer.value is None}
    presences = [item for response in list_values(lists) for item in response.presences]
    return merge_presences(presences, unanswered, since_s, until_s or math.inf)


def merge_presences(
    presences: Sequence[pb.Presence], unanswered: Collection[str], since_s: float, until_s: float
) -> list[Gap]:
    """Return the periods in which others saw a node running and the node has no record of itself.

    The nodes whose names are in `unanswered` are left out, and so are running nodes that were not asked.
    """
    own: dict[str, list[pb.Presence]] = defaultdict(list)
    times_s: dict[str, list[float]] = defaultdict(list)
    for item in sorted(presences, key=lambda item: item.since_unix_s):
        if item.own:
            own[item.node_id].append(item)
    not_asked = {item.node_id for item in presences if item.running}.difference(own)
    for item in presences:
        if not item.own and item.name not in unanswered and item.node_id not in not_asked:
            for start_s, end_s in _subtract(item, own[item.node_id]):
                if start_s < until_s and end_s >= since_s:
                    times_s[item.name] += start_s, end_s
    return [
        Gap(name, datetime.fromtimestamp(min(times), UTC), datetime.fromtimestamp(max(times), UTC))
        for name, times in sorted(times_s.items())
    ]


def _subtract(seen: pb.Presence, own: Sequence[pb.Presence]) -> Iterator[tuple[float, float]]:
    """Yield the parts of a period that lie outside the periods in `own`, which are ordered by their start."""
    start_s = seen.since_unix_s
    for item in own:
        if start_s < item.since_unix_s - EARLY_S and start_s <= seen.until_unix_s:
            yield start_s, min(item.since_unix_s, seen.until_unix_s)
        start_s = max(start_s, item.until_unix_s + LATE_S)
    if start_s <= seen.until_unix_s:
        yield start_s, seen.until_unix_s
