"""Decides how much mail each hop may get now, and how much this relay takes from each neighbour. It does no I/O.

A relay lets about as much of a neighbour's mail wait as it passes on in `HORIZON_S`. It says in its reply to each
transfer how much more that allows, or when it will. So a backlog stays at its first relay, where every exit can still
get it, and senders do not depend on the speed of gossip. Each neighbour has room of its own, and takes turns with the
others, so that no backlog shuts out other mail.

No exit gets more than it can finish in the time that the cluster needs for the class, so that all finish together.
"""

from __future__ import annotations

import heapq
import math

from router.choice.backlog import Backlogs
from router.choice.class_view import ClassView
from router.choice.flow import NO_FLOW, NO_OFFER, Neighbour
from router.decision import PEER, Hop, Room, RouteQuery
from router.links.measured_link import MeasuredLink
from router.planning.topology import Topology
from router.settings import BACKUP_COST

HORIZON_S = 1.0
"""Waiting mail for this long keeps a relay busy while its reply travels to the sender and more mail comes back."""
PAUSE_MAX_S, PAUSE_RATE_MIN_MPS = 10.0, 0.5
"""The longest pause of a sender that has no room, and the lowest rate from which the pause is computed."""
LEFT_SHARE, LEFT_MIN_S, LEFT_MAX_S = 0.8, 1.5, 3600.0
"""The share of the cluster's time for a class within which an exit must finish its mail, and its bounds."""
INSIDE_MIN_S, INSIDE_MAX_S, INSIDE_BASELINES = 1.0, 3.0, 2.0
"""A host gets no more than it can finish in this multiple of its baseline latency, within these bounds.

Mail that waits inside a host can take no other path, and urgent mail cannot overtake it.
"""
INSIDE_LATENCIES = 2.0
"""A slow host may always need this multiple of its least latency, so that its link can double in each round.

A higher one lets much mail wait inside a host that several relays share, where even the least latency includes a wait.
"""
BUSY_S = 5.0
"""A neighbour that needs longer than this for its waiting mail has a backlog of its own."""


class Rooms:
    """The room of one relay and of its next hops. `topology` tells about neighbours of earlier releases."""

    def __init__(self, backlogs: Backlogs, topology: Topology) -> None:
        self._backlogs, self._topology = backlogs, topology
        self._opens_at: list[float] = []
        """A heap of the times at which neighbours will have room again."""

    # -- asking --------------------------------------------------------------------------------------------------------

    def count_at_exit(self, link: MeasuredLink, view: ClassView, now: float) -> float:
        """Return how many more messages an exit may get, whatever its free slots. The result may be infinite."""
        if not view.neighbours or len(view.wanted.exits) < 2:
            return math.inf
        within_s = min(find_inside_s(link), self.find_time_left_s(view.wanted.class_id, now))
        return count_within(link, max(within_s, _find_needed_s(view, link.cost)), now)

    def count_at_peer(self, link: MeasuredLink, query: RouteQuery, now: float) -> int:
        """Return how many more messages a neighbour may get, whatever the free slots of its link.

        Two relays with backlogs would only exchange mail. A relay with a backlog therefore gets mail only from those
        whose own exits deliver less than half as much as it passes on.
        """
        flow = self._backlogs.flows.get(query.class_id, NO_FLOW)
        there = self._backlogs.there(link.hop.name, query.class_id)
        if there.waiting_count and not query.urgent:
            leaving_mps = (there.exit_mmps + there.onward_mmps) / 1000
            if there.waiting_count > BUSY_S * (leaving_mps + 1) and 2 * flow.delivered.read(now) > leaving_mps:
                return 0
        return flow.offers.get((link.hop.name, query.urgent), NO_OFFER).count_free(now)

    def find_time_left_s(self, class_id: str, now: float) -> float:
        """Return the time within which an exit must be able to finish the mail of a class that it gets."""
        count, mps = self._backlogs.find_total(class_id, now)
        return min(LEFT_MAX_S, max(LEFT_MIN_S, LEFT_SHARE * count / mps)) if mps else LEFT_MAX_S

    def tell(self, view: ClassView, trace: tuple[str, ...], waiting: int, now: float, *, urgent: bool) -> Room:
        """Return this relay's room for mail that has visited the relays in `trace`.

        `waiting` is the number of such messages from the last of them that wait here.
        """
        class_id = view.wanted.class_id
        flow = self._backlogs.flow(class_id)
        passed_mps = flow.passed[trace[-1], urgent].read(now)
        count, pause_s = _find_room(1.5 + passed_mps * HORIZON_S - waiting, max(passed_mps, PAUSE_RATE_MIN_MPS))
        exits = [it for tier in view.list_in_use(BACKUP_COST - 1) for it in tier.find_exits(trace) if it.usable]
        if mps := sum([link.speed_mps(now) for link in exits]):
            # The rate of a neighbour's mail is also low if little has come, and a long pause would keep it so.
            pause_s = min(pause_s, max(waiting, self._backlogs.count_waiting(class_id)) / mps)
            has_choice = flow.inflight and len(view.wanted.exits) > 1
            if has_choice and not any(it.find_ways(trace) for it in view.tiers if not it.is_backup):
                most = 0.5 + mps * max(self.find_time_left_s(class_id, now), _find_needed_s(view, exits[0].cost))
                fewer, longer_s = _find_room(
                    most - min(flow.inflight, sum([it.inflight for it in exits])) - waiting, mps
                )
                count, pause_s = min(count, fewer), max(pause_s, longer_s)
        wait_s = self._backlogs.count_waiting(class_id) / (flow.leaving_mps(now) + 1)
        wait_s += min([link.latency.typical or 0.0 for link in view.exits if link.usable], default=0.0)
        return Room(self._backlogs.here(class_id), count, pause_s, wait_s)

    # -- recording -----------------------------------------------------------------------------------------------------

    def begin(self, link: MeasuredLink, class_id: str, source: Neighbour, count: int, now: float) -> None:
        """Record that attempts begin for messages from a neighbour. Its node id is empty for the mail of clients."""
        flow = self._backlogs.flows.get(class_id) or self._backlogs.flow(class_id)
        flow.inflight += count
        if source[0]:
            flow.passed[source].add(count, now, link.latency.least_s)
        if link.hop.kind is PEER:
            flow.offers[link.hop.name, source[1]].inflight += count

    def end(
        self, hop: Hop, class_id: str, count: int, accepted: int, room: Room | None, now: float, *, urgent: bool
    ) -> None:
        """Record the end of attempts, with the `room` that a peer has told."""
        flow = self._backlogs.flows.get(class_id) or self._backlogs.flow(class_id)
        flow.inflight = flow.inflight - count if flow.inflight > count else 0
        if hop.kind is not PEER:
            flow.delivered.add(accepted, now)
            return
        offer = flow.offers[hop.name, urgent]
        offer.inflight = max(0, offer.inflight - count)
        offer.accepted.add(accepted, now)
        flow.onward.add(accepted, now)
        if room is None:
            return
        if room.count is None:
            told = self._estimate(hop, class_id, room.backlog, offer.accepted.read(now), now)
        else:
            told = room.count, room.pause_s
        offer.count, offer.wait_s, offer.told_at = told[0], room.wait_s, now
        offer.opens_at = -math.inf if offer.count else now + min(told[1], PAUSE_MAX_S)
        if not offer.count:
            heapq.heappush(self._opens_at, offer.opens_at)

    def _estimate(self, hop: Hop, class_id: str, backlog: int, accepted_mps: float, now: float) -> tuple[int, float]:
        """Return the room and the pause of a relay of an earlier release, which tells only its backlog.

        The rate at which it has accepted this relay's mail counts too, because its advertised rate lags behind.
        """
        mps, latency_s = self._topology.estimate_speed(hop.name, class_id)
        within_s = min(HORIZON_S + latency_s, self.find_time_left_s(class_id, now))
        most = 2 + max(mps * within_s, accepted_mps * HORIZON_S)
        return _find_room(most - backlog, max(mps, accepted_mps, PAUSE_RATE_MIN_MPS))

    # -- time ----------------------------------------------------------------------------------------------------------

    def next_timer(self) -> float | None:
        """Return when a neighbour next has room again, or None."""
        return self._opens_at[0] if self._opens_at else None

    def on_timer(self, now: float) -> bool:
        """Return True if the pause of a neighbour has ended since the last call."""
        before = len(self._opens_at)
        while self._opens_at and self._opens_at[0] <= now:
            heapq.heappop(self._opens_at)
        return len(self._opens_at) < before


def find_inside_s(link: MeasuredLink) -> float:
    """Return the longest time that a host should need for all the mail that it has."""
    usual_s = min(INSIDE_MAX_S, INSIDE_BASELINES * link.window.baseline_s)
    return min(LEFT_MAX_S, max(INSIDE_MIN_S, usual_s, INSIDE_LATENCIES * link.latency.least_s))


def count_within(link: MeasuredLink, within_s: float, now: float) -> int:
    """Return how many more messages a host can finish in this time. It may always have one."""
    return max(1, round(link.speed_mps(now) * within_s)) - link.inflight


def _find_needed_s(view: ClassView, cost: int) -> float:
    """Return the least seconds of work that an exit of a slow tier may have; 0 for a quick tier and for the last one.

    With less, a cheap host whose replies take seconds would get few messages at a time, and its mail would overflow.
    """
    latency_s = next((tier.find_latency_s() for tier in view.tiers[:-1] if tier.cost == cost), 0.0)
    return INSIDE_LATENCIES**2 * latency_s if latency_s > INSIDE_MIN_S else 0.0


def _find_room(free: float, mps: float) -> tuple[int, float]:
    """Return the room in whole messages, and if there is none, the seconds until there is some at the rate `mps`."""
    return (int(free), 0.0) if free >= 1 else (0, min(PAUSE_MAX_S, (1 - free) / mps))
