"""Decides when this node withdraws from the limits of a smart host, which only other nodes reach.

A node that has withdrawn takes no part of the host's rates, quotas and connections, and says so in gossip. The other
nodes rely on that word alone. A link that is merely advertised as down may be back before they hear of it, as all links
are at the end of an outage.

    the node       when
    withdraws      its link has failed for `CUT_OFF_S` while another node reached the host, and a retry has failed too
    takes part     its link works, or no node reaches the host any more
    sends again    `HANDOVER_S` later, when the other nodes have given up what they took over
"""

import math
from collections.abc import Iterable

from router.decision import Hop
from router.links.exit_reports import ExitReports
from router.links.measured_link import MeasuredLink

CUT_OFF_S = 3.0
"""Within this time, the other nodes notice an outage too. With a lower value, nodes withdraw at its beginning."""
HANDOVER_S = 3.0
"""The time for gossip, and for the transactions in flight at other nodes. With less, a host gets more connections."""


class Withdrawals:
    """The smart hosts from whose limits one node has withdrawn."""

    def __init__(self, reports: ExitReports) -> None:
        self._reports = reports
        self.links: dict[Hop, MeasuredLink] = {}

    def review(self, links: Iterable[MeasuredLink], now: float) -> set[Hop]:
        """Decide on all `links` that have limits, and return the hops for which the decision has changed."""
        before = self.links
        self.links = {link.hop: link for link in links if self._must_withdraw(link, now)}
        for link in before.values():
            link.withheld_until = now + HANDOVER_S
        for link in self.links.values():
            link.withheld_until = math.inf
        return before.keys() ^ self.links.keys()

    def _must_withdraw(self, link: MeasuredLink, now: float) -> bool:
        breaker = link.breaker
        if link.hop in self.links:  # a node that is out of touch may still use this node's part
            return bool(breaker.fault) and self._reports.is_reported_working(link.hop)
        if not link.is_cut_off or link.open_count:
            return False
        # A failed link is on standby while another worker of this machine retries it.
        has_failed_since = link.is_on_standby or breaker.failed_at >= link.reached_elsewhere_since
        return has_failed_since and now >= max(breaker.failed_since, link.reached_elsewhere_since) + CUT_OFF_S
