"""Warns of a sender or a provider's account whose share of bounces or complaints is near the providers' thresholds.

Amazon SES reviews an account at 5 % hard bounces or 0.1 % complaints, and may pause it at 10 % or 0.5 % ("Amazon SES
Sending review process FAQs"). Each node judges the mail that has left through its own exits, by the counts for reports.

A recipient that a provider has refused at once was never sent, and so is not in the provider's own count. Such typos
are only a note, unless there are very many.

A small sender may never reach the least number of bounces. So a sender is also reported if its last `BOUNCES_KEPT`
messages to different addresses were all refused. A message counts only if nothing of its sender was delivered since it
was received, because the typos of a mailing can bounce together, long after its other mail has left.
"""

import asyncio
import contextlib
import shlex
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from operator import itemgetter

from router.class_ids import MX_VIA
from router.reading import About, Stage
from smtp_edge.base.monitoring.causes import CAUSES, NOTE, WARNING, Cause, Variant
from smtp_edge.base.monitoring.findings import Failure, Finding, merge_findings
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.replies.parsing import parse_refusal
from smtp_edge.base.replies.reader import SHIPPED_READER, ReplyContext, ReplyReader
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.queue.statistics.tally import BOUNCES_KEPT, NAMES_STORED, Bounce, Counts, Share, Whose, name_share

PERIOD_S = 86400
"""The shares are those of this time before now."""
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
    recipients_min: int = 0
    """A sender or an account with fewer recipients is not judged."""

    def is_reached(self, count: int, total: int) -> bool:
        """Return True if so many failures among `total` recipients are reported."""
        return count >= max(self.count_min, self.share_min * total) and total >= self.recipients_min


THRESHOLDS = (
    Threshold(Cause.BOUNCE_SHARE, (Share.REFUSED, Share.BOUNCED), 0.04, 20, "have bounced", "5 %"),
    Threshold(Cause.COMPLAINT_SHARE, (Share.COMPLAINED,), 0.0008, 3, "have complained", "0.1 %", recipients_min=100),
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
            dated = [item async for item in context.store.finder.read_counts(until_s - PERIOD_S, until_s)]
            quarters = [counts for _, counts in sorted(dated, key=itemgetter(0))]
            for finding in shown:
                context.problems.clear(CAUSES[finding.cause], finding.subject)
            shown = judge_shares(quarters, context.configuration.reader)
            for finding in shown:
                _show(context.problems, finding)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RENEW_S if shown else None):
                await failed.wait()
        await asyncio.sleep(PAUSE_S * max(1, len(quarters)))


def list_strained(problems: Problems) -> set[str]:
    """Return the names of the senders and accounts that are above a threshold now."""
    causes = {threshold.cause for threshold in THRESHOLDS}
    return {problem.subject for problem in problems.current() if problem.cause in causes}


def judge_shares(quarters: Sequence[Counts], reader: ReplyReader = SHIPPED_READER) -> list[Finding]:
    """Return a finding for each sender and account that is near a threshold, or whose last mail has all bounced.

    The counts must be in the order of their times.
    """
    bounces = defaultdict[str, list[Bounce]](list)
    for counts in quarters:
        for sender, some in counts.bounces.items():
            bounces[sender] += some
    findings = merge_findings([*_find_runs(quarters, bounces), *_find_shares(quarters)])
    return [_explain(finding, bounces, reader) for finding in findings]


def _show(problems: Problems, finding: Finding) -> None:
    problems.show(
        CAUSES[finding.cause],
        finding.subject,
        finding.text,
        level=finding.level,
        advice=finding.advice,
        variant=finding.variant,
        failures=finding.failures,
    )


def _find_runs(quarters: Sequence[Counts], bounces: Mapping[str, Sequence[Bounce]]) -> list[Finding]:
    """Return a finding for each sender whose last messages have all bounced, for those that were received last."""
    runs: dict[str, Bounce] = {}
    for sender, some in bounces.items():
        if _count_different(some) >= BOUNCES_KEPT and _count_different(_list_run(quarters, sender)) >= BOUNCES_KEPT:
            runs[sender] = max(some)
    latest = sorted(runs, key=runs.__getitem__, reverse=True)[:SHOWN_MAX]
    return [_describe_run(sender, runs[sender]) for sender in latest]


def _list_run(quarters: Sequence[Counts], sender: str) -> list[Bounce]:
    """Return the bounced messages of a sender that were received after its last delivery."""
    bounces: list[Bounce] = []
    delivered_s = 0.0
    for counts in quarters:
        bounces += counts.bounces.get(sender, ())
        if sender in counts.delivered_s:
            delivered_s = max(delivered_s, counts.delivered_s[sender])
        elif _count_delivered([counts], Whose.SENDER, sender):  # a full ranking lacks it, or 0.11.0 has counted
            bounces.clear()
    return [bounce for bounce in bounces if bounce.received_s > delivered_s]


def _count_different(bounces: Sequence[Bounce]) -> int:
    return min(len({bounce.queue_id for bounce in bounces}), len({bounce.recipient for bounce in bounces}))


def _describe_run(sender: str, last: Bounce) -> Finding:
    text = f"the last {BOUNCES_KEPT} messages from {sender} have all bounced"
    advice = _advise("--from", sender, "bounced")
    return Finding(Cause.BOUNCE_SHARE, sender, WARNING, text, advice, failures=(Failure(last.received_s),))


def _explain(finding: Finding, bounces: Mapping[str, Sequence[Bounce]], reader: ReplyReader) -> Finding:
    """Return a finding with the last reply, and with other advice, unless most replies blame the recipients."""
    name = finding.subject
    of_account = (bounce for some in bounces.values() for bounce in some if bounce.provider == name)
    last = sorted(bounces.get(name) or of_account)[-BOUNCES_KEPT:]
    others = [bounce for bounce in last if not _blames_recipient(bounce, reader)]
    if finding.cause != Cause.BOUNCE_SHARE or len(others) <= len(last) / 2:
        return finding
    text = f"{finding.text}; {others[-1].provider} has replied: {others[-1].reply}"
    return replace(finding, text=text, variant=Variant.NOT_RECIPIENTS)


def _blames_recipient(bounce: Bounce, reader: ReplyReader) -> bool:
    """Return True if a reply is about the recipient. Its stage is not stored, so both usual ones are tried."""
    try:
        reply = parse_refusal(bounce.reply)
    except ValueError:
        return False
    context = ReplyContext(bounce.provider == MX_VIA, bounce.provider, [bounce.recipient])
    readings = {reader.read(reply, stage, context).about for stage in (Stage.RCPT, Stage.DOT)}
    return readings - {About.UNKNOWN} == {About.RECIPIENT}


def _find_shares(quarters: Sequence[Counts]) -> Iterator[Finding]:
    """Yield a finding for each sender and account that is near a threshold."""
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
    return Finding(threshold.cause, name, WARNING, text, _advise(option, name, status))


def _advise(option: str, name: str, status: str) -> str:
    return f"# This lists that mail:\nsmtpmesh find {option} {shlex.quote(name)} --status {status} --since 24h"
