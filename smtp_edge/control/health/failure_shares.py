"""Warns of a sender or a provider's account whose share of bounces or complaints is near the providers' thresholds.

Amazon SES reviews an account at 5 % hard bounces or 0.1 % complaints, and may pause it at 10 % or 0.5 % ("Amazon SES
Sending review process FAQs"). Each node judges the mail that has left through its own exits, by the counts for reports.

A recipient that a provider has refused at once was never sent, and so is not in the provider's own count. Such typos
are only a note, unless there are very many.
"""

from __future__ import annotations

import asyncio
import contextlib
import shlex
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from router.class_ids import MX_VIA
from smtp_edge.base.monitoring.findings import NOTE, WARNING, Cause, Finding
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.queue.tally import NAMES_STORED, Counts, Share, Whose, name_share

PERIOD_S = 86400
"""The shares are those of this time before now."""
RECIPIENTS_MIN = 100
"""A sender or an account with fewer recipients is not judged."""
PAUSE_S = 1.0
"""The pause after reading the counts, for each quarter of an hour that had any. It bounds the cost of the readings."""
RENEW_S = 300.0
"""While a warning is shown, the counts are read this often even if no mail fails."""
TYPOS_SHARE_MAX = 0.1
"""From this share on, failures are a warning wherever they were refused. So many are no typos, but a bad list."""
SHOWN_MAX = 5
"""The most senders or accounts that are reported for each cause. Those with the most failures come first."""


@dataclass(frozen=True, slots=True)
class Threshold:
    """From which share, and from how many recipients, a kind of failure is reported."""

    cause: Cause
    counted: Sequence[Share]
    share_min: float
    count_min: int
    """With a lower value, chance would raise the share of a small sender too often."""
    words: str
    reviewed_at: str

    def is_reached(self, count: int, total: int) -> bool:
        """Return True if so many failures among `total` recipients are reported."""
        return count >= max(self.count_min, self.share_min * total) and total >= RECIPIENTS_MIN


THRESHOLDS = (
    Threshold(Cause.BOUNCE_SHARE, (Share.REFUSED, Share.BOUNCED), 0.04, 20, "have bounced", "5 %"),
    Threshold(Cause.COMPLAINT_SHARE, (Share.COMPLAINED,), 0.0008, 3, "have complained", "0.1 %"),
)


async def watch_shares(context: Context) -> None:
    """Judge the shares whenever mail has failed, and show the findings, until cancelled."""
    failed = asyncio.Event()
    context.store.tally.on_failure = failed.set
    shown: list[Finding] = []
    while True:
        quarters: list[Counts] = []
        failed.clear()
        with contextlib.suppress(StoreError):  # the store reports its own trouble
            until_s = int(context.clock().timestamp()) + 1
            quarters = [counts async for _, counts in context.store.finder.read_counts(until_s - PERIOD_S, until_s)]
            for finding in shown:
                context.problems.clear(Cause(finding.cause), finding.subject)
            shown = list(judge_shares(quarters))
            for finding in shown:
                cause = Cause(finding.cause)
                context.problems.show(cause, finding.subject, finding.text, level=finding.level, advice=finding.advice)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RENEW_S if shown else None):
                await failed.wait()
        await asyncio.sleep(PAUSE_S * max(1, len(quarters)))


def list_strained(problems: Problems) -> set[str]:
    """Return the names of the senders and accounts that are above a threshold now."""
    causes = {threshold.cause for threshold in THRESHOLDS}
    return {problem.subject for problem in problems.current() if problem.cause in causes}


def judge_shares(quarters: Sequence[Counts]) -> Iterator[Finding]:
    """Yield a finding for each sender and account that is near a threshold in these counts."""
    sums: dict[str, Counter[str]] = defaultdict(Counter)
    for counts in quarters:
        for ranking, names in counts.further.items():
            sums[ranking].update(names)
    for threshold in THRESHOLDS:
        for whose in Whose:
            failures = sum((sums[name_share(share, whose)] for share in threshold.counted), Counter[str]())
            for name, count in failures.most_common(SHOWN_MAX):
                total = _count_delivered(quarters, whose, name) + sums[name_share(Share.REFUSED, whose)][name]
                if not threshold.is_reached(count, total) or (whose, name) == (Whose.PROVIDER, MX_VIA):
                    continue
                finding = _describe(threshold, whose, name, count, total)
                unsent = _count_unsent(sums, whose, name) if Share.REFUSED in threshold.counted else 0
                is_harmful = threshold.is_reached(count - unsent, total - unsent) or count >= TYPOS_SHARE_MAX * total
                yield finding if is_harmful else replace(finding, level=NOTE)


def _count_unsent(sums: Mapping[str, Counter[str]], whose: Whose, name: str) -> int:
    """Return how many recipients of a sender or an account were refused, and certainly not by an MX host."""
    refused = sums[name_share(Share.REFUSED, whose)][name]
    at_mx = sums[name_share(Share.REFUSED, Whose.PROVIDER)][MX_VIA] if whose is Whose.SENDER else 0
    return max(0, refused - at_mx)


def _count_delivered(quarters: Sequence[Counts], whose: Whose, name: str) -> int:
    if whose is Whose.PROVIDER:
        return sum(counts.providers.get(name, 0) for counts in quarters)
    ranking = name_share(Share.DELIVERED, whose)
    return sum(_estimate_count(counts.further.get(ranking, {}), name) for counts in quarters)


def _estimate_count(ranking: Mapping[str, int], name: str) -> int:
    """Return the count of a name. If a full ranking lacks it, return the most that it can have had."""
    if name in ranking or len(ranking) < NAMES_STORED:
        return ranking.get(name, 0)
    return min(ranking.values())


def _describe(threshold: Threshold, whose: Whose, name: str, count: int, total: int) -> Finding:
    mail = f"of mail from {name}" if whose is Whose.SENDER else f"of mail through {name}"
    text = (
        f"{count} of {total} recipients {mail} {threshold.words} within a day ({100 * count / total:.3g} %); "
        f"providers review an account at about {threshold.reviewed_at}"
    )
    option = "--from" if whose is Whose.SENDER else "--via"
    status = "bounced" if threshold.cause is Cause.BOUNCE_SHARE else "complained"
    advice = f"# This lists that mail:\nsmtpmesh find {option} {shlex.quote(name)} --status {status} --since 24h"
    return Finding(threshold.cause, name, WARNING, text, advice)
