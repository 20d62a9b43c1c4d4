"""Restores the runs of refusals from the queue when the node starts, and describes them for its findings.

An exit that is suspended for everybody is a fact of its route. This module describes the rest: suspensions for senders
and domains, runs that suspend nothing, and the `[[reply]]` entry that would explain a run of unknown replies.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import structlog

from router.decision import Hop
from router.reading import About
from router.refusals.runs import ExitRecord, Run
from smtp_edge.base.monitoring.findings import WARNING, Cause, Finding
from smtp_edge.base.monitoring.problems import tidy_line
from smtp_edge.base.replies.reader import suggest_entry
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.refusals import build_refusal
from smtp_edge.core.queue.entry import DeliveryState
from smtp_edge.core.queue.selection import FIRST, SearchPosition, Selection

log = structlog.get_logger()

PAGE_COUNT = 500
"""The number of deliveries that are read at once."""
PAGES_MAX = 4
"""At the start, this many pages of the oldest waiting deliveries are read. Others count when they are retried."""
SHOWN_S = 7200.0
"""A run is no longer reported this long after its last refusal, because no mail is being retried then."""
NAMES_SHOWN_MAX = 3


async def restore_refusals(context: Context) -> None:
    """Tell the router of the waiting deliveries that were refused as part of a run."""
    try:
        await _restore(context)
    except StoreError as error:  # the runs are rebuilt by the retries
        # Event queue.search_failed: The node's own search for waiting mail has failed.
        log.error("queue.search_failed", reason=str(error))


async def _restore(context: Context) -> None:
    """Give the observer the refusals by hosts that are noted with waiting deliveries, reading a few pages at most."""
    if not any(context.store.backlog_counts().values()):
        return
    waiting = Selection(states=(DeliveryState.DEFERRED, DeliveryState.QUEUED, DeliveryState.CLAIMED))
    after: SearchPosition | None = FIRST
    for _ in range(PAGES_MAX):
        if after is None:
            return
        page = await context.store.find(waiting, PAGE_COUNT, after=after)
        after = page.after
        for claim in page.found:
            delivery = claim.delivery
            note = delivery.wait.refusal
            if note is None or claim.entry.stranger:
                continue
            if not (note.in_run and note.refused_by):
                continue
            hop_id = delivery.last_hop if delivery.last_hop in note.refused_by else note.refused_by[-1]
            if hop_id.startswith("host:") and hop_id != "host:":
                refusal = build_refusal(
                    claim, hop_id, note.reading, note.reply or delivery.wait.reply, context.now(), context.clock()
                )
                context.observer.restore_refusal(Hop.parse(hop_id), delivery.class_id, refusal)


def find_problems(records: Iterable[tuple[Hop, str, ExitRecord]], now: float) -> Iterator[Finding]:
    """Yield a warning for each run of refusals that an operator should look at."""
    for hop, _, record in records:
        run = record.all
        if run.cause is not None:
            continue
        yield from _describe_domains(hop, record, now)
        held = [(name, own) for name, own in record.senders.items() if own.firm and now - own.seen_at < SHOWN_S]
        if held:
            names = ", ".join(name or "<>" for name, _ in held[-NAMES_SHOWN_MAX:])
            more = f" and {len(held) - NAMES_SHOWN_MAX} more" if len(held) > NAMES_SHOWN_MAX else ""
            _, own = held[-1]
            text = f"{hop.name} refuses mail from {names}{more}: {own.cause}"
            yield Finding(Cause.SENDER_REFUSED, hop.name, WARNING, tidy_line(text), advise(own))
        elif run.is_long and run.refused and now - run.seen_at < SHOWN_S:
            last = next(reversed(run.refused.values()))
            text = f"{hop.name} has refused several messages in a row, which wait until it accepts one: {last}"
            yield Finding(Cause.RUN_OF_REFUSALS, hop.name, WARNING, tidy_line(text), advise(run))


def _describe_domains(hop: Hop, record: ExitRecord, now: float) -> Iterator[Finding]:
    """Yield a warning if an exit is suspended for some domains."""
    runs = {name: run for name, run in record.domains.items() if run.cause and now - run.seen_at < SHOWN_S}
    if runs:
        names = list(runs)
        more = f" and {len(names) - NAMES_SHOWN_MAX} more" if len(names) > NAMES_SHOWN_MAX else ""
        text = f"{hop.name} refuses mail for {', '.join(names[-NAMES_SHOWN_MAX:])}{more}, which another host accepts"
        yield Finding(Cause.DOMAIN_REFUSED, hop.name, WARNING, tidy_line(f"{text}: {runs[names[-1]].cause}"))


def advise(run: Run) -> str:
    """Return the `[[reply]]` entry to paste if the last reply of a run was not understood, or an empty string."""
    last = next(reversed(run.refused.values()), None)
    if last is None or last.reading.about is not About.UNKNOWN:
        return ""
    entry = suggest_entry(last.reply)
    return entry and f"# Add this to node.toml, choose what the reply is about, and run `smtpmesh reload`:\n{entry}"
