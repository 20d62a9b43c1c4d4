"""Keeps mail from an exit that accepts it for a domain, but cannot deliver it there.

Only later reports show such a block, so the caller says when it begins and ends. A message that tests the exit is lost
while the block lasts. The tests are therefore a small share of the domain's mail, and are spaced in time as well.
"""

import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from router.decision import Hop

DIVERTED_COUNT = 40
"""How many messages of the domain take other exits between two tests. With a higher value, the exit returns later."""
TEST_PAUSE_S = 10.0
"""The shortest time between two tests by one node. With a lower value, a busy domain loses more mail to a block."""
LAST_RESORT_DELAY_S = 300.0
"""A blocked exit is used as a last resort only when no mail has been sent to another hop instead for this long.

Until then, mail waits for the other exits to recover, because the blocked one would lose it.
"""


@dataclass(frozen=True, slots=True, order=True)
class Block:
    """A recipient domain that rejects the mail which an exit has accepted and passes on to it."""

    hop: Hop
    domain: str


@dataclass(slots=True)
class _TestSchedule:
    """When one blocked exit was last tested, and how much of the domain's mail has bypassed it since."""

    last_test_at: float
    diverted_count: int = 0
    diverted_at: float = -math.inf


class Blocks:
    """The blocks that one node knows. They apply to all routes."""

    def __init__(self) -> None:
        self.by_domain: dict[str, dict[Hop, _TestSchedule]] = {}
        """The blocked exits of each domain, to be read only."""

    def set_all(self, blocks: Iterable[Block], now: float) -> None:
        """Set which exits are blocked by which recipient domains. Known blocks keep the schedule of their tests."""
        before = self.by_domain
        self.by_domain = {}
        for block in blocks:
            schedule = before.get(block.domain, {}).get(block.hop) or _TestSchedule(now)
            self.by_domain.setdefault(block.domain, {})[block.hop] = schedule

    def list_blocked(self, domains: Collection[str], now: float) -> set[Hop]:
        """Return the exits that are blocked at one of these domains, and are not due to be tested.

        A test message is lost if the block still holds, so it is due only after a pause and after enough mail has taken
        other exits.
        """
        return {
            hop
            for domain in domains
            for hop, schedule in self.by_domain.get(domain, {}).items()
            if schedule.diverted_count < DIVERTED_COUNT or now < schedule.last_test_at + TEST_PAUSE_S
        }

    def list_recently_bypassed(self, domains: Collection[str], now: float) -> set[Hop]:
        """Return the exits that these domains block, and that mail has bypassed within `LAST_RESORT_DELAY_S`."""
        return {
            hop
            for domain in domains
            for hop, schedule in self.by_domain.get(domain, {}).items()
            if now < schedule.diverted_at + LAST_RESORT_DELAY_S
        }

    def note_begin(self, hop: Hop, domains: Collection[str], now: float) -> None:
        """Record that a message for these domains goes to `hop`, to schedule the tests of the exits that they block.

        If `hop` is blocked, the message is its test. At every other blocked exit it counts as diverted. An exit is
        tested again only after enough mail has been diverted from it.
        """
        for domain in domains:
            schedules = self.by_domain.get(domain, {})
            for blocked, schedule in schedules.items():
                if blocked == hop:
                    schedule.last_test_at = now
                    schedule.diverted_count = 0
                else:
                    schedule.diverted_count += 1
                    schedule.diverted_at = now
