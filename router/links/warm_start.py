"""Lets a backlog begin with as many connections as a smart host took during the last one.

Each node advertises and stores only what it has seen itself, so nodes cannot keep old evidence alive by repeating it.
The newest report counts, together with those about the same time. Their sum is divided among all nodes that use the
host, because its limit may be the account's, and all of them may get a backlog at once.

MX hosts are left out. They are countless, and they judge a sender by how it treats them.
"""

import math
from collections.abc import Mapping, Sequence

from gossip.linkstate import TakenConnections
from router.decision import UP, ExitHop, HopKind, HopState
from router.links.adjacency import Adjacency
from router.links.measured_link import MeasuredLink
from router.settings import SCAN_PER_LINK_S

HALVES_S = 2 * 86_400
"""The remembered number is halved whenever this time has passed.

With less than a day, a daily batch would not find all of it.
"""
GAP_S = 3
"""A longer time without a full link ends a backlog."""
SKEW_S = 60
"""A report from further in the future is ignored, because it would outrank all others and never age."""
QUIET_S = 30.0
"""For this long after a backlog or an outage, the window itself knows the host better than any report does."""
REPORT_S = 10.0
"""The shortest time between two reports, unless the number has changed by more than the first window."""


class WarmStart:
    """Samples how many connections the smart hosts take, and sets the windows of idle links accordingly."""

    def __init__(self, adjacency: Adjacency) -> None:
        self._adjacency = adjacency
        self._accounts: dict[MeasuredLink, str] = {}
        """The links to smart hosts, each with its `ExitHop.account`."""
        self._sampled: dict[MeasuredLink, TakenConnections] = {}
        """The samples that have not been reported yet."""
        self._round_at = -math.inf
        self._reported_at = -math.inf
        self._listens_until = -math.inf

    def configure(self, exits: Sequence[ExitHop]) -> None:
        """Set the smart hosts whose usable number of connections is remembered. Their links must exist."""
        self._accounts = {}
        for exit_hop in exits:
            link = self._adjacency.get(exit_hop.hop)
            if link is not None and link.hop.kind is HopKind.SMART_HOST:
                self._accounts[link] = exit_hop.account

    def known(self) -> dict[str, TakenConnections]:
        """Return this node's own reports, by hop id."""
        return {link.hop.id: link.taken for link in self._accounts if link.taken is not None}

    def restore(self, known: Mapping[str, TakenConnections], listens_until: float) -> None:
        """Load the saved numbers of connections that smart hosts accepted, unless the address or login has changed.

        They are not used before the time `listens_until`, unless other nodes have been heard, which share those hosts.
        """
        self._listens_until = listens_until
        for link, account in self._accounts.items():
            if link.hop.id in known and known[link.hop.id].account == account:
                link.taken = known[link.hop.id]

    def on_timer(self, now: float, wall: int) -> bool:
        """Note how many connections busy smart hosts accept, and preset idle links to the remembered number.

        The next backlog then starts at full speed. Return True if there is a new number to advertise and save.
        """
        if now < self._round_at + SCAN_PER_LINK_S * len(self._accounts):
            return False
        for link, account in self._accounts.items():
            can_grow = link.window.size_max > link.settings.own_window_first_smart_host
            if can_grow and link.breaker.state in (UP, HopState.UNKNOWN):
                own = self._sampled.get(link, link.taken)
                remembered = min(link.window.size_max, recall(own, self._list_other_reports(link, account), wall))
                self._sample(link, own, remembered, wall)
                if self._may_resume(link, own, now, wall):
                    initial_size = link.settings.own_window_first_smart_host
                    link.window.resume(remembered if remembered > initial_size else min(link.window.size, initial_size))
        self._round_at = now
        return self._report(now)

    def _list_other_reports(self, link: MeasuredLink, account: str) -> list[TakenConnections | None]:
        """Return the connections that other nodes report for the same account, with None for each without a report."""
        reports = self._adjacency.reports.connections.get(link.hop.id, ())
        return [report for report in reports if report is None or report.account == account]

    def _sample(self, link: MeasuredLink, own: TakenConnections | None, part: int, wall: int) -> None:
        """Record how many connections a host takes now, if that tells more than this node's report `own` does.

        `part` is this node's remembered share of the connections. The sample lets a later backlog start at full speed.
        """
        ongoing = own if own is not None and 0 <= wall - own.at <= GAP_S else None
        expected = max(link.settings.own_window_first_smart_host, part, ongoing.count if ongoing else 0)
        if count := _count_taken(link, expected, self._round_at):
            since = ongoing.since if ongoing and count <= ongoing.count else wall
            self._sampled[link] = TakenConnections(count, since, wall, self._accounts[link])

    def _may_resume(self, link: MeasuredLink, own: TakenConnections | None, now: float, wall: int) -> bool:
        """Return True if a link's window may be preset to the connections that its host accepted in the last backlog.

        The link must be new or idle, without a recent outage, and other nodes must have had time to report their use.
        """
        is_idle = not link.open_count and (own is None or abs(wall - own.at) > QUIET_S)
        has_listened = bool(self._adjacency.reports.connections) or now >= self._listens_until
        had_outage = now - link.breaker.retried_at <= QUIET_S
        return (is_idle or link.window.is_new) and has_listened and not had_outage

    def _report(self, now: float) -> bool:
        """Copy the sampled numbers of connections to their links, for gossip and saving. Return True if that was due.

        A large change is due at once, and any other every `REPORT_S`.
        """
        is_news = any(
            abs(sample.count - (link.taken.count if link.taken else 0)) > link.settings.own_window_first_smart_host
            for link, sample in self._sampled.items()
        )
        if not (is_news or (self._sampled and now - self._reported_at >= REPORT_S)):
            return False
        for link, sample in self._sampled.items():
            link.taken = sample
        self._sampled = {}
        self._reported_at = now
        return True


def recall(own: TakenConnections | None, others: Sequence[TakenConnections | None], wall: int) -> int:
    """Return this node's part of the connections that a host took in the cluster's last backlog; 0 if unknown.

    `own` and `others` are the nodes' reports. The result is halved for each `HALVES_S` of their age.
    """
    reports = [report for report in (own, *others) if report is not None and report.at <= wall + SKEW_S]
    if not reports:
        return 0
    newest = max(reports, key=lambda report: (report.at, -report.since))
    of_last_backlog = [report for report in reports if report.at >= newest.since]
    part = sum(report.count for report in of_last_backlog) // (1 + len(others))
    if own is not None and own in of_last_backlog:  # the host may allow this node's address fewer than the others
        part = min(part, own.count)
    halvings = max(0, wall - newest.at) // HALVES_S
    return part >> halvings


def _count_taken(link: MeasuredLink, expected: int, since: float) -> int:
    """Return how many connections a host is serving now, or 0 if that says nothing about how many it can take.

    The number counts only if the host has answered after the time `since`, and if it is either more than `expected` or
    all that the host allows. A lower number may only mean that there is little mail.
    """
    window = link.window
    learned = link.limiter.connections.most if link.limiter is not None else 0
    count = min(link.inflight, window.size, learned or window.size)
    is_limit = count == learned or (count == window.size and window.settled)
    return count if link.breaker.succeeded_at > since and (is_limit or count > expected) else 0
