"""Names the site of a domain from the names of its MX hosts, and holds the operator's settings for sites.

A site is a provider if all MX names of the domain end in one of that provider's suffixes. All of them must, so that a
stranger's server cannot slow down the mail for a provider. Any other site is the set of MX names itself. Network
addresses play no part, because unrelated receivers may share one.
"""

from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property

from router.limits.limit import Limit

PROVIDERS = {
    "google": ("google.com", "googlemail.com"),
    "microsoft-365": ("mail.protection.outlook.com", "mx.microsoft"),
    "outlook": ("olc.protection.outlook.com",),
    "yahoo": ("yahoodns.net",),
    "icloud": ("icloud.com",),
}
"""The suffixes of the MX names of large receivers, by the name of their site."""


@dataclass(frozen=True, slots=True)
class SiteRule:
    """One `[[site]]` section: the suffixes of a receiver's MX names, and what one node may send to it."""

    name: str
    suffixes: tuple[str, ...] = ()
    """Lower-case domains without a leading dot. For a name in `PROVIDERS`, they add to the suffixes there."""
    limits: tuple[Limit, ...] = ()
    connections_max: int = 0
    """Most simultaneous connections; 0 for the default of all sites."""


@dataclass(frozen=True)
class SitePolicy:
    """The settings of one node for direct delivery to sites (groups of MX hosts)."""

    rules: tuple[SiteRule, ...] = ()
    connections_max: int = 20
    """Most simultaneous connections to a site whose rule sets no number."""
    total_connections_max: int = 200
    """Most simultaneous connections to all sites together."""
    lookups_max: int = 50
    """Most domains whose MX records are looked up at once. With 0 none are, and each domain is a site of its own."""
    move_when_blocked: bool = True
    """Whether mail that a site refuses because of this node's address goes to a node with another address."""

    def name_site(self, hosts: Collection[str]) -> str:
        """Return the name of the site that consists of these lower-case MX names. The operator's rules come first."""
        for name, ends in self._endings:
            if all(f".{host}".endswith(ends) for host in hosts):
                return name
        return ",".join(sorted(set(hosts)))

    @cached_property
    def _endings(self) -> list[tuple[str, tuple[str, ...]]]:
        """The name of each known site with its suffixes, which begin with a dot here."""
        known = [(rule.name, (*rule.suffixes, *PROVIDERS.get(rule.name, ()))) for rule in self.rules]
        return [(name, tuple(f".{suffix}" for suffix in suffixes)) for name, suffixes in (*known, *PROVIDERS.items())]

    def find_rule(self, name: str) -> SiteRule:
        """Return the rule of the site with this name, or a rule without limits if the operator wrote none."""
        return next((rule for rule in self.rules if rule.name == name), SiteRule(name))
