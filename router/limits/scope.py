"""Finds out whether a rate limit that a host has not announced is for the whole account, or for each node's address.

Only with a limit for each address is mail sent sooner by other nodes. The host then refuses a node only when that
node has itself sent the whole limit within a period. So if it refuses one that has sent far less than another was
allowed to, the limit is the account's. The period is unknown, so this must be true for each of many spans of time.

In doubt a limit counts as one for each address, because needless transfers cost less than unused limits.
"""

import math
from bisect import bisect_left
from collections.abc import Iterable, Sequence

from gossip.linkstate import LimitUse

SPANS_S = tuple(2.0**exponent for exponent in range(-5, 7))
"""Messages are counted in these spans, from 1/32 s to 64 s. A host that allows no burst has a very short period."""
SPANS = len(SPANS_S)
PERIODS_MAX = 3
"""The shortest span that holds a host's period is less than twice as long, and so touches at most this many periods."""
SHORT_SPANS = SPANS_S.index(1.0)
"""The number of spans below a second. A host with so short a period only spaces messages, and locks nobody out."""
EVIDENCE_KEPT_S = 600.0
"""The counts and the finding are dropped after this time, because the host may have refused for another reason."""


class RateScope:
    """Counts what one host accepts from one node. `accepted_at` are the times of earlier messages, in order."""

    def __init__(self, key: str, accepted_at: Iterable[float]) -> None:
        self.key = key
        self._accepted_at = list(accepted_at)
        self.is_account = False
        """Whether the limit was found to be the account's."""
        self.account_count = 0
        """The most messages of all nodes together, in the longest span, after which the host has refused them."""
        self._fewest: tuple[int, ...] = ()
        """For each span, the fewest messages after which the host has refused this node; empty before a refusal."""
        self._most = (0,) * SPANS
        """For each span, the most messages that the host has accepted from this node."""
        self._kept_until = math.inf

    def accept(self, now: float) -> None:
        """Record that the host accepted a message."""
        self._accepted_at.append(now)

    def refuse(self, began: float, others: int, now: float) -> None:
        """Record that the host refused a message because of its rate, while `others` attempts were under way.

        For time spans of several lengths, this keeps the fewest accepted messages that a refusal has followed, and the
        most that were accepted. Comparing them among nodes shows whether the limit is the account's or each address's.
        """
        counts = [count + others for count in self._count_since(began)]
        self._fewest = tuple(map(min, counts, self._fewest or counts, strict=True))
        self._kept_until = min(self._kept_until, now + EVIDENCE_KEPT_S)
        self._most = tuple(map(max, self._count_since(now), self._most, strict=True))

    def refuse_test(self, began: float, others: int) -> None:
        """Record how little mail the host had accepted before it refused a test message while throttling.

        Only the time spans below a second are updated, because a host may lock out an address that has passed its
        limit.
        """
        counts = [count + others for count in self._count_since(began)[:SHORT_SPANS]]
        self._fewest = (*map(min, counts, self._fewest, strict=False), *self._fewest[SHORT_SPANS:])

    def keep_finding(self, now: float) -> None:
        """Put off the end of the finding, because a new trial by all nodes could close the host for long."""
        if self.is_account:
            self._kept_until = now + EVIDENCE_KEPT_S

    def advertise(self) -> list[LimitUse]:
        """Return the counts for the other nodes, or nothing if the host has not refused this one."""
        return [LimitUse(self.key, refused_after=self._fewest, accepted_most=self._most)] if self._fewest else []

    def judge(self, machines: Iterable[Sequence[LimitUse]], now: float) -> bool:
        """Return True if the nodes' counts have just shown that a host limits the whole account, not each address.

        `machines` has the reports of the other nodes for each machine, beginning with this one. Call this about once
        a second. The finding outlasts the counts of the others, which get no more mail then.
        """
        counts = self._count_since(now)
        del self._accepted_at[: len(self._accepted_at) - counts[-1]]
        self._most = tuple(map(max, counts, self._most, strict=True))
        if now > self._kept_until:
            self._fewest = ()
            self._most = counts
            self._kept_until = math.inf
            self.is_account = False
            self.account_count = 0
        if self.is_account or not self._fewest:
            return False
        addresses = [[use for use in workers if _is_complete(use)] for workers in machines]
        addresses[0] += self.advertise()
        together = sum(use.refused_after[-1] for workers in addresses for use in workers)
        self.account_count = max(self.account_count, together)
        self.is_account = all(_rules_out_period(addresses, span) for span in range(SPANS))
        return self.is_account

    def _count_since(self, end: float) -> tuple[int, ...]:
        """Count the messages that were accepted in each span before `end`, or later."""
        return tuple(len(self._accepted_at) - bisect_left(self._accepted_at, end - span_s) for span_s in SPANS_S)


def _is_complete(use: LimitUse) -> bool:
    return len(use.refused_after) == len(use.accepted_most) == SPANS


def _rules_out_period(addresses: Sequence[Sequence[LimitUse]], span: int) -> bool:
    """Return True if a limit for each IP address, counted over this time span, cannot explain a host's refusals.

    That is so if one address was refused after far fewer messages than a node was allowed to send. `addresses` has the
    reports of the workers that share each address. When one worker was refused, the others are assumed to have sent
    their maximum. `span` is an index into the reports' counts.
    """
    refused_after = math.inf
    most_accepted = 0
    for workers in addresses:
        together = sum(use.accepted_most[span] for use in workers)
        for use in workers:
            refused_after = min(refused_after, use.refused_after[span] + together - use.accepted_most[span])
            most_accepted = max(most_accepted, use.accepted_most[span])
    return PERIODS_MAX * refused_after < most_accepted
