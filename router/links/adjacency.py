"""Keeps the set of this node's links to next hops, schedules their probes and retries, and builds their advertisement.

Links to configured smart hosts always exist. Links to peers follow the cluster's membership, and a link to a domain's
MX hosts is added when there is mail for the domain, and removed by `router.domains`. Every change of a link's state
passes through `Adjacency._note`. This module does no I/O.
"""

from __future__ import annotations

import heapq
import math
import random
from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import islice

from gossip.linkstate import LinkState, LinkStatus, NodeId, NodeRecord, Snapshot, TakenConnections
from router.decision import (
    MX,
    NO_CHANGES,
    UP,
    AttemptOutcome,
    ExitHop,
    Hop,
    HopKind,
    HopState,
    RoutingChanges,
    Transition,
)
from router.links.breaker import CLOSED
from router.links.measured_link import MeasuredLink, build_edge
from router.policy import KEEPS_ANY_FLOOR, RouteRule, RouteTable, Terms
from router.settings import RouterSettings

DIRECT_WINDOW_MAX = 20
DOMAINS_MAX = 10_000
"""Most domains that keep their links without an attempt, and most forgotten ones that are known to have worked."""
DIRECT_ADVERTISED_MAX = 200
"""Most links to MX hosts that are advertised. The most recently used ones are chosen."""
UNUSED_ADVERTISED_MAX = 200
"""Most smart hosts that are advertised although they are down or untried. Other relays treat a missing link as down."""
DRIFT_S = 0.5
PER_LINK_S = 0.002
"""The pause between two scans of the links to peers and configured exits is this time multiplied by their number."""
TRIALS_PER_S = 10
"""Most retries a second of all peers and smart hosts that are down. Domains have the same allowance to themselves.

With a hundred dead hosts, each is retried every 10 s.
"""
PROBES_AT_ONCE = 50
PEER_IDLE_S = 15.0
"""An idle link to a peer is checked this often. Gossip uses another port, so it does not show that mail gets through.

With the default timeout for connecting, a blocked link is then known within half a minute.
"""
CHECK_GAP_S = 1.0
"""The shortest time between two checks of any idle peers. It bounds the TLS handshakes in a large cluster."""
REPORTED_DOWN = frozenset({LinkStatus.DOWN, LinkStatus.HALF_OPEN})
UNUSED = frozenset({HopState.UNKNOWN, HopState.HALF_OPEN, *CLOSED})
ON_TRIAL = frozenset({HopState.HALF_OPEN, HopState.SUSPECT})

Reports = Mapping[NodeId, LinkStatus]
"""What each of the other relays reports about the state of one smart host or domain."""


class Adjacency:
    """Holds all links from one node to its next hops.

    Methods return the `RoutingChanges` that the caller must act on.
    """

    def __init__(
        self,
        table: RouteTable,
        exits: Sequence[ExitHop],
        settings: RouterSettings,
        rng: random.Random,
        now: float,
        *,
        tags: Sequence[str] = (),
    ) -> None:
        """Create the links to the configured exits. `tags` are this node's own."""
        self._settings, self._rng = settings, rng
        self._edges: dict[str, MeasuredLink] = {}
        """All links of this node, by hop id."""
        self.standing: dict[str, MeasuredLink] = {}
        """The links to peers and configured exits. Timers scan only these, so that domains do not delay them."""
        self.domains: dict[str, MeasuredLink] = {}
        """The other links, which exist only because their domains have had mail."""
        self._shown: dict[str, MeasuredLink] = {}
        """The links in `domains` that tell other relays something."""
        self._worked_at: dict[str, float] = {}
        """When the MX hosts of each forgotten domain last answered. `health` tells outages from typing errors by it."""
        self.domain_answered_at = -math.inf
        """When the MX hosts of any forgotten domain last answered."""
        self._reported: dict[str, Reports] = {}
        """What other relays last reported about each exit, by hop id.

        It is kept because this node reacts only when the reports change.
        """
        self.recipients_told: dict[str, int] = {}
        """The limits on the recipients of a message that other relays have learned from exits, by hop id."""
        self.connections_told: dict[str, list[TakenConnections | None]] = {}
        """The report on the connections of an exit from each other relay that uses it, by hop id."""
        self._advertised: tuple[tuple[object, ...], ...] = ()
        self._drift_at = self._scan_at = self._check_at = -math.inf
        self._active: set[MeasuredLink] = set()
        """The links that have transactions in flight or are being tested, and so may need a probe or a stall check.

        Links to MX hosts are never included, because they get neither.
        """
        self._new: deque[MeasuredLink] = deque()
        """Links that wait for their first probe."""
        self._pauses: list[tuple[float, str, Hop]] = []
        """A heap of (time, hop id, hop) that says when each link that is down is retried.

        Outdated entries are skipped.
        """
        self._closed_hosts, self._closed_domains = set[Hop](), set[Hop]()
        self._pipelining: set[Hop] = set()
        self._classes: dict[Hop, tuple[str, ...]] = {}
        """A cache of the classes that each smart host serves, cleared when the configuration changes."""
        self._configured: set[Hop] = set()
        self.reconfigure(table, exits, now, tags=tags)

    def reconfigure(
        self,
        table: RouteTable,
        exits: Sequence[ExitHop],
        now: float,
        *,
        tags: Sequence[str] = (),
        anew: Collection[Hop] = (),
    ) -> tuple[Hop, ...]:
        """Apply a changed configuration, and return the new exits. The other exits keep their measurements.

        `anew` are exits whose names now stand for a different server. Links to MX hosts are removed if no route
        delivers directly.
        """
        self._classes = {}
        self._table, self._direct_terms = table, Terms(tuple(sorted(tags)), KEEPS_ANY_FLOOR)
        direct, wanted = any(rule.direct for rule in table.rules), {exit_hop.hop for exit_hop in exits}
        for edge in list(self._edges.values()):
            hop = edge.hop
            if hop.kind is HopKind.MX:
                edge.terms = self._direct_terms
            if edge.breaker.state is HopState.REFUSING:
                self._note(edge, HopState.REFUSING, edge.breaker.regain("the configuration was loaded again", now), now)
            leaves = not direct if self._is_on_demand(hop) else hop not in wanted or hop in anew
            if leaves and hop.kind is not HopKind.PEER:
                self.remove(hop)
        self._configured = wanted
        for name in self.domains.keys() & {hop.id for hop in wanted}:
            self.standing[name] = self.domains.pop(name)
            self._shown.pop(name, None)
        return tuple(exit_hop.hop for exit_hop in exits if self._configure(exit_hop, now, begins=exit_hop.hop in anew))

    def _is_on_demand(self, hop: Hop) -> bool:
        """Return True if a hop is a domain whose link exists only because it had mail.

        A domain with configured limits always has a link, so that the relays can divide the limits.
        """
        return hop.kind is HopKind.MX and hop not in self._configured

    def _configure(self, exit_hop: ExitHop, now: float, *, begins: bool) -> bool:
        """Create or update the link to an exit. Return True if the exit is new."""
        edge = self._edges.get(exit_hop.hop.id)
        new = edge is None
        if edge is None:
            edge = self.add(exit_hop.hop, exit_hop.label, now, window_max=exit_hop.window_max)
            edge.began_at = now if begins else edge.began_at
        edge.configure(
            cost=exit_hop.cost,
            window_max=exit_hop.window_max,
            terms=self._direct_terms if exit_hop.hop.kind is HopKind.MX else exit_hop.terms,
            reserve=exit_hop.reserve,
            share=exit_hop.share,
        )
        return new

    # -- which exist ---------------------------------------------------------------------------------------------------

    def all(self) -> Iterable[MeasuredLink]:
        """Return all links, in no particular order."""
        return self._edges.values()

    def get(self, hop: Hop) -> MeasuredLink | None:
        """Return the link to a hop, or None."""
        return self._edges.get(hop.id)

    def peer(self, node_id: str) -> MeasuredLink | None:
        """Return the link to a relay, or None."""
        return self.get(Hop(HopKind.PEER, node_id))

    def add(self, hop: Hop, label: str, now: float, *, window_max: int = DIRECT_WINDOW_MAX) -> MeasuredLink:
        """Create a link to a next hop, as yet without measurements, and return it."""
        edge = self._edges[hop.id] = build_edge(
            hop, label, window_max=window_max, settings=self._settings, rng=self._rng, now=now
        )
        (self.domains if self._is_on_demand(hop) else self.standing)[hop.id] = edge
        if hop.kind is MX:
            edge.terms, edge.breaker.succeeded_at = self._direct_terms, self._worked_at.pop(hop.id, -math.inf)
        else:
            self._new.append(edge)
        return edge

    def remove(self, hop: Hop) -> None:
        """Remove the link to a hop."""
        answered_at = self._edges.pop(hop.id).breaker.succeeded_at
        for table in (self.standing, self.domains, self._shown, self._reported):
            table.pop(hop.id, None)
        self._find_closed(hop).discard(hop)
        if hop.kind is MX and answered_at > -math.inf:
            self._worked_at[hop.id], self.domain_answered_at = answered_at, max(answered_at, self.domain_answered_at)
            if len(self._worked_at) > DOMAINS_MAX:
                del self._worked_at[next(iter(self._worked_at))]

    def meet(self, self_id: NodeId, snapshot: Snapshot, now: float) -> bool:
        """Add and remove links so that there is one to each other relay in `snapshot`.

        Return True if any was added or removed.
        """
        members = {node.node_id for node in snapshot.nodes}
        peers = [edge for edge in self.standing.values() if edge.hop.kind is HopKind.PEER]
        gone = [edge.hop for edge in peers if edge.hop.name not in members and not edge.open_count]
        for hop in gone:
            self.remove(hop)
        before = len(self._edges)
        for node in snapshot.nodes:
            if node.node_id == self_id:
                continue
            edge = self.peer(node.node_id) or self.add(
                Hop(HopKind.PEER, node.node_id), node.info.name, now, window_max=self._settings.window_max
            )
            edge.label, edge.headroom_permille = node.info.name, node.load.headroom_permille
        return bool(gone) or len(self._edges) != before

    # -- what happens to them ------------------------------------------------------------------------------------------

    def record(self, outcome: AttemptOutcome, now: float) -> RoutingChanges:
        """Record the outcome of an attempt or a probe. It is ignored if the link no longer exists."""
        edge = self._edges.get(outcome.hop.id)
        if edge is None or outcome.began < edge.began_at:
            return RoutingChanges()
        before = edge.breaker.state
        was_first_trial = before is not UP and edge.breaker.on_first_trial
        closed_count = len(self._find_closed(edge.hop))
        edge.breaker.pause_min_s = closed_count / TRIALS_PER_S if closed_count > TRIALS_PER_S else 0.0
        paused_until = edge.breaker.retry_at
        reason = edge.record(outcome, now)
        if paused_until is not None and (until := edge.breaker.retry_at) is not None and until != paused_until:
            heapq.heappush(self._pauses, (until, edge.hop.id, edge.hop))  # `Retry-After` has extended the pause
        if reason is None and not was_first_trial:
            return NO_CHANGES
        transitions = self._note(edge, before, reason, now)
        passed = was_first_trial and edge.breaker.state is HopState.HALF_OPEN and edge.breaker.successes > 0
        recovered = bool(transitions) and before in (HopState.HALF_OPEN, *CLOSED) and edge.usable
        return _changes(transitions, opened=(edge.hop,) if passed or recovered else ())

    def note_session(self, node_id: str, up: bool, now: float) -> RoutingChanges:
        """Record that the gossip session with a peer began or was lost."""
        edge = self.peer(node_id)
        if edge is None:
            return RoutingChanges()
        before = edge.breaker.state
        if up:
            edge.breaker.pause.length_s = 0.0
            reason = edge.breaker.regain("gossip session is up", now)
        else:
            reason = edge.breaker.lose("gossip session lost", now)
        return _changes(self._note(edge, before, reason, now))

    def drain(self, hop: Hop, reason: str, now: float) -> RoutingChanges:
        """Start no new transactions on a link that an operator drains. Transactions in flight continue."""
        edge = self._edges.get(hop.id)
        if edge is None:
            return RoutingChanges()
        before = edge.breaker.state
        return _changes(self._note(edge, before, edge.breaker.drain(reason, now), now))

    def undrain(self, hop: Hop, reason: str, now: float) -> RoutingChanges:
        """End the operator's drain of a link. The link is tested before it gets its full load again."""
        edge = self._edges.get(hop.id)
        if edge is None:
            return RoutingChanges()
        before = edge.breaker.state
        return _changes(self._note(edge, before, edge.breaker.undrain(reason, now), now))

    def hear_reports(self, others: Sequence[NodeRecord], now: float) -> tuple[Transition, ...]:
        """Read what other relays report about this node's exits.

        A report can make this node probe an exit, but never marks the exit as down. A changed report is heeded only if
        it is recent; an unchanged one stays valid however old it is.
        """
        self.recipients_told, self.connections_told = {}, {}
        if not others:
            self._reported = {}
            return ()
        before, reports = self._reported, dict[str, dict[NodeId, LinkStatus]]()
        for node in others:
            fresh = node.age_s <= self._settings.report_fresh_s
            for link in node.links:
                if (edge := self._edges.get(link.hop)) is None or not edge.exit:
                    continue
                self.connections_told.setdefault(link.hop, []).append(link.taken)
                if most := link.revealed.recipients_max:
                    self.recipients_told[link.hop] = min(most, self.recipients_told.get(link.hop, most))
                is_heeded = fresh or before.get(link.hop, {}).get(node.node_id) is link.status
                if link.status is not LinkStatus.UNKNOWN and is_heeded:
                    reports.setdefault(link.hop, {})[node.node_id] = link.status
        self._reported = dict(reports)
        transitions: list[Transition] = []
        for hop, told in reports.items():
            edge = self._edges[hop]
            transitions += self._note(edge, edge.breaker.state, _believe(edge, before.get(hop, {}), told, now), now)
        return tuple(transitions)

    def is_down_elsewhere(self, hop: Hop) -> bool:
        """Return True if another relay reports that it does not reach an exit."""
        return hop.id in self._reported and not REPORTED_DOWN.isdisjoint(self._reported[hop.id].values())

    def on_timer(self, now: float) -> tuple[tuple[Transition, ...], bool]:
        """Retry the links whose pause after a failure is over, and detect links whose transactions get no replies.

        Return the changes of state, and whether the links should be advertised again.
        """
        transitions: list[Transition] = []
        for edge in list(self._active):
            stall_at = edge.stall_at()
            if stall_at is not None and now >= stall_at:
                transitions += self._note(edge, edge.breaker.state, edge.note_stall(now), now)
            elif not self._is_active(edge):
                self._active.discard(edge)
        while self._pauses and self._pauses[0][0] <= now:
            found = self.get(heapq.heappop(self._pauses)[2])
            if found is not None:
                before = found.breaker.state
                transitions += self._note(found, before, found.breaker.on_timer(now), now, trial=True)
        return tuple(transitions), self._drifted(now)

    def _is_active(self, edge: MeasuredLink) -> bool:
        if self._edges.get(edge.hop.id) is not edge:
            return False
        state = edge.breaker.state
        return bool(edge.inflight) or edge.probing or state is HopState.UNKNOWN or state in ON_TRIAL

    def use(self, edge: MeasuredLink) -> None:
        """Include a link in the periodic checks for due probes and stalls, because it is carrying mail or being tested.

        Links to MX hosts are ignored.
        """
        if edge.hop.kind is not MX:
            self._active.add(edge)

    def note_pipelining(self, round_trips_s: Mapping[Hop, float]) -> None:
        """Record which hops accept pipelining on their busy connections, given with their round-trip times."""
        for hop in self._pipelining.union(round_trips_s):
            if (edge := self.get(hop)) is not None:
                edge.note_pipelining(round_trips_s.get(hop, 0.0))
        self._pipelining = set(round_trips_s)

    def _drifted(self, now: float) -> bool:
        """Return True if measurements have drifted from the advertised ones.

        This is checked every `DRIFT_S` at most.
        """
        if now - self._drift_at < max(DRIFT_S, PER_LINK_S * len(self.standing)):
            return False
        self._drift_at = now
        key = tuple(edge.advert_key(now) for edge in (*self.standing.values(), *self._list_shown()))
        drifted, self._advertised = key != self._advertised, key
        return drifted

    # -- when ----------------------------------------------------------------------------------------------------------

    def next_timer(self) -> float | None:
        """Return the time of the next trial, probe or stall check, or None if there is none."""
        while self._pauses and self._is_over(*self._pauses[0]):
            heapq.heappop(self._pauses)
        pauses = [self._pauses[0][0]] if self._pauses else []
        active = [edge for edge in self._active if self._edges.get(edge.hop.id) is edge]
        trials = [
            edge.used_at + self._settings.trial_interval_s
            for edge in active
            if not edge.probing and (edge.stalled or (edge.breaker.state in ON_TRIAL and not edge.inflight))
            if edge.usable
        ]
        stalls = [at for at in (edge.stall_at() for edge in active) if at is not None]
        return min([*pauses, *trials, *stalls], default=None)

    def _is_over(self, at: float, _: str, hop: Hop) -> bool:
        edge = self._edges.get(hop.id)
        return edge is None or edge.breaker.retry_at != at

    def take_probes(self, now: float) -> tuple[Hop, ...]:
        """Return the hops to probe now. Each is marked as being probed until its outcome is recorded."""
        while self._new and not self._is_new(self._new[0]):
            self._new.popleft()
        known: Iterable[MeasuredLink] = self._active.union(filter(self._is_new, islice(self._new, PROBES_AT_ONCE)))
        checked: tuple[Hop, ...] = ()
        if now >= self._scan_at:
            self._scan_at = now + PER_LINK_S * len(self.standing)
            known, checked = self.standing.values(), self._take_check(now)
        due = [edge for edge in known if self._probe_due(edge, now)]
        due.sort(key=lambda edge: (edge.used_at, edge.hop.id))
        del due[PROBES_AT_ONCE:]
        for edge in due:
            edge.probing, edge.used_at = True, now
            self._active.add(edge)
        return tuple(sorted((*checked, *(edge.hop for edge in due))))

    def _take_check(self, now: float) -> tuple[Hop, ...]:
        """Return the peer whose link has been idle and unchecked for the longest time, if a check is due."""
        if now < self._check_at:
            return ()
        up = (edge for edge in self.standing.values() if not edge.exit and edge.breaker.state is UP)
        idle = [(max(it.used_at, it.checked_at), it.hop.id) for it in up if not (it.inflight or it.probing)]
        if not idle or now - min(idle)[0] < PEER_IDLE_S:
            return ()
        edge, self._check_at = self._edges[min(idle)[1]], now + CHECK_GAP_S
        edge.probing, edge.checking, edge.checked_at = True, True, now
        return (edge.hop,)

    def _is_new(self, edge: MeasuredLink) -> bool:
        return edge.breaker.state is HopState.UNKNOWN and edge not in self._active and self.get(edge.hop) is edge

    # -- what is advertised --------------------------------------------------------------------------------------------

    def show_domains(self, links: Iterable[MeasuredLink]) -> None:
        """Set the links in `domains` that are worth advertising. A link whose state changes joins them at once."""
        self._shown = {edge.hop.id: edge for edge in _find_last_used(links)}

    def _list_shown(self) -> list[MeasuredLink]:
        has_peers = self._shown and not all(edge.exit for edge in self.standing.values())
        return sorted(_find_last_used(self._shown.values()), key=lambda edge: edge.hop.id) if has_peers else []

    def links(self, now: float, *, any_domain: bool = False) -> tuple[LinkState, ...]:
        """Return the links for an advertisement, sorted by hop id. `any_domain` adds domains that help no peer."""
        edges = _find_last_used(self.domains.values()) if any_domain else self._list_shown()
        unused: list[MeasuredLink] = []
        for edge in self.standing.values():
            (unused if edge.hop.kind is HopKind.SMART_HOST and edge.breaker.state in UNUSED else edges).append(edge)
        edges += sorted(unused, key=lambda edge: -edge.breaker.succeeded_at)[:UNUSED_ADVERTISED_MAX]
        edges.sort(key=lambda edge: edge.hop.id)
        return tuple(edge.link_state(self._classes_of(edge), now) for edge in edges)

    # -- private -------------------------------------------------------------------------------------------------------

    def _note(
        self, edge: MeasuredLink, before: HopState, reason: str | None, now: float, *, trial: bool = False
    ) -> list[Transition]:
        """Update counters and retry times if a link's state differs from `before`, and return the change as a list.

        The list is empty if the state is unchanged. `trial` is True if the only cause was that the pause before a retry
        ended.
        """
        after = edge.breaker.state
        if reason is None or after is before:
            return []
        edge.note_state(now)
        self._find_closed(edge.hop).discard(edge.hop)
        if edge.breaker.retry_at is not None:
            heapq.heappush(self._pauses, (edge.breaker.retry_at, edge.hop.id, edge.hop))
        if after in ON_TRIAL:
            self.use(edge)
        is_domain = edge.hop.id in self.domains
        quiet = (trial and after is HopState.HALF_OPEN) or (is_domain and (before, after) == (HopState.UNKNOWN, UP))
        if after in CLOSED:
            self._find_closed(edge.hop).add(edge.hop)
            quiet = before is HopState.HALF_OPEN and after is edge.breaker.closed_as
            edge.breaker.closed_as = after
        if is_domain and not quiet:
            self._shown[edge.hop.id] = edge
        return [Transition(edge.hop, before, after, reason, quiet)]

    def _find_closed(self, hop: Hop) -> set[Hop]:
        """Return the hops that are out of use and share `TRIALS_PER_S` with this one."""
        return self._closed_domains if hop.kind is MX else self._closed_hosts

    def _probe_due(self, edge: MeasuredLink, now: float) -> bool:
        """Return True if a link should be probed now.

        MX hosts belong to others, and are contacted only to deliver mail.
        """
        if edge.probing or (edge.inflight and not edge.stalled) or not edge.usable or edge.hop.kind is HopKind.MX:
            return False
        idle_s = now - edge.used_at
        if edge.stalled or edge.breaker.state in ON_TRIAL or edge.breaker.state is HopState.UNKNOWN:
            return idle_s >= self._settings.trial_interval_s  # a new link is probed before mail depends on it
        return edge.exit and idle_s >= self._settings.probe_interval_s

    def _classes_of(self, edge: MeasuredLink) -> tuple[str, ...]:
        """Return the classes that a link serves. The result is cached until the configuration changes."""
        if edge.hop.kind is not HopKind.SMART_HOST:
            return (edge.hop.id,) if edge.exit else ()
        found = self._classes.get(edge.hop)
        if found is None:
            if not self._classes:
                self._serving = _rules_by_host(self._table)
            found = self._classes[edge.hop] = self._find_classes(edge)
        return found

    def _find_classes(self, edge: MeasuredLink) -> tuple[str, ...]:
        """Return the classes whose policies allow a smart host. Its size limit is advertised separately."""
        serving = self._serving.get(edge.hop.name, ())
        return tuple(sorted(rule.name for rule in serving if rule.policy.refuse_exit(edge.terms) is None))


def _find_last_used(links: Iterable[MeasuredLink]) -> list[MeasuredLink]:
    return heapq.nsmallest(DIRECT_ADVERTISED_MAX, links, key=lambda edge: (-edge.used_at, edge.hop.id))


def _rules_by_host(table: RouteTable) -> dict[str, list[RouteRule]]:
    found: dict[str, list[RouteRule]] = {}
    for rule in table.rules:
        for name in dict.fromkeys(rule.via):
            found.setdefault(name, []).append(rule)
    return found


def _believe(edge: MeasuredLink, before: Reports, told: Reports, now: float) -> str | None:
    """Update the state of the link to an exit, because other relays' reports about it changed from `before` to `told`.

    The link becomes suspect if most relays now report the exit down, and is retried if one newly reports it up. Return
    the reason if the state changed, otherwise None.
    """
    if _is_reported_down(told) and not _is_reported_down(before):
        return edge.breaker.suspect("most other relays report it down", now)
    if any(status is LinkStatus.UP and before.get(node) is not status for node, status in told.items()):
        return edge.breaker.regain("another relay reports it up", now)
    return None


def _is_reported_down(reports: Reports) -> bool:
    return 2 * sum(status in REPORTED_DOWN for status in reports.values()) > len(reports)


def _changes(transitions: Sequence[Transition], opened: tuple[Hop, ...] = ()) -> RoutingChanges:
    if not transitions and not opened:
        return NO_CHANGES
    changed = not all(change.quiet for change in transitions)
    return RoutingChanges(tuple(transitions), opened, routes_changed=changed, links_changed=changed)
