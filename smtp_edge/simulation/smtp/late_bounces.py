"""Simulates smart hosts that accept a message, fail to deliver it, and report that by a webhook."""

import asyncio
import random
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase

from msgspec.structs import replace

from smtp_edge.base.replies.failures import join_failure
from smtp_edge.core.queue.late_outcomes import Later
from smtp_edge.features.feedback.report import FeedbackReport, build_report

RETRY_S = 30.0
"""While no relay takes a report, its host tries again at this interval."""
TRIES_MAX = 1000

Post = Callable[[FeedbackReport], Awaitable[bool]]
"""Offers a report to one relay, and returns True if that has stored it."""


@dataclass(frozen=True, slots=True)
class LateBounce:
    """A rule by which mail fails after a host has accepted it. `Mesh.bounce_later` describes the fields."""

    reply: str
    recipient: str
    share: float
    delay_s: float


class LateBounces:
    """The late bounces of all smart hosts. `list_webhooks` returns those of the relays that a host can reach."""

    def __init__(
        self,
        rng: random.Random,
        spawn: Callable[[Coroutine[None, None, None]], object],
        list_webhooks: Callable[[str], Sequence[Post]],
    ) -> None:
        self._rng = rng
        self._spawn = spawn
        self._list_webhooks = list_webhooks
        self._rules: dict[str, dict[tuple[str, str], LateBounce]] = defaultdict(dict)
        """The rules of each host, by their patterns and replies."""

    def set_rule(self, host: str, rule: LateBounce) -> None:
        """Add a rule to a host, in place of an earlier one with the same pattern and reply."""
        self._rules[host][rule.recipient, rule.reply] = rule

    def bounce(
        self,
        host: str,
        recipients: Sequence[str],
    ) -> str:
        """Report each recipient of an accepted message to whom a rule applies.

        Return the id by which the reports name the message, or an empty string if there are none.
        """
        rules = [(address, self._find_rule(host, address)) for address in recipients] if host in self._rules else []
        failed = [(address, rule) for address, rule in rules if rule is not None]
        provider_id = f"{self._rng.getrandbits(64):016x}" if failed else ""
        for address, rule in failed:
            report = build_report(Later.BOUNCED, address, join_failure(rule.reply), provider_id=provider_id)
            self._spawn(self._post(replace(report, exit=host, is_hard=True), rule.delay_s))
        return provider_id

    def _find_rule(self, host: str, address: str) -> LateBounce | None:
        rules = (rule for rule in self._rules[host].values() if fnmatchcase(address.lower(), rule.recipient.lower()))
        return next((rule for rule in rules if self._rng.random() < rule.share), None)

    async def _post(self, report: FeedbackReport, delay_s: float) -> None:
        """Offer a report to a random relay after a delay, and repeat that until one has stored it."""
        await asyncio.sleep(delay_s)
        for _ in range(TRIES_MAX):
            webhooks = self._list_webhooks(report.exit)
            if webhooks and await self._rng.choice(webhooks)(report):
                return
            await asyncio.sleep(RETRY_S)
