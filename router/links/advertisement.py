"""Builds what this node tells the other nodes about its links, and notices when that is out of date."""

import heapq
import math
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import NamedTuple

from gossip.linkstate import AttemptCounts, HangReport, LinkState, LinkStatus, fit_text
from router.decision import Hop, HopKind, HopState
from router.health.breaker import FAILED
from router.health.faults import FaultKind
from router.links.fault_list import list_link_faults
from router.links.fault_words import describe_pace
from router.links.measured_link import MeasuredLink
from router.policy import RouteRule, RouteTable
from router.settings import SCAN_PER_LINK_S
from router.terms import add_terms

NOT_ADVERTISED = (FaultKind.DEFERS_ALL, FaultKind.DOMAIN_UNANSWERED)
"""The faults that keep no mail waiting at other nodes."""
STATUS = {
    HopState.UNKNOWN: LinkStatus.UNKNOWN,
    HopState.UP: LinkStatus.UP,
    HopState.SUSPECT: LinkStatus.SUSPECT,
    HopState.HALF_OPEN: LinkStatus.DOWN,
    HopState.DOWN: LinkStatus.DOWN,
    HopState.REFUSING: LinkStatus.DOWN,
    HopState.DRAINING: LinkStatus.DRAINING,
}
"""Maps the state of a link's circuit breaker to the status that is advertised.

A link that is being retried is not advertised as such. Otherwise the retries of a dead hop would use up the rate limit
on advertisements (`gossip.protocol.origination`), and the news of its recovery would be late.
"""
UNUSED = frozenset({HopState.UNKNOWN, HopState.HALF_OPEN, *FAILED})
DOMAINS_ADVERTISED_MAX = 200
"""Most links to MX hosts that are advertised. The most recently used ones are chosen."""
UNUSED_ADVERTISED_MAX = 200
"""Most smart hosts that are advertised although they are down or untried. Other nodes treat a missing link as down."""
DRIFT_S = 0.5
"""The shortest time between two comparisons of the measurements with the advertised ones."""
ESTIMATE_RATIO = 1.3
"""A link is advertised again when its assumed capacity or its latency has changed by this factor.

With a higher value there is less gossip, and other nodes know the link less exactly.
"""
PROVEN_RATIO = 1.1
"""The same factor for a capacity that is proven."""
THROUGHPUT_RATIO = 2.0
"""The same factor for the bytes a second of a link, which are only shown."""
THROUGHPUT_MIN = 50_000
"""Fewer bytes a second are advertised as 0, so that light mail causes no advertisements."""


class Levels(NamedTuple):
    """The measurements of a link, so coarse that a change of any of them is worth an advertisement."""

    status: LinkStatus
    availability: int = 0
    reliability: int = 0
    capacity_mps: float = 0.0
    latency_s: float = 0.0
    distance: float = 0.0
    hang: HangReport | None = None
    awaits_large_mail: bool = False
    counts: AttemptCounts | None = None
    bytes_per_s: float = 0.0
    bandwidth: float = 0.0
    keeps_quiet: bool = False


class Advertiser:
    """Selects and describes the links of one node for gossip.

    `permanent` are its links to peers and configured exits, and `domains` the other ones, both by hop id.
    """

    def __init__(self, permanent: Mapping[str, MeasuredLink], domains: Mapping[str, MeasuredLink]) -> None:
        self._permanent = permanent
        self._domains = domains
        self._shown_domains: dict[str, MeasuredLink] = {}
        """The links in `domains` that tell other nodes something."""
        self._rules_by_host: dict[str, list[RouteRule]] = {}
        self._classes: dict[Hop, tuple[str, ...]] = {}
        """A cache of the classes that each smart host serves."""
        self._levels: dict[str, Levels] = {}
        """The levels of the advertised links at the last comparison, by hop id."""
        self._compared_at = -math.inf
        self._peer_states: dict[str, tuple[Levels, LinkState]] = {}
        """The links to peers as they were last advertised, with their levels at that time, by hop id."""

    def set_routes(self, table: RouteTable) -> None:
        """Replace the routes, from which the classes of each smart host follow."""
        self._classes = {}
        self._rules_by_host = {}
        for rule in table.rules:
            for name in dict.fromkeys(rule.via):
                self._rules_by_host.setdefault(name, []).append(rule)

    # -- which domains -------------------------------------------------------------------------------------------------

    def show_only(self, links: Iterable[MeasuredLink]) -> None:
        """Set the links to domains that are worth advertising."""
        self._shown_domains = {link.hop.id: link for link in _select_last_used(links)}

    def show(self, link: MeasuredLink) -> None:
        """Advertise the link to a domain from now on, because its state has changed."""
        self._shown_domains[link.hop.id] = link

    def hide(self, hop: Hop) -> None:
        """Stop advertising a link as that to a domain, because it has been removed or is configured now."""
        self._shown_domains.pop(hop.id, None)

    def _list_shown_domains(self) -> list[MeasuredLink]:
        """Return the links to domains that are advertised. A node without peers advertises none."""
        if not self._shown_domains or all(link.is_exit for link in self._permanent.values()):
            return []
        return _select_last_used(self._shown_domains.values())

    # -- the advertisement ---------------------------------------------------------------------------------------------

    def build(self, now: float, *, any_domain: bool = False) -> tuple[LinkState, ...]:
        """Return the states of the links that this node advertises, sorted by hop id.

        `any_domain` includes the links to domains that are of no interest to peers. Without it, a link to a peer is
        repeated as it was until its measurements change markedly, so that gossip need not resend it.
        """
        links = _select_last_used(self._domains.values()) if any_domain else self._list_shown_domains()
        unused_hosts = []
        for link in self._list_standing():
            if link.hop.kind is HopKind.SMART_HOST and link.breaker.state in UNUSED:
                unused_hosts.append(link)
            else:
                links.append(link)
        unused_hosts.sort(key=lambda link: -link.breaker.succeeded_at)
        links += unused_hosts[:UNUSED_ADVERTISED_MAX]
        links.sort(key=lambda link: link.hop.id)
        if any_domain:
            return tuple(describe_link(link, self._list_classes(link), now) for link in links)
        self._peer_states = {link.hop.id: self._describe_peer(link, now) for link in links if not link.is_exit}
        to_exits = [describe_link(link, self._list_classes(link), now) for link in links if link.is_exit]
        return (*to_exits, *(state for _, state in self._peer_states.values()))

    def _describe_peer(self, link: MeasuredLink, now: float) -> tuple[Levels, LinkState]:
        """Return a peer link's rounded measurements and its state to advertise, which changes only when they do."""
        earlier = self._peer_states.get(link.hop.id)
        levels = compute_levels(link, earlier[0] if earlier is not None else None, now)
        if earlier is not None and earlier[0] == levels and earlier[1].is_reserve == link.is_reserve:
            return earlier
        return levels, describe_link(link, (), now)

    def has_drifted(self, now: float) -> bool:
        """Return True if the measurements have changed enough since the last call to be advertised again."""
        if now - self._compared_at < max(DRIFT_S, SCAN_PER_LINK_S * len(self._permanent)):
            return False
        self._compared_at = now
        before = self._levels
        links = (*self._list_standing(), *self._list_shown_domains())
        self._levels = {link.hop.id: compute_levels(link, before.get(link.hop.id), now) for link in links}
        return self._levels != before

    def _list_standing(self) -> list[MeasuredLink]:
        """Return the links to peers and configured exits, except those on standby, of which others need not know."""
        return [link for link in self._permanent.values() if not link.is_on_standby]

    def _list_classes(self, link: MeasuredLink) -> tuple[str, ...]:
        """Return the classes whose policies allow a link. A smart host's size limit is advertised separately."""
        if link.hop.kind is not HopKind.SMART_HOST:
            return (link.hop.id,) if link.is_exit else ()
        if link.hop not in self._classes:
            rules = self._rules_by_host.get(link.hop.name, ())
            names = [rule.name for rule in rules if rule.policy.refuse_exit(link.terms) is None]
            self._classes[link.hop] = tuple(sorted(names))
        return self._classes[link.hop]


def describe_link(link: MeasuredLink, classes: tuple[str, ...], now: float) -> LinkState:
    """Return a link's state and measurements as they are advertised to other nodes.

    `mmps` stands for thousandths of a message a second. Only a smart host has terms of its own, such as tags.
    """
    status = _find_status(link)
    carries_mail = status not in (LinkStatus.DOWN, LinkStatus.DRAINING)
    measured = LinkState(
        hop=link.hop.id,
        status=status,
        availability_permille=round(1000 * link.availability.at(now)),
        reliability_permille=round(1000 * link.reliability.estimate(now)),
        capacity_mmps=round(1000 * link.effective_capacity_mps(now)) if carries_mail else 0,
        latency_us=round(1e6 * (link.latency.typical or 0.0)),
        distance=link.distance,
        samples=round(link.reliability.count(now).attempts),
        counts=link.counts,
        classes=classes,
        sustained_mmps=round(1000 * link.capacity.sustained(now)) if carries_mail else 0,
        capacity_proven=carries_mail and link.capacity.proven(now),
        bytes_per_s=_estimate_throughput(link, now),
        bandwidth_bytes_per_s=round(link.line.bandwidth),
        has_never_answered=link.has_never_answered,
        keeps_quiet=link.breaker.keeps_quiet(now),
        is_reserve=link.is_reserve,
        revealed=link.revealed,
        taken=link.taken,
        awaits_large_mail=link.hop.kind is HopKind.SMART_HOST and link.awaits_large_mail(now),
        hang=link.hangs.build_report(now) if link.is_exit else None,
    )
    if link.hop.kind is not HopKind.SMART_HOST:
        return measured
    if link.limiter is not None or link.breaker.fault:  # drains and hangs have fields of their own
        measured = replace(measured, fault=fit_text(describe_fault(link, now)), pace=fit_text(describe_pace(link, now)))
    return add_terms(measured, link.terms)


def describe_fault(link: MeasuredLink, now: float) -> str:
    """Say why a link holds back the mail of all classes. The text is empty if it does not."""
    faults = (fault for fault in list_link_faults(link, now) if fault.words and fault.kind not in NOT_ADVERTISED)
    return next((fault.words for fault in faults), "")


def compute_levels(link: MeasuredLink, before: Levels | None, now: float) -> Levels:
    """Return a link's measurements, rounded so coarsely that any change is worth advertising to other nodes.

    Capacity and latency stay as `before` until they differ by enough.
    """
    status = _find_status(link)
    before = before or Levels(status)
    if status is LinkStatus.DOWN:  # changes in a dead link's measurements need no advertisement
        levels = Levels(status, capacity_mps=before.capacity_mps, latency_s=before.latency_s, counts=link.counts)
        return levels._replace(keeps_quiet=link.breaker.keeps_quiet(now))
    settings = link.settings
    capacity_ratio = PROVEN_RATIO if link.capacity.proven(now) else ESTIMATE_RATIO
    latency_s = max(link.latency.typical, settings.latency_floor_s) if link.latency.typical else 0.0
    return Levels(
        status,
        availability=round(link.availability.at(now) / settings.advertise_level),
        reliability=round(link.reliability.estimate(now) / settings.advertise_level),
        capacity_mps=_follow(before.capacity_mps, link.effective_capacity_mps(now), capacity_ratio),
        latency_s=_follow(before.latency_s, latency_s, ESTIMATE_RATIO),
        distance=link.distance,
        awaits_large_mail=link.hop.kind is HopKind.SMART_HOST and link.awaits_large_mail(now),
        hang=link.hangs.build_report(now),
        counts=link.counts,
        bytes_per_s=_follow(before.bytes_per_s, _estimate_throughput(link, now), THROUGHPUT_RATIO),
        bandwidth=_follow(before.bandwidth, link.line.bandwidth, ESTIMATE_RATIO),
    )


def _estimate_throughput(link: MeasuredLink, now: float) -> int:
    bytes_per_s = round(link.line.estimate_throughput(now))
    return bytes_per_s if bytes_per_s >= THROUGHPUT_MIN else 0


def _find_status(link: MeasuredLink) -> LinkStatus:
    """Return the status to advertise. A new link that only a late probe has tried must attract no mail."""
    is_silent = link.breaker.state is HopState.UNKNOWN and link.awaits_probe
    return LinkStatus.DOWN if is_silent else STATUS[link.breaker.state]


def _follow(old: float, new: float, ratio: float) -> float:
    """Return `new` if it differs from `old` by more than the factor `ratio`, and otherwise `old`."""
    return new if max(old, new) > ratio * min(old, new) else old


def _select_last_used(links: Iterable[MeasuredLink]) -> list[MeasuredLink]:
    return heapq.nsmallest(DOMAINS_ADVERTISED_MAX, links, key=lambda link: (-link.used_at, link.hop.id))
