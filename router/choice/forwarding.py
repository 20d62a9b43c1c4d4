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
from collections.abc import Collection, Iterator, Sequence
from itertools import pairwise
from operator import attrgetter

from router.choice.backlog import Backlogs
from router.choice.class_view import ClassView, Way
from router.choice.flow import NO_FLOW, NO_OFFER
from router.choice.room import Rooms
from router.decision import (
    BACKUP_COST,
    EVERY_WAY_BACK,
    MX,
    NO_PATH,
    TOO_MANY_HOPS,
    Hop,
    HopState,
    RouteQuery,
)
from router.links.measured_link import DISTANCE_UNIT_S, WEIGHT_STEP, MeasuredLink
from router.reading import About
from router.settings import RouterSettings
from router.waiting import Obstacle, WaitReason

IN_DOUBT = "in doubt: the same hop first"
PLANNED, SHORTEST, TRIAL = "planned share", "shortest path with room", "trial"
DETOUR, STEP_BACK, OVERDUE, SECOND_OPINION = "detour", "step back", "overdue", "second opinion"
OPINIONS_MAX = 3
"""Most relays whose exits are tried for one refused message. If so many refuse it, the message itself is the cause."""
NO_SLOT = Obstacle("hold: no slot", WaitReason.NO_SLOT)
NO_ROOM = Obstacle("hold: no room", WaitReason.NO_ROOM)
BACKING_OFF = Obstacle("hold: backing off", WaitReason.BACKING_OFF)
OVER_RATE = Obstacle("hold: its hosts take no more at this moment", WaitReason.OVER_RATE)
PIN_NO_SLOT = Obstacle("hold: pinned, no slot", WaitReason.NO_SLOT)
PIN_BACKING_OFF = Obstacle("hold: pinned, backing off", WaitReason.BACKING_OFF)
PIN_DOWN = Obstacle("hold: pinned, its hop takes nothing", WaitReason.PIN_DOWN)
PIN_LEADS_BACK = Obstacle("hold: pinned, it leads back", WaitReason.PIN_DOWN)
PINNED, PIN_NOT_DUE = "pinned", "hold: pinned to an exit, not due"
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

Choice = tuple[MeasuredLink | None, str]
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

    def choose(self, query: RouteQuery, view: ClassView, preferred: MeasuredLink | None, now: float) -> Choice:
        """Return the link to use and the rule that chose it, or None and the reason why the message must wait."""
        if preferred is not None and preferred.free_slots(now, repeat=True) > 0:
            return preferred, IN_DOUBT
        if view.pin is not None and now < view.pin.until:
            return self._choose_pinned(query, view, now)
        own = None if query.peers_only else self._choose_exit(query, view, now)
        bound = math.inf if own is None or own.stalled else own.weight_level + own.cost
        if bound <= WAY_LENGTH_MIN:
            return own, PLANNED
        ways, rule = self.find_ways(query, view)
        if own is not None and own.defers and not own.stalled:
            ways = [way for way in ways if way.exits != {own.hop}]
        found = self._choose_way(query, view, ways, bound, now) if ways else None
        if found is not None:
            return found, rule
        if own is not None:
            return own, PLANNED
        found = None if query.peers_only else self._choose_trial(query, view, now)
        if found is not None:
            return found, TRIAL
        found = self._choose_second_opinion(query, view, now) if query.refused_by else None
        if found is not None:
            return found, SECOND_OPINION
        return None, self._explain_hold(query, view, ways, now)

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

    def _choose_exit(self, query: RouteQuery, view: ClassView, now: float) -> MeasuredLink | None:
        best: MeasuredLink | None = None
        best_stride, avoid, backups = math.inf, query.avoid, False
        for edge in view.find_exits(query.trace) if query.trace and not (avoid or query.overdue) else view.exits:
            if edge.cost >= BACKUP_COST:
                backups = True
                continue
            stride = edge.offer(now)
            if stride >= best_stride or (avoid and edge.hop in avoid):
                continue
            if not (view.neighbours and edge.inflight) or self._rooms.count_at_exit(edge, view, now) > 0:
                best, best_stride = edge, stride
        if best is None and backups and view.needs_backup(avoid, self._find_dead_ends(query)):
            free = [edge for edge in view.exits if edge.offer(now) < math.inf and edge.hop not in avoid]
            best = min(free, key=lambda edge: edge.offer(now), default=None)
        if best is None and view.exits and self.in_panic(view):
            return self._choose_in_panic(query, view, now)
        return best

    def _find_carrying(self, query: RouteQuery, view: ClassView) -> tuple[MeasuredLink, ...]:
        return view.carrying(query.avoid, self._find_dead_ends(query))

    def _find_dead_ends(self, query: RouteQuery) -> tuple[str, ...]:
        """Return the relays that a message has visited since it first left this one."""
        trace = query.trace
        return trace[trace.index(self._node_id) + 1 :] if self._node_id in trace else ()

    def _choose_in_panic(self, query: RouteQuery, view: ClassView, now: float) -> MeasuredLink | None:
        for edge in self._find_carrying(query, view):
            if edge.free_slots(now, panic=True) > 0 and edge.hop not in query.avoid and not edge.awaits_probe:
                return edge
        return None

    def _choose_trial(self, query: RouteQuery, view: ClassView, now: float) -> MeasuredLink | None:
        for edge in view.exits:
            if edge.awaits_probe and edge.free_slots(now) > 0 and edge.hop not in query.avoid:
                return edge
        return None

    def _choose_pinned(self, query: RouteQuery, view: ClassView, now: float) -> Choice:
        """Choose the pinned hop if it can take the message, but never a relay that the message has visited."""
        edge = view.pinned
        if edge is None or not edge.open:
            return None, PIN_DOWN
        if not edge.exit and (edge.hop.name in query.trace or len(query.trace) >= self.hops_max):
            return None, PIN_LEADS_BACK if edge.hop.name in query.trace else PIN_DOWN
        if edge.exit and query.peers_only:
            return None, PIN_NOT_DUE
        if edge.hop in query.avoid:
            return None, PIN_BACKING_OFF
        return (edge, PINNED) if edge.free_slots(now) > 0 else (None, PIN_NO_SLOT)

    # -- ways ----------------------------------------------------------------------------------------------------------

    def find_ways(self, query: RouteQuery, view: ClassView) -> tuple[Sequence[Way], str]:
        """Return the ways that a message may take when they have room, and the name of the rule that allows them."""
        trace = query.trace
        if not view.neighbours or len(trace) >= self.hops_max:
            return (), SHORTEST
        has_exit = not (query.peers_only or self.draining) and any(
            edge.usable for edge in self._find_carrying(query, view)
        )
        if query.about is not None and query.refused_by and has_exit and len(trace) + 1 >= OPINIONS_MAX:
            return (), SHORTEST
        returned = self._node_id in trace
        made = {to for origin, to in pairwise(trace) if origin == self._node_id}
        if query.overdue and trace and not (has_exit and (returned or len(set(trace)) < len(trace))):
            # While it has an exit here, it goes back once at most. Otherwise two slow relays could pass it to and fro.
            ways = _find_open(view.find_detours(trace), query)
            back = [way for way in _find_open(view.find_ways(()), query) if way.edge.hop.name in trace]
            return sorted([*ways, *back], key=attrgetter("length")), OVERDUE
        ways = [] if returned else _find_open(view.find_ways(trace), query)
        if ways or not trace or (has_exit and not returned):
            return ways, SHORTEST
        ways = _find_open(view.find_detours(trace), query)
        if ways or has_exit:
            return ways, DETOUR
        return [way for way in _find_open(view.find_ways(()), query) if way.edge.hop.name not in made], STEP_BACK

    def _choose_way(
        self, query: RouteQuery, view: ClassView, ways: Sequence[Way], bound: float, now: float
    ) -> MeasuredLink | None:
        """Choose the way with room that is shortest, counting the wait there. It must be shorter than `bound`."""
        if bound == math.inf and not (query.peers_only or self.draining):
            bound = self._find_length_worth_going(query, view, now)
        offers = self._backlogs.flows.get(query.class_id, NO_FLOW).offers
        best: MeasuredLink | None = None
        best_score = math.inf, 0.0
        for way in ways:
            edge = way.edge
            if way.length >= bound or way.length > best_score[0]:
                break
            if edge.free_slots(now) <= 0 or edge.hop in query.avoid or edge.awaits_probe:
                continue
            wait_s = offers.get((edge.hop.name, query.urgent), NO_OFFER).find_wait_s(now)
            score = way.length + wait_s / WAIT_UNIT_S // WEIGHT_STEP * WEIGHT_STEP, edge.faded_sent(now)
            if score < best_score and self.count_room(edge, query, view, now) > 0:
                best, best_score = edge, score
        return best

    def _find_length_worth_going(self, query: RouteQuery, view: ClassView, now: float) -> float:
        """Return the length below which a way is better than waiting for this relay's own exits, which are busy."""
        waiting = 1 if query.urgent else self._backlogs.count_waiting(query.class_id)
        if view.exits and view.exits[0].hop.kind is MX and view.exits[0].open:
            return math.inf if waiting > DIRECT_STAYS_MAX else 0.0
        mps = sum(
            edge.speed_mps(now) for edge in view.carrying() if edge.is_moving(now) and edge.hop not in query.avoid
        )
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

    def _find_second_opinions(self, query: RouteQuery, view: ClassView) -> list[MeasuredLink]:
        if query.peers_only or any(edge.usable and edge.hop not in query.avoid for edge in view.exits):
            return []
        refused_by = () if query.about is About.ADDRESS else query.refused_by  # another relay has another address
        return [edge for edge in self.find_other_exits(view, refused_by, query.trace) if edge.hop not in query.avoid]

    def _choose_second_opinion(self, query: RouteQuery, view: ClassView, now: float) -> MeasuredLink | None:
        free = [
            edge
            for edge in self._find_second_opinions(query, view)
            if not edge.awaits_probe and edge.free_slots(now) > 0 and self.count_room(edge, query, view, now) > 0
        ]
        return min(free, key=lambda edge: edge.weight(now), default=None)

    # -- holds ---------------------------------------------------------------------------------------------------------

    def _explain_hold(self, query: RouteQuery, view: ClassView, ways: Sequence[Way], now: float) -> str:
        exits = [edge for edge in self._find_carrying(query, view) if edge.usable and not query.peers_only]
        if any(edge.hop not in query.avoid for edge in exits):
            return NO_SLOT
        peers = [way.edge for way in ways if way.edge.hop not in query.avoid]
        peers += self._find_second_opinions(query, view) if query.refused_by else ()
        if peers and not (exits and exits[0].hop.kind is MX):
            return NO_ROOM if any(edge.free_slots(now) > 0 for edge in peers) else NO_SLOT
        if exits or ways:
            return BACKING_OFF
        if not any(way.edge.usable for way in view.find_ways(())):
            return view.blocked or NO_PATH
        if len(query.trace) >= self.hops_max:
            return TOO_MANY_HOPS
        return BACKING_OFF if query.refused_by else EVERY_WAY_BACK


def _find_open(ways: Sequence[Way], query: RouteQuery) -> list[Way]:
    """Return the ways whose links are usable, and that lead to an exit which has not refused a message."""
    refused = query.refused_by
    return [way for way in ways if way.edge.usable and not (refused and way.exits.issubset(refused))]
