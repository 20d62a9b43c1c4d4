"""A link from this node to one next hop, with its circuit breaker, its measurements and its transactions in flight."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import exp

from gossip.linkstate import DISTANCE_MAX, NO_LIMITS, LinkState, LinkStatus, RevealedLimits, TakenConnections
from router.decision import (
    ACCEPTED,
    HALF_OPEN,
    PEER,
    TLS_FAILED,
    UP,
    AttemptOutcome,
    ExitHop,
    Hop,
    HopKind,
    HopState,
    OutcomeKind,
)
from router.limits.limiter import Limiter
from router.links.breaker import USABLE, Breaker
from router.links.congestion_window import CongestionWindow
from router.links.estimators import FAILURE_S, Availability, Capacity, Delay, Latency, Reliability, Speed
from router.links.stall import StallWatch
from router.policy import NO_TERMS, Terms
from router.reading import About, Reading, Stage
from router.refusals import RUN_MAX, RUN_MIN
from router.settings import RouterSettings

STATUS = {
    HopState.UNKNOWN: LinkStatus.UNKNOWN,
    HopState.UP: LinkStatus.UP,
    HopState.SUSPECT: LinkStatus.SUSPECT,
    HopState.HALF_OPEN: LinkStatus.DOWN,
    HopState.DOWN: LinkStatus.DOWN,
    HopState.REFUSING: LinkStatus.DOWN,
    HopState.DRAINING: LinkStatus.DRAINING,
}
"""Maps the state of a link's circuit breaker to the status that is advertised to other relays.

A link that is being retried is not advertised as such. Otherwise the retries of a dead hop would use up the rate limit
on advertisements (`gossip.protocol.origination`), and the news of its recovery would be late.
"""
NO_EVIDENCE = frozenset({OutcomeKind.CANCELLED, OutcomeKind.CONNECT_FAILED, OutcomeKind.MESSAGE_REFUSED})
"""The outcomes of attempts that do not affect a link's estimated reliability.

Refused messages are evaluated in `router.refusals`. Only the host's own deferrals count here (`_is_own_deferral`).
"""
SENT_DECAY_S = 4.5
"""The time constant with which the count of messages sent over a link decays, to about 0.8 of its value each second.

Exits are balanced by this count, so only recent mail matters.
"""
WEIGHT_STEP = 0.25
"""A link's routing weight (the expected attempts for one delivery) is rounded to a multiple of this value.

Small changes of the measurements then do not cause routes to be recomputed.
"""
WEIGHT_HYSTERESIS = 0.1
"""A link's rounded routing weight changes only when the exact value is this far past the midpoint between two steps.

This keeps the weight from oscillating.
"""
WEIGHT_KEPT_S = 0.25
WEIGHT_MIN = 1e-7
"""The least weight by which mail is divided among exits, because it is a divisor. An exit without any delay has 1."""
HEADROOM_FULL = 1000
FULL_KEPT_S = 10.0
"""A link counts as full for this long after its slots were last all taken, so that routes do not swing."""
ASSUMED_RATIO, MEASURED_RATIO = 1.3, 1.1
"""A link is advertised again when its assumed or its measured capacity has changed by about this factor.

The first factor also applies to its typical latency.
"""
BURST_DELAY_S = 0.05
"""A link whose mean delay reaches this value is given one message for each routing decision, never a batch.

It may have been chosen only to test whether it is still slow.
"""
ATTEMPTS_MAX = 20.0
"""The upper bound of the expected attempts in a link's weight."""
DISTANCE_UNIT_S = 0.1
"""A round-trip time of this many seconds between two relays makes a path as much longer as one more transfer does."""
LAST_CHOICE = 1e12
"""Added to the load-balancing score of an exit that should get mail only if no other exit has a free connection."""
NO_REPLY = frozenset({OutcomeKind.CANCELLED, OutcomeKind.TIMEOUT})
"""The outcomes of attempts that do not show that the next hop is alive."""
PIPELINE_ROUND_TRIP_MIN_S, PIPELINE_SAVING_MIN, PIPELINE_LATENCY_MAX_S = 0.01, 0.03, 1.0
"""The conditions for sending an envelope while the previous message on the connection still awaits its reply.

That saves a round trip, which must last at least `PIPELINE_ROUND_TRIP_MIN_S` and be at least the share
`PIPELINE_SAVING_MIN` of a transaction. It also ties the message to the connection for one more transaction, which must
typically take at most `PIPELINE_LATENCY_MAX_S`.
"""


@dataclass(slots=True)
class Deferrals:
    """The 4yz replies that an exit has given since it last accepted a message. They are only shown to operators."""

    reply: str = ""
    at: float = 0.0
    messages: set[str] = field(default_factory=set)
    """The first messages that the exit has deferred for a fault of its own."""
    are_of_all_mail: bool = False

    def add(self, outcome: AttemptOutcome, now: float) -> None:
        """Record a deferral. An unexplained one counts only at a retry, because it may be greylisting."""
        self.reply, self.at = outcome.reason, now
        if outcome.reading is not None and _is_own_deferral(outcome.reading):
            is_sure = outcome.reading.about is About.HOST or outcome.message in self.messages
            if len(self.messages) < RUN_MAX:
                self.messages.add(outcome.message)
            self.are_of_all_mail |= is_sure and len(self.messages) >= RUN_MIN


@dataclass(slots=True, eq=False)
class MeasuredLink:
    """The link from this node to one next hop.

    It measures the hop, and decides how many more messages may be sent to it now.
    """

    hop: Hop
    label: str
    settings: RouterSettings
    breaker: Breaker
    window: CongestionWindow
    watch: StallWatch
    availability: Availability = field(default_factory=Availability)
    reliability: Reliability = field(default_factory=Reliability)
    capacity: Capacity = field(default_factory=Capacity)
    latency: Latency = field(default_factory=Latency)
    delay: Delay = field(default_factory=Delay)
    speed: Speed = field(default_factory=Speed)
    inflight: int = 0
    crowd: int = 0
    """The most connections in use since the link was last idle, less those that the host has turned away."""
    is_alone: bool = False
    """Whether the transaction that began last has had the link to itself, without even a stranded one."""
    full_until: float = -math.inf
    """The time until which the link counts as full because its slots were all taken."""
    pipelines: bool = False
    """Whether the hop accepts pipelining and is so far away that saving a round trip for each message is worthwhile."""
    extra_slots: int = 0
    """How many transactions may be in flight beyond the window, each behind another one on the same connection.

    There are such slots only while mail keeps all the connections busy that the hop may get.
    """
    stranded: int = 0
    """How many transactions have not ended that were in flight when the link went down, or that hang at a working exit.

    They do not occupy slots, because after the final dot they may wait minutes for a reply that never comes.
    """
    stranded_at: float = -math.inf
    may_be_queued: bool = False
    """Whether the stranded transactions may only be waiting in line at a slow host, since none has been overtaken.

    The host then gets one message at a time. More would lengthen the line, which it must work off when it recovers.
    """
    down_at: float = -math.inf
    sent: float = 0.0
    sent_at: float = 0.0
    used_at: float = 0.0
    """When the link was last used or probed. A check that finds nothing new does not count."""
    checked_at: float = -math.inf
    """When the last check began. A *check* is a probe of an idle peer that is up, and only looks for a failure."""
    checking: bool = False
    headroom_permille: int = HEADROOM_FULL
    """The room for more mail that the peer advertises, in thousandths.

    Only this share of the link's slots may be used.
    """
    defers: bool = False
    """Whether the last failed attempt was deferred by the host, which another relay's link to it would not avoid."""
    deferrals: Deferrals | None = None
    is_insecure: bool = False
    """Whether the last attempt failed because the hop did not meet the TLS policy."""
    probing: bool = False
    cost: int = 0
    terms: Terms = NO_TERMS
    reserve: float = 0.0
    """The fraction by which the operator has lowered the link's weight in its tier, and its advertised capacity."""
    share: float = 0.0
    """The fraction of the mail of its routes that is promised to the exit."""
    limiter: Limiter | None = None
    """Enforces the hop's configured and learned limits; None while it has none (`router.links.cluster_limits`)."""
    revealed: RevealedLimits = NO_LIMITS
    """The limits that the host has shown by its replies, as they are advertised."""
    taken: TakenConnections | None = None
    """The connections that a smart host took in the last backlog, as they are advertised and saved."""
    planned: float = 0.0
    """The cached result of `plan_weight`, valid until `planned_until`."""
    planned_until: float = -math.inf
    weight_level: float = 1.0
    advertised_mps: float = 0.0
    advertised_latency_s: float = 0.0
    began_at: float = -math.inf
    """When a reload made this link's name refer to a different server.

    The results of attempts that began earlier are ignored.
    """

    @property
    def usable(self) -> bool:
        """Whether the link's state permits mail."""
        return self.breaker.state in USABLE

    @property
    def exit(self) -> bool:
        """Whether mail leaves the cluster through this link."""
        return self.hop.kind is not PEER

    @property
    def stalled(self) -> bool:
        """Whether the transactions in flight have gone without any reply for too long."""
        return self.watch.stalled

    @property
    def open_count(self) -> int:
        """The number of transactions that have not ended, including stranded ones."""
        return self.inflight + self.stranded

    @property
    def awaits_probe(self) -> bool:
        """Whether mail must wait until a probe has succeeded, because nothing has succeeded since the link was down.

        This is never true for MX hosts, which are tested with a real message.
        """
        breaker = self.breaker
        return breaker.state is HALF_OPEN and breaker.on_first_trial and self.hop.kind is not HopKind.MX

    @property
    def open(self) -> bool:
        """Whether routes may use the link, because its state permits mail and no probe has to succeed first."""
        return self.usable and not self.awaits_probe

    @property
    def steady(self) -> bool:
        """Whether the link is up, has no trouble and no rate limit, so that its messages can be handled in batches."""
        return self.limiter is None and self._is_healthy()

    def _is_healthy(self) -> bool:
        breaker = self.breaker
        in_trouble = breaker.failures or self.stranded or self.watch.stalled or self.watch.patience > 1
        return breaker.state is UP and not in_trouble

    @property
    def distance(self) -> float:
        """How much longer a peer's round-trip time makes a path, in steps of `WEIGHT_STEP`. It is 0 for an exit."""
        round_trip_s = self.latency.round_trip_s
        if round_trip_s == math.inf or self.hop.kind is not PEER:
            return 0.0
        return min(DISTANCE_MAX, round_trip_s // (WEIGHT_STEP * DISTANCE_UNIT_S) * WEIGHT_STEP)

    def is_full(self, now: float) -> bool:
        """Return True if the link itself, and not what lies behind it, limits the mail that it carries.

        Another relay's link to the same hop could then carry more. That is not so if a host keeps messages waiting
        inside, or if its limit is one for the whole cluster.
        """
        throttled = self.limiter is not None and self.limiter.limits_this_relay
        return now < self.full_until or throttled or self.breaker.is_restricted(now)

    def is_moving(self, now: float) -> bool:
        """Return True if the link has no trouble, and no limit holds its mail back for longer than a transfer takes."""
        paced = self.limiter is not None and self.limiter.next_at > now + DISTANCE_UNIT_S
        return self.open and not (paced or self.stalled or self.breaker.is_restricted(now))

    def speed_mps(self, now: float) -> float:
        """Return the messages a second that the hop accepts while it has work, within its limits."""
        mps, silence_s = self.speed.mps, now - self.watch.progress_at
        if self.inflight and mps * silence_s > self.inflight:
            mps = self.inflight / silence_s
        return mps if self.limiter is None else min(mps, self.limiter.rate_mps)

    def burst(self, now: float) -> int:
        """Return how many messages may be assigned to this link by a single routing decision.

        That is all its free slots if the link is healthy and quick, otherwise 1. Load balancing makes up for a batch
        afterwards.
        """
        return max(1, self.free_slots(now)) if self.steady and self.delay.mean < BURST_DELAY_S else 1

    def free_slots(self, now: float, *, panic: bool = False, repeat: bool = False) -> int:
        """Return how many more transactions may begin on the link now.

        A link that is being retried has one slot, which a probe may occupy. `panic` lifts the throttling of a suspect
        or flapping link. `repeat` is for a message that the peer may already have: it may be sent even if the peer
        advertises no room.
        """
        breaker, size = self.breaker, self.window.size
        if self.headroom_permille < HEADROOM_FULL and not repeat:
            size = math.ceil(size * self.headroom_permille / HEADROOM_FULL)
        if self.limiter is not None:
            size = min(size, self.inflight + self.limiter.free_slots(now))
        if self.stranded:
            size = min(size, self.window.size_max - self.stranded, 1 if self.may_be_queued else size)
        if breaker.state is UP and now >= breaker.stable_at:  # nearly always: asked for every link and message
            return size + self.extra_slots - self.inflight
        trial = self.probing and breaker.state is HopState.HALF_OPEN
        return min(size, breaker.slots(size, now, panic=panic)) - self.inflight - trial

    def capacity_mps(self, now: float) -> float:
        """Return the estimated messages a second that the hop can take, within its configured and learned limits."""
        mps, limiter = self.capacity.at(now), self.limiter
        if not self.capacity.known and self.latency.typical is not None:
            learned = limiter.connections.most if limiter is not None else 0
            mps = min(mps, (learned or self.window.size_max) / self.latency.typical)
        return mps if limiter is None else 0.0 if limiter.is_used_up else min(mps, limiter.rate_mps)

    def effective_capacity(self, now: float) -> float:
        """Return how many messages a second the link can be relied on to deliver.

        This is the estimated capacity, reduced for failed attempts and by the operator's reserve.
        """
        return self.capacity_mps(now) * self.reliability.value * (1 - self.reserve)

    def plan_weight(self, now: float) -> float:
        """Return the link's weight for load balancing: exits get mail in proportion to their weights.

        The quicker a link is, the larger its weight. A host that is near its limit answers late, so its capacity need
        not be known. Every message needs the value, so it is cached for `WEIGHT_KEPT_S`, or until a transaction ends or
        the idle link is used.
        """
        if now >= self.planned_until:
            unused_s = 0.0 if self.inflight else max(0.0, now - self.used_at)
            self.planned = max(WEIGHT_MIN, self.delay.ease(unused_s) * (1 - self.reserve))
            self.planned_until = now + WEIGHT_KEPT_S
        return self.planned

    def offer(self, now: float) -> float:
        """Return the link's load-balancing score (lowest wins), or infinity if the link cannot take a message now.

        The score is the number of recently sent messages divided by `plan_weight`. This runs for every exit and every
        message, so it must be quick.
        """
        if self.free_slots(now) <= 0 or self.awaits_probe:
            return math.inf
        weight = self.planned if now < self.planned_until else self.plan_weight(now)
        score = (self.sent * exp((self.sent_at - now) / SENT_DECAY_S) + 1) / weight
        overdue = self.watch.stalled or (self.watch.patience > 1 and self.open_count > 1)
        return score + LAST_CHOICE if overdue or self.inflight >= self.window.size else score

    def weight(self, now: float) -> float:
        """Return the link's length for shortest paths: the expected attempts per delivery, plus its distance.

        The attempts are rounded with hysteresis, so that routes stay stable.
        """
        chance = self.availability.at(now) * self.reliability.value
        attempts = min(ATTEMPTS_MAX, 1 / max(1 / ATTEMPTS_MAX, chance))
        if abs(attempts - self.weight_level) > WEIGHT_STEP / 2 + WEIGHT_HYSTERESIS:
            self.weight_level = max(1.0, round(attempts / WEIGHT_STEP) * WEIGHT_STEP)
        return self.weight_level + self.distance

    def stall_at(self) -> float | None:
        """Return when `note_stall` must be called unless a reply arrives first.

        Return None if nothing is in flight, and for MX hosts, which belong to others and are not probed.
        """
        if not self.inflight or self.hop.kind is HopKind.MX or not self.usable:
            return None
        if not self.stalled:
            return self.watch.find_stall_at(self.latency.typical)
        return self._suspect_at() if self.breaker.state in (UP, HopState.UNKNOWN) else None

    def note_stall(self, now: float) -> str | None:
        """Mark the link as stalled because no reply came in time, and as suspect if one slow reply cannot explain that.

        A stalled link is probed, and other exits are preferred meanwhile. Return the reason if its state changed.
        """
        if not self.stalled:
            self.used_at = now - self.settings.trial_interval_s  # a probe is due at once
        self.watch.stalled, self.extra_slots = True, 0
        if now < self._suspect_at():
            return None
        self.window.reopen(self.settings.window_first)
        text = f"nothing came back for {now - self.watch.progress_at:.1f} s from {self.inflight} in flight"
        return self.breaker.suspect(text, now)

    def _suspect_at(self) -> float:
        """Return when a stalled link becomes suspect. For a peer that is at once."""
        watch, typical_s = self.watch, self.latency.typical
        return watch.find_suspect_at(typical_s, self.inflight) if self.exit else watch.find_stall_at(typical_s)

    def note_pipelining(self, round_trip_s: float) -> None:
        """Record the round-trip time to a hop that accepts pipelining. 0 means that it does not accept it."""
        typical_s = self.latency.typical or math.inf
        least_s = max(PIPELINE_ROUND_TRIP_MIN_S, PIPELINE_SAVING_MIN * typical_s)
        self.pipelines = round_trip_s >= least_s and typical_s <= PIPELINE_LATENCY_MAX_S
        if not self.pipelines:
            self.extra_slots = 0

    def begin(self, now: float, size_bytes: int = 0, count: int = 1) -> None:
        """Record the start of `count` transactions that have `size_bytes` of mail data together."""
        self.watch.begin(self.inflight, size_bytes, now)
        if not self.inflight:
            self.planned_until, self.crowd = -math.inf, 0
        self.is_alone = self.open_count + count == 1
        self.inflight += count
        self.crowd = max(self.crowd, min(self.inflight, self.window.size))
        self.sent = self.faded_sent(now) + count
        self.sent_at = self.used_at = now
        self._note_full(now)

    def faded_sent(self, now: float) -> float:
        """Return the number of recently sent messages, in which older ones count less."""
        return self.sent * exp((self.sent_at - now) / SENT_DECAY_S) if now > self.sent_at else self.sent

    def configure(self, exit_hop: ExitHop, terms: Terms) -> None:
        """Apply the operator's settings; measurements are kept."""
        self.cost, self.terms, self.reserve, self.share = exit_hop.cost, terms, exit_hop.reserve, exit_hop.share
        self.limit_window(exit_hop.window_max)
        self.planned_until = -math.inf

    def limit_window(self, size_max: int) -> None:
        """Allow at most `size_max` simultaneous transactions."""
        self.window.size_max = size_max
        self.window.size = min(self.window.size, size_max)
        self.extra_slots = min(self.extra_slots, size_max)

    def record(self, outcome: AttemptOutcome, now: float) -> str | None:
        """Record an outcome in the breaker and all estimators. Return the reason if the state changed."""
        if outcome.probe:
            was_check, self.probing, self.checking = self.checking, False, False
            is_as_before = outcome.kind is ACCEPTED and not self.breaker.failures
            if was_check and (is_as_before or self.breaker.succeeded_at > outcome.began):
                return None  # otherwise routes would change with the round-trip time of each check
        else:
            self._count_end(outcome)
            if outcome.kind is not OutcomeKind.CANCELLED:
                self.is_insecure = outcome.kind is TLS_FAILED
        self._note_progress(outcome, now)
        self.used_at, self.planned_until = now, -math.inf
        if not self.breaker.failures:
            self.breaker.usual_loss = 1 - self.reliability.value
        kind = outcome.kind
        if kind is TLS_FAILED and self.hop.kind is HopKind.SMART_HOST:
            kind = OutcomeKind.HOP_TEMPFAIL  # a session that comes to nothing costs the host as much as one it refuses
        elif kind is TLS_FAILED and self.hop.kind is HopKind.MX:
            self.breaker.usual_loss = 0.0  # this is not chance; waiting for more failures would hide stuck mail
        reason = self.breaker.record(kind, outcome.reason, now, began=outcome.began, message=outcome.message)
        if outcome.retry_after_s:
            self.breaker.postpone(now + outcome.retry_after_s)
        if kind is OutcomeKind.MESSAGE_REFUSED and outcome.reading is not None and not outcome.reading.permanent:
            self.deferrals = self.deferrals or Deferrals()
            self.deferrals.add(outcome, now)
        elif kind is ACCEPTED and not outcome.probe:
            self.deferrals = None
        self._estimate(outcome, now)
        self._note_full(now)
        return reason

    def record_accepted(self, latencies_s: Sequence[float], size_bytes: int, now: float) -> None:
        """Record that the hop accepted several messages, with `size_bytes` of mail data together.

        Call this only while the link is `steady`: up, without trouble and without a rate limit.
        """
        self._free(len(latencies_s), size_bytes)
        self.is_insecure, self.deferrals = False, None
        self.watch.note_reply(now)
        self.used_at, self.planned_until = now, -math.inf
        self.breaker.record(ACCEPTED, "", now)
        self._estimate_accepted(latencies_s, now)
        self._note_full(now)

    def _count_end(self, outcome: AttemptOutcome) -> None:
        if self.stranded and (outcome.began < self.stranded_at or not self.inflight):
            self.stranded -= 1
        else:
            self._free(1, outcome.size_bytes)
            self.may_be_queued = False

    def _free(self, count: int, size_bytes: int) -> None:
        self.inflight = max(0, self.inflight - count)
        self.watch.inflight_bytes = max(0, self.watch.inflight_bytes - size_bytes)

    def note_state(self, now: float) -> None:
        """Update the estimators and counters after the breaker has changed its state."""
        state, self.planned_until = self.breaker.state, -math.inf
        if state is not HopState.DRAINING:  # the operator's order says nothing about the hop
            self.availability.observe(state in (HopState.UNKNOWN, HopState.UP, HopState.SUSPECT), now)
        if state is HopState.DOWN:
            self.down_at = now
            self._strand(now)
            if self.limiter is not None:  # the outage may have been mistaken for a limit
                self.limiter.connections.forget()
        if state is HopState.HALF_OPEN:
            self.window.reopen(self.settings.window_first)
        if state in (HopState.HALF_OPEN, HopState.SUSPECT):
            self.used_at = now - self.settings.trial_interval_s  # a probe is due at once
        self._note_full(now)

    def _strand(self, now: float) -> None:
        self.stranded, self.stranded_at, self.inflight = self.open_count, now, 0
        self.may_be_queued = self.usable

    def _note_progress(self, outcome: AttemptOutcome, now: float) -> None:
        """Tell the stall watch of an outcome.

        If a stalled exit answers the probe, the waiting messages may be the cause, so their slots are freed.
        """
        if outcome.probe:
            if self.watch.note_probe(now, succeeded=outcome.kind is ACCEPTED) and self.exit:
                self._strand(now)
        elif outcome.kind not in NO_REPLY or not self.inflight:
            self.watch.note_reply(now)

    def _note_full(self, now: float) -> None:
        """Tell the congestion window and the capacity estimator whether all slots of the link are taken.

        A full link shows its true capacity only if it is up and its window has finished its initial growth.
        """
        full = self.inflight >= self.window.size
        if full:
            self.window.note_filled()
        self.capacity.observe_full(full and self.window.settled and self.breaker.state is UP, now)
        at_limit = self.capacity.saturated and self.window.size >= self.window.size_max
        if at_limit or (self.capacity.saturated and self.hop.kind is PEER):
            self.full_until = now + FULL_KEPT_S
        if self.pipelines:
            throttled = self.limiter is not None and self.limiter.free_slots(now) < self.window.size
            self.extra_slots = self.window.size if at_limit and self._is_healthy() and not throttled else 0

    def _estimate(self, outcome: AttemptOutcome, now: float) -> None:
        if outcome.kind is ACCEPTED and outcome.probe:
            self.reliability.observe(True, now)
            self.latency.round_trip_s = outcome.latency_s
        elif outcome.kind is ACCEPTED and outcome.began < self.down_at:
            self.reliability.observe(True, now)  # its latency is the length of the outage
        elif outcome.kind is ACCEPTED:
            self._estimate_accepted((outcome.latency_s,), now)
        elif outcome.kind is OutcomeKind.MESSAGE_REFUSED and _is_own_deferral(outcome.reading):
            self.reliability.observe(False, now)
            self.defers = True
        elif outcome.kind not in NO_EVIDENCE:
            self.reliability.observe(False, now)
            self.defers = False
            if not outcome.probe:
                self.delay.observe(FAILURE_S, now, failed=True)
            if outcome.began >= self.breaker.trial_at:
                self.window.shrink()

    def _estimate_accepted(self, latencies_s: Sequence[float], now: float) -> None:
        count, latency, wall_s = len(latencies_s), self.latency, now + self.settings.clock_offset_s
        self.reliability.observe(True, now, count)
        self.capacity.observe_accepted(now, count)
        self.speed.observe(mean_s := sum(latencies_s) / count, count, now)
        self.delay.observe(mean_s, now)
        if self.is_alone:
            latency.least_s = (latency.least_s + latencies_s[0]) / 2
        for latency_s in latencies_s:
            latency.observe(latency_s)
            self.window.observe(latency_s, wall_s)

    def link_state(self, classes: tuple[str, ...], now: float) -> LinkState:
        """Return the link as it is advertised. A link to MX hosts has no tags, because they are those of the node."""
        terms = NO_TERMS if self.hop.kind is HopKind.MX else self.terms
        status = STATUS[self.breaker.state]
        useless = status is LinkStatus.DOWN or not self.usable
        return LinkState(
            hop=self.hop.id,
            status=status,
            availability_permille=round(1000 * self.availability.at(now)),
            reliability_permille=round(1000 * self.reliability.value),
            capacity_mmps=0 if useless else round(1000 * self.effective_capacity(now)),
            latency_us=round(1e6 * (self.latency.typical or 0.0)),
            distance=self.distance,
            samples=self.reliability.samples,
            cost=self.cost,
            share_ppm=math.ceil(1e6 * self.share),
            classes=classes,
            tags=terms.tags,
            tls=terms.tls,
            size_bytes_max=terms.size_bytes_max,
            sustained_mmps=0 if useless else round(1000 * self.capacity.sustained(now)),
            revealed=self.revealed,
            taken=self.taken,
        )

    def advert_key(self, now: float) -> tuple[object, ...]:
        """Return a key that changes when an advertisement is due. Values are rounded, so small changes cause none."""
        if STATUS[self.breaker.state] is LinkStatus.DOWN:
            return self.hop.id, LinkStatus.DOWN  # changes in a dead link's measurements need no advertisement
        level = self.settings.advertise_level
        ratio = MEASURED_RATIO if self.capacity.proven(now) else ASSUMED_RATIO
        self.advertised_mps = _follow(self.advertised_mps, self.effective_capacity(now), ratio)
        latency_s = max(self.latency.typical, self.settings.latency_floor_s) if self.latency.typical else 0.0
        self.advertised_latency_s = _follow(self.advertised_latency_s, latency_s, ASSUMED_RATIO)
        return (
            self.hop.id,
            STATUS[self.breaker.state],
            round(self.availability.at(now) / level),
            round(self.reliability.value / level),
            self.advertised_mps,
            self.advertised_latency_s,
            self.distance,
        )


def _follow(old: float, new: float, ratio: float) -> float:
    """Return `new` if it differs from `old` by more than the factor `ratio`, and otherwise `old`."""
    return new if max(old, new) > ratio * min(old, new) else old


def _is_own_deferral(reading: Reading | None) -> bool:
    """Return True for a 4yz reply that shows a fault of the host, unlike greylisting, a limit or a full mailbox."""
    if reading is None or reading.permanent or reading.is_greylisting:
        return False
    return reading.about is About.HOST or (reading.about is About.UNKNOWN and reading.stage is not Stage.RCPT)


def build_link(
    hop: Hop, label: str, *, window_max: int, settings: RouterSettings, rng: random.Random, now: float
) -> MeasuredLink:
    """Create a link without measurements."""
    first = settings.window_first_smart_host if hop.kind is HopKind.SMART_HOST else settings.window_first
    window = CongestionWindow(min(first, window_max), window_max, settings.queued, settings.latency_floor_s)
    link = MeasuredLink(hop, label, settings, Breaker(settings, rng, hop.kind), window, StallWatch(settings))
    link.availability.since = link.reliability.since = link.capacity.bin_began = link.used_at = now
    return link
