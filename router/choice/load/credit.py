"""Controls the flow of mail between nodes by credit: a node tells each peer how much more mail it may send.

A node lets about as much of a peer's mail wait as it passes on in `HORIZON_S`. It says in its reply to each transfer
how much more that allows, or when it will allow more. So a backlog stays at its first node, where every exit can still
get it, and senders do not depend on the speed of gossip.

Urgent mail has credit of its own. So has *diverted* mail, which some exit refuses, because it waits for other exits
than the usual mail does. Mail that is bound to some exits counts as diverted too.

A node whose onward lines are narrow also reports their load (`router.choice.load.narrow_lines`). Its peer then sends
large mail only as those lines drain, and lets small mail pass the large mail that waits there.
"""

import heapq
import math
from typing import NamedTuple

from router.choice.load import narrow_lines
from router.choice.load.backlog import Backlogs
from router.choice.load.overflow import OVERFLOW_COST_MAX
from router.choice.load.traffic import RATE_TAU_S
from router.choice.views.class_view import ClassView
from router.decision import PEER, Credit, Hop, RouteQuery, Source
from router.links.measured_link import MeasuredLink

HORIZON_S = 1.0
"""A peer's credit is `BASE_CREDIT + rate at which its mail is passed on * HORIZON_S - its waiting mail`.

The waiting mail keeps a node busy while its reply travels to the peer and more mail comes back. With a higher value,
more mail is caught at a node whose exits slow down.
"""
BASE_CREDIT = 1.5
"""A peer's credit if this node has lately passed on none of its mail. It is above 1, so that the rate can grow."""
PAUSE_MAX_S = 10.0
"""The longest pause of a peer without credit. With a higher value, it notices later that the node has recovered."""
PAUSE_RATE_MIN_MPS = 0.5
"""The pause is `missing credit / rate`, with at least this rate. With a higher value, peers ask again sooner."""
BUSY_S = 5.0
"""A peer that needs longer than this for its waiting mail has a backlog, and gets more only if it is quicker."""


class Grant(NamedTuple):
    """How many messages a peer may send, and if that is none, after how many seconds it may send one."""

    messages: int
    pause_s: float


class Credits:
    """The credit that one node grants to its peers, and the credit that it has at them."""

    def __init__(self, backlogs: Backlogs) -> None:
        self._backlogs = backlogs
        self._pause_ends: list[float] = []
        """A heap of the times at which the pauses end that peers have asked for."""

    # -- granting credit -----------------------------------------------------------------------------------------------

    def grant(self, view: ClassView, query: RouteQuery, waiting: int, now: float) -> Credit:
        """Return the flow-control credit for the peer that has sent a message: how many more it may send, or when.

        `waiting` is the number of that peer's messages of the same kind that wait here. About as many may wait as this
        node passes on in `HORIZON_S`.
        """
        class_id = query.class_id
        traffic = self._backlogs.track_traffic(class_id)
        passed_mps = traffic.passed_on[query.source].read(now)
        room_count = BASE_CREDIT + passed_mps * HORIZON_S - waiting
        count, pause_s = _round_down(room_count, max(passed_mps, PAUSE_RATE_MIN_MPS))
        # `passed_mps` may be low only because the peer has sent little. So the pause ends before the exits run idle.
        pause_s = min(pause_s, self._estimate_busy_s(view, query, waiting, now))
        latencies_s = [link.latency.typical or 0.0 for link in view.exits if link.in_service]
        wait_s = self._backlogs.count_waiting(class_id) / (traffic.leaving_mps(now) + 1) + min(latencies_s, default=0.0)
        return Credit(backlog=self._backlogs.count_stored(class_id), count=count, pause_s=pause_s, wait_s=wait_s)

    def _estimate_busy_s(self, view: ClassView, query: RouteQuery, waiting: int, now: float) -> float:
        """Return how long the exits that take a peer's mail need for all waiting mail; infinity if there are none.

        `waiting` is the number of that peer's messages that wait here. Backup hosts count only if no other exit works.
        """
        tiers = view.list_tiers_in_use(OVERFLOW_COST_MAX)
        exits = [link for tier in tiers for link in tier.list_exits(query.trace) if link.in_service]
        exit_mps = sum(link.speed_mps(now) for link in exits if link.hop not in query.refused_by)
        ahead_count = max(waiting, self._backlogs.count_waiting(query.class_id))
        if any(link.is_paced(now) for link in exits):  # the peer takes turns at the rate with other peers and clients
            ahead_count = min(ahead_count, waiting * (1 + len(view.peers)))
        return ahead_count / exit_mps if exit_mps else math.inf

    # -- using credit --------------------------------------------------------------------------------------------------

    def count_left(
        self, link: MeasuredLink, query: RouteQuery, view: ClassView, now: float, *, diverted: bool = False
    ) -> int:
        """Return how many more messages flow control lets this node send to a peer, ignoring free connections.

        `diverted` mail, which some exit refuses, has separate credit, and so has urgent mail.
        """
        if not query.urgent and not diverted and self._is_peer_as_busy(link, view, now):
            return 0
        credit = self._backlogs.read_traffic(query.class_id).read_credit(link.hop.name, query.urgent, diverted)
        count = credit.count_left(now, query.size_bytes, link.count_overtaken(query.size_bytes))
        if credit.count and link.line.uploads:
            count = max(count, link.count_for_distance(query.size_bytes) - credit.inflight)
        if credit.line is None:
            return count
        return min(count, 1) if narrow_lines.has_room_behind(link, credit, query.size_bytes, now) else 0

    def has_granted_room(self, link: MeasuredLink, query: RouteQuery) -> bool:
        """Return True if a peer's last reply has asked for no pause."""
        return self._backlogs.read_traffic(query.class_id).read_credit(link.hop.name, query.urgent).count > 0

    def _is_peer_as_busy(self, link: MeasuredLink, view: ClassView, now: float) -> bool:
        """Return True if sending mail to a peer gains nothing, because it has a backlog and is not twice as quick.

        Two such nodes would only exchange their mail. The peer advertises its rates in thousandths of a message a
        second (`mmps`).
        """
        class_id = view.destination.class_id
        peer_load = self._backlogs.get_peer_load(link.hop.name, class_id)
        peer_leaving_mps = (peer_load.exit_mmps + peer_load.onward_mmps) / 1000
        peer_has_backlog = peer_load.waiting_count > BUSY_S * (peer_leaving_mps + 1)
        if not peer_has_backlog:
            return False
        # A node whose links are all on standby delivers nothing, whatever its recent rate says.
        has_far_less = 2 * self._backlogs.count_waiting(class_id) < peer_load.waiting_count
        if has_far_less and all(own.is_on_standby for own in view.exits):
            return False
        traffic = self._backlogs.read_traffic(class_id)
        exit_mps = max(traffic.delivered.read(now), _sum_paced_mps(view, now))
        exits_keep_up = _keeps_up(exit_mps, peer_load.exit_mmps / 1000)
        # Transfers count on both sides, or the exchange itself would make each node seem quicker to the other.
        return exits_keep_up and _keeps_up(exit_mps + traffic.forwarded.read(now), peer_leaving_mps)

    def begin(
        self, link: MeasuredLink, class_id: str, source: Source, count: int, now: float, *, diverted: bool
    ) -> None:
        """Count `count` attempts that begin on a link, for the flow control between nodes.

        Mail from a peer raises the credit that the peer is granted, and mail to a peer uses this node's credit there.
        """
        traffic = self._backlogs.track_traffic(class_id)
        traffic.inflight += count
        if source.node_id:
            traffic.passed_on[source].add(count, now, link.latency.least_s)
        if link.hop.kind is PEER:
            traffic.credits[link.hop.name, source.urgent, diverted].inflight += count

    def end(
        self,
        hop: Hop,
        class_id: str,
        count: int,
        accepted: int,
        granted: Credit | None,
        now: float,
        *,
        urgent: bool,
        diverted: bool,
    ) -> None:
        """Record the end of `count` attempts, of which `accepted` have succeeded, and the credit in a peer's reply.

        The credit says how many more messages the peer takes, or how long this node must pause. Mail that is `urgent`,
        or `diverted` from an exit that refuses it, has separate credit.
        """
        traffic = self._backlogs.track_traffic(class_id)
        traffic.inflight = max(0, traffic.inflight - count)
        if hop.kind is not PEER:
            traffic.delivered.add(accepted, now)
            return
        traffic.forwarded.add(accepted, now)
        credit = traffic.credits[hop.name, urgent, diverted]
        credit.inflight = max(0, credit.inflight - count)
        credit.accepted.add(accepted, now)
        if granted is None:
            return
        credit.count = granted.count
        credit.wait_s = granted.wait_s
        credit.line = granted.line
        credit.waiting_class = granted.waiting_class
        traffic.has_narrow_peers |= granted.line is not None
        credit.granted_at = now
        credit.resumes_at = -math.inf
        if not granted.count:
            credit.resumes_at = now + min(granted.pause_s, PAUSE_MAX_S)
            heapq.heappush(self._pause_ends, credit.resumes_at)

    # -- time ----------------------------------------------------------------------------------------------------------

    def next_timer(self) -> float | None:
        """Return when the next pause ends that a peer has asked for, or None."""
        return self._pause_ends[0] if self._pause_ends else None

    def on_timer(self, now: float) -> bool:
        """Return True if a pause that a peer has asked for has ended since the last call."""
        count_before = len(self._pause_ends)
        while self._pause_ends and self._pause_ends[0] <= now:
            heapq.heappop(self._pause_ends)
        return len(self._pause_ends) < count_before


def _sum_paced_mps(view: ClassView, now: float) -> float:
    """Return the rate of the working exits whose next turn comes soon. A low rate hardly shows in their deliveries."""
    paced = (link for link in view.exits if link.is_paced(now) and not link.is_paced(now + BUSY_S))
    return sum(link.capacity_mps(now) for link in paced if link.usable and not link.hangs.is_ejected)


def _keeps_up(own_mps: float, peer_mps: float) -> bool:
    """Return True if mail moves here at over half a peer's rate.

    This node counts one message more than it has measured, because a low rate swings by that much between messages.
    """
    return own_mps > 0 and 2 * (own_mps + 1 / RATE_TAU_S) > peer_mps


def _round_down(free: float, mps: float) -> Grant:
    """Return `free` in whole messages. If that is none, add the time in which it reaches one at the rate `mps`."""
    if free >= 1:
        return Grant(int(free), pause_s=0.0)
    return Grant(0, pause_s=min(PAUSE_MAX_S, (1 - free) / mps))
