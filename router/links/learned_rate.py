"""How many messages a host takes in a minute, learned from its replies by all relays together. Pure.

    a host that took mail in the last minute    the limit is what all relays placed there in this minute: each
    defers different messages in a row          advertises its part, and they add up
    a limit is used up, and mail waits          now and then a relay tries one more message a minute. If the host takes
                                                it, twice as many follow; if not, the next try is later each time
    mail of another sender passes meanwhile     the limit is the sender's: the host has none
    the deferred messages are all alike         it is about their mailbox, domain or sender
    it defers mail although little was sent     there is no such limit

A limit that the host has not named is a guess: a passing fault looks the same. More is tried every few seconds, and if
the host takes it, the guess is dropped. It is confirmed if the host works, and stops at that number again.

Findings are numbered, and the one with the highest number counts on all relays. Two that relays make at the same time
have the same number, and agree.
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
"""Words of a reply that is about the number of messages: fewer of them are proof."""
REFUSED_MIN, SAID_MIN = 3, 2
"""Different messages deferred in a row."""
CHANCE = 1e-6
"""That so many in a row are deferred for reasons of their own, as a host with greylisting does."""
PLACED_MIN = 5
"""Of a host that does not say why: with fewer accepted messages there is nothing to compare with."""
REMEMBERED_MAX, DEFERRALS_MAX = 64, 1000
SETTLED_S = 10.0
"""After a finding, the replies to what was under way then say nothing new."""
FULL_SHARE = 0.9
"""A host that defers a message when a relay has used so much of its part takes less than was known."""
TRIES_S = (10.0, 600.0, 3600.0)
"""Until the first, second and third try of more; each further one is twice as late as the one before."""
TRIES_MAX_S = 86400.0
SAID = 2
"""A limit that the host has named needs no early tries."""
TURN_S = 5.0
"""Between the tries of two relays: the first one's result is known by then."""
GUESS_KEPT_S = 2.0
"""A guess is dropped if the host takes more, and no relay tells of a refusal within this time."""
KEPT_S = 65.0
"""What was tried for longer than a minute, and led to no refusal anywhere, is within the limit."""


@dataclass(slots=True)
class RateFinder:
    """What one relay knows of one host."""

    found: LearnedRate = NO_LIMITS.rate
    reply: str = ""
    """The refusal that showed the limit here."""
    extra: int = 0
    """Messages beyond this relay's part that it may try now."""
    explore_at: float = math.inf
    turn: int = 0
    """This relay's place among those that use the host."""
    only: str = ""
    """The sender, if no other's mail was deferred: the limit may be this sender's."""
    of_sender: str = ""
    """A sender that the host limits while it takes the mail of others."""
    _found_at: float = -math.inf
    _extra_at: float = 0.0
    _extra_used: bool = False
    _has_taken: bool = False
    """The host accepted mail after the finding."""
    _dropped: tuple[int, float] = (0, -math.inf)
    """This relay's messages in the minute before the last guess was dropped, and when that was."""
    _others_try: bool = False
    """Another relay tries more than the limit: a refusal here is the answer to that."""
    _test: str = ""
    """The message of another sender that was tried although the limit was used up."""
    _refused: dict[str, MailFacts] = field(default_factory=dict)
    """Messages deferred since the host last took one."""
    _deferrals: deque[float] = field(default_factory=lambda: deque(maxlen=DEFERRALS_MAX))
    """When it deferred messages."""

    @property
    def is_guess(self) -> bool:
        """There is a limit that the host has neither named nor confirmed."""
        return self.found.per_minute > 0 and not self.found.confirmed

    # -- replies -------------------------------------------------------------------------------------------------------

    def note_refused(self, mail: MailFacts, reply: str, placed: int, now: float, *, part: int) -> bool:
        """The host deferred a message; True if that changed what is known.

        `placed`: messages that it took from this relay in the last minute. `part`: those that this relay may place.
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
        """The host took a message; True if that changed what is known."""
        self._refused, self._has_taken = {}, True
        if mail.message != self._test:
            return False
        self.of_sender, self.only, self._test = self.only, "", ""
        return self._find(now, 0)

    def test(self, mail: MailFacts) -> bool:
        """True if this message can show whose limit it is, although it is used up; the caller sends it then."""
        if not self.only or mail.sender == self.only or self._test:
            return False
        self._test = mail.message
        return True

    # -- other relays --------------------------------------------------------------------------------------------------

    def hear(self, reports: Iterable[LearnedRate], placed: int, now: float) -> bool:
        """Take what the other relays advertise; True if that changed what is known."""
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
        """Try more than the limit when that is due; True if the host took it.

        `part`: messages that this relay may place in a minute. `used`: those that it has placed, or is placing.
        `placed`: those that the host has accepted.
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
        """So many refusals in a row are no accident, after the host has taken others."""
        if said:
            return len(self._refused) >= SAID_MIN and placed > 0
        before = sum(now - at < MINUTE_S for at in self._deferrals) - len(self._refused)
        share = (max(0, before) + 1) / (placed + max(0, before) + 2)
        wanted = max(REFUSED_MIN, math.ceil(math.log(CHANCE) / math.log(share)))
        return len(self._refused) >= wanted and placed >= PLACED_MIN

    def _has_own_reason(self, reply: str, *, said: bool) -> bool:
        """The deferred messages have something in common that explains it: then other mail must not wait."""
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
        """The host refused to take more than it had taken: `more` than this relay's part."""
        if self.is_guess and not self._has_taken:
            return self._find(now, self.found.per_minute)
        known = self.found.per_minute + max(0, min(self.extra, more))
        return self._find(now, known, confirmed=self.found.confirmed + 1)
