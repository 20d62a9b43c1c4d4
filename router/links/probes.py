"""Decides which links are probed, and when. A probe is a session without a message.

a link that                             is probed
is new                                  once, before mail depends on it
is suspect or half-open                 every `trial_interval_s`
is half-open, and its probe hangs       again after `REPEAT_AFTER_S`, if it may have a further connection
is stalled                              until a probe succeeds
leads to an idle smart host             every `probe_interval_s`
leads to an idle peer                   every `PEER_IDLE_S`; such a probe is called a check
is an idle reserve                      every `RESERVE_IDLE_S`, also as a check
leads to MX hosts                       never, because they belong to others

The probes of new and idle links are *routine*. Of the workers of a machine, only one sends them. Accounts at the same
server take turns at them, because a provider limits the connections of an address. A host to which this node has all
the connections that the cluster may open is not probed, because that would be one too many.
"""

import math
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from itertools import islice

from router.decision import MX, UP, Hop, HopState
from router.health.breaker import UNDER_TEST
from router.links.measured_link import PROBE_OVERDUE_S, MeasuredLink
from router.settings import SCAN_PER_LINK_S, RouterSettings

PROBES_AT_ONCE = 50
"""Most probes that begin together. With a higher value, a node with many smart hosts is busier at its start."""
ROUTINE_PER_SERVER = 2
"""Most routine probes that are under way at one server. With a higher value, many accounts are tested sooner."""
PEER_IDLE_S = 15.0
"""An idle link to a peer is checked this often. Gossip uses another port, so it does not show that mail gets through.

With the default timeout for connecting, a blocked link is then known within half a minute.
"""
RESERVE_IDLE_S = 300.0
"""An idle reserve is checked this often, because each check costs a TLS handshake. Gossip tests its line more often."""
REPEAT_AFTER_S = 12.0
"""A probe for which mail has to wait gets a successor after this time, because its session may stay dead.

It is above the default timeout for connecting. With a higher value, a host that has hung before MAIL is found later.
"""
CHECK_GAP_S = 1.0
"""The shortest time between two checks of any idle peers. With a lower value, a large cluster has more handshakes."""


class Probes:
    """Schedules the probes of one node. `links` are its links to peers and configured exits, by hop id."""

    def __init__(self, links: Mapping[str, MeasuredLink], settings: RouterSettings) -> None:
        self._links = links
        self._settings = settings
        self._watched: dict[MeasuredLink, None] = {}
        """The links that have transactions in flight or are being tested, and so may stall or need a probe soon."""
        self._new: deque[MeasuredLink] = deque()
        """The links that wait for their first probe."""
        self._next_scan_at = -math.inf
        """When all links are next looked at, including the idle ones."""
        self._next_check_at = -math.inf

    def add(self, link: MeasuredLink) -> None:
        """Plan the first probe of a new link."""
        if link.hop.kind is not MX:
            self._new.append(link)

    def watch(self, link: MeasuredLink) -> None:
        """Watch a link for stalls and due probes, because it is carrying mail or being tested."""
        if link.hop.kind is not MX:
            self._watched[link] = None

    def list_stalled(self, now: float) -> list[MeasuredLink]:
        """Return the links whose time for a reply is over, and stop watching those that are idle or gone."""
        stalled = []
        for link in list(self._watched):
            stall_at = link.stall_at()
            if stall_at is not None and now >= stall_at:
                stalled.append(link)
            elif not (self._exists(link) and _is_busy(link)):
                del self._watched[link]
        return stalled

    def mark_late(self, now: float) -> None:
        """Mark the new links whose first probes have been unanswered for too long while other nodes' links worked."""
        for link in self._watched:
            is_new = link.breaker.state is HopState.UNKNOWN and link.breaker.succeeded_at == -math.inf
            if is_new and link.probing and now > max(link.used_at, link.reached_elsewhere_since) + PROBE_OVERDUE_S:
                link.was_first_probe_late = True

    def next_timer(self) -> float | None:
        """Return when a watched link next stalls or is due for a probe, or None."""
        times = []
        for link in filter(self._exists, self._watched):
            if (stall_at := link.stall_at()) is not None:
                times.append(stall_at)
            if _is_free_for_probe(link) and (link.watch.needs_probe or link.breaker.state in UNDER_TEST):
                times.append(link.used_at + self._settings.trial_interval_s)
        return min(times, default=None)

    def take_due(self, now: float) -> tuple[Hop, ...]:
        """Return the hops to probe now, sorted. Each is marked as being probed until its outcome is recorded.

        Looking at all links is costly, so between such scans only the busy and the new ones are considered.
        """
        while self._new and not self._is_new(self._new[0]):
            self._new.popleft()
        idle_peer = None
        candidates: Iterable[MeasuredLink]
        if now >= self._next_scan_at:
            self._next_scan_at = now + SCAN_PER_LINK_S * len(self._links)
            idle_peer = self._begin_check(now)
            candidates = self._links.values()
        else:
            candidates = [*self._watched, *filter(self._is_new, islice(self._new, PROBES_AT_ONCE))]
        due = [link for link in candidates if self._is_due(link, now)]
        due.sort(key=lambda link: (link.used_at, link.hop.id))
        due = self._spare_servers(due)[:PROBES_AT_ONCE]
        for link in due:
            link.hung_connections += link.probing
            link.probing = True
            link.probed_at = now
            link.used_at = now
            link.first_probed_at = min(now, link.first_probed_at)
            self.watch(link)
        return tuple(sorted(link.hop for link in (*due, idle_peer) if link is not None))

    def _spare_servers(self, due: Iterable[MeasuredLink]) -> list[MeasuredLink]:
        """Return the links that are due for a probe, without the routine probes for which their server has no room.

        Several accounts may share a server, which limits connections. A probe is routine if nothing seems wrong.
        """
        under_way = Counter(link.server for link in self._watched if link.probing)
        allowed = []
        for link in due:
            if link.server and _is_routine(link) and under_way[link.server] >= ROUTINE_PER_SERVER:
                continue
            under_way[link.server] += 1
            allowed.append(link)
        return allowed

    def _begin_check(self, now: float) -> MeasuredLink | None:
        """Return the link to the longest idle peer and mark it as being probed, or return None if none is due.

        Gossip uses another port, so only such a probe (a check) shows that mail would still get through.
        """
        if now < self._next_check_at:
            return None
        peers = [link for link in self._links.values() if not link.is_exit and link.breaker.state is UP]
        idle = [link for link in peers if not (link.inflight or link.probing)]
        oldest = min(idle, key=lambda link: (_compute_check_at(link), link.hop.id), default=None)
        if oldest is None or now < _compute_check_at(oldest):
            return None
        self._next_check_at = now + CHECK_GAP_S
        oldest.probing = True
        oldest.checking = True
        oldest.checked_at = now
        return oldest

    def _is_due(self, link: MeasuredLink, now: float) -> bool:
        """Return True if a link should be probed now.

        A link that is new or in trouble is probed often, and an idle exit seldom. MX hosts belong to others, and are
        never probed. Routine probes may be left to another worker of this machine.
        """
        if link.probing and link.is_exit and link.breaker.awaits_first_success:
            return now >= link.probed_at + REPEAT_AFTER_S and link.open_count + 1 < link.connections_max
        if link.hop.kind is MX or not _is_free_for_probe(link):
            return False
        if link.is_probed_elsewhere and _is_routine(link):
            return False
        idle_s = now - link.used_at
        if link.watch.needs_probe or link.breaker.state is not UP:
            return idle_s >= self._settings.trial_interval_s
        return link.is_exit and idle_s >= self._settings.probe_interval_s

    def _is_new(self, link: MeasuredLink) -> bool:
        """Return True if a link has been neither used nor probed yet."""
        return link.breaker.state is HopState.UNKNOWN and link not in self._watched and self._exists(link)

    def _exists(self, link: MeasuredLink) -> bool:
        """Return False if a reload or a change of membership has removed or replaced a link."""
        return self._links.get(link.hop.id) is link


def _is_busy(link: MeasuredLink) -> bool:
    """Return True if a link has a transaction or a probe under way, or is still being tested."""
    is_tested = link.breaker.state is HopState.UNKNOWN or link.breaker.state in UNDER_TEST
    return bool(link.inflight) or link.probing or is_tested


def _is_routine(link: MeasuredLink) -> bool:
    """Return True if a probe of a link would not be due to a sign of trouble."""
    return link.breaker.state in (UP, HopState.UNKNOWN) and not link.watch.needs_probe


def _is_free_for_probe(link: MeasuredLink) -> bool:
    """Return True if a link is in service and has room, and nothing is under way that would tell as much as a probe."""
    is_crowded = link.has_shared_window and link.open_count >= link.window.size_max
    is_needless = link.probing or (link.inflight and not link.watch.needs_probe)
    return link.in_service and not (is_needless or is_crowded)


def _compute_check_at(link: MeasuredLink) -> float:
    """Return when an idle link to a peer is due for a check."""
    idle_s = RESERVE_IDLE_S * link.line_link_count if link.is_reserve else PEER_IDLE_S
    return max(link.used_at, link.checked_at) + idle_s
