"""Defines the evidence that ends the trouble of a smart host. This module does no I/O.

A finding can go while its trouble stays: no mail comes, the node restarts, or a period of counting ends. So each
finding about a host names its *needs*, which are what the host has failed to do. One rule decides for all of them:

    A need is met when the nodes together have seen enough successes since the last failure that any of them has seen.

One success is enough after a total failure. A host that fails only in part must succeed several times in a row.
Times are Unix seconds, because they outlast a restart and are compared between nodes.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import dropwhile, groupby, pairwise

from msgspec import Struct
from msgspec.structs import replace

from smtp_edge.base.monitoring.findings import Cause

CHANCE = 1e-4
"""A host that goes on failing in part meets a need with this chance after each failure."""
RUN_MAX = 60
"""The most successes in a row that are asked for. With more, the end of a rare failure is told later."""
PLAIN_RUN = 30
"""So many successes in a row show a recovery, even if so little had failed that the fault may be partial."""
TOTAL_MIN = 3
"""So many failures in a row show that a host fails as a whole. With more, it is suspended before the count is full."""
BRIEF_S = 600.0
"""So does a login that is refused for this long."""
SAME_S = 0.1
"""Closer times stand for the same failure, because each conversion from the monotonic clock differs a little."""


class Deed(enum.StrEnum):
    """The kinds of success. The values are stored and advertised."""

    SESSION = "session"
    """The host has answered a probe or taken a message."""
    LOGIN = "login"
    """The host has accepted a session of a node that it had refused, or has taken a message."""
    MAIL = "mail"
    """The host has taken any message, which may be a canary or a test."""
    RUN = "run"
    """The host has taken messages from the queue."""
    SUCH_MAIL = "such-mail"
    """The host has taken a message of one route, sender or domain."""
    CANARY = "canary"
    """A canary through the host was punctual."""


USUAL_DEEDS: Mapping[str, Deed] = {
    Cause.EXIT_DOWN: Deed.SESSION,
    Cause.LINK_DOWN: Deed.SESSION,
    Cause.EXIT_REFUSING: Deed.MAIL,
    Cause.EXIT_HANGS: Deed.MAIL,
    Cause.RUN_OF_REFUSALS: Deed.MAIL,
    Cause.SENDER_REFUSED: Deed.RUN,
    Cause.DOMAIN_REFUSED: Deed.RUN,
    Cause.PARTIAL_FAILOVER: Deed.RUN,
    Cause.EXIT_HARMS: Deed.RUN,
    Cause.EXIT_LISTED: Deed.RUN,
    Cause.EXIT_BLOCKED: Deed.RUN,
    Cause.EXIT_SET_ASIDE: Deed.CANARY,
    Cause.CANARY_MISSING: Deed.CANARY,
    Cause.CANARY_LATE: Deed.CANARY,
    Cause.CANARY_JUNK: Deed.CANARY,
}
"""The causes whose end needs evidence, each with the deed that counts if nothing more exact is known."""


class Need(Struct, frozen=True, array_like=True):
    """Something that a smart host must do before its trouble counts as over."""

    deed: str
    host: str
    """Empty if any host may do it."""
    since_s: float
    """When the trouble began."""
    failed_at_s: float
    count: int = 1
    """How many successes must follow the last failure."""
    key: int = 0
    """For `SUCH_MAIL`, the key of the router's `Proof`. Unlike a name, it shows no address to other nodes."""
    failures: int = 0
    """The most attempts that have failed in a row at one node."""

    @property
    def id(self) -> str:
        return f"{self.deed} {self.host} {self.key}"

    def merge(self, other: Need) -> Need:
        """Return the need with all that either of two versions knows."""
        is_later = other.failed_at_s > self.failed_at_s + SAME_S
        failed_at_s = other.failed_at_s if is_later else self.failed_at_s
        since_s = min(self.since_s, other.since_s)
        count = max(self.count, other.count)
        failures = max(self.failures, other.failures)
        return replace(self, since_s=since_s, failed_at_s=failed_at_s, count=count, failures=failures)

    def may_be_partial(self, lasted_s: float) -> bool:
        """Return True if so little has failed that one success says little: the host may fail only now and then.

        Probes repeat a refused login, and are not counted. So it matters there how long it has lasted without a pause.
        """
        is_brief_login = self.deed == Deed.LOGIN and lasted_s < BRIEF_S
        return (self.deed == Deed.MAIL or is_brief_login) and self.count == 1 and self.failures < TOTAL_MIN


class Tally(Struct, frozen=True, array_like=True):
    """What one node knows about a need: its last failure, and the node's own successes since."""

    need: Need
    successes: int = 0
    is_wanted: bool = False
    """True if an incident at the node waits for the need, so that the other nodes should count too."""


def build_usual_need(cause: str, host: str, since_s: float) -> Need:
    """Return the need for trouble of which only the cause is known, as when another node has met it."""
    deed = USUAL_DEEDS[cause]
    return Need(deed, host, since_s, since_s, RUN_MAX if deed is Deed.RUN else 1)


def count_successes(need: Need, tallies: Iterable[Tally]) -> int:
    """Return the successes in these tallies of a need. Those of a node that has missed a failure do not count."""
    current = (tally for tally in tallies if tally.need.failed_at_s >= need.failed_at_s - SAME_S)
    return sum(tally.successes for tally in current)


def count_run(share: float) -> int:
    """Return how many successes in a row show that a host has ceased to fail with this share of its mail."""
    return 1 if share >= 1 else min(RUN_MAX, math.ceil(math.log(CHANCE) / math.log(1 - share)))


def count_longest(has_failed: Sequence[bool]) -> int:
    """Return the most failures in a row in a series of attempts."""
    return max((len(list(run)) for failed, run in groupby(has_failed) if failed), default=0)


def estimate_share(has_failed: Sequence[bool]) -> float:
    """Return the share of failures between the first and the last one of a series of attempts.

    These two do not count, because they have chosen the period. With them, few failures would seem frequent.
    The result is 1 unless failures have come back twice, because a single one can be chance.
    """
    from_first = list(dropwhile(lambda failed: not failed, has_failed))
    span = list(dropwhile(lambda failed: not failed, reversed(from_first)))
    returns = sum(later and not earlier for earlier, later in pairwise(span))
    return (sum(span) - 2) / len(span) if returns > 1 else 1.0
