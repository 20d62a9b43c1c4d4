"""Notices that this node reaches no MX host at all, as when its network blocks outgoing connections to port 25.

The port is *suspected* when several sites in a row cannot be reached. The next message for a new domain then tests it.
Other new domains take another way only while that test is unanswered, so a wrong suspicion ends without diverting mail.
"""

import math
from dataclasses import dataclass, field

from router.decision import Hop

SITES_MIN = 3
"""So many sites in a row make the port suspected if one of them has worked before, or if no site ever has."""
UNKNOWN_SITES_MIN = 10
"""Otherwise it takes so many, because they may all be dead."""
ANSWER_S = 2.0
"""Mail for new domains waits this long for the result of a test, before it takes another way."""
TEST_MAX_S = 60.0
"""The next test begins after this time at the latest."""
KEPT_S = 3600.0
"""A suspicion ends when nothing has confirmed it for this long."""


@dataclass(slots=True)
class Port:
    """What the attempts at MX hosts show about one node's network. All times are monotonic seconds."""

    _lost_sites: dict[str, bool] = field(default_factory=dict)
    """The names of the sites that could not be reached since one last answered, with True if one has worked before."""
    _failed_at: float = -math.inf
    _has_answered: bool = False
    _has_failed: bool = False
    _tested: Hop | None = None
    _tested_at: float = -math.inf

    def is_suspected(self, now: float) -> bool:
        if now - self._failed_at >= KEPT_S:
            return False
        may_be_dead = self._has_answered and not any(self._lost_sites.values())
        return len(self._lost_sites) >= (UNKNOWN_SITES_MIN if may_be_dead else SITES_MIN)

    def is_doubtful(self, now: float) -> bool:
        """Return True if the port is suspected, or if all attempts so far have failed."""
        return self.is_suspected(now) or (self._has_failed and not self._has_answered)

    def is_being_tested(self, now: float) -> bool:
        return self._tested is not None and now - self._tested_at < TEST_MAX_S

    def may_answer_soon(self, now: float) -> bool:
        return now - self._tested_at < ANSWER_S

    def note_test(self, hop: Hop, now: float) -> None:
        """Record that the first attempt for a domain begins, which is a test if one is due."""
        if self.is_suspected(now) and not self.is_being_tested(now):
            self._tested = hop
            self._tested_at = now

    def note_end(self, hop: Hop) -> None:
        """Record that an attempt for a domain has ended, in whichever way."""
        if hop == self._tested:
            self._tested = None

    def note_failure(self) -> None:
        """Record that an attempt has reached no MX host, perhaps because no name server answers."""
        self._has_failed = True

    def note_unreachable(self, site: str, now: float, *, has_worked: bool) -> None:
        self._failed_at = now
        if len(self._lost_sites) < UNKNOWN_SITES_MIN:
            self._lost_sites[site] = has_worked or self._lost_sites.get(site, False)

    def note_answer(self) -> None:
        self._lost_sites.clear()
        self._has_answered = True
        self._tested = None
