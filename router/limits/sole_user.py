"""Names the one member that sends to an account for the whole cluster, while a small rate holds its mail back.

A member that has an account to itself uses all of the rate, and gives each turn to the most urgent mail of the cluster.
At other times every direct user keeps its own link, so that the faults of one member do not become those of all.

    the rate is     it has a sole user while                             who is
    configured      the host accepts most of it, once mail has waited    one of the members that deliver most
    learned         it is known to be the account's                      the member that has delivered most
    learned         the host is closed, and needs only one tester        the first member that has mail for it

Each member decides for itself from the reports in gossip. If two disagree for a moment, they divide the rate as usual.
"""

import math
from collections.abc import Mapping

from gossip.linkstate import LimitUse
from router.limits.learned import MICRO
from router.limits.limit import Limit
from router.limits.pace import compute_demand_max

SMALL_MPS = 50
"""Only a rate of up to this many messages a second gets a sole user. That is far below what a node carries."""
REACHED_PERCENT = 70
"""A rate is reached while the host accepts this much of it. With less, a member with a bad link stays the sole user."""
BRISK_MPS = 2
"""A member that sends this many messages a second has enough turns of its own for single urgent messages."""
LASTING_S = 10.0
"""A busy member gives up its part of a rate only in a backlog of this length, because the hand-over loses turns."""
KEPT_S = 4.0
"""A member stays the sole user for this long after its reason has gone, as in the gap after a message to a group."""
KEPT_TURNS = 8
"""At a low configured rate, a sole user is kept for this many messages, which it needs to reach the rate alone."""
HEAD_START_S = 2.5
"""The tester of a closed host has it to itself for this long after it opens, which is less than it takes to close.

If the others are still refused afterwards, the limit is the account's.
"""
Uses = Mapping[str, LimitUse]
"""The reports on one limit of the members that are not on standby, by node id."""


def is_reached(uses: Uses) -> bool:
    """Return True if the members report that together they use most of a configured rate."""
    return sum(use.accepted_percent for use in uses.values()) >= REACHED_PERCENT


class SoleUser:
    """Follows the reports on one account, as the member `node_id` sees them."""

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self._user = ""
        self._until = -math.inf
        self._reached_since: dict[Limit, float] = {}

    def find(self, now: float) -> str | None:
        """Return the node id of the sole user, or None if there is none."""
        return self._user if now < self._until else None

    def follow_configured(self, limit: Limit, uses: Uses, now: float, *, has_urgent_route: bool) -> None:
        """Choose one node to send all mail to a host if its configured rate is small, and holds mail back.

        A single sender can give each turn to the cluster's most urgent mail. `uses` has each node's report on the rate.
        The hand-over loses turns, and delays single messages behind a node's own backlog. So a busy node agrees only if
        the host `has_urgent_route`, and one that sends briskly only once the backlog has lasted.
        """
        rate_mps = limit.count / limit.period_s
        if rate_mps > SMALL_MPS or not is_reached(uses):
            self._reached_since.pop(limit, None)
            return
        reached_s = now - self._reached_since.setdefault(limit, now)
        if (own := uses.get(self._node_id)) is not None:
            has_backlog = sum(use.demand for use in uses.values()) >= min(2 * limit.count, compute_demand_max(limit))
            is_brisk = rate_mps * own.accepted_percent / 100 >= BRISK_MPS
            is_busy = is_brisk or 2 * own.demand > limit.count
            is_too_early = is_brisk and reached_s < LASTING_S
            keeps_part = is_too_early if has_urgent_route else is_busy
            if not has_backlog or keeps_part:
                return
        # Members with about equal parts would each see another one ahead, so the node id decides among them.
        most = max(use.accepted_percent for use in uses.values())
        busiest = [node_id for node_id, use in uses.items() if 2 * use.accepted_percent >= most]
        self._name(min(busiest), now + max(KEPT_S, KEPT_TURNS / rate_mps))

    def follow_learned(self, uses: Uses, now: float, *, is_throttled: bool) -> None:
        """Choose one node to send all mail to a host that throttles, from the nodes' reports in `uses`.

        If a small rate is known to be for the whole account, the busiest node is chosen. Otherwise, while the host
        refuses everything, one node tests it for all. The host may object only to the others' addresses, so this node
        joins in only once it `is_throttled` itself, and ignores paused nodes while its own mail is accepted.
        """
        if not (is_throttled or self.find(now)):
            return
        if self._node_id in uses and not uses[self._node_id].paused:
            uses = {node_id: use for node_id, use in uses.items() if not use.paused}
        is_small = sum(use.rate_micro for use in uses.values()) <= SMALL_MPS * MICRO
        if is_small and any(use.is_of_account for use in uses.values()):
            busiest = max(sorted(uses), key=lambda node_id: max(uses[node_id].accepted_most, default=0))
            self._name(busiest, now + KEPT_S)
        elif testers := [node_id for node_id, use in uses.items() if use.is_tester]:
            self._name(min(testers), now + HEAD_START_S)

    def _name(self, node_id: str, until: float) -> None:
        self._user = node_id
        self._until = until
