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
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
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
from router.links.breaker import CLOSED, Breaker
from router.links.measured_link import MeasuredLink, build_link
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
        self._links: dict[str, MeasuredLink] = {}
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
        self._rules, self._direct_terms = _rules_by_host(table), Terms(tuple(sorted(tags)), KEEPS_ANY_FLOOR)
        direct, wanted = any(rule.direct for rule in table.rules), {exit_hop.hop for exit_hop in exits}
        for link in list(self._links.values()):
            hop = link.hop
            if hop.kind is HopKind.MX:
                link.terms = self._direct_terms
            if link.breaker.state is HopState.REFUSING:
                self._note(link, HopState.REFUSING, link.breaker.regain("the configuration was loaded again", now), now)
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
        link = self._links.get(exit_hop.hop.id)
        new = link is None
        if link is None:
            link = self.add(exit_hop.hop, exit_hop.label, now, window_max=exit_hop.window_max)
            link.began_at = now if begins else link.began_at
        link.configure(exit_hop, self._direct_terms if exit_hop.hop.kind is HopKind.MX else exit_hop.terms)
        return new

    # -- which exist ---------------------------------------------------------------------------------------------------

    def all(self) -> Iterable[MeasuredLink]:
        return self._links.values()

    def get(self, hop: Hop) -> MeasuredLink | None:
        return self._links.get(hop.id)

    def add(self, hop: Hop, label: str, now: float, *, window_max: int = DIRECT_WINDOW_MAX) -> MeasuredLink:
        """Create a link to a next hop, as yet without measurements, and return it."""
        link = self._links[hop.id] = build_link(
            hop, label, window_max=window_max, settings=self._settings, rng=self._rng, now=now
        )
        (self.domains if self._is_on_demand(hop) else self.standing)[hop.id] = link
        if hop.kind is MX:
            link.terms, link.breaker.succeeded_at = self._direct_terms, self._worked_at.pop(hop.id, -math.inf)
        else:
            self._new.append(link)
        return link

    def remove(self, hop: Hop) -> None:
        answered_at = self._links.pop(hop.id).breaker.succeeded_at
        for table in (self.standing, self.domains, self._shown, self._reported):
            table.pop(hop.id, None)
        self._find_closed(hop).discard(hop)
        if hop.kind is MX and answered_at > -math.inf:
            self._worked_at[hop.id], self.domain_answered_at = answered_at, max(answered_at, self.domain_answered_at)
            if len(self._worked_at) > DOMAINS_MAX:
                del self._worked_at[next(iter(self._worked_at))]

    def meet(self, self_id: NodeId, snapshot: Snapshot, now: float) -> bool:
        """Keep one link to each other relay in `snapshot`. Return True if any link was added or removed."""
        members = {node.node_id for node in snapshot.nodes}
        peers = [link for link in self.standing.values() if link.hop.kind is HopKind.PEER]
        gone = [link.hop for link in peers if link.hop.name not in members and not link.open_count]
        for hop in gone:
            self.remove(hop)
        before = len(self._links)
        for node in snapshot.nodes:
            if node.node_id == self_id:
                continue
            hop = Hop(HopKind.PEER, node.node_id)
            link = self.get(hop) or self.add(hop, node.info.name, now, window_max=self._settings.window_max)
            link.label, link.headroom_permille = node.info.name, node.load.headroom_permille
        return bool(gone) or len(self._links) != before

    # -- what happens to them ------------------------------------------------------------------------------------------

    def record(self, outcome: AttemptOutcome, now: float) -> RoutingChanges:
        """Record the outcome of an attempt or a probe. It is ignored if the link no longer exists."""
        link = self._links.get(outcome.hop.id)
        if link is None or outcome.began < link.began_at:
            return NO_CHANGES
        before = link.breaker.state
        was_first_trial = before is not UP and link.breaker.on_first_trial
        closed_count = len(self._find_closed(link.hop))
        link.breaker.pause_min_s = closed_count / TRIALS_PER_S if closed_count > TRIALS_PER_S else 0.0
        paused_until = link.breaker.retry_at
        reason = link.record(outcome, now)
        if paused_until is not None and (until := link.breaker.retry_at) is not None and until != paused_until:
            heapq.heappush(self._pauses, (until, link.hop.id, link.hop))  # `Retry-After` has extended the pause
        if reason is None and not was_first_trial:
            return NO_CHANGES
        transitions = self._note(link, before, reason, now)
        passed = was_first_trial and link.breaker.state is HopState.HALF_OPEN and link.breaker.successes > 0
        recovered = bool(transitions) and before in (HopState.HALF_OPEN, *CLOSED) and link.usable
        return _changes(transitions, opened=(link.hop,) if passed or recovered else ())

    def note_session(self, node_id: str, up: bool, now: float) -> RoutingChanges:
        """Record that the gossip session with a peer began or was lost."""
        hop = Hop(HopKind.PEER, node_id)
        if not up:
            return self.order(hop, Breaker.lose, "gossip session lost", now)
        if (link := self.get(hop)) is not None:
            link.breaker.pause.length_s = 0.0
        return self.order(hop, Breaker.regain, "gossip session is up", now)

    def order(
        self, hop: Hop, change: Callable[[Breaker, str, float], str | None], reason: str, now: float
    ) -> RoutingChanges:
        """Change the state of a link without an attempt. `change` is a method such as `Breaker.drain`."""
        link = self._links.get(hop.id)
        if link is None:
            return NO_CHANGES
        return _changes(self._note(link, link.breaker.state, change(link.breaker, reason, now), now))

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
            for advertised in node.links:
                if (link := self._links.get(advertised.hop)) is None or not link.exit:
                    continue
                self.connections_told.setdefault(advertised.hop, []).append(advertised.taken)
                if most := advertised.revealed.recipients_max:
                    self.recipients_told[advertised.hop] = min(most, self.recipients_told.get(advertised.hop, most))
                is_heeded = fresh or before.get(advertised.hop, {}).get(node.node_id) is advertised.status
                if advertised.status is not LinkStatus.UNKNOWN and is_heeded:
                    reports.setdefault(advertised.hop, {})[node.node_id] = advertised.status
        self._reported = dict(reports)
        transitions: list[Transition] = []
        for hop, told in reports.items():
            link = self._links[hop]
            transitions += self._note(link, link.breaker.state, _believe(link, before.get(hop, {}), told, now), now)
        return tuple(transitions)

    def is_down_elsewhere(self, hop: Hop) -> bool:
        """Return True if another relay reports that it does not reach an exit."""
        return hop.id in self._reported and not REPORTED_DOWN.isdisjoint(self._reported[hop.id].values())

    def on_timer(self, now: float) -> tuple[tuple[Transition, ...], bool]:
        """Retry the links whose pause after a failure is over, and detect links whose transactions get no replies.

        Return the changes of state, and whether the links should be advertised again.
        """
        transitions: list[Transition] = []
        for link in list(self._active):
            stall_at = link.stall_at()
            if stall_at is not None and now >= stall_at:
                transitions += self._note(link, link.breaker.state, link.note_stall(now), now)
            elif not self._is_active(link):
                self._active.discard(link)
        while self._pauses and self._pauses[0][0] <= now:
            found = self.get(heapq.heappop(self._pauses)[2])
            if found is not None:
                before = found.breaker.state
                transitions += self._note(found, before, found.breaker.on_timer(now), now, trial=True)
        return tuple(transitions), self._drifted(now)

    def _is_active(self, link: MeasuredLink) -> bool:
        if self._links.get(link.hop.id) is not link:
            return False
        state = link.breaker.state
        return bool(link.inflight) or link.probing or state is HopState.UNKNOWN or state in ON_TRIAL

    def use(self, link: MeasuredLink) -> None:
        """Include a link in the periodic checks for due probes and stalls, because it is carrying mail or being tested.

        Links to MX hosts are ignored.
        """
        if link.hop.kind is not MX:
            self._active.add(link)

    def note_pipelining(self, round_trips_s: Mapping[Hop, float]) -> None:
        """Record which hops accept pipelining on their busy connections, given with their round-trip times."""
        for hop in self._pipelining.union(round_trips_s):
            if (link := self.get(hop)) is not None:
                link.note_pipelining(round_trips_s.get(hop, 0.0))
        self._pipelining = set(round_trips_s)

    def _drifted(self, now: float) -> bool:
        """Return True if measurements have drifted from the advertised ones.

        This is checked every `DRIFT_S` at most.
        """
        if now - self._drift_at < max(DRIFT_S, PER_LINK_S * len(self.standing)):
            return False
        self._drift_at = now
        key = tuple(link.advert_key(now) for link in (*self.standing.values(), *self._list_shown()))
        drifted, self._advertised = key != self._advertised, key
        return drifted

    # -- when ----------------------------------------------------------------------------------------------------------

    def next_timer(self) -> float | None:
        """Return the time of the next trial, probe or stall check, or None if there is none."""
        while self._pauses and self._is_over(*self._pauses[0]):
            heapq.heappop(self._pauses)
        pauses = [self._pauses[0][0]] if self._pauses else []
        active = [link for link in self._active if self._links.get(link.hop.id) is link]
        trials = [
            link.used_at + self._settings.trial_interval_s
            for link in active
            if not link.probing and (link.stalled or (link.breaker.state in ON_TRIAL and not link.inflight))
            if link.usable
        ]
        stalls = [at for at in (link.stall_at() for link in active) if at is not None]
        return min([*pauses, *trials, *stalls], default=None)

    def _is_over(self, at: float, _: str, hop: Hop) -> bool:
        link = self._links.get(hop.id)
        return link is None or link.breaker.retry_at != at

    def take_probes(self, now: float) -> tuple[Hop, ...]:
        """Return the hops to probe now. Each is marked as being probed until its outcome is recorded."""
        while self._new and not self._is_new(self._new[0]):
            self._new.popleft()
        known: Iterable[MeasuredLink] = self._active.union(filter(self._is_new, islice(self._new, PROBES_AT_ONCE)))
        checked: tuple[Hop, ...] = ()
        if now >= self._scan_at:
            self._scan_at = now + PER_LINK_S * len(self.standing)
            known, checked = self.standing.values(), self._take_check(now)
        due = [link for link in known if self._probe_due(link, now)]
        due.sort(key=lambda link: (link.used_at, link.hop.id))
        del due[PROBES_AT_ONCE:]
        for link in due:
            link.probing, link.used_at = True, now
            self._active.add(link)
        return tuple(sorted((*checked, *(link.hop for link in due))))

    def _take_check(self, now: float) -> tuple[Hop, ...]:
        """Return the peer whose link has been idle and unchecked for the longest time, if a check is due."""
        if now < self._check_at:
            return ()
        up = (link for link in self.standing.values() if not link.exit and link.breaker.state is UP)
        idle = [(max(it.used_at, it.checked_at), it.hop.id) for it in up if not (it.inflight or it.probing)]
        if not idle or now - min(idle)[0] < PEER_IDLE_S:
            return ()
        link, self._check_at = self._links[min(idle)[1]], now + CHECK_GAP_S
        link.probing, link.checking, link.checked_at = True, True, now
        return (link.hop,)

    def _is_new(self, link: MeasuredLink) -> bool:
        return link.breaker.state is HopState.UNKNOWN and link not in self._active and self.get(link.hop) is link

    # -- what is advertised --------------------------------------------------------------------------------------------

    def show_domains(self, links: Iterable[MeasuredLink]) -> None:
        """Set the links in `domains` that are worth advertising. A link whose state changes joins them at once."""
        self._shown = {link.hop.id: link for link in _find_last_used(links)}

    def _list_shown(self) -> list[MeasuredLink]:
        has_peers = self._shown and not all(link.exit for link in self.standing.values())
        return sorted(_find_last_used(self._shown.values()), key=lambda link: link.hop.id) if has_peers else []

    def links(self, now: float, *, any_domain: bool = False) -> tuple[LinkState, ...]:
        """Return the links for an advertisement, sorted by hop id. `any_domain` adds domains that help no peer."""
        links = _find_last_used(self.domains.values()) if any_domain else self._list_shown()
        unused: list[MeasuredLink] = []
        for link in self.standing.values():
            (unused if link.hop.kind is HopKind.SMART_HOST and link.breaker.state in UNUSED else links).append(link)
        links += sorted(unused, key=lambda link: -link.breaker.succeeded_at)[:UNUSED_ADVERTISED_MAX]
        links.sort(key=lambda link: link.hop.id)
        return tuple(link.link_state(self._classes_of(link), now) for link in links)

    # -- private -------------------------------------------------------------------------------------------------------

    def _note(
        self, link: MeasuredLink, before: HopState, reason: str | None, now: float, *, trial: bool = False
    ) -> list[Transition]:
        """Update counters and retry times if a link's state differs from `before`, and return the change as a list.

        The list is empty if the state is unchanged. `trial` is True if the only cause was that the pause before a retry
        ended.
        """
        after = link.breaker.state
        if reason is None or after is before:
            return []
        link.note_state(now)
        self._find_closed(link.hop).discard(link.hop)
        if link.breaker.retry_at is not None:
            heapq.heappush(self._pauses, (link.breaker.retry_at, link.hop.id, link.hop))
        if after in ON_TRIAL:
            self.use(link)
        is_domain = link.hop.id in self.domains
        quiet = (trial and after is HopState.HALF_OPEN) or (is_domain and (before, after) == (HopState.UNKNOWN, UP))
        if after in CLOSED:
            self._find_closed(link.hop).add(link.hop)
            quiet = before is HopState.HALF_OPEN and after is link.breaker.closed_as
            link.breaker.closed_as = after
        if is_domain and not quiet:
            self._shown[link.hop.id] = link
        return [Transition(link.hop, before, after, reason, quiet)]

    def _find_closed(self, hop: Hop) -> set[Hop]:
        """Return the hops that are out of use and share `TRIALS_PER_S` with this one."""
        return self._closed_domains if hop.kind is MX else self._closed_hosts

    def _probe_due(self, link: MeasuredLink, now: float) -> bool:
        """Return True if a link should be probed now.

        MX hosts belong to others, and are contacted only to deliver mail.
        """
        if link.probing or (link.inflight and not link.stalled) or not link.usable or link.hop.kind is HopKind.MX:
            return False
        idle_s = now - link.used_at
        if link.stalled or link.breaker.state in ON_TRIAL or link.breaker.state is HopState.UNKNOWN:
            return idle_s >= self._settings.trial_interval_s  # a new link is probed before mail depends on it
        return link.exit and idle_s >= self._settings.probe_interval_s

    def _classes_of(self, link: MeasuredLink) -> tuple[str, ...]:
        """Return the classes whose policies allow a link. A smart host's size limit is advertised separately."""
        if link.hop.kind is not HopKind.SMART_HOST:
            return (link.hop.id,) if link.exit else ()
        if link.hop not in self._classes:
            allowed = (it for it in self._rules.get(link.hop.name, ()) if it.policy.refuse_exit(link.terms) is None)
            self._classes[link.hop] = tuple(sorted(rule.name for rule in allowed))
        return self._classes[link.hop]


def _find_last_used(links: Iterable[MeasuredLink]) -> list[MeasuredLink]:
    return heapq.nsmallest(DIRECT_ADVERTISED_MAX, links, key=lambda link: (-link.used_at, link.hop.id))


def _rules_by_host(table: RouteTable) -> dict[str, list[RouteRule]]:
    found: dict[str, list[RouteRule]] = {}
    for rule in table.rules:
        for name in dict.fromkeys(rule.via):
            found.setdefault(name, []).append(rule)
    return found


def _believe(link: MeasuredLink, before: Reports, told: Reports, now: float) -> str | None:
    """Update the state of the link to an exit, because other relays' reports about it changed from `before` to `told`.

    The link becomes suspect if most relays now report the exit down, and is retried if one newly reports it up. Return
    the reason if the state changed, otherwise None.
    """
    if _is_reported_down(told) and not _is_reported_down(before):
        return link.breaker.suspect("most other relays report it down", now)
    if any(status is LinkStatus.UP and before.get(node) is not status for node, status in told.items()):
        return link.breaker.regain("another relay reports it up", now)
    return None


def _is_reported_down(reports: Reports) -> bool:
    return 2 * sum(status in REPORTED_DOWN for status in reports.values()) > len(reports)


def _changes(transitions: Sequence[Transition], opened: tuple[Hop, ...] = ()) -> RoutingChanges:
    if not transitions and not opened:
        return NO_CHANGES
    changed = not all(change.quiet for change in transitions)
    return RoutingChanges(tuple(transitions), opened, routes_changed=changed, links_changed=changed)
