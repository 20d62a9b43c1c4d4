"""Keeps track of the site of each domain that gets mail directly, and lets the domains take turns at their sites.

Mail for a new domain waits until its MX records have been looked up. From then on the domain may begin an attempt
only if its site, and the node as a whole, have a connection to spare. Otherwise the domain joins the site's queue.
Whenever a connection is free, `next_turn` names the first domain of a queue, and the sites take turns too.

Sites are not gossiped, because receivers count and limit each sending address separately.
"""

import math
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, replace
from itertools import islice

from gossip.linkstate import LinkState, LinkStatus
from router.decision import ACCEPTED, AttemptOutcome, Hop, OutcomeKind
from router.health.deferred_senders import DeferredSenders
from router.settings import RouterSettings
from router.sites.naming import SitePolicy
from router.sites.port import Port
from router.sites.site import Site

LOOKUP_KEPT_S = 300.0
"""After this time a domain's MX records are looked up again, while its mail goes on to the site that is known."""
LOOKUP_FAILED_S = 30.0
"""The time until a look-up is repeated that has found no MX hosts."""
DOMAIN_KEPT_S = 1000.0
"""A domain is forgotten at the latest when its last look-up has been out of date for this long."""
ROUND_S = 1.0
"""The shortest time between two checks of all sites and domains."""
PER_DOMAIN_S = 0.0005
"""The time between two checks of all sites and domains grows by this for each domain, which bounds their cost."""
RESERVED_SHARE = 0.25
"""This share of the node's connections is kept for sites that have none, so that a few slow sites cannot take all."""
NO_LOOKUPS = SitePolicy(lookups_max=0)


@dataclass(slots=True)
class Domain:
    """What a node knows about one domain to which it delivers directly."""

    site: Site
    lookup_at: float
    """When the domain's MX records are to be looked up again."""
    open_count: int = 0
    has_hosts: bool = False
    """Whether a look-up has found MX hosts, which it does not for a mistyped domain."""


class Sites:
    """The sites of one node, and the domains that belong to them. Domains are given by their `mx:DOMAIN` hop."""

    def __init__(self, settings: RouterSettings) -> None:
        self.policy = NO_LOOKUPS
        self.port = Port()
        self.senders = DeferredSenders()
        self.open_count = 0
        """The number of attempts that are under way at all sites."""
        self.on_wait: Callable[[], None] = lambda: None
        """Called when mail begins to wait for a look-up or a turn. It must not call back at once."""
        self._gaps_s = settings.refused_domain_first_s, settings.refused_domain_max_s
        self._sites: dict[str, Site] = {}
        self._domains: dict[Hop, Domain] = {}
        self._awaited: dict[Site, None] = {}
        """The sites at which domains wait, in the order in which they get a connection."""
        self._lookups_due: dict[Hop, None] = {}
        self._lookups_running: set[Hop] = set()
        self._blocked: set[str] = set()
        """The names of the sites that blocked this node at the last check."""
        self._round_at = -math.inf

    def configure(self, policy: SitePolicy) -> None:
        """Apply changed settings. What was learned is dropped, and each domain is looked up again when it has mail."""
        self.policy = policy
        for site in self._sites.values():
            site.configure(policy)
        for hop, domain in list(self._domains.items()):
            domain.lookup_at = -math.inf
            self.forget(hop)

    def all(self) -> Iterable[Site]:
        """Return all sites, in no particular order."""
        return self._sites.values()

    # -- which site ----------------------------------------------------------------------------------------------------

    def get(self, hop: Hop) -> Domain | None:
        """Return what is known about a domain, or None if its MX records have not been looked up."""
        return self._domains.get(hop)

    def list_blocked(self) -> dict[str, set[Hop]]:
        """Return the domains of each site that blocks this node's address, by the name of the site."""
        blocked: dict[str, set[Hop]] = {site.name: set() for site in self.all() if site.block is not None}
        if blocked:
            for hop, domain in self._domains.items():
                if domain.site.name in blocked:
                    blocked[domain.site.name].add(hop)
        return blocked

    def find(self, hop: Hop, now: float) -> Domain | None:
        """Return what is known about a domain that has mail, like `get`, and ask for a look-up if one is due.

        If MX look-ups are turned off, each domain forms a site (a group of MX hosts) of its own.
        """
        domain = self._domains.get(hop)
        if not self.policy.lookups_max:
            return domain or self._place(hop, hop.name, now)
        asked = hop in self._lookups_due or hop in self._lookups_running
        if (domain is None or now >= domain.lookup_at) and not asked:
            self._lookups_due[hop] = None
            self.on_wait()
        return domain

    def take_lookups(self) -> tuple[Hop, ...]:
        """Return the domains whose MX records are to be looked up now. Each must be answered with `locate`."""
        taken = tuple(islice(self._lookups_due, max(0, self.policy.lookups_max - len(self._lookups_running))))
        for hop in taken:
            del self._lookups_due[hop]
        self._lookups_running.update(taken)
        return taken

    def locate(self, hop: Hop, hosts: Collection[str], now: float) -> None:
        """Assign a domain to a site, the group of domains with the same MX `hosts`, after its look-up.

        If no hosts were found, the domain keeps its site or forms its own, and is soon looked up again.
        """
        self._lookups_running.discard(hop)
        if hosts:
            self._place(hop, self.policy.name_site(hosts), now + LOOKUP_KEPT_S).has_hosts = True
        else:
            known = self._domains.get(hop)
            self._place(hop, known.site.name if known is not None else hop.name, now + LOOKUP_FAILED_S)

    def _place(self, hop: Hop, name: str, lookup_at: float) -> Domain:
        """Assign a domain, with its running attempts, to the site (group of shared MX hosts) with this name."""
        site = self._sites.get(name) or self._sites.setdefault(name, Site(name, self.policy))
        domain = self._domains.get(hop)
        if domain is None:
            domain = self._domains[hop] = Domain(site, lookup_at)
        else:
            domain.site.domain_count -= 1
            domain.site.limiter.open_count -= domain.open_count
        site.domain_count += 1
        site.limiter.open_count += domain.open_count
        domain.site = site
        domain.lookup_at = lookup_at
        return domain

    def forget(self, hop: Hop) -> None:
        """Forget the site of a domain, unless an attempt is under way."""
        if hop in self._domains and not self._domains[hop].open_count:
            self._domains.pop(hop).site.domain_count -= 1

    # -- taking turns --------------------------------------------------------------------------------------------------

    def has_slot(self, site: Site, now: float) -> bool:
        """Return True if one more attempt may begin at a site, under its limits and that of the whole node."""
        most = self.policy.total_connections_max
        reserved = int(RESERVED_SHARE * most) if site.limiter.open_count else 0
        return self.open_count < most - reserved and site.has_slot(now)

    @property
    def has_waiting_domains(self) -> bool:
        """Whether any domain waits for a connection."""
        return bool(self._awaited)

    def enqueue(self, hop: Hop, site: Site, *, urgent: bool) -> None:
        """Put a domain at the end of its site's queue, unless it is queued already."""
        if hop not in site.waiting:
            self._awaited[site] = None
            self.on_wait()
        site.enqueue(hop, urgent=urgent)

    def next_turn(self, now: float) -> Hop | None:
        """Remove and return the next waiting domain that may begin an attempt now, or None if there is none.

        Each site (a group of MX hosts) has a queue of domains. The site that is served goes to the back of the line.
        """
        if self.open_count >= self.policy.total_connections_max:
            return None
        site = next((site for site in self._awaited if self.has_slot(site, now)), None)
        if site is None:
            return None
        hop = site.take_turn()
        del self._awaited[site]
        if site.waiting:
            self._awaited[site] = None
        return hop

    def next_timer(self, now: float) -> float | None:
        """Return when a rate next lets a waiting domain begin, or None if no domain waits for a rate."""
        times = (site.limiter.next_at for site in self._awaited)
        return min((at for at in times if now < at < math.inf), default=None)

    # -- attempts ------------------------------------------------------------------------------------------------------

    def begin(self, hop: Hop, recipients: int, now: float) -> None:
        """Count an attempt that begins for a domain."""
        domain = self.find(hop, now) or self._place(hop, hop.name, now)  # a route sink need not wait for the look-up
        domain.site.begin(recipients, now)
        domain.open_count += 1
        self.open_count += 1

    def record(
        self, outcome: AttemptOutcome, now: float, *, domain_paused: bool, has_worked: bool = True
    ) -> AttemptOutcome:
        """Count the end of an attempt, and return the outcome that the domain's own link is to record.

        A refusal that concerns the whole site (the shared MX hosts) is rewritten as a refusal of the one message.
        Otherwise the link would count as failed, and the mail would move to other nodes. `domain_paused` says that the
        domain is known to be throttled by itself, and `has_worked` that its hosts have answered before.
        """
        domain = self._domains.get(outcome.hop)
        if domain is None or not domain.open_count:
            return outcome
        domain.open_count -= 1
        self.open_count -= 1
        self.port.note_end(outcome.hop)
        if outcome.kind in (ACCEPTED, OutcomeKind.TLS_FAILED) or outcome.reading is not None:
            self.port.note_answer()
        elif outcome.kind is OutcomeKind.CONNECT_FAILED:
            self.port.note_failure()
            if domain.has_hosts:
                self.port.note_unreachable(domain.site.name, now, has_worked=has_worked)
        if domain.site.end(outcome, self._gaps_s, now, domain_paused=domain_paused):
            return AttemptOutcome(
                outcome.hop,
                OutcomeKind.MESSAGE_REFUSED,
                outcome.began,
                size_bytes=outcome.size_bytes,
                recipients=outcome.recipients,
                recipients_left_out=outcome.recipients_left_out,
            )
        return outcome

    def record_accepted(self, hop: Hop, count: int, began: float, now: float) -> None:
        """Count the end of `count` attempts in which a domain's MX hosts accepted the message."""
        outcome = AttemptOutcome(hop, ACCEPTED, began)
        for _ in range(count):
            self.record(outcome, now, domain_paused=False)

    def on_timer(self, now: float) -> bool:
        """Let learned limits grow, and forget unused domains and sites. Return True if `is_blocked` has changed."""
        if now < self._round_at:
            return False
        self._round_at = now + ROUND_S + PER_DOMAIN_S * len(self._domains)
        self.senders.forget_old(now)
        for hop, domain in list(self._domains.items()):
            if now > domain.lookup_at + DOMAIN_KEPT_S:
                self.forget(hop)
        for site in list(self._sites.values()):
            site.on_timer(now)
            if site.is_idle(now) and not site.waiting:
                del self._sites[site.name]
        before = self._blocked
        self._blocked = {site.name for site in self.all() if site.is_blocked(now)}
        return before != self._blocked

    def mark_blocked(self, links: tuple[LinkState, ...], now: float) -> tuple[LinkState, ...]:
        """Return links for an advertisement, with those to blocking sites as down, so that peers keep their mail."""
        if not self._blocked:
            return links
        return tuple(
            replace(link, status=LinkStatus.DOWN, capacity_mmps=0)
            if self.is_blocked(Hop.parse(link.hop), now)
            else link
            for link in links
        )

    def is_blocked(self, hop: Hop, now: float) -> bool:
        """Return True if a domain's site blocks this node's address, and no test message is due."""
        domain = self._domains.get(hop)
        return domain is not None and domain.site.is_blocked(now)
