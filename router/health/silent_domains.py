"""Finds the recipient domains whose mail a smart host leaves unanswered.

A host that verifies recipients hangs while the servers of their domain are down. After two such messages in a
row, the domain is *silent*: its mail tests the host one message at a time, so that other mail finds free connections.
Any reply about the domain ends that. The domains of a message for several count together, as one name.
"""

import math
from dataclasses import dataclass, field

from router.addresses import canonical_domain
from router.health.hangs import TEST_GAP_MAX_S, TEST_GAP_SHARE

KEPT_S = 120.0
"""A domain is forgotten when none of its mail has gone unanswered for this long. It spans several tests."""
DOMAINS_MAX = 1000
"""Most domains that one link remembers. The oldest are forgotten first."""


@dataclass(slots=True)
class DomainHang:
    """The unanswered mail of one domain. All times are monotonic seconds."""

    first_message: str
    since: float
    last_timeout_at: float
    is_silent: bool = False
    last_test_at: float = -math.inf
    next_test_at: float = -math.inf
    """When the next test is due."""

    def is_current(self, returned_at: float, now: float) -> bool:
        """Return True if the domain is silent, and its last timeout is recent enough to report.

        That timeout must be within two gaps between tests, and after `returned_at`, when the host's last ejection
        ended.
        """
        return self.is_silent and self.last_timeout_at > max(returned_at, now - 2 * TEST_GAP_MAX_S)


@dataclass(slots=True)
class SilentDomains:
    """The domains with unanswered mail at one smart host. Methods take a message's domains joined by commas."""

    hangs: dict[str, DomainHang] = field(default_factory=dict)
    """To be read only."""
    _recovered_at: dict[str, float] = field(default_factory=dict)
    """When each domain that was lately silent has got a reply again."""

    def find(self, domains: str) -> DomainHang | None:
        """Return the hang of a domain if that is silent, and otherwise None."""
        hang = self.hangs.get(build_domain_key(domains))
        return hang if hang is not None and hang.is_silent else None

    def has_only_other_domain(self, domains: str) -> bool:
        """Return True if all unanswered mail is for one domain, and that is another than the given one."""
        return len(self.hangs) == 1 and build_domain_key(domains) not in self.hangs

    def has_hung_before(self, domains: str, at: float) -> bool:
        """Return True if mail for a domain was unanswered at some time, and has got no reply since."""
        hang = self.hangs.get(build_domain_key(domains))
        return hang is not None and hang.since <= at

    def has_recovered_since(self, domains: str, at: float) -> bool:
        """Return True if the silence of a domain has ended after some time."""
        return self._recovered_at.get(build_domain_key(domains), -math.inf) > at

    def note_unanswered(self, domains: str, message: str, began: float, now: float) -> None:
        """Count an unanswered message. The gaps between the tests of its domain grow as for an ejected host."""
        hang = self.hangs.setdefault(build_domain_key(domains), DomainHang(message, now, now))
        hang.is_silent |= message != hang.first_message
        hang.last_timeout_at = now
        if began >= hang.last_test_at:
            hang.next_test_at = began + min(TEST_GAP_MAX_S, TEST_GAP_SHARE * (now - hang.since))
        if len(self.hangs) > DOMAINS_MAX:
            del self.hangs[next(iter(self.hangs))]

    def note_begin(self, domains: str, now: float) -> None:
        """Record that a message is sent. If its domain is silent, the next one waits for its result."""
        if (hang := self.find(domains)) is not None:
            hang.last_test_at = now
            hang.next_test_at = now + TEST_GAP_MAX_S

    def note_answered(self, domains: str, now: float) -> None:
        """Record that an attempt has ended otherwise than in silence."""
        name = build_domain_key(domains)
        hang = self.hangs.pop(name, None)
        if hang is not None and hang.is_silent:
            self._recovered_at = {other: at for other, at in self._recovered_at.items() if now - at < KEPT_S}
            self._recovered_at[name] = now

    def forget_old(self, now: float) -> None:
        self.hangs = {name: hang for name, hang in self.hangs.items() if now - hang.last_timeout_at < KEPT_S}


def build_domain_key(domains: str) -> str:
    """Return the one name under which the comma-separated domains of a message count."""
    return ",".join(sorted(set(map(canonical_domain, domains.split(",")))))
