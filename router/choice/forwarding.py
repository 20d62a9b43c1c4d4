"""Implements the forwarding rule, which picks a next hop with room for a message or lets it wait.

It does no I/O and is cheap enough to run for every message. The first of these steps that yields a hop decides:

    1  a transfer in doubt goes back to the hop that may have it
    -  a class that the operator pinned to a hop: that one, or hold
    2  an exit with a free slot and room (`room`), the one furthest behind its share, unless a way is shorter
    3  a way (`router.planning.ways`) with a free slot and room, the shortest first
    4  an exit whose trial has not succeeded once: a probe risks less than a message, so it comes this late
    5  if all exits here have refused the message: the nearest relay with another exit of its own
    6  hold

A message at a dead end takes a detour around the relays that it has visited. If there is none it goes back, but it
never makes the same transfer twice. An overdue message may take any of these, as soon as one has room. A draining relay
does not wait for the room of its neighbours.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import pairwise
from operator import attrgetter

from router.choice.backlog import Backlogs
from router.choice.class_view import ClassView, Way
from router.choice.eligible import OF_QUOTAS, Eligible, Exclusion
from router.choice.flow import NO_FLOW, NO_OFFER
from router.choice.room import Rooms
from router.decision import BACKUP_COST, MX, Hop, HopState, RouteQuery
from router.links.measured_link import DISTANCE_UNIT_S, WEIGHT_STEP, MeasuredLink
from router.reading import About
from router.settings import RouterSettings
from router.waiting import (
    BACKING_OFF,
    EVERY_WAY_BACK,
    NO_PATH,
    NO_ROOM,
    NO_SLOT,
    OVER_QUOTA,
    OVER_RATE,
    TOO_MANY_HOPS,
    Obstacle,
    WaitReason,
)

IN_DOUBT, PINNED = "in doubt: the same hop first", "pinned"
PLANNED, SHORTEST, TRIAL = "planned share", "shortest path with room", "trial"
DETOUR, STEP_BACK, OVERDUE, SECOND_OPINION = "detour", "step back", "overdue", "second opinion"
OPINIONS_MAX = 3
"""Most relays whose exits are tried for one refused message. If so many refuse it, the message itself is the cause."""
PIN_NO_SLOT = Obstacle("hold: pinned, no slot", WaitReason.NO_SLOT)
PIN_BACKING_OFF = Obstacle("hold: pinned, backing off", WaitReason.BACKING_OFF)
PIN_DOWN = Obstacle("hold: pinned, its hop takes nothing", WaitReason.PIN_DOWN)
PIN_LEADS_BACK = Obstacle("hold: pinned, it leads back", WaitReason.PIN_DOWN)
PIN_NOT_DUE = Obstacle("hold: pinned to an exit, not due")
TRUSTED = frozenset({HopState.UP, HopState.UNKNOWN})
PANIC_SHARE = 0.5
"""If more than this share of a class's exits is suspect or down, suspect and flapping exits are not throttled.

Throttling most exits would hold up the mail (compare Envoy's panic mode).
"""
WAY_LENGTH_MIN = 2.0
"""No path through a neighbour is shorter than this: one transfer, and one attempt at an exit."""
WAIT_UNIT_S = 0.25
"""Mail that waits for this long at a neighbour makes a path through it as much longer as one more transfer does."""
STAY_MAX_S = 0.5
"""Mail waits for this relay's busy exits as long as a transfer would cost, but at most for this time."""
DIRECT_STAYS_MAX = 16
"""This many messages may wait for a connection to a domain's MX hosts before other relays get any."""

Choice = tuple[MeasuredLink, str] | tuple[None, Obstacle]
"""The link for a message and the rule that chose it, or None and the reason why the message waits."""


class ForwardingRule:
    """Chooses the next hop of a message at one node."""

    def __init__(self, node_id: str, settings: RouterSettings, backlogs: Backlogs, rooms: Rooms) -> None:
        self._node_id, self._settings, self._backlogs, self._rooms = node_id, settings, backlogs, rooms
        self.count_nodes(1)
        self.draining = False

    def count_nodes(self, node_count: int) -> None:
        """Set the limit on a message's transfers between relays from the number of nodes in the cluster.

        Visiting all N nodes and returning from each takes 2 (N - 1) transfers.
        """
        self.hops_max = min(self._settings.hops_max, 2 * max(2, node_count))

    def choose(self, case: Eligible, preferred: MeasuredLink | None) -> Choice:
        """Return the link to use and the rule that chose it, or None and the reason why the message must wait."""
        query, view, now = case.query, case.view, case.now
        over_quota = preferred is not None and case.excluded.get(preferred.hop) in OF_QUOTAS
        if preferred is not None and not over_quota and preferred.free_slots(now, repeat=True) > 0:
            return preferred, IN_DOUBT
        if view.pin is not None and now < view.pin.until:
            return self._choose_pinned(case)
        own = None if query.peers_only else self._choose_exit(case)
        bound = math.inf if own is None or own.stalled else own.weight_level + own.cost
        if own is not None and bound <= WAY_LENGTH_MIN:
            return own, PLANNED
        ways, rule = self.find_ways(case)
        if own is not None and own.defers and not own.stalled:
            ways = [way for way in ways if way.exits != {own.hop}]
        found = self._choose_way(case, ways, bound) if ways else None
        if found is not None:
            return found, rule
        if own is not None:
            return own, PLANNED
        found = None if query.peers_only else self._choose_trial(case)
        if found is not None:
            return found, TRIAL
        found = self._choose_second_opinion(case) if case.futile else None
        if found is not None:
            return found, SECOND_OPINION
        return None, _blame_limits(case, self._explain_hold(case, ways))

    def count_room(self, edge: MeasuredLink, query: RouteQuery, view: ClassView, now: float) -> float:
        """Return how many more messages a hop has room for, whatever its free slots. The result may be infinite."""
        if edge.exit:
            return self._rooms.count_at_exit(edge, view, now)
        return math.inf if self.draining else self._rooms.count_at_peer(edge, query, now)

    def in_panic(self, view: ClassView) -> bool:
        """Return True if most exits of a class are suspect or down. Draining exits do not count."""
        states = [edge.breaker.state for edge in view.exits if edge.breaker.state is not HopState.DRAINING]
        return sum(state in TRUSTED for state in states) < len(states) * (1 - PANIC_SHARE)

    # -- exits ---------------------------------------------------------------------------------------------------------

    def _choose_exit(self, case: Eligible) -> MeasuredLink | None:
        query, view, now, excluded = case.query, case.view, case.now, case.excluded
        best: MeasuredLink | None = None
        best_stride, backups = math.inf, False
        for edge in view.find_exits(query.trace) if query.trace and not (excluded or query.overdue) else view.exits:
            if edge.cost >= BACKUP_COST:
                backups = True
                continue
            stride = edge.offer(now)
            if stride >= best_stride or (excluded and edge.hop in excluded):
                continue
            if not (view.neighbours and edge.inflight) or self._rooms.count_at_exit(edge, view, now) > 0:
                best, best_stride = edge, stride
        if best is None and backups:
            free = [it for it in self._find_carrying(case) if it.cost >= BACKUP_COST and it.hop not in excluded]
            best = min((it for it in free if it.offer(now) < math.inf), key=lambda it: it.offer(now), default=None)
        if best is None and view.exits and self.in_panic(view):
            return self._choose_in_panic(case)
        return best

    def _find_carrying(self, case: Eligible) -> tuple[MeasuredLink, ...]:
        given_up = [hop for hop, exclusion in case.excluded.items() if not exclusion.is_brief]
        return case.view.carrying(given_up, self._find_dead_ends(case.query))

    def _find_dead_ends(self, query: RouteQuery) -> tuple[str, ...]:
        """Return the relays that a message has visited since it first left this one."""
        trace = query.trace
        return trace[trace.index(self._node_id) + 1 :] if self._node_id in trace else ()

    def _choose_in_panic(self, case: Eligible) -> MeasuredLink | None:
        for edge in self._find_carrying(case):
            if edge.free_slots(case.now, panic=True) > 0 and edge.hop not in case.excluded and not edge.awaits_probe:
                return edge
        return None

    def _choose_trial(self, case: Eligible) -> MeasuredLink | None:
        for edge in case.view.exits:
            if edge.awaits_probe and edge.free_slots(case.now) > 0 and edge.hop not in case.excluded:
                return edge
        return None

    def _choose_pinned(self, case: Eligible) -> Choice:
        """Choose the pinned hop if it can take the message, but never a relay that the message has visited."""
        edge, query = case.view.pinned, case.query
        if edge is None or not edge.open:
            return None, PIN_DOWN
        if not edge.exit and (edge.hop.name in query.trace or len(query.trace) >= self.hops_max):
            return None, PIN_LEADS_BACK if edge.hop.name in query.trace else PIN_DOWN
        if edge.exit and query.peers_only:
            return None, PIN_NOT_DUE
        if edge.hop in case.excluded:
            return None, _blame_limits(case, PIN_BACKING_OFF)
        return (edge, PINNED) if edge.free_slots(case.now) > 0 else (None, _blame_limits(case, PIN_NO_SLOT))

    # -- ways ----------------------------------------------------------------------------------------------------------

    def find_ways(self, case: Eligible) -> tuple[Sequence[Way], str]:
        """Return the ways that a message may take when they have room, and the name of the rule that allows them."""
        query, view, trace = case.query, case.view, case.query.trace
        if not view.neighbours or len(trace) >= self.hops_max:
            return (), SHORTEST
        has_exit = not (query.peers_only or self.draining) and any(edge.usable for edge in self._find_carrying(case))
        if query.about is not None and case.futile and has_exit and len(trace) + 1 >= OPINIONS_MAX:
            return (), SHORTEST
        returned = self._node_id in trace
        # With an exit here, an overdue message goes back only once. Otherwise two slow relays could pass it to and fro.
        stays = has_exit and (returned or len(set(trace)) < len(trace))

        def find_any() -> list[Way]:
            back = [way for way in view.find_ways(()) if way.edge.hop.name in trace]
            return sorted([*view.find_detours(trace), *back], key=attrgetter("length"))

        def find_untried() -> list[Way]:
            made = {to for origin, to in pairwise(trace) if origin == self._node_id}
            return [way for way in view.find_ways(()) if way.edge.hop.name not in made]

        rules: tuple[tuple[str, object, Callable[[], Sequence[Way]]], ...] = (
            (OVERDUE, trace and query.overdue and not stays, find_any),
            (SHORTEST, not returned, lambda: view.find_ways(trace)),
            (DETOUR, trace and (returned or not has_exit), lambda: view.find_detours(trace)),
            (STEP_BACK, trace and not has_exit, find_untried),
        )
        for rule, applies, find in rules:
            if applies and (ways := [it for it in find() if it.edge.usable and not it.exits.issubset(case.futile)]):
                return ways, rule
        return (), SHORTEST

    def _choose_way(self, case: Eligible, ways: Sequence[Way], bound: float) -> MeasuredLink | None:
        """Choose the way with room that is shortest, counting the wait there. It must be shorter than `bound`."""
        query, now = case.query, case.now
        if bound == math.inf and not (query.peers_only or self.draining):
            bound = self._find_length_worth_going(case)
        offers = self._backlogs.flows.get(query.class_id, NO_FLOW).offers
        best: MeasuredLink | None = None
        best_score = math.inf, 0.0
        for way in ways:
            edge = way.edge
            if way.length >= bound or way.length > best_score[0]:
                break
            if edge.free_slots(now) <= 0 or edge.hop in case.excluded or edge.awaits_probe:
                continue
            wait_s = offers.get((edge.hop.name, query.urgent), NO_OFFER).find_wait_s(now)
            score = way.length + wait_s / WAIT_UNIT_S // WEIGHT_STEP * WEIGHT_STEP, edge.faded_sent(now)
            if score < best_score and self.count_room(edge, query, case.view, now) > 0:
                best, best_score = edge, score
        return best

    def _find_length_worth_going(self, case: Eligible) -> float:
        """Return the length below which a way is better than waiting for this relay's own exits, which are busy."""
        view, now = case.view, case.now
        waiting = 1 if case.query.urgent else self._backlogs.count_waiting(case.query.class_id)
        if view.exits and view.exits[0].hop.kind is MX and view.exits[0].open:
            return math.inf if waiting > DIRECT_STAYS_MAX else 0.0
        mps = sum(it.speed_mps(now) for it in view.carrying() if it.is_moving(now) and it.hop not in case.excluded)
        return waiting / mps / DISTANCE_UNIT_S if waiting < mps * STAY_MAX_S else math.inf

    # -- second opinions -----------------------------------------------------------------------------------------------

    def find_other_exits(
        self, view: ClassView, refused_by: Collection[Hop], trace: Sequence[str]
    ) -> Iterator[MeasuredLink]:
        """Yield the links to the unvisited neighbours that have an exit which has not refused a message."""
        if len(trace) + 1 >= min(OPINIONS_MAX, self.hops_max):
            return
        for edge in view.neighbours:
            exits = view.beyond.get(edge.hop.name, frozenset())
            if edge.usable and edge.hop.name not in trace and exits.difference(refused_by):
                yield edge

    def _find_second_opinions(self, case: Eligible) -> list[MeasuredLink]:
        query = case.query
        if query.peers_only or any(map(case.may_wait_for, case.view.exits)):
            return []
        futile = () if query.about is About.ADDRESS else case.futile  # another relay has another address
        return [it for it in self.find_other_exits(case.view, futile, query.trace) if it.hop not in case.excluded]

    def _choose_second_opinion(self, case: Eligible) -> MeasuredLink | None:
        now = case.now
        free = [
            edge
            for edge in self._find_second_opinions(case)
            if edge.open and edge.free_slots(now) > 0 and self.count_room(edge, case.query, case.view, now) > 0
        ]
        return min(free, key=lambda edge: edge.weight(now), default=None)

    # -- waiting -------------------------------------------------------------------------------------------------------

    def _explain_hold(self, case: Eligible, ways: Sequence[Way]) -> Obstacle:
        query, view = case.query, case.view
        exits = [edge for edge in self._find_carrying(case) if edge.usable and not query.peers_only]
        if any(edge.hop not in case.excluded for edge in exits):
            return NO_SLOT
        peers = [way.edge for way in ways if way.edge.hop not in case.excluded]
        peers += self._find_second_opinions(case) if case.futile else ()
        if peers and not (exits and exits[0].hop.kind is MX):
            return NO_ROOM if any(edge.free_slots(case.now) > 0 for edge in peers) else NO_SLOT
        if exits or ways:
            return BACKING_OFF
        if not any(way.edge.usable for way in view.find_ways(())):
            return Obstacle(view.blocked) if view.blocked else NO_PATH
        if len(query.trace) >= self.hops_max:
            return TOO_MANY_HOPS
        return BACKING_OFF if case.futile else EVERY_WAY_BACK


def _blame_limits(case: Eligible, obstacle: Obstacle) -> Obstacle:
    """Return the rate or the quota if that is why no exit is free for a message; otherwise `obstacle`."""
    query, now = case.query, case.now
    if query.peers_only or obstacle.reason not in (WaitReason.NO_SLOT, WaitReason.BACKING_OFF):
        return obstacle
    for edge in case.view.exits:
        limiter, exclusion = edge.limiter, case.excluded.get(edge.hop)
        if limiter is not None and edge.usable and (exclusion is None or exclusion in OF_QUOTAS):
            is_held_back = now < limiter.next_at or exclusion is Exclusion.UNCONFIRMED
            if is_held_back and limiter.is_worth_waiting(query.recipients, now, urgent=query.urgent):
                return OVER_RATE
    is_used_up = obstacle.reason is WaitReason.BACKING_OFF and Exclusion.QUOTA in case.excluded.values()
    return OVER_QUOTA if is_used_up else obstacle
