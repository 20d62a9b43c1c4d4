"""Keeps a `HangDetector` for each recipient domain whose mail a smart host leaves unanswered.

A host that verifies recipients hangs while the servers of their domain are down. A domain whose detector has ejected it
is *silent*. Its mail tests the host one message at a time, with the same pauses as for a host that hangs. Any reply
about the domain ends that. The domains of a message for several count together, as one name.
"""

import hashlib
import math
from dataclasses import dataclass, field

from router.addresses import canonical_domain
from router.decision import Unanswered
from router.health.hangs import ANY_DOMAIN, TEST_GAP_MAX_S, HangDetector

KEPT_S = 120.0
"""A domain is forgotten when none of its mail has gone unanswered for this long. It spans the longest pause."""
DOMAINS_MAX = 1000
"""Most domains that one link remembers. The oldest are forgotten first."""


@dataclass(slots=True)
class SilentDomains:
    """The domains with unanswered mail at one smart host. Methods take a message's domains joined by commas."""

    hangs: dict[str, HangDetector] = field(default_factory=dict)
    """To be read only."""
    _recovered_at: dict[str, float] = field(default_factory=dict)
    """When each domain that was lately silent has got a reply again."""
    _host_returned_at: float = -math.inf
    """When a hang of the whole host last ended, which may explain the silences before."""

    def find(self, domains: str) -> HangDetector | None:
        """Return the detector of a domain if that is silent, and otherwise None."""
        hang = self.hangs.get(build_domain_key(domains)) if self.hangs else None
        return hang if hang is not None and hang.is_ejected else None

    def is_paused(self, domains: str, now: float) -> bool:
        """Return True if a domain is silent, and mail that has another exit need not test it yet."""
        hang = self.find(domains)
        return hang is not None and now < hang.get_test_at()

    def list_current(self, now: float) -> list[str]:
        """Return the silent domains, without those whose test has long been due, or whose host has since recovered."""
        recent = (item for item in self.hangs.items() if now < item[1].get_test_at() + TEST_GAP_MAX_S)
        return [name for name, hang in recent if hang.is_ejected and hang.times.counted_at > self._host_returned_at]

    def has_hung_before(self, domains: str, at: float) -> bool:
        """Return True if mail for a domain was unanswered at some time, and has got no reply since."""
        hang = self.hangs.get(build_domain_key(domains))
        return hang is not None and hang.suspected_at <= at

    def has_recovered_since(self, domains: str, at: float) -> bool:
        """Return True if the silence of a domain has ended after some time."""
        return self._recovered_at.get(build_domain_key(domains), -math.inf) > at

    def note_unanswered(self, attempt: Unanswered, now: float) -> None:
        """Count an unanswered message against its domain."""
        hang = self.hangs.setdefault(build_domain_key(attempt.domain), HangDetector())
        hang.note_silence(attempt.step, attempt.began, now)
        hang.note_unanswered(attempt.message, attempt.began, reliability=0.0, now=now)
        if len(self.hangs) > DOMAINS_MAX:
            del self.hangs[next(iter(self.hangs))]

    def note_answered(self, domains: str, now: float) -> None:
        """Record that an attempt has ended otherwise than in silence."""
        name = build_domain_key(domains)
        hang = self.hangs.pop(name, None)
        if hang is not None and hang.is_ejected:
            self._recovered_at = {other: at for other, at in self._recovered_at.items() if now - at < KEPT_S}
            self._recovered_at[name] = now

    def retest(self, now: float) -> None:
        """Make the tests of all domains due, because the host may have been the cause, and may have recovered."""
        self._host_returned_at = now
        for hang in self.hangs.values():
            hang.make_test_due(now)

    def forget_old(self, now: float) -> None:
        self.hangs = {name: hang for name, hang in self.hangs.items() if now - hang.times.counted_at < KEPT_S}


def build_domain_key(domains: str) -> str:
    """Return the one name under which the comma-separated domains of a message count."""
    return ",".join(sorted(set(map(canonical_domain, domains.split(",")))))


def compute_digest(domains: str) -> int:
    """Return the number that stands for a message's domains in gossip, or `ANY_DOMAIN` if they are not known."""
    if not domains:
        return ANY_DOMAIN
    return int.from_bytes(hashlib.blake2b(build_domain_key(domains).encode(errors="replace"), digest_size=8).digest())
