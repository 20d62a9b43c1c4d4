"""Pools the nodes' attempts at each smart host, and finds the hosts that are poor or harmful.

The *scores* of a link are its availability and its reliability. Other nodes' reports can lower them while the link has
little evidence of its own, and never raise them. A fault that only one machine reports, while the host works for the
others, is a fault of that machine's link, and is left out.

A host is *poor* for a node if its scores cost it much of its weight in the balance. It is *harmful* for the whole
cluster if it keeps harming mail. `router.choice.steering` acts on both.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import attrgetter
from typing import NamedTuple

from gossip.linkstate import AttemptCounts
from router.decision import Hop, HopKind
from router.health.live_peers import OWN_MACHINE, LivePeer
from router.health.reliability import NO_ATTEMPTS, DecayedCounts
from router.links.measured_link import MeasuredLink
from router.settings import SCAN_PER_LINK_S

REVIEW_S = 0.4
"""The shortest time between two reviews of all hosts."""
BORROWED_MAX = 20.0
"""The attempts of all other nodes count as at most this many. With more, a node's own outweigh them later."""
OUTLIER_FACTOR = 5.0
"""A machine's link is at fault if it fails this many times as often as those of the others."""
OWN_FAULT_HARMS_MIN = 2.0
"""This machine blames harm on its own link only if the others' attempts should have met this many harms too."""
POOR_TRUST = 0.7
"""A host is poor if its scores leave it less than this share of its weight."""
HARMS_MIN = 2.5
"""A host becomes harmful at `HARMS_MIN + HARM_SHARE * attempts` harms. With less, chance costs money more often."""
HARM_SHARE = 0.05
"""The share in that formula. With a lower value, a busy host with a tail of slow replies becomes harmful."""
LINK_HARMS_MIN = 1.5
"""One link must also have met this many harms, because a single outage harms the mail of every node once."""
CLEARED_SHARE = 0.03
"""A host stays harmful until it harms less than this share of its mail. With more, its mail comes and goes."""
ADVERTISE_RATIO = 1.2
"""The counts are advertised again when the failures or harms, plus one, have changed by this factor."""
ADVERTISE_ATTEMPTS_RATIO = 1.8
"""The same factor for the attempts. With a lower value, a healthy cluster gossips more."""


class ScoreReport(NamedTuple):
    """What one member has measured of a smart host."""

    machine: str
    tally: DecayedCounts
    availability: float = 1.0
    is_harmful: bool = False


class Scores:
    """Keeps the scores of one node's smart hosts up to date. `links` has its links by hop id."""

    def __init__(self, links: Mapping[str, MeasuredLink]) -> None:
        self._links = links
        self._reports: dict[str, list[ScoreReport]] = {}
        """The other members' reports on each smart host that they have used lately, by hop id."""
        self._review_at = -math.inf
        self.poor: set[Hop] = set()
        self.harmful: set[Hop] = set()
        self.harm_shares: dict[Hop, float] = {}
        """The share of its mail that each host harms, if it has harmed any."""

    def update(self, live_peers: Iterable[LivePeer]) -> None:
        """Replace the other members' reports."""
        self._reports = {}
        for node, machine in live_peers:
            for link in node.links:
                if (counts := link.counts) is not None:
                    report = ScoreReport(
                        machine, _read_counts(counts), link.availability_permille / 1000, counts.is_harmful
                    )
                    self._reports.setdefault(link.hop, []).append(report)

    def on_timer(self, now: float) -> None:
        """Review all smart hosts, including those that only other nodes have, if that is due."""
        if now < self._review_at:
            return
        self._review_at = now + max(REVIEW_S, SCAN_PER_LINK_S * len(self._links))
        hosts = [link for link in self._links.values() if link.hop.kind is HopKind.SMART_HOST]
        reports = dict(self._reports)
        for link in hosts:
            own = link.reliability.count(now)
            others = reports.get(link.hop.id, [])
            _pool(link, own, others, now)
            if own.attempts:
                reports[link.hop.id] = [*others, ScoreReport(OWN_MACHINE, own)]
        self._judge_harm(reports)
        self.poor = {link.hop for link in hosts if link.hop in self.harmful or link.compute_trust(now) < POOR_TRUST}
        for link in hosts:
            link.counts = _follow(link.counts, link.reliability.count(now), is_harmful=link.hop in self.harmful)

    def _judge_harm(self, reports: Mapping[str, Sequence[ScoreReport]]) -> None:
        """Find the harmful hosts. Another member's verdict is adopted if the counts do not clear the host."""
        before = self.harmful
        self.harmful = set()
        self.harm_shares = {}
        for hop_id, of_host in reports.items():
            link_harms = max(report.tally.harms for report in of_host)
            if not link_harms:
                continue
            hop = Hop.parse(hop_id)
            tally = _sum_harms(of_host)
            self.harm_shares[hop] = tally.harm_share
            was_harmful = hop in before or any(report.is_harmful for report in of_host)
            is_proven = link_harms >= LINK_HARMS_MIN and tally.harms >= HARMS_MIN + HARM_SHARE * tally.attempts
            if is_proven or (was_harmful and tally.harm_share >= CLEARED_SHARE):
                self.harmful.add(hop)


def _pool(link: MeasuredLink, own: DecayedCounts, others: Sequence[ScoreReport], now: float) -> None:
    """Set the bounds that the other members' reports put on the scores of a link."""
    link.pooled_availability = 1.0
    link.pooled_reliability = 1.0
    link.borrowed_attempts = 0.0
    if not others:
        return
    if len({report.machine for report in others}) > 1:
        downtime = 1 - max(report.availability for report in others)
        link.pooled_availability = 1 - downtime * link.availability.compute_assumed_share(now)
    outlier = _find_outlier([*others, ScoreReport(OWN_MACHINE, own)], attrgetter("failures"))
    borrowed = _sum_without(others, None if outlier == OWN_MACHINE else outlier)
    link.borrowed_attempts = min(borrowed.attempts, BORROWED_MAX)
    if borrowed.attempts and (own + borrowed).has_recurred:
        link.pooled_reliability = 1 - (own + borrowed.scale(link.borrowed_attempts / borrowed.attempts)).failure_share


def _sum_harms(reports: Sequence[ScoreReport]) -> DecayedCounts:
    """Return the counts that show the harm which the host itself does."""
    outlier = _find_outlier(reports, attrgetter("harms"))
    rest = _sum_without(reports, outlier)
    if outlier != OWN_MACHINE:
        return rest
    own = sum((report.tally for report in reports if report.machine == OWN_MACHINE), NO_ATTEMPTS)
    return rest if rest.attempts * own.harm_share >= OWN_FAULT_HARMS_MIN else rest + own


def _find_outlier(reports: Sequence[ScoreReport], count: Callable[[DecayedCounts], float]) -> str | None:
    """Return the machine at which something goes wrong far more often than at the others that use a host, or None."""
    tallies: defaultdict[str, DecayedCounts] = defaultdict(DecayedCounts)
    for report in reports:
        tallies[report.machine] += report.tally
    worst = max(tallies, key=lambda machine: count(tallies[machine]))
    rest = _sum_without(reports, worst)
    is_far_worse = count(tallies[worst]) * rest.attempts > OUTLIER_FACTOR * count(rest) * tallies[worst].attempts
    return worst if round(rest.attempts) and is_far_worse else None


def _sum_without(reports: Iterable[ScoreReport], machine: str | None) -> DecayedCounts:
    return sum((report.tally for report in reports if report.machine != machine), NO_ATTEMPTS)


def _read_counts(counts: AttemptCounts) -> DecayedCounts:
    failures = counts.failures_milli / 1000
    return DecayedCounts(counts.attempts_milli / 1000, failures, counts.harms_milli / 1000, has_recurred=failures > 1)


def _follow(advertised: AttemptCounts | None, tally: DecayedCounts, *, is_harmful: bool) -> AttemptCounts | None:
    """Return the counts to advertise: the earlier ones unless they differ markedly, and None for an idle link."""
    if not round(tally.attempts):
        return None
    if advertised is not None and advertised.is_harmful == is_harmful and _is_near(_read_counts(advertised), tally):
        return advertised
    milli = tally.scale(1000)
    return AttemptCounts(round(milli.attempts), round(milli.failures), round(milli.harms), is_harmful)


def _is_near(old: DecayedCounts, new: DecayedCounts) -> bool:
    return (
        _compute_ratio(old.attempts, new.attempts) < ADVERTISE_ATTEMPTS_RATIO
        and _compute_ratio(old.failures, new.failures) < ADVERTISE_RATIO
        and _compute_ratio(old.harms, new.harms) < ADVERTISE_RATIO
    )


def _compute_ratio(one: float, other: float) -> float:
    return (1 + max(one, other)) / (1 + min(one, other))
