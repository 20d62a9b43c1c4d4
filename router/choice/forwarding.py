"""Implements the forwarding rule, which picks a next hop with room for a message or lets it wait.

It does no I/O and is cheap enough to run for every message. The first of these steps that yields a hop decides:

    1  a transfer in doubt goes back to the hop that may have it
    -  a class that the operator pinned to a hop: that one, or hold
    2  a smart host that has had less than its promised share (`shares`), or a way to it, if that has room
    3  in each tier, from the cheapest to the first that works, and further while the mail overflows (`lines`):
       a  an exit with a free slot and room (`room`), the one with the lowest score, unless a way is shorter
       b  a way (`router.planning.ways`) with a free slot and room, the shortest first
    4  an exit whose trial has not succeeded once: a probe risks less than a message, so it comes this late
    5  if all exits have refused the message: the nearest relay with another exit of its own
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
from router.choice.class_view import ClassView
from router.choice.eligible import OF_QUOTAS, Eligible, Exclusion
from router.choice.flow import NO_FLOW, NO_OFFER
from router.choice.lines import Lines
from router.choice.room import Rooms, count_within, find_inside_s
from router.choice.shares import Shares
from router.choice.tier import Tier, Way
from router.decision import MX, Hop, HopState, RouteQuery, Rule
from router.links.measured_link import DISTANCE_UNIT_S, WEIGHT_STEP, MeasuredLink
from router.reading import About
from router.settings import BACKUP_COST, RouterSettings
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
LISTEN_S = 5.0
"""For this long after its start, a relay assumes that the exits of which it has not heard yet are cheap and work."""
DIRECT_STAYS_MAX = 16
"""This many messages may wait for a connection to a domain's MX hosts before other relays get any."""

Choice = tuple[MeasuredLink, Rule] | tuple[None, Obstacle]
"""The link for a message and the rule that chose it, or None and the reason why the message waits."""


class ForwardingRule:
    """Chooses the next hop of a message at one node."""

    def __init__(self, node_id: str, settings: RouterSettings, backlogs: Backlogs, rooms: Rooms, now: float) -> None:
        self._node_id, self._settings, self._backlogs, self._rooms = node_id, settings, backlogs, rooms
        self.lines, self.shares = Lines(), Shares()
        self._listens_until = now + LISTEN_S
        self.count_nodes(1)
        self.draining = False

    def count_nodes(self, node_count: int) -> None:
        """Set the limit on a message's transfers between relays from the number of nodes in the cluster.

        Visiting all N nodes and returning from each takes 2 (N - 1) transfers.
        """
        self.hops_max = min(self._settings.hops_max, 2 * max(2, node_count))

    def choose(self, case: Eligible, preferred: MeasuredLink | None) -> Choice:
        """Return the link to use and the rule that chose it, or None and the reason why the message must wait."""
        view, now = case.view, case.now
        is_barred = preferred is not None and case.excluded.get(preferred.hop) in (*OF_QUOTAS, Exclusion.SET_ASIDE)
        if preferred is not None and not is_barred and preferred.free_slots(now, repeat=True) > 0:
            return preferred, Rule.IN_DOUBT
        if view.pin is not None and now < view.pin.until:
            return self._choose_pinned(case)
        if view.shares and (found := self.choose_owed(case)) is not None:
            return found[0], Rule.PROMISED
        return self._choose_by_tiers(case)

    def count_room(self, link: MeasuredLink, query: RouteQuery, view: ClassView, now: float) -> float:
        """Return how many more messages a hop has room for, whatever its free slots. The result may be infinite."""
        if link.exit:
            return self._rooms.count_at_exit(link, view, now)
        return math.inf if self.draining else self._rooms.count_at_peer(link, query, now)

    def in_panic(self, view: ClassView) -> bool:
        """Return True if most exits of a class are suspect or down. Draining exits do not count."""
        states = [link.breaker.state for link in view.exits if link.breaker.state is not HopState.DRAINING]
        return sum(state in TRUSTED for state in states) < len(states) * (1 - PANIC_SHARE)

    # -- tiers ---------------------------------------------------------------------------------------------------------

    def _choose_by_tiers(self, case: Eligible) -> Choice:
        query, view, now = case.query, case.view, case.now
        exits, peers = list[MeasuredLink](), list[MeasuredLink]()  # the links that only lack room
        cheaper_works = now < self._listens_until and view.has_unknown_exit()
        for tier in view.tiers:
            in_use = not cheaper_works or tier.cost <= self.lines.find_cost_max(query, view, now)
            # A relay that has to get rid of its mail hands it over for a dearer tier if no other relay has a cheap one.
            if not in_use and (tier.is_backup or peers or not (query.peers_only or self.draining)):
                break
            own = self._choose_exit(case, tier) if in_use and not query.peers_only else None
            found, rule, ways = self._prefer_way(case, tier, own)
            if found is not None:
                overflows = in_use and tier.cost and (cheaper_works or self._has_overflowed(case, tier))
                return found, Rule.OVERFLOW if overflows else rule
            exits += [link for link in tier.exits if link.usable and in_use and not query.peers_only]
            peers += [way.link for way in ways]
            cheaper_works |= any(link.open and case.may_wait_for(link) for link in (*tier.exits, *peers))
        for link in exits:
            if link.awaits_probe and link.free_slots(now) > 0 and link.hop not in case.excluded:
                return link, Rule.TRIAL
        others = self._find_second_opinions(case) if case.futile and not cheaper_works else []
        free = [it for it in others if it.open and it.free_slots(now) > 0 and self.count_room(it, query, view, now) > 0]
        if free:
            return min(free, key=lambda link: link.weight(now)), Rule.SECOND_OPINION
        if cheaper_works and not (exits or peers or query.peers_only):  # gossip may be about to tell of an exit
            return None, NO_SLOT
        return None, _blame_limits(case, self._explain_hold(case, exits, [*peers, *others]))

    def _prefer_way(
        self, case: Eligible, tier: Tier, own: MeasuredLink | None
    ) -> tuple[MeasuredLink | None, Rule, Sequence[Way]]:
        """Return a way to a tier that is better than the free exit `own`, or else `own`; its rule; and all ways."""
        bound = math.inf if own is None or own.stalled else own.weight_level
        if bound <= WAY_LENGTH_MIN:
            return own, Rule.NEXT_IN_TURN, ()
        ways, rule = self.find_ways(case, tier)
        if own is not None and own.defers and not own.stalled:
            ways = [way for way in ways if way.exits != {own.hop}]
        if ways and bound == math.inf and not (case.query.peers_only or self.draining):
            bound = self._find_length_worth_going(case, tier)
        peer = self._choose_way(case, ways, bound) if ways else None
        return (peer, rule, ways) if peer is not None else (own, Rule.NEXT_IN_TURN, ways)

    def _has_overflowed(self, case: Eligible, tier: Tier) -> bool:
        """Return True if the previous relay has sent a message for a tier that is not the cheapest one that works."""
        return tier.cost <= self.lines.find_told_cost(case.query) and tier not in case.view.list_working()[:1]

    def choose_owed(self, case: Eligible) -> tuple[MeasuredLink, Hop] | None:
        """Return a link with room that leads to a smart host which is owed its share, together with that host."""
        query, view, now = case.query, case.view, case.now
        for hop in () if query.peers_only else self.shares.list_due(view):
            if hop in case.excluded or hop in case.futile:
                continue
            if own := next((link for link in view.exits if link.hop == hop and link.open), None):
                if own.offer(now) < math.inf and not own.stalled and count_within(own, find_inside_s(own), now) > 0:
                    return own, hop
            elif len(query.trace) < self.hops_max and self._node_id not in query.trace:
                ways = [way for tier in view.tiers for way in tier.find_ways(query.trace, True) if hop in way.exits]
                if peer := self._choose_way(case, ways, math.inf):
                    return peer, hop
        return None

    # -- exits ---------------------------------------------------------------------------------------------------------

    def find_exits(self, case: Eligible, tier: Tier) -> Sequence[MeasuredLink]:
        """Return the exits of a tier for which a message has come here, or all if it is in trouble or overdue."""
        if case.excluded or case.query.overdue:
            return tier.exits
        return tier.find_exits(case.query.trace, overflowed=tier.cost < self.lines.find_told_cost(case.query))

    def _choose_exit(self, case: Eligible, tier: Tier) -> MeasuredLink | None:
        query, view, now, excluded = case.query, case.view, case.now, case.excluded
        best: MeasuredLink | None = None
        best_stride = math.inf
        for link in self.find_exits(case, tier) if query.trace else tier.exits:
            stride = link.offer(now)
            if stride >= best_stride or (excluded and link.hop in excluded):
                continue
            if not (view.neighbours and link.inflight) or self._rooms.count_at_exit(link, view, now) > 0:
                best, best_stride = link, stride
        if best is None and tier.exits and self.in_panic(view):
            free = (it for it in tier.exits if it.open and it.free_slots(now, panic=True) > 0)
            best = next((link for link in free if link.hop not in excluded), None)
        if best is not None and best.stalled and any(tier.cost < it.cost < BACKUP_COST for it in view.list_working()):
            return None  # in the queue the message can still overflow, but not inside a host that may be dead
        return best

    def _choose_pinned(self, case: Eligible) -> Choice:
        """Choose the pinned hop if it can take the message, but never a relay that the message has visited."""
        link, query = case.view.pinned, case.query
        if link is None or not link.open:
            return None, PIN_DOWN
        if not link.exit and (link.hop.name in query.trace or len(query.trace) >= self.hops_max):
            return None, PIN_LEADS_BACK if link.hop.name in query.trace else PIN_DOWN
        if link.exit and query.peers_only:
            return None, PIN_NOT_DUE
        if link.hop in case.excluded:
            return None, _blame_limits(case, PIN_BACKING_OFF)
        return (link, Rule.PINNED) if link.free_slots(case.now) > 0 else (None, _blame_limits(case, PIN_NO_SLOT))

    # -- ways ----------------------------------------------------------------------------------------------------------

    def find_ways(self, case: Eligible, tier: Tier) -> tuple[Sequence[Way], Rule]:
        """Return the ways to a tier that a message may take when they have room, and the rule that allows them.

        A message that has an exit here takes no detour to a cheaper tier, unless that exit is a backup.
        """
        query, view, trace = case.query, case.view, case.query.trace
        if not view.neighbours or len(trace) >= self.hops_max:
            return (), Rule.SHORTEST
        has_exit = not (query.peers_only or self.draining) and any(
            link.usable
            and link.cost <= max(tier.cost, BACKUP_COST - 1)
            and case.excluded.get(link.hop) is not Exclusion.QUOTA
            for link in view.exits
        )
        if query.about is not None and case.futile and has_exit and len(trace) + 1 >= OPINIONS_MAX:
            return (), Rule.SHORTEST
        returned = self._node_id in trace
        # With an exit here, an overdue message goes back only once. Otherwise two slow relays could pass it to and fro.
        stays = has_exit and (returned or len(set(trace)) < len(trace))

        def find_any() -> list[Way]:
            back = [way for way in tier.find_ways(()) if way.link.hop.name in trace]
            return sorted([*tier.find_ways(trace, True), *back], key=attrgetter("length"))

        def find_untried() -> list[Way]:
            made = {to for origin, to in pairwise(trace) if origin == self._node_id}
            return [way for way in tier.find_ways(()) if way.link.hop.name not in made]

        rules: tuple[tuple[Rule, object, Callable[[], Sequence[Way]]], ...] = (
            (Rule.OVERDUE, trace and query.overdue and not stays, find_any),
            (Rule.SHORTEST, not returned, lambda: tier.find_ways(trace)),
            (Rule.DETOUR, trace and (returned or not has_exit), lambda: tier.find_ways(trace, True)),
            (Rule.STEP_BACK, trace and not has_exit, find_untried),
        )
        for rule, applies, find in rules:
            if applies and (ways := [it for it in find() if it.link.usable and not it.exits.issubset(case.futile)]):
                return ways, rule
        return (), Rule.SHORTEST

    def _choose_way(self, case: Eligible, ways: Sequence[Way], bound: float) -> MeasuredLink | None:
        """Choose the way with room that is shortest, counting the wait there. It must be shorter than `bound`."""
        query, now = case.query, case.now
        offers = self._backlogs.flows.get(query.class_id, NO_FLOW).offers
        best: MeasuredLink | None = None
        best_score = math.inf, 0.0
        for way in ways:
            link = way.link
            if way.length >= bound or way.length > best_score[0]:
                break
            if link.free_slots(now) <= 0 or link.hop in case.excluded or link.awaits_probe:
                continue
            wait_s = offers.get((link.hop.name, query.urgent), NO_OFFER).find_wait_s(now)
            score = way.length + wait_s / WAIT_UNIT_S // WEIGHT_STEP * WEIGHT_STEP, link.faded_sent(now)
            if score < best_score and self.count_room(link, query, case.view, now) > 0:
                best, best_score = link, score
        return best

    def _find_length_worth_going(self, case: Eligible, tier: Tier) -> float:
        """Return the length below which a way is better than waiting for this relay's own exits, which are busy."""
        view, now = case.view, case.now
        waiting = 1 if case.query.urgent else self._backlogs.count_waiting(case.query.class_id)
        if view.exits and view.exits[0].hop.kind is MX and view.exits[0].open:
            return math.inf if waiting > DIRECT_STAYS_MAX else 0.0
        mps = sum(it.speed_mps(now) for it in tier.exits if it.is_moving(now) and it.hop not in case.excluded)
        return waiting / mps / DISTANCE_UNIT_S if waiting < mps * STAY_MAX_S else math.inf

    # -- second opinions -----------------------------------------------------------------------------------------------

    def find_other_exits(
        self, view: ClassView, refused_by: Collection[Hop], trace: Sequence[str]
    ) -> Iterator[MeasuredLink]:
        """Yield the links to the unvisited neighbours that have an exit which has not refused a message."""
        if len(trace) + 1 >= min(OPINIONS_MAX, self.hops_max):
            return
        for link in view.neighbours:
            exits = view.beyond.get(link.hop.name, frozenset())
            if link.usable and link.hop.name not in trace and exits.difference(refused_by):
                yield link

    def _find_second_opinions(self, case: Eligible) -> list[MeasuredLink]:
        query = case.query
        if query.peers_only or any(map(case.may_wait_for, case.view.exits)):
            return []
        futile = () if query.about is About.ADDRESS else case.futile  # another relay has another address
        return [it for it in self.find_other_exits(case.view, futile, query.trace) if it.hop not in case.excluded]

    # -- waiting -------------------------------------------------------------------------------------------------------

    def _explain_hold(self, case: Eligible, exits: list[MeasuredLink], neighbours: list[MeasuredLink]) -> Obstacle:
        """Return why a message waits, given the usable links to exits and to neighbours that it could have taken."""
        query, view = case.query, case.view
        if any(link.hop not in case.excluded for link in exits):
            return NO_SLOT
        peers = [link for link in neighbours if link.hop not in case.excluded]
        if peers and not (exits and exits[0].hop.kind is MX):
            return NO_ROOM if any(link.free_slots(case.now) > 0 for link in peers) else NO_SLOT
        if exits or neighbours:
            return BACKING_OFF
        if not any(way.link.usable for way in view.find_ways(())):
            if view.set_aside:
                return Obstacle(f"hold: {view.set_aside[0].id} is set aside by its canaries", WaitReason.NO_PATH)
            return Obstacle(view.blocked) if view.blocked else NO_PATH
        if len(query.trace) >= self.hops_max:
            return TOO_MANY_HOPS
        return BACKING_OFF if case.futile else EVERY_WAY_BACK


def _blame_limits(case: Eligible, obstacle: Obstacle) -> Obstacle:
    """Return the rate or the quota if that is why no exit is free for a message; otherwise `obstacle`."""
    query, now = case.query, case.now
    if query.peers_only or obstacle.reason not in (WaitReason.NO_SLOT, WaitReason.BACKING_OFF):
        return obstacle
    for link in case.view.exits:
        limiter, exclusion = link.limiter, case.excluded.get(link.hop)
        if limiter is not None and link.usable and (exclusion is None or exclusion in OF_QUOTAS):
            is_held_back = now < limiter.next_at or exclusion is Exclusion.UNCONFIRMED
            if is_held_back and limiter.is_worth_waiting(query.recipients, now, urgent=query.urgent):
                return OVER_RATE
    is_used_up = obstacle.reason is WaitReason.BACKING_OFF and Exclusion.QUOTA in case.excluded.values()
    return OVER_QUOTA if is_used_up else obstacle
