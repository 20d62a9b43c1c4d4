"""Decides which domains a node remembers, and which of their links it advertises.

    a domain                                                   is remembered
    has an attempt under way, or is pinned                     always
    has waiting mail or a learned limit, or its site blocks    while that lasts, among the `DOMAINS_MAX` last used
    has failed                                                 for `FAILED_KEPT_S`, among the `DOMAINS_MAX` last used
    works, and is idle                                         for `IDLE_KEPT_S`, among `IDLE_MAX`

Other nodes assume that a node reaches every domain, so a link is advertised only if it tells them something else.
A node that seems to reach none says so once for all domains (`Domains.doubts_mx`).
"""

import math
from collections.abc import Callable, Collection, Container

from router.choice.load.backlog import Backlogs
from router.choice.views.class_views import ClassViews
from router.decision import UP, Hop, HopState
from router.links.adjacency import DOMAINS_MAX, Adjacency
from router.links.measured_link import MeasuredLink
from router.sites.sites import PER_DOMAIN_S, ROUND_S, Sites

IDLE_KEPT_S = 300.0
"""How long an idle domain that works is remembered. With a higher value, more of them need no new look-up."""
IDLE_MAX = 200
"""Most idle domains that are remembered. Those with measurements are preferred."""
FAILED_KEPT_S = 3600.0
"""How long a domain that has failed is remembered. This exceeds any pause of its link, so that pauses go on growing."""
MEASURED_SAMPLES = 10
"""After this many attempts, a link's measurements are worth more than what is assumed of a new link."""


class Domains:
    """Forgets the link, class and site of each domain that no longer matters, so that it costs nothing."""

    def __init__(self, adjacency: Adjacency, views: ClassViews, sites: Sites, backlogs: Backlogs) -> None:
        self._adjacency = adjacency
        self._views = views
        self._sites = sites
        self._backlogs = backlogs
        self.list_waiting: Callable[[], Container[str]] = frozenset
        """Returns the ids of the classes that have mail in the queue, including deferred mail."""
        self.on_forget: Callable[[Collection[str]], None] = lambda _: None
        """Called with the ids of the forgotten domains."""
        self.doubts_mx = False
        """Whether this node doubts that it reaches any MX host. The node advertises that."""
        self.on_doubt_change: Callable[[], None] = lambda: None
        self._round_at = -math.inf

    def on_timer(self, now: float) -> bool:
        """Forget the recipient domains that no longer matter, and choose which of the others are advertised.

        This runs less often the more domains there are. Return True if the weight of a link has changed.
        """
        if self.doubts_mx != self._sites.port.is_doubtful(now):
            self.doubts_mx = not self.doubts_mx
            self.on_doubt_change()
        if now < self._round_at:
            return False
        waiting = self.list_waiting()

        def has_mail(class_id: str) -> bool:
            return class_id in waiting or self._backlogs.count_stored(class_id) > 0

        idle, expendable = self._sort_links(has_mail, now)
        for hop in expendable:
            self._adjacency.remove(hop)
            self._sites.forget(hop)
        if forgotten := self._views.forget_domains(expendable, has_mail):
            self.on_forget(forgotten)
        links = self._adjacency.domains.values()
        self._adjacency.advertiser.show_only(filter(self._helps_peers, links))
        self._round_at = now + ROUND_S + PER_DOMAIN_S * len(links)
        return self._views.reweigh([link.hop for link in links if link not in idle], now)

    def _sort_links(self, has_mail: Callable[[str], bool], now: float) -> tuple[set[MeasuredLink], list[Hop]]:
        """Return the links to idle domains, and the domains that are to be forgotten.

        A domain is forgotten if it has long been unused, or if there are too many. Those that are in use now, or pinned
        by an operator, are always kept.
        """
        needed = []
        idle = []
        expired = []
        for link in self._adjacency.domains.values():
            unused_s = now - link.used_at
            if link.open_count or link.hop.id in self._views.pins or unused_s < ROUND_S:
                continue
            has_failed_lately = _has_failed(link) and unused_s < FAILED_KEPT_S
            if has_mail(link.hop.id) or self._is_limited(link) or has_failed_lately:
                needed.append(link)
            elif unused_s < IDLE_KEPT_S:
                idle.append(link)
            else:
                expired.append(link)
        needed.sort(key=lambda link: link.used_at, reverse=True)
        idle.sort(key=lambda link: (_is_measured(link), link.used_at), reverse=True)
        return set(idle), [link.hop for link in (*expired, *idle[IDLE_MAX:], *needed[DOMAINS_MAX:])]

    def _is_limited(self, link: MeasuredLink) -> bool:
        """Return True if a domain has revealed a limit, or its site refuses this node's address."""
        domain = self._sites.get(link.hop)
        is_refused = domain is not None and domain.site.refusal is not None
        return is_refused or link.limiter is not None or link.revealed.recipients_max > 0

    def _helps_peers(self, link: MeasuredLink) -> bool:
        """Return True if a link differs from what other nodes assume of it, or from an outage that they report."""
        is_unusual = _has_failed(link) or link.breaker.outages > 0 or self._is_limited(link)
        return is_unusual or _is_measured(link) or self._adjacency.reports.is_down_elsewhere(link.hop)


def _has_failed(link: MeasuredLink) -> bool:
    return link.breaker.failures > 0 or link.breaker.state not in (UP, HopState.UNKNOWN)


def _is_measured(link: MeasuredLink) -> bool:
    return round(link.reliability.count(link.used_at).attempts) >= MEASURED_SAMPLES
