"""Works out how many canaries a smart host may get, so that they use little of its quotas. It does no I/O."""

from collections.abc import Iterable
from dataclasses import dataclass

from router.limits.limit import Limit

QUOTA_PARTS = 20
"""Canaries use at most one of this many parts of a quota."""
VOLLEY = 6
"""How many canaries are sent at once after a first miss.

If 7 % of all canaries are lost or late by chance, seven in a row are so once in a hundred million times.
"""
VOLLEY_MIN = 2
"""Even with a very small quota, this many canaries must stay away after the first one."""
WITNESSES = 2
"""How many canaries each other host gets when one is in doubt. A second one makes up for a chance loss."""


@dataclass(frozen=True, slots=True)
class Plan:
    """How often a smart host gets canaries, and how long they may take."""

    interval_s: float
    timeout_s: float
    gap_s: float = 0.0
    """The time for which each canary uses up the part of the quotas that canaries have; 0 without a quota."""
    reserve: int = VOLLEY + WITNESSES
    """How many canaries may be sent ahead of `gap_s`. The regular ones then pause for longer."""
    idle_interval_s: float = 0.0
    """The interval while the host takes no other mail, if it is longer than `interval_s`."""

    @property
    def volley(self) -> int:
        """How many canaries must stay away after a first miss."""
        return max(VOLLEY_MIN, min(VOLLEY, self.reserve))


def build_plan(interval_s: float, timeout_s: float, quotas: Iterable[Limit], idle_interval_s: float = 0.0) -> Plan:
    """Return the plan with which no period of a quota has more canaries than its twentieth.

    A quota of fewer than twenty messages gets a canary in only some of its periods.
    """
    budgets = [(quota.count // QUOTA_PARTS or quota.count / QUOTA_PARTS, quota.period_s) for quota in quotas]
    reserve = min([VOLLEY + WITNESSES, *(int(count // 2) for count, _ in budgets)])
    gap_s = max((period_s / (count - reserve) for count, period_s in budgets), default=0.0)
    return Plan(interval_s, timeout_s, gap_s, reserve, idle_interval_s)
