"""Gives a relay's links their limiters, and shares the limits with the other relays that use the same hosts.

A link has a limiter only while a limit is configured or being learned, so other links cost nothing. The relays report
their use of each limit in the LOAD records of gossip. A host's limit on the recipients of a message is learned here
too: it is advertised with the link, and forgotten after a day.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from gossip.linkstate import NO_LIMITS, LimitUse, RevealedLimits, Snapshot
from router.decision import ACCEPTED, CANCELLED, AttemptOutcome, ExitHop, Hop, HopKind, OutcomeKind, RoutingChanges
from router.limits.learned import LONG_PAUSE_S
from router.limits.limit import UNITS_S, Limit
from router.limits.limiter import THROTTLED, Ending, Limiter, describe_rate
from router.limits.pace import BUSY_MESSAGES, Pace, divide
from router.limits.quota import Quota
from router.limits.scope import RateScope
from router.links.adjacency import Adjacency
from router.links.measured_link import MeasuredLink
from router.links.warm_start import WarmStart
from router.reading import ABOUT_A_LIMIT, About, Stage

ROUND_S = 0.4
"""The shortest time between two divisions of the limits. It is just below the interval of the node's timer."""
BEAT_S, SILENT_S, SILENT_PER_MEMBER_S = 3.0, 8.0, 0.05
"""A relay repeats its report on limits every `BEAT_S`, and counts as silent when the last one is `SILENT_S` old.

Large clusters send such reports less often, so `SILENT_PER_MEMBER_S` is added for each member.
"""
MILLI = 1000
RECIPIENTS_KEPT_S = 86_400.0
SAVE_SHARE = 0.002
"""The counts of a quota are saved at once when this share of the quota has been used since they were last saved."""
SURPLUS_FAILURES = frozenset({OutcomeKind.CONNECT_FAILED, OutcomeKind.HOP_TEMPFAIL})
"""The ways in which a host can turn away a connection that it has no room for."""


@dataclass(frozen=True, slots=True)
class Report:
    """What another relay has last advertised about its links and limits."""

    hops: frozenset[str]
    uses: Mapping[str, LimitUse]
    valid_until: float


class ClusterLimits:
    """The limits of all next hops of one relay. An instance is false while no link has a limiter."""

    def __init__(self, node_id: str, adjacency: Adjacency) -> None:
        self._node_id, self._adjacency = node_id, adjacency
        self.limiters: dict[Hop, Limiter] = {}
        self.warm_start = WarmStart(adjacency)
        self.quotas: dict[str, Quota] = {}
        """All quotas that were configured since the start, by key, so that no reload loses their counts."""
        self.forgotten: Collection[str] = ()
        """The relays that an operator has declared gone for good. They get no part of any limit."""
        self._exits: dict[Hop, ExitHop] = {}
        self._reported: dict[Hop, Sequence[Limit]] = {}
        """The limits that providers have reported for their accounts. They apply in addition to the configured ones."""
        self._recipients: dict[Hop, tuple[int, float]] = {}
        """The learned limit on the recipients of a message for each hop, and when it is forgotten."""
        self._shares_connections = False
        self._snapshot, self._snapshot_at = Snapshot(""), 0.0
        self._reports: dict[str, Report] | None = None
        """A cache of the other relays' reports in `_snapshot`, by node id."""
        self._closed: set[Hop] = set()
        """The hops whose quota was used up at the last round."""
        self._wall_offset_s = 0.0
        self._round_at = self._served_at = -math.inf

    def __bool__(self) -> bool:
        return bool(self.limiters)

    # -- settings ------------------------------------------------------------------------------------------------------

    def configure(self, exits: Sequence[ExitHop], now: float) -> set[Hop]:
        """Apply the configured limits, and drop the learned ones, since the operator may have had them raised.

        Return the hops whose quotas had no room for some mail, which should now be retried.
        """
        full, self._closed = self._closed, set()
        full |= {hop for hop, limiter in self.limiters.items() if any(quota.awaited for quota in limiter.quotas)}
        for quota in self.quotas.values():
            quota.awaited.clear()
        before, self._exits, self._recipients = self.limiters, {item.hop: item for item in exits}, {}
        self._shares_connections = any(item.shared_window for item in exits)
        self.limiters = {}
        self.warm_start.configure(exits)
        for link in self._adjacency.all():
            link.limiter, link.revealed = None, NO_LIMITS
        for item in exits:
            self._apply_limits(item, before.get(item.hop), now)
        in_use = {quota.key for limiter in self.limiters.values() for quota in limiter.quotas}
        for key, quota in self.quotas.items():
            if quota.pending and key not in in_use:  # a removed quota is not told how its attempts end
                quota.end(quota.pending, now + self._wall_offset_s, sent=True)
        self._share(now)
        return full

    def report(self, hop: Hop, limits: Sequence[Limit], now: float) -> bool:
        """Apply the limits that a provider reports for its account, in place of earlier ones. Return True if new."""
        if self._reported.get(hop, ()) == limits:
            return False
        self._reported[hop] = limits
        if hop in self._exits:
            self._apply_limits(self._exits[hop], self.limiters.get(hop), now)
            self._share(now)
        return True

    def _apply_limits(self, item: ExitHop, before: Limiter | None, now: float) -> None:
        """Give an exit its configured and reported limits. Rates that `before` has too keep their state."""
        link, limits = self._adjacency.get(item.hop), (*item.all_limits, *self._reported.get(item.hop, ()))
        if link is not None and (limits or link.limiter is not None):
            paces = {pace.key: pace for pace in before.paces} if before is not None else {}
            limiter = link.limiter or self._attach(link, now)
            rates = {f"{item.hop.id} {limit}": limit for limit in limits if not limit.is_quota}
            limiter.paces = [paces.get(key) or Pace(key, limit) for key, limit in rates.items()]
            limiter.quotas = self._find_quotas(item, [limit for limit in limits if limit.is_quota])

    def _find_quotas(self, item: ExitHop, limits: Iterable[Limit]) -> list[Quota]:
        found: dict[str, Quota] = {}
        for limit in sorted(limits, key=lambda limit: -limit.count):  # of two with one measure, the lower one stays
            key = f"{item.hop.id} {limit.measure}"
            quota = found[key] = self.quotas.setdefault(key, Quota(key, limit, self._node_id))
            quota.limit, quota.reserve = limit, item.urgent_reserve
        return list(found.values())

    def _attach(self, link: MeasuredLink, now: float) -> Limiter:
        limiter = link.limiter = self.limiters[link.hop] = Limiter(link.hop.id, open_count=link.open_count)
        limiter.wall_offset_s, limiter.recipients_max = self._wall_offset_s, self._find_recipients_max(link.hop)
        if link.hop.kind is HopKind.SMART_HOST:
            limiter.scope = RateScope(f"{link.hop.id} scope", link.capacity.estimate_times(now))
        return limiter

    def set_wall_clock(self, wall: float, now: float) -> None:
        """Tell the limiters that the monotonic time `now` is the Unix time `wall`."""
        self._wall_offset_s = wall - now
        for limiter in self.limiters.values():
            limiter.wall_offset_s = self._wall_offset_s
            for quota in limiter.quotas:
                quota.advance(wall)

    # -- attempts ------------------------------------------------------------------------------------------------------

    def record(self, outcome: AttemptOutcome, now: float) -> tuple[AttemptOutcome, bool]:
        """Count the end of an attempt and learn from it, before the link itself records it.

        Return the outcome that the link should record, in which throttling is not a failure of the hop, and whether
        something should be saved or shown.
        """
        link = self._adjacency.get(outcome.hop)
        if link is None or not link.exit:
            return outcome, False
        is_surplus = _is_surplus(outcome, link)
        if outcome.probe:
            return replace(outcome, kind=CANCELLED) if is_surplus else outcome, False
        news = bool(outcome.recipients_max) and self._learn_recipients(link.hop, outcome.recipients_max, now)
        ending, limiter = _read_ending(outcome, link, now), link.limiter
        wait_s = outcome.retry_after_s if outcome.reading is not None else 0.0  # a refused login is for the breaker
        if limiter is None and (ending in THROTTLED or ending is Ending.UNEXPLAINED or wait_s or is_surplus):
            limiter, news = self._attach(link, now), True
        if limiter is None:
            return outcome, news
        if limiter.end(ending, outcome.began, now, outcome.recipients, outcome.sender, outcome.recipients_refused):
            limiter.reply, news = outcome.reason, True
            if outcome.reading is not None and outcome.reading.about in ABOUT_A_LIMIT:
                outcome = replace(outcome, kind=OutcomeKind.MESSAGE_REFUSED)
        elif is_surplus:  # the others may have ended while this one waited, so `open_count` would be too low
            link.crowd -= 1
            limiter.connections.refuse(link.crowd, outcome.began, now, silent=True)
            limiter.reply, news = outcome.reason, True
        if is_surplus and outcome.kind in SURPLUS_FAILURES:
            outcome = replace(outcome, kind=CANCELLED)
        if wait_s:
            limiter.rate.wait(wait_s, now)
        return outcome, news or self.needs_saving(link.hop)

    def needs_saving(self, hop: Hop) -> bool:
        """Return True if a crash now would forget a noticeable part of the use of one of the hop's quotas."""
        quotas = self.limiters[hop].quotas if hop in self.limiters else ()
        return any(quota.unsaved > SAVE_SHARE * quota.limit.count for quota in quotas)

    def note_waiting(self, exits: Iterable[MeasuredLink], recipients: int, count: int, now: float) -> None:
        """Record that `count` messages find no hop, at the exits whose limits hold them back."""
        for link in exits:
            if (
                (it := link.limiter) is not None
                and link.usable
                and not (it.free_slots(now) and it.admits(recipients, now))
            ):
                it.note_waiting(count, now)

    def note_over_quota(self, exits: Iterable[MeasuredLink], recipients: int, *, urgent: bool) -> None:
        """Record that a message waits because the quotas of its exits have no room for it."""
        for link in exits:
            if (limiter := link.limiter) is not None:
                for quota in limiter.quotas:
                    quota.note_waiting(quota.limit.cost(recipients, limiter.recipients_max), urgent=urgent)

    # -- recipients of a message ---------------------------------------------------------------------------------------

    def recipients_known(self) -> dict[str, int]:
        """Return the learned limits on the recipients of a message, by hop id."""
        return {hop.id: count for hop, (count, _) in self._recipients.items()}

    def recall_recipients(self, known: Mapping[str, int], now: float) -> bool:
        """Adopt limits on recipients, by hop id, for the links that have none. Return True if there were any.

        They are not advertised. Otherwise relays would keep reminding each other, and never forget a limit.
        """
        hops = [Hop.parse(name) for name in known]
        new = [hop for hop in hops if hop not in self._recipients and self._adjacency.get(hop) is not None]
        for hop in new:
            self._learn_recipients(hop, known[hop.id], now, advertise=False)
        return bool(new)

    def _learn_recipients(self, hop: Hop, count: int, now: float, *, advertise: bool = True) -> bool:
        """Set the learned limit on recipients, or drop it if `count` is 0. Return True if it has changed."""
        before, _ = self._recipients.pop(hop, (0, 0.0))
        if count:
            self._recipients[hop] = count, now + RECIPIENTS_KEPT_S
        if advertise and (link := self._adjacency.get(hop)) is not None:
            link.revealed = replace(link.revealed, recipients_max=count)
        if hop in self.limiters:
            self.limiters[hop].recipients_max = self._find_recipients_max(hop)
        return count != before

    def _find_recipients_max(self, hop: Hop) -> int:
        configured = self._exits[hop].recipients_max if hop in self._exits else 0
        return min(filter(None, (configured, self._recipients.get(hop, (0, 0.0))[0])), default=0)

    # -- other relays --------------------------------------------------------------------------------------------------

    def hear(self, snapshot: Snapshot, now: float) -> bool:
        """Divide the limits anew after a change of the gossip database. Return True if a new limit was adopted."""
        self._snapshot, self._snapshot_at, self._reports = snapshot, now, None
        self._share(now)
        return self.recall_recipients(self._adjacency.recipients_told, now)

    def advertise(self, now: float) -> tuple[tuple[LimitUse, ...], int]:
        """Return this relay's reports on its limits, and the number that makes gossip repeat them now and then."""
        uses: list[LimitUse] = []
        for limiter in self.limiters.values():
            uses += [quota.advertise() for quota in limiter.quotas] + [pace.advertise() for pace in limiter.paces]
            # The low rate of a relay with only single messages must not lower those of the others.
            if limiter.count_waiting(now) >= BUSY_MESSAGES:
                uses.append(limiter.rate.advertise(limiter.name))
            uses += limiter.scope.advertise() if limiter.scope is not None else ()
        return tuple(uses), int(now // BEAT_S) if uses and len(self._snapshot.nodes) > 1 else 0

    def _share(self, now: float) -> None:
        if not (self.limiters or self._shares_connections):
            return
        wall, reports = now + self._wall_offset_s, self._read_reports()
        for limiter in self.limiters.values():
            for pace in limiter.paces:
                others = self._find_users(limiter.name, pace.key, now)
                pace.share(self._node_id, others, limiter.count_waiting(now), now, wall)
            for quota in limiter.quotas:
                gone = [*self.forgotten, *(node for node, report in reports.items() if report.hops)]
                quota.hear(self._find_users(limiter.name, quota.key, now), gone, wall)
        for hop, item in self._exits.items() if self._shares_connections else ():
            if item.shared_window and (link := self._adjacency.get(hop)) is not None:
                users = [self._node_id, *self._find_users(hop.id, "", now)]
                link.limit_window(divide(item.window_max, self._node_id, users))

    def _find_users(self, hop_id: str, key: str, now: float) -> dict[str, LimitUse | None]:
        """Return the other relays that use a hop, each with its recent report on the limit `key`, or else None."""
        return {
            node: report.uses.get(key) if now < report.valid_until else None
            for node, report in self._read_reports().items()
            if (hop_id in report.hops or key in report.uses) and node not in self.forgotten
        }

    def _find_uses(self, key: str, now: float) -> list[LimitUse]:
        """Return the other relays' recent reports on the limit `key`."""
        return [use for use in self._find_users("", key, now).values() if use is not None]

    def _read_reports(self) -> dict[str, Report]:
        if self._reports is None:
            valid_s = SILENT_S + SILENT_PER_MEMBER_S * len(self._snapshot.nodes)
            self._reports = {
                node.node_id: Report(
                    frozenset(link.hop for link in node.links),
                    {use.key: use for use in node.load.limits},
                    self._snapshot_at - node.load_age_s + valid_s,
                )
                for node in self._snapshot.nodes
                if node.node_id != self._node_id
            }
        return self._reports

    # -- time ----------------------------------------------------------------------------------------------------------

    def next_timer(self) -> float | None:
        """Return when a rate next allows a message, or None."""
        return min(self._find_gap_ends(), default=None)

    def _find_gap_ends(self) -> Iterator[float]:
        return (at for limiter in self.limiters.values() if self._served_at < (at := limiter.next_at) < math.inf)

    def on_timer(self, changes: RoutingChanges, now: float) -> RoutingChanges:
        """Let limits follow the time and the demand. Return `changes` with the effects on waiting mail added."""
        if self.warm_start.on_timer(now, int(now + self._wall_offset_s)):
            changes = replace(changes, links_changed=True, limits_changed=True)
        if not (self.limiters or self._recipients):
            return changes
        freed, self._served_at = any(at <= now for at in self._find_gap_ends()), now
        if now - self._round_at < ROUND_S:
            return replace(changes, slots_freed=True) if freed else changes
        self._round_at = now
        expired = [hop for hop, (_, until) in self._recipients.items() if now >= until]
        for hop in expired:
            self._learn_recipients(hop, 0, now)
        self._share(now)
        shown = [self._update(hop, limiter, now) for hop, limiter in list(self.limiters.items())]
        closed, self._closed = self._closed, {hop for hop, limiter in self.limiters.items() if limiter.is_used_up}
        roomy = {hop for hop, limiter in self.limiters.items() for quota in limiter.quotas if quota.review_waiting()}
        return replace(
            changes,
            opened=(*changes.opened, *sorted((closed - self._closed) | roomy)),
            slots_freed=changes.slots_freed or freed or any(it.count_waiting(now) for it in self.limiters.values()),
            links_changed=changes.links_changed or any(shown) or bool(expired),
            limits_changed=changes.limits_changed or bool(expired),
        )

    def _update(self, hop: Hop, limiter: Limiter, now: float) -> bool:
        """Let a hop's learned limits grow, and discard an idle limiter. Return True if others should be told."""
        link = self._adjacency.get(hop)
        if link is None or link.limiter is not limiter:
            del self.limiters[hop]
            return False
        limiter.on_timer(now, link.window.size_max)
        if limiter.rate.active and limiter.count_waiting(now):
            limiter.rate.hear(self._find_uses(hop.id, now), now, is_of_account=limiter.is_of_account)
        if limiter.scope is not None:
            limiter.hear_scope(self._find_uses(limiter.scope.key, now), now)
        if not (limiter.paces or limiter.quotas or limiter.remembers(now)):
            link.limiter = None
            del self.limiters[hop]
        before, rate_milli = link.revealed, round(limiter.rate.settled * MILLI)
        is_of_account = limiter.is_of_account and rate_milli > 0
        link.revealed = RevealedLimits(rate_milli, limiter.connections.taken, before.recipients_max, is_of_account)
        return link.revealed != before

    # -- showing -------------------------------------------------------------------------------------------------------

    def describe(self, hop: Hop) -> str:
        """Describe the use of a hop's quotas and its learned limits for an operator; empty if there are none."""
        link = self._adjacency.get(hop)
        if link is None:
            return ""
        quotas = link.limiter.quotas if link.limiter is not None else ()
        parts = [f"{quota.used} of {quota.limit} used" for quota in quotas]
        recipients_max, _ = self._recipients.get(hop, (0, 0.0))
        if learned := describe_limits(replace(link.revealed, recipients_max=recipients_max)):
            parts.append(f"learned limits: {learned}")
        return "; ".join(parts)


def describe_limits(limits: RevealedLimits) -> str:
    """Describe learned limits for an operator; an empty string if there are none."""
    whose = " (the limit is the account's)" if limits.is_of_account else ""
    found = (
        limits.rate_milli and describe_rate(limits.rate_milli / MILLI) + whose,
        limits.connections_max and f"{limits.connections_max} connections",
        limits.recipients_max and f"{limits.recipients_max} recipients",
    )
    return ", ".join(text for text in found if text)


def _is_surplus(outcome: AttemptOutcome, link: MeasuredLink) -> bool:
    """Return True if a smart host has turned away one of many connections, and may well be serving the others.

    That is no failure of the link. If the host is down, the last of the connections or a stall shows it.
    """
    reading = outcome.reading
    if outcome.kind not in SURPLUS_FAILURES or link.hop.kind is not HopKind.SMART_HOST or not link.open:
        return False
    if outcome.kind is OutcomeKind.HOP_TEMPFAIL and not (outcome.probe or (reading and reading.stage is Stage.CONNECT)):
        return False
    are_many = link.crowd > link.settings.window_first_smart_host or (link.limiter and link.limiter.connections.most)
    has_others = link.inflight > (0 if outcome.probe else 1) and not link.stalled
    return bool(are_many) and (has_others or link.breaker.succeeded_at > outcome.began)


def _read_ending(outcome: AttemptOutcome, link: MeasuredLink, now: float) -> Ending:
    """Return what the outcome of an attempt says about the limits of its hop."""
    if outcome.kind in (ACCEPTED, OutcomeKind.IN_DOUBT):
        return Ending.ACCEPTED if outcome.kind is ACCEPTED else Ending.IN_DOUBT
    reading, crowded = outcome.reading, link.usable and link.open_count > 1
    if reading is None or reading.per_session:
        return Ending.OTHER
    if reading.about is About.RATE:
        long = reading.period_s >= UNITS_S["hour"] or outcome.retry_after_s >= LONG_PAUSE_S
        return Ending.QUOTA if long else Ending.RATE
    if reading.about is About.CONNECTIONS:  # a host that refuses the only session is left to the circuit breaker
        return Ending.CONNECTIONS if crowded or reading.stage is not Stage.CONNECT else Ending.OTHER
    if reading.permanent or reading.about not in (About.HOST, About.UNKNOWN):
        return Ending.OTHER
    if reading.stage is Stage.CONNECT:
        return Ending.CONNECTIONS if crowded and outcome.kind is OutcomeKind.HOP_TEMPFAIL else Ending.OTHER
    after_mail = link.capacity.count_lately(now) > 0 or (link.limiter is not None and link.limiter.rate.active)
    unexplained = reading.about is About.UNKNOWN and reading.stage is not Stage.RCPT  # greylisting is done at RCPT
    return Ending.UNEXPLAINED if unexplained and after_mail else Ending.OTHER
