"""Defines `Site`, which is what one node knows about the MX hosts that several domains may share.

    a reply about                            slows or blocks
    connections, or the rate before MAIL     the site
    the rate, from MAIL on                   the domain alone, or the site if the last such reply was for another domain
    this node's address, unknown at MAIL     the site, after two messages (for two domains, if the site has several)
    the host itself (421, a greeting)        the domain, whose link goes down; the site too, if many domains get it

A blocked site gets single test messages at doubling intervals, until it accepts one.
"""

import math
from dataclasses import dataclass

from router.decision import ACCEPTED, AttemptOutcome, Hop, OutcomeKind
from router.limits.limiter import Ending, Limiter
from router.limits.pace import Pace
from router.pause import Pause
from router.reading import About, Stage, blames_address
from router.sites.naming import SitePolicy

QUOTA_PERIOD_S = 3600.0
"""A refusal that names at least this period is about a quota, and so does not reveal a rate."""
RELATED_S = 600.0
"""Refusals for two domains count as one about their site only if they are less than this time apart."""
URGENT_TURNS = 10
"""Domains with urgent mail get all but one of this many turns, so that other mail does not starve."""
REFUSAL_KEPT_S = 7200.0
"""How long a refusal of this node's address is remembered if no more mail follows. Retries come sooner."""


@dataclass(frozen=True, slots=True)
class AddressRefusal:
    """A reply in which an MX host refused a message because of this node's address."""

    hop: Hop
    message: str
    sender: str
    reply: str
    at: float


class Site:
    """The limits, pauses and open connections of one group of MX hosts, for all domains that use it."""

    def __init__(self, name: str, policy: SitePolicy) -> None:
        self.name = name
        self.limiter = Limiter(name)
        self.domain_count = 0
        self.waiting: dict[Hop, None] = {}
        """The domains whose mail waits for a connection, in the order in which they get one."""
        self._urgent: dict[Hop, None] = {}
        """The domains in `waiting` that have mail of high priority."""
        self._turns = 0
        self.refusal: AddressRefusal | None = None
        """The last refusal of this node's address, unless the site has accepted a message since."""
        self.block: Pause | None = None
        """The wait until the next test message, if the site blocks this node; otherwise None."""
        self.is_failing = False
        """Whether the last refusal that slowed the site reported a fault of the host, instead of a limit."""
        self._last_throttled: Hop | None = None
        """The domain for which the site last refused a message because of a rate."""
        self._last_throttled_at = -math.inf
        self._last_failed: Hop | None = None
        """The domain for which the site last refused a session because of a fault of its own."""
        self.configure(policy)

    def configure(self, policy: SitePolicy) -> None:
        """Apply the operator's limits. What was learned is dropped, since its cause may have been dealt with."""
        rule = policy.find_rule(self.name)
        paces = {pace.limit: pace for pace in self.limiter.paces}
        self.limiter.paces = [paces.get(limit) or Pace(self.name, limit) for limit in rule.limits]
        self.limiter.forget()
        self._connections_set = rule.connections_max or policy.connections_max
        self._forget_block()

    @property
    def connections_max(self) -> int:
        """The most connections that may be open: the configured number, or the learned one if that is lower."""
        return min(self._connections_set, self.limiter.connections.most or self._connections_set)

    def has_slot(self, now: float) -> bool:
        """Return True if the site's connections and rates allow one more attempt now."""
        return self.limiter.open_count < self._connections_set and self.limiter.free_slots(now) > 0

    def is_blocked(self, now: float) -> bool:
        """Return True if the site blocks this node's address, and no test message is due."""
        return self.block is not None and not self.block.is_over(now)

    def is_paused_by_fault(self, now: float) -> bool:
        """Return True if the site gets no mail now because it has reported faults of its own for several domains."""
        return self.is_failing and self.limiter.rate.paused_at is not None and not self.has_slot(now)

    def is_idle(self, now: float) -> bool:
        """Return True if the site is unused, and nothing about it needs to be remembered."""
        return not (self.domain_count or self.limiter.remembers(now) or self.refusal)

    def enqueue(self, hop: Hop, *, urgent: bool) -> None:
        """Put a domain at the end of the queue for a connection, unless it is queued already."""
        self.waiting[hop] = None
        if urgent:
            self._urgent[hop] = None

    def take_turn(self) -> Hop:
        """Remove and return the next domain of the queue, which must not be empty. Urgent mail gets most turns."""
        self._turns += 1
        is_urgent_turn = bool(self._urgent) and self._turns % URGENT_TURNS != 0
        hop = next(iter(self._urgent if is_urgent_turn else self.waiting))
        del self.waiting[hop]
        self._urgent.pop(hop, None)
        return hop

    def begin(self, recipients: int, now: float) -> None:
        """Count an attempt that begins. If the site blocks this node, the attempt is a test."""
        self.limiter.begin(now, recipients)
        if self.block is not None:
            self.block.repeat(now)

    def end(self, outcome: AttemptOutcome, gaps_s: tuple[float, float], now: float, *, domain_paused: bool) -> bool:
        """Learn limits and blocks from an attempt that has ended. Return True if the whole site has refused it.

        Such a refusal is about a shared limit or this node's IP address, and must not count against the domain's link.
        `gaps_s` are the first and the longest interval between tests of a site that blocks this node. `domain_paused`
        says that the attempt's domain is known to be throttled by itself.
        """
        ending = self._read_ending(outcome, now, domain_paused=domain_paused)
        if self.limiter.end(ending, outcome.began, now, outcome.recipients, outcome.sender):
            self.limiter.reply = outcome.reason
            self.is_failing = ending is Ending.UNEXPLAINED
        if outcome.kind is ACCEPTED:
            self._forget_block()
        elif blames_address(outcome.reading):
            self._note_refusal(outcome, gaps_s, now)
            return True
        return ending in (Ending.RATE, Ending.QUOTA, Ending.CONNECTIONS)

    def on_timer(self, now: float) -> None:
        """Let learned limits grow, and forget an old refusal. Call this about once a second."""
        self.limiter.on_timer(now, self._connections_set)
        kept_s = max(REFUSAL_KEPT_S, 2 * self.block.length_s if self.block else 0.0)
        if self.refusal is not None and now - self.refusal.at > kept_s:
            self._forget_block()

    def _forget_block(self) -> None:
        self.refusal = None
        self.block = None

    def _read_ending(self, outcome: AttemptOutcome, now: float, *, domain_paused: bool) -> Ending:
        """Return what an attempt says about the limits of the whole site, and not just about those of its domain.

        A site is the MX hosts that several domains share. Throttling or a fault counts for it once two domains meet it.
        """
        reading = outcome.reading
        if outcome.kind is ACCEPTED:
            return Ending.ACCEPTED
        if reading is None or reading.per_session:
            return Ending.OTHER
        if reading.about is About.CONNECTIONS:
            return Ending.CONNECTIONS
        if reading.about is About.RATE:
            is_shared = self._note_throttled(outcome.hop, now) and not domain_paused
            if is_shared or reading.stage is Stage.CONNECT:
                return Ending.QUOTA if reading.period_s >= QUOTA_PERIOD_S else Ending.RATE
        elif reading.about is About.HOST and outcome.kind is OutcomeKind.HOP_TEMPFAIL:
            is_shared = self._last_failed not in (None, outcome.hop)
            self._last_failed = outcome.hop
            if is_shared:
                return Ending.UNEXPLAINED
        return Ending.OTHER

    def _note_throttled(self, hop: Hop, now: float) -> bool:
        """Record a refusal about the rate. Return True if the previous one was recent, and for another domain."""
        is_related = self._last_throttled != hop and now - self._last_throttled_at < RELATED_S
        self._last_throttled = hop
        self._last_throttled_at = now
        return is_related

    def _note_refusal(self, outcome: AttemptOutcome, gaps_s: tuple[float, float], now: float) -> None:
        """Record that the MX hosts have refused this node's IP address, and pause all mail to them if that repeats.

        Each failed test doubles the pause (`block`). `gaps_s` are its first and its longest length.
        """
        before = self.refusal
        self.refusal = AddressRefusal(outcome.hop, outcome.message, outcome.sender, outcome.reason, now)
        if self.block is None and before is not None and self._confirms(before, outcome):
            self.block = Pause()
        # An attempt that began before the current wait was no test, but already under way.
        if self.block is not None and outcome.began >= self.block.until - self.block.length_s:
            self.block.double(now, *gaps_s)

    def _confirms(self, before: AddressRefusal, outcome: AttemptOutcome) -> bool:
        """Return True if two refusals in a row cannot be put down to one message, one domain or one sender."""
        names_address = outcome.reading is not None and outcome.reading.about is About.ADDRESS
        is_other_message = before.message != outcome.message or not outcome.message
        is_other_domain = before.hop != outcome.hop or self.domain_count == 1
        is_other_sender = before.sender != outcome.sender
        return is_other_message and is_other_domain and (names_address or is_other_sender)
