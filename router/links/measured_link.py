"""One link of this node: its breaker, estimators and transactions in flight. Only this node measures it."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import exp

from gossip.linkstate import NO_LIMITS, LinkState, LinkStatus
from router.decision import (
    ACCEPTED,
    HALF_OPEN,
    PEER,
    TLS_FAILED,
    UP,
    AttemptOutcome,
    Hop,
    HopKind,
    HopState,
    OutcomeKind,
)
from router.links.breaker import USABLE, Breaker
from router.links.estimators import FAILURE_S, Availability, Capacity, CongestionWindow, Delay, Latency, Reliability
from router.links.host_limits import HostLimits
from router.links.sending_rate import SendingRate, divide
from router.policy import NO_TERMS, Terms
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
"""Breaker states as advertised. A trial is not advertised until it is over: otherwise the trials of a dead hop would
use up the rate limit (`gossip.protocol.origination`), and the news of its recovery would be late."""
NO_EVIDENCE = frozenset({OutcomeKind.CANCELLED, OutcomeKind.CONNECT_FAILED, OutcomeKind.MESSAGE_REFUSED})
"""Outcomes that do not count for the reliability. `router.links.refusals` judges refused messages."""
SENT_DECAY_S = 4.5
"""Stride counts fade with this time constant: 0.8 per second."""
WEIGHT_STEP = 0.25
"""The step, in expected attempts, to which a link's weight is rounded."""
WEIGHT_HYSTERESIS = 0.1
"""A weight changes to the next step only when it is this far beyond the midpoint."""
WEIGHT_KEPT_S = 0.25
WEIGHT_MPS, WEIGHT_MIN = 10.0, 1e-6
"""The plan weight of an exit without any delay, and the smallest plan weight, which keeps it above 0."""
HEADROOM_FULL = 1000
ADVERTISE_RATIO = 1.3
"""Change of the capacity that is worth an advertisement."""
PATIENCE_MAX = 64.0
BURST_DELAY_S = 0.05
"""A link with more delay than this gets no bursts. It may be getting a single message to test whether it is still slow.
"""
ATTEMPTS_MAX = 20.0
"""The upper bound of the expected attempts in a link's weight."""


@dataclass(slots=True, eq=False)
class MeasuredLink:
    """A link with its measurements, and how much mail it may take now."""

    hop: Hop
    label: str
    cost: int
    settings: RouterSettings
    breaker: Breaker
    window: CongestionWindow
    availability: Availability = field(default_factory=Availability)
    reliability: Reliability = field(default_factory=Reliability)
    capacity: Capacity = field(default_factory=Capacity)
    latency: Latency = field(default_factory=Latency)
    delay: Delay = field(default_factory=Delay)
    inflight: int = 0
    stranded: int = 0
    """Transactions that were in flight when the link went down at `stranded_at`. They are counted separately: after a
    final dot they wait minutes for a reply that may never come, and must not use up the window."""
    stranded_at: float = -math.inf
    sent: float = 0.0
    sent_at: float = 0.0
    used_at: float = 0.0
    """When the link was last used or probed."""
    inflight_bytes: int = 0
    """Mail data of the transactions in flight."""
    progress_at: float = 0.0
    """When the last reply arrived, or the first transaction in flight began."""
    headroom_permille: int = HEADROOM_FULL
    """The headroom that a peer advertises, which is the share of the window that may be used."""
    stalled: bool = False
    """The transactions in flight get no replies."""
    patience: float = 1.0
    """Factor on the time until the link counts as stalled; each successful probe doubles it."""
    probing: bool = False
    terms: Terms = NO_TERMS
    reserve: float = 0.0
    """The share of the capacity that planning leaves unused."""
    rate: SendingRate | None = None
    """The throttle of a host that accepts a limited number of messages a minute."""
    rate_set: int = 0
    """Messages a minute as the operator set them; 0 = any number."""
    revealed: HostLimits | None = None
    """Limits that the host has shown by its replies."""
    window_set: int = 0
    """Transactions in flight that the operator allows."""
    shared_window: int = 0
    """Transactions in flight that all relays together may have there; 0 = each has its own limit."""
    planned: float = 0.0
    """The cached result of `plan_weight`, valid until `planned_until`."""
    planned_until: float = -math.inf
    weight_level: float = 1.0
    advertised_mps: float = 0.0
    began_at: float = -math.inf
    """Results of attempts that began earlier are ignored: the name belonged to another server then."""

    @property
    def usable(self) -> bool:
        """Whether the link's state permits mail."""
        return self.breaker.state in USABLE

    @property
    def exit(self) -> bool:
        """Whether mail leaves the cluster through this link."""
        return self.hop.kind is not PEER

    @property
    def open_count(self) -> int:
        """The number of transactions that have not ended, including stranded ones."""
        return self.inflight + self.stranded

    @property
    def awaits_probe(self) -> bool:
        """Whether the link waits for a probe, because nothing has succeeded since it was down.

        MX hosts are not probed, so there a message is the trial.
        """
        breaker = self.breaker
        return breaker.state is HALF_OPEN and breaker.on_first_trial and self.hop.kind is not HopKind.MX

    @property
    def open(self) -> bool:
        """Whether paths may use the link: it is usable and does not wait for a probe."""
        return self.usable and not self.awaits_probe

    @property
    def steady(self) -> bool:
        """Whether the link is up, has no trouble and no rate limit, so that its messages can be handled in batches."""
        breaker = self.breaker
        in_trouble = breaker.failures or self.stranded or self.stalled or self.patience > 1
        return breaker.state is UP and breaker.ramp >= 1 and self.rate is None and not in_trouble

    def burst(self, now: float) -> int:
        """Return how many messages one choice of this link may cover. The link's stride compensates afterwards."""
        return max(1, self.free_slots(now)) if self.steady and self.delay.mean < BURST_DELAY_S else 1

    def free_slots(self, now: float, *, panic: bool = False, repeat: bool = False) -> int:
        """Return how many more transactions may begin now. A probe may take the only slot of a trial.

        `repeat` is for a message that the hop may already have, so that its headroom does not matter.
        """
        breaker = self.breaker
        if self.rate is not None and self.rate.free(now) <= 0:
            return 0
        size = self.window.size if self.headroom_permille >= HEADROOM_FULL or repeat else self._shrunk()
        if self.stranded:
            size = min(size, self.window.size_max - self.stranded)
        if breaker.state is UP and not breaker.penalty:  # nearly always: asked for every edge and message
            return size - self.inflight
        trial = self.probing and breaker.state is HopState.HALF_OPEN
        return min(size, breaker.slots(size, now, panic=panic)) - self.inflight - trial

    def _shrunk(self) -> int:
        """Return the window reduced to a peer's advertised headroom; 0 if it has none."""
        return math.ceil(self.window.size * self.headroom_permille / HEADROOM_FULL)

    def effective_capacity(self, now: float) -> float:
        """Return the messages a second to plan with: capacity x reliability x ramp, less the reserve."""
        return self.capacity.at(now) * self.reliability.value * self.breaker.ramp * (1 - self.reserve)

    def plan_weight(self, now: float) -> float:
        """Return the value to which the link's share of a class is proportional. It is larger the quicker the link is.

        A host that is near its limit answers late, so its capacity need not be known. Every message needs this value,
        so it is cached for `WEIGHT_KEPT_S`, or until a transaction ends or the idle link is used.
        """
        if now >= self.planned_until:
            unused_s = 0.0 if self.inflight else max(0.0, now - self.used_at)
            ramp = min(1.0, self.breaker.ramp * (1 + unused_s))  # it grows by deliveries: there must be a first one
            self.planned = self.delay.ease(unused_s) * ramp * (1 - self.reserve)
            self.planned = max(WEIGHT_MIN, self.planned * WEIGHT_MPS)
            self.planned_until = now + WEIGHT_KEPT_S
        return self.planned

    def stride(self, now: float) -> float:
        """Return the recently sent messages divided by the plan weight, plus the cost.

        The exit with the smallest stride is chosen next.
        """
        weight = self.planned if now < self.planned_until else self.plan_weight(now)
        return (self.sent * math.exp((self.sent_at - now) / SENT_DECAY_S) + 1) / weight + self.cost

    def offer(self, now: float) -> float:
        """Return the link's stride if it may take a message now, otherwise infinity.

        This runs for every exit and message.
        """
        breaker = self.breaker
        if self.rate is not None and self.rate.free(now) <= 0:
            return math.inf
        if breaker.state is UP and not breaker.penalty and self.headroom_permille >= HEADROOM_FULL:  # nearly always
            if self.inflight >= self.window.size or (self.stranded and self.free_slots(now) <= 0):
                return math.inf
        elif self.awaits_probe or self.free_slots(now) <= 0:
            return math.inf
        weight = self.planned if now < self.planned_until else self.plan_weight(now)
        return (self.sent * exp((self.sent_at - now) / SENT_DECAY_S) + 1) / weight + self.cost

    def weight(self, now: float) -> float:
        """Return the link's weight for ranks: the expected attempts, rounded with hysteresis, plus the cost."""
        chance = self.availability.at(now) * self.reliability.value
        attempts = min(ATTEMPTS_MAX, 1 / max(1 / ATTEMPTS_MAX, chance))
        if abs(attempts - self.weight_level) > WEIGHT_STEP / 2 + WEIGHT_HYSTERESIS:
            self.weight_level = max(1.0, round(attempts / WEIGHT_STEP) * WEIGHT_STEP)
        return self.weight_level + self.cost

    def stall_at(self) -> float | None:
        """Return when the link counts as stalled unless a reply arrives first.

        Return None if nothing is in flight, and for MX hosts, which belong to others and are not probed.
        """
        if not self.inflight or self.stalled or self.hop.kind is HopKind.MX or not self.usable:
            return None
        settings = self.settings
        usual_s = max(settings.stall_min_s, settings.stall_latencies * (self.latency.peak or 0.0))
        return self.progress_at + self.patience * usual_s + self.inflight_bytes / settings.stall_bytes_per_s

    def note_stall(self, now: float) -> str | None:
        """Mark the link as stalled because no reply came in time. Return the reason if its state changed."""
        self.stalled = True
        self.window.reopen(self.settings.window_first)
        text = f"nothing came back for {now - self.progress_at:.1f} s from {self.inflight} in flight"
        return self.breaker.suspect(text, now)

    def begin(self, now: float, size_bytes: int = 0, count: int = 1) -> None:
        """Record the start of `count` transactions that have `size_bytes` of mail data together."""
        if not self.inflight:
            self.progress_at, self.planned_until = now, -math.inf
        self.inflight += count
        if self.rate is not None:
            self.rate.begin()
        self.inflight_bytes += size_bytes
        self.sent = self.faded_sent(now) + count
        self.sent_at = self.used_at = now
        self._note_full(now)

    def faded_sent(self, now: float) -> float:
        """Return the number of recently sent messages, in which older ones count less."""
        return self.sent * exp((self.sent_at - now) / SENT_DECAY_S) if now > self.sent_at else self.sent

    def configure(
        self,
        *,
        cost: int,
        window_max: int,
        terms: Terms,
        reserve: float,
        now: float,
        messages_per_minute: int = 0,
        shared_window: bool = False,
    ) -> None:
        """Apply the operator's settings; measurements are kept."""
        self.rate_set, self.window_set = messages_per_minute, window_max
        self.cost, self.terms, self.reserve = cost, terms, reserve
        self.shared_window = window_max if shared_window else 0
        self.apply_limits(now)
        self.planned_until = -math.inf

    def share_limits(self, node_id: str, users: Sequence[str]) -> None:
        """Restrict this relay to its part of the host's limits. `users` are all relays that use the host."""
        if self.rate is not None:
            self.rate.share_with(node_id, users)
            if self.revealed is not None:
                self.revealed.rate.turn = self.rate.turn
        if self.shared_window:
            self._limit_window(divide(self.shared_window, node_id, users))

    def apply_limits(self, now: float) -> None:
        """Apply the operator's limits, or the learned ones where they are lower."""
        learned = self.revealed.rate.found.per_minute if self.revealed is not None else 0
        per_minute = min(filter(None, (self.rate_set, learned)), default=0)
        if not per_minute:
            self.rate = None
        elif self.rate is None:
            self.rate = SendingRate(per_minute, self.capacity.accepted_lately(now))
        else:
            self.rate.per_minute = per_minute
        self._limit_window(self.window_set)

    def _limit_window(self, size_max: int) -> None:
        if self.revealed is not None and self.revealed.connections_max:
            size_max = min(size_max, self.revealed.connections_max)
        self.window.size_max = size_max
        self.window.size = min(self.window.size, size_max)

    def record(self, outcome: AttemptOutcome, now: float) -> str | None:
        """Record an outcome in the breaker and all estimators. Return the reason if the state changed."""
        if outcome.probe:
            self.probing = False
        else:
            self._count_end(outcome)
            if self.rate is not None:
                self.rate.end(now, counts=not (outcome.for_now and self._guesses_rate()))
        self._note_progress(outcome, now)
        self.used_at, self.planned_until = now, -math.inf
        if not self.breaker.failures:
            self.breaker.usual_loss = 1 - self.reliability.value
        kind = outcome.kind
        if kind is TLS_FAILED and self.hop.kind is HopKind.SMART_HOST:
            kind = OutcomeKind.HOP_TEMPFAIL  # a session that comes to nothing costs the host as much as one it refuses
        reason = self.breaker.record(kind, outcome.reason, now, began=outcome.began, message=outcome.message)
        self._estimate(outcome, now)
        self._note_full(now)
        return reason

    def record_accepted(self, latencies_s: Sequence[float], size_bytes: int, now: float) -> None:
        """Record several messages that a `steady` link has accepted, with `size_bytes` of mail data together."""
        self._free(len(latencies_s), size_bytes)
        self.progress_at = self.used_at = now
        self.planned_until = -math.inf
        self.breaker.record(ACCEPTED, "", now)
        self._estimate_accepted(latencies_s, now)
        self._note_full(now)

    def _count_end(self, outcome: AttemptOutcome) -> None:
        if self.stranded and (outcome.began <= self.stranded_at or not self.inflight):
            self.stranded -= 1
        else:
            self._free(1, outcome.size_bytes)

    def _free(self, count: int, size_bytes: int) -> None:
        if self.inflight > count:
            self.inflight -= count
            self.inflight_bytes = self.inflight_bytes - size_bytes if self.inflight_bytes > size_bytes else 0
        else:
            self.inflight = self.inflight_bytes = 0

    def _guesses_rate(self) -> bool:
        """Return True if the rate limit is only a guess.

        Deferred messages do not use up such a limit, because the host may just have a transient fault.
        """
        return not self.rate_set and self.revealed is not None and self.revealed.rate.is_guess

    def note_state(self, now: float) -> None:
        """Update the estimators and counters after the breaker has changed its state."""
        state, self.planned_until = self.breaker.state, -math.inf
        if state is not HopState.DRAINING:  # the operator's order says nothing about the hop
            self.availability.observe(state in (HopState.UNKNOWN, HopState.UP, HopState.SUSPECT), now)
        if state is HopState.DOWN:
            self.stranded, self.stranded_at = self.open_count, now
            self.inflight = self.inflight_bytes = 0
        if state is HopState.HALF_OPEN:
            self.window.reopen(self.settings.window_first)
        if state in (HopState.HALF_OPEN, HopState.SUSPECT):
            self.used_at = now - self.settings.trial_interval_s  # a probe is due at once
        self._note_full(now)

    def _note_progress(self, outcome: AttemptOutcome, now: float) -> None:
        """Record a reply. A successful probe gives stalled transactions more time, and a reply to mail resets that."""
        if outcome.probe and self.stalled and outcome.kind is OutcomeKind.ACCEPTED:
            self.patience = min(PATIENCE_MAX, 2 * self.patience)
        elif self.patience > 1 and not outcome.probe and outcome.kind is not OutcomeKind.CANCELLED:
            self.patience = 1.0
        self.progress_at, self.stalled = now, False

    def _note_full(self, now: float) -> None:
        """Record whether all slots are taken.

        That proves the capacity only if the window, not the breaker, is the limit.
        """
        full = self.inflight >= self.window.size
        if full:
            self.window.note_filled()
        self.capacity.observe_full(full and self.window.settled and self.breaker.state is UP, now)

    def _estimate(self, outcome: AttemptOutcome, now: float) -> None:
        if outcome.kind is ACCEPTED and outcome.probe:
            self.reliability.observe(True, now)
        elif outcome.kind is ACCEPTED:
            self._estimate_accepted((outcome.latency_s,), now)
        elif outcome.kind not in NO_EVIDENCE:
            self.reliability.observe(False, now)
            if not outcome.probe:
                self.delay.observe(FAILURE_S, now)
            if outcome.began >= self.breaker.trial_at:
                self.window.shrink()

    def _estimate_accepted(self, latencies_s: Sequence[float], now: float) -> None:
        count, latency = len(latencies_s), self.latency
        self.reliability.observe(True, now, count)
        self.capacity.observe_accepted(now, count)
        self.delay.observe(sum(latencies_s) / count, now)
        for latency_s in latencies_s:
            latency.observe(latency_s, now)
            self.window.observe(latency_s, latency.minimum)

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
            latency_us=round(1e6 * (self.latency.peak or 0.0)),
            samples=self.reliability.samples,
            cost=self.cost,
            classes=classes,
            tags=terms.tags,
            tls=terms.tls,
            size_bytes_max=terms.size_bytes_max,
            sustained_mmps=0 if useless else round(1000 * self.capacity.sustained(now)),
            revealed=NO_LIMITS if self.revealed is None else self.revealed.advertise(),
        )

    def advert_key(self, now: float) -> tuple[object, ...]:
        """Return a key that changes when an advertisement is due. Values are rounded, so small changes cause none."""
        if STATUS[self.breaker.state] is LinkStatus.DOWN:
            return self.hop.id, LinkStatus.DOWN  # what is known of it fades, and nobody needs it
        level = self.settings.advertise_level
        capacity = self.effective_capacity(now)
        if max(capacity, self.advertised_mps) > ADVERTISE_RATIO * min(capacity, self.advertised_mps):
            self.advertised_mps = capacity
        return (
            self.hop.id,
            STATUS[self.breaker.state],
            round(self.availability.at(now) / level),
            round(self.reliability.value / level),
            self.advertised_mps,
        )


def build_edge(
    hop: Hop,
    label: str,
    *,
    cost: int = 0,
    window_max: int,
    settings: RouterSettings,
    rng: random.Random,
    now: float,
    terms: Terms = NO_TERMS,
) -> MeasuredLink:
    """Create a link without measurements."""
    window = CongestionWindow(
        size=min(settings.window_first, window_max),
        size_max=window_max,
        queued_low=settings.queued_low,
        queued_high=settings.queued_high,
        latency_floor_s=settings.latency_floor_s,
    )
    pause_max_s = settings.retry_smart_host_max_s if hop.kind is HopKind.SMART_HOST else settings.retry_max_s
    refused = (settings.refused_first_s, settings.refused_max_s)
    if hop.kind is HopKind.MX:
        refused = (settings.refused_domain_first_s, settings.refused_domain_max_s)
    breaker = Breaker(
        settings,
        rng,
        since=now,
        pause_max_s=pause_max_s,
        exit=hop.kind is not HopKind.PEER,
        refused_pauses_s=refused,
    )
    edge = MeasuredLink(hop, label, cost, settings, breaker, window, terms=terms)
    edge.availability.since = edge.reliability.since = edge.capacity.bin_began = edge.used_at = now
    return edge
