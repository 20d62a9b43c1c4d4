"""Learns how many messages a minute a host accepts, from its replies to all relays together. Pure.

If a host accepted mail in the last minute and then defers several different messages in a row, its limit is the number
of messages that it accepted in that minute. Each relay advertises its part, and the parts are added up. There is no
such limit if the deferred messages all have the same mailbox, domain or sender, if another sender's mail passes
meanwhile, or if the host defers mail although little was sent.

While a limit is used up and mail waits, a relay now and then tries one more message a minute. If the host accepts it,
twice as many extra messages follow. If not, the next test comes later each time.

A limit that the host's reply does not mention is a guess, because a transient fault looks the same. A guess is tested
every few seconds, and dropped if the host accepts more. It is confirmed if the host works and then stops at that number
again.

Findings are numbered, and all relays use the one with the highest number. Findings that two relays make at the same
time have the same number, and agree.
"""

from __future__ import annotations

import math
import re
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from gossip.linkstate import NO_LIMITS, LearnedRate
from router.decision import MailFacts
from router.links.sending_rate import MINUTE_S

SAYS_SO = re.compile(r"\brate\b|\blimit|quota|throttl|exceed|too (?:many|much) (?:e-?mail|mail|message)", re.IGNORECASE)
"""Matches a reply that speaks of throttling. Fewer such replies are needed to prove a limit."""
REFUSED_MIN, SAID_MIN = 3, 2
"""How many different messages a host must defer in a row before it is assumed to have a rate limit.

`SAID_MIN` applies if the host's reply speaks of throttling, and `REFUSED_MIN` otherwise.
"""
CHANCE = 1e-6
"""A run of deferrals is taken as a rate limit if the probability that it has other causes is below this value.

Greylisting is one such cause.
"""
PLACED_MIN = 5
"""If a host does not say why it defers, it must have accepted this many messages before a limit is assumed."""
REMEMBERED_MAX, DEFERRALS_MAX = 64, 1000
SETTLED_S = 10.0
"""For this long after a rate limit was learned, further deferrals are ignored.

They concern messages that were already under way.
"""
FULL_SHARE = 0.9
"""The share of its allowance from which a relay counts as having reached a host's rate limit.

A deferral from then on shows that the learned limit is too high.
"""
TRIES_S = (10.0, 600.0, 3600.0)
"""The seconds to wait before the first, second and third test of whether a host's rate limit has risen.

Later pauses double each time.
"""
TRIES_MAX_S = 86400.0
SAID = 2
"""A rate limit that the host's reply itself mentions counts as confirmed this many times from the start.

The more often a limit is confirmed, the longer the relays wait before they test for a higher one.
"""
TURN_S = 5.0
"""Relays test a host for a higher rate limit this many seconds apart, so that each knows the previous one's result."""
GUESS_KEPT_S = 2.0
"""An unconfirmed rate limit is dropped if the host accepts more, and no relay reports a deferral within this time."""
KEPT_S = 65.0
"""A higher rate counts as allowed if it has caused no deferral for this long, which is just over a minute."""


@dataclass(slots=True)
class RateFinder:
    """What one relay knows about the rate limit of one host."""

    found: LearnedRate = NO_LIMITS.rate
    reply: str = ""
    """The SMTP reply from which this relay learned the rate limit."""
    extra: int = 0
    """How many messages a minute this relay may send beyond its share of the limit, to test for a higher limit."""
    explore_at: float = math.inf
    turn: int = 0
    """This relay's position among the relays that use the host. It staggers their tests for a higher limit."""
    only: str = ""
    """The sender of the deferred messages if they all had the same one. The limit may then apply only to that sender.
    """
    of_sender: str = ""
    """A sender that the host limits while it takes the mail of others."""
    _found_at: float = -math.inf
    _extra_at: float = 0.0
    _extra_used: bool = False
    _has_taken: bool = False
    """Whether the host has accepted any mail since the current limit was learned."""
    _dropped: tuple[int, float] = (0, -math.inf)
    """When a guessed limit was last dropped: how many messages the host had accepted in that minute, and the time."""
    _others_try: bool = False
    """Another relay is testing a higher rate, so a deferral here is the result of that test."""
    _test: str = ""
    """The id of the message that was sent despite the limit, to test whether that applies only to another sender."""
    _refused: dict[str, MailFacts] = field(default_factory=dict)
    """Messages deferred since the host last took one."""
    _deferrals: deque[float] = field(default_factory=lambda: deque(maxlen=DEFERRALS_MAX))
    """The times at which the host deferred messages."""

    @property
    def is_guess(self) -> bool:
        """Whether there is a limit that the host has neither mentioned nor confirmed."""
        return self.found.per_minute > 0 and not self.found.confirmed

    # -- replies -------------------------------------------------------------------------------------------------------

    def note_refused(self, mail: MailFacts, reply: str, placed: int, now: float, *, part: int) -> bool:
        """Record that the host deferred a message. Return True if the known limit has changed.

        `placed` is how many messages the host accepted from this relay in the last minute. `part` is how many this
        relay may send in a minute under the known limit.
        """
        if mail.message == self._test:
            self.only = self._test = ""  # other senders are limited, too
        if now - self._found_at < SETTLED_S and not self.extra:
            return False
        if len(self._refused) < REMEMBERED_MAX:
            self._refused[mail.message] = mail
        self._deferrals.append(now)
        said = SAYS_SO.search(reply) is not None
        if self.extra or (self._others_try and self.found.per_minute):
            return self._confirm(placed - part, now)
        if self.found.per_minute and placed >= FULL_SHARE * part:
            return self._find(now, max(1, self.found.per_minute - 1), confirmed=self.found.confirmed)
        if self._shows_limit(placed, now, said=said) and not self._has_own_reason(reply, said=said):
            return self._find_limit(placed, reply, now, said=said)
        useless = self.found.per_minute > 0 and len(self._refused) >= REFUSED_MIN and not said
        return useless and self._find(now, 0)

    def note_accepted(self, mail: MailFacts, now: float) -> bool:
        """Record that the host accepted a message. Return True if the known limit has changed."""
        self._refused, self._has_taken = {}, True
        if mail.message != self._test:
            return False
        self.of_sender, self.only, self._test = self.only, "", ""
        return self._find(now, 0)

    def test(self, mail: MailFacts) -> bool:
        """Return True if this message should be sent despite the limit, which may apply only to another sender."""
        if not self.only or mail.sender == self.only or self._test:
            return False
        self._test = mail.message
        return True

    # -- other relays --------------------------------------------------------------------------------------------------

    def hear(self, reports: Iterable[LearnedRate], placed: int, now: float) -> bool:
        """Merge the other relays' `reports` of the host's rate limit into this relay's knowledge.

        `placed` is how many messages the host accepted from this relay in the last minute. Return True if the known
        limit has changed.
        """
        reports, before = list(reports), self.found
        newest = max(reports, key=lambda report: report.finding, default=before)
        if newest.finding > before.finding:
            if self.is_guess and not newest.per_minute:
                self._dropped = placed, now
            own = placed if newest.placed is not None else None
            self._find(now, newest.per_minute, placed=own, confirmed=newest.confirmed, finding=newest.finding)
        known = [report for report in reports if report.finding == self.found.finding]
        total = sum(report.placed or 0 for report in (self.found, *known)) if self.found.placed is not None else 0
        most = max([self.found.per_minute, total, *(report.per_minute for report in known)])
        if most != self.found.per_minute:
            self.found = replace(self.found, per_minute=most)
        self._others_try = any(report.tried for report in known)
        return self.found != before

    # -- time ----------------------------------------------------------------------------------------------------------

    def explore(self, now: float, part: int, used: int, placed: int) -> bool:
        """Start or evaluate a test for a higher rate limit if one is due. Return True if the known limit has changed.

        `part` is how many messages this relay may send in a minute, `used` how many it has sent or is sending, and
        `placed` how many the host has accepted.
        """
        if self.is_guess and self.extra and placed > part and now - self._extra_at >= GUESS_KEPT_S:
            self._dropped = placed, now
            return self._find(now, 0)
        if self.extra and now - self._extra_at >= KEPT_S:
            used_up, extra = self._extra_used, self.extra
            return self._find(
                now,
                self.found.per_minute + (extra if used_up else 0),
                confirmed=self.found.confirmed,
                extra=2 * extra if used_up else 0,
            )
        self._extra_used |= self.extra > 0 and used >= part + self.extra
        if self.extra or self._others_try or used < part or now < self.explore_at + TURN_S * self.turn:
            return False
        self.extra, self._extra_at, self._refused = 1, now, {}
        self.found = replace(self.found, tried=1)
        return True

    # -- private -------------------------------------------------------------------------------------------------------

    def _find(
        self,
        now: float,
        per_minute: int,
        *,
        placed: int | None = None,
        confirmed: int = 0,
        finding: int = 0,
        extra: int = 0,
    ) -> bool:
        self.found = LearnedRate(per_minute, finding or self.found.finding + 1, placed, confirmed, extra)
        self._found_at, self._extra_at, self._has_taken = now, now, False
        self._refused, self.extra, self._extra_used, self._others_try = {}, extra, False, False
        later = max(0, confirmed - len(TRIES_S) + 1)
        self.explore_at = now + min(TRIES_MAX_S, TRIES_S[min(confirmed, len(TRIES_S) - 1)] * 2.0**later)
        return True

    def _shows_limit(self, placed: int, now: float, *, said: bool) -> bool:
        """Return True if the current run of deferrals is too long to be chance, given what the host accepted before."""
        if said:
            return len(self._refused) >= SAID_MIN and placed > 0
        before = sum(now - at < MINUTE_S for at in self._deferrals) - len(self._refused)
        share = (max(0, before) + 1) / (placed + max(0, before) + 2)
        wanted = max(REFUSED_MIN, math.ceil(math.log(CHANCE) / math.log(share)))
        return len(self._refused) >= wanted and placed >= PLACED_MIN

    def _has_own_reason(self, reply: str, *, said: bool) -> bool:
        """Return True if the deferred messages have something in common that explains the deferrals."""
        refused, knows_recipients = self._refused.values(), not reply.startswith("MAIL")
        if said:
            return knows_recipients and len({item.recipient or item.message for item in refused}) == 1
        fresh = [item for item in refused if not item.repeated]
        one_domain = knows_recipients and len({item.domains for item in fresh}) == 1
        return one_domain or len({item.sender for item in fresh}) < REFUSED_MIN

    def _find_limit(self, placed: int, reply: str, now: float, *, said: bool) -> bool:
        senders = {item.sender for item in self._refused.values()}
        if senders == {self.of_sender}:
            return False
        self.only, self.reply = (senders.pop() if len(senders) == 1 else ""), reply
        before, dropped_at = self._dropped
        again = now - dropped_at < KEPT_S and placed >= FULL_SHARE * before
        return self._find(now, placed, placed=placed, confirmed=SAID if said else int(again))

    def _confirm(self, more: int, now: float) -> bool:
        """Record that a test for a higher rate limit ended in a deferral, which confirms the limit.

        `more` is how many messages beyond this relay's share the host accepted before that. The limit is raised by as
        many.
        """
        if self.is_guess and not self._has_taken:
            return self._find(now, self.found.per_minute)
        known = self.found.per_minute + max(0, min(self.extra, more))
        return self._find(now, known, confirmed=self.found.confirmed + 1)
