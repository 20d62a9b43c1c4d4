"""Restores the streaks of refusals from the queue when the node starts, and describes them for its findings.

An exit that is suspended for everybody is a fact of its route. This module describes the rest: suspensions for senders
and domains, streaks that suspend nothing, refusals that no mail has tested since, and the `[[reply]]` entry that would
explain a streak of unknown replies.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from operator import attrgetter

import structlog

from router.decision import Hop, HopState
from router.health.deferred_senders import DeferredSender, DeferredSenders
from router.health.evidence import Evidence, FaultStatus
from router.health.faults import Fault, Scope
from router.health.streaks import Streak
from router.reading import About
from smtp_edge.base.monitoring.amounts import duration, join_with_and
from smtp_edge.base.monitoring.causes import NOTE, WARNING, Cause, Variant
from smtp_edge.base.monitoring.findings import Finding
from smtp_edge.base.monitoring.problems import tidy_line
from smtp_edge.base.replies.reader import suggest_entry
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.refusals import build_refusal
from smtp_edge.core.queue.entry import DeliveryState
from smtp_edge.core.queue.search.selection import FIRST, SearchPosition, Selection

log = structlog.get_logger()

PAGE_COUNT = 500
"""The number of deliveries that are read at once."""
PAGES_MAX = 4
"""At the start, this many pages of the oldest waiting deliveries are read. Others count when they are retried."""
NAMES_SHOWN_MAX = 3
GREYLISTING_S = 900.0
"""A host that defers every recipient for less than this time may be greylisting them."""


async def restore_refusals(context: Context) -> None:
    """Tell the router of the refusals that waiting deliveries have got from smart hosts."""
    try:
        await _restore(context)
    except StoreError as error:  # the streaks are rebuilt by the retries
        # Event queue.search_failed: The node's own search for waiting mail has failed.
        log.error("queue.search_failed", reason=str(error))


async def _restore(context: Context) -> None:
    """Give the router the refusals by hosts that are noted with waiting deliveries, reading a few pages at most."""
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
            if note is None or not note.refused_by or claim.entry.stranger:
                continue
            hop_id = delivery.last_hop if delivery.last_hop in note.refused_by else note.refused_by[-1]
            if hop_id.startswith("host:") and hop_id != "host:":
                refusal = build_refusal(
                    claim, hop_id, note.reading, note.reply or delivery.wait.reply, context.now(), context.clock()
                )
                context.routing.restore_refusal(Hop.parse(hop_id), delivery.class_id, refusal)


def find_problems(faults: Sequence[Fault], evidence: Evidence, now: float) -> Iterator[Finding]:
    """Yield a warning for each streak of refusals that an operator should look at, and a note for each untested one."""
    yield from _describe_untested(evidence, now)
    by_class = defaultdict[tuple[Hop, str], list[Fault]](list)
    for fault in faults:
        if fault.fault_id.class_id:
            by_class[fault.fault_id.hop, fault.fault_id.class_id].append(fault)
    for (hop, _), of_class in by_class.items():
        of_all_mail = _select_streaks(of_class, Scope.CLASS)
        if not any(streak.cause for streak in of_all_mail.values()):
            disprovable = (fault for fault in of_class if fault.can_peers_clear)
            active = [fault for fault in disprovable if evidence.get_status(fault).is_active]
            yield from _describe_refusals(hop, active, now)


def _describe_refusals(hop: Hop, faults: Sequence[Fault], now: float) -> Iterator[Finding]:
    """Yield the findings about an exit's faults for one class, for which it is not suspended as a whole.

    What a few bad messages explain is a note. If that mail waits for long, `doubted_mail` turns it into a warning.
    """
    yield from _describe_domains(hop, _select_streaks(faults, Scope.DOMAIN))
    of_senders = _describe_senders(hop, _select_streaks(faults, Scope.SENDER))
    of_run = _describe_run(hop, _select_streaks(faults, Scope.CLASS).get("", Streak()), now)
    if findings := [*of_senders, *of_run]:
        yield max(findings, key=attrgetter("level"))  # both may describe the same refusals


def _describe_senders(hop: Hop, streaks: Mapping[str, Streak]) -> Iterator[Finding]:
    """Yield a finding if an exit is suspended for some senders, whose streaks these are."""
    held = [(name, own) for name, own in streaks.items() if _is_lasting(own)]
    if not held:
        return
    names = _join_names([_name_sender(name, own) for name, own in held])
    _, last = held[-1]
    text = f"{hop.name} refuses mail from {names}: {last.cause}"
    blames_sender = last.cause is not None and last.cause.reading.about is About.SENDER
    variant = Variant.USUAL if blames_sender else Variant.UNEXPLAINED
    level = NOTE if all(own.may_be_bad_mail for _, own in held) else WARNING
    yield Finding(Cause.SENDER_REFUSED, hop.name, level, tidy_line(text), advise(last), variant=variant)


def _describe_run(hop: Hop, streak: Streak, now: float) -> Iterator[Finding]:
    """Yield a finding if an exit's streak of all mail shows that it refuses or defers one message after another."""
    last = next(reversed(streak.refused.values()), None)
    if streak.refuses_all and last is not None:
        text = f"{hop.name} has refused several messages in a row, which take another host or wait: {last}"
        level = NOTE if streak.may_be_bad_mail else WARNING
        yield Finding(Cause.RUN_OF_REFUSALS, hop.name, level, tidy_line(text), advise(streak))
    elif streak.defers_many() and now - streak.since >= GREYLISTING_S:
        text = f"{hop.name} has deferred every recipient for {duration(now - streak.since)}: {last}"
        yield Finding(Cause.RUN_OF_REFUSALS, hop.name, WARNING, tidy_line(text))


def find_paced_senders(senders: DeferredSenders, waiting_classes: Collection[str]) -> Iterator[Finding]:
    """Yield a warning for each domain with waiting mail whose MX hosts defer most mail of some senders."""
    by_domain = defaultdict[str, list[DeferredSender]](list)
    for hop, sender in senders.list_paced():
        if hop.id in waiting_classes:
            by_domain[hop.name].append(sender)
    for domain, paced in by_domain.items():
        names = _join_names([sender.address or "<>" for sender in paced])
        text = f"{domain} defers most mail from {names}, which is slowed down: {paced[-1].reply}"
        yield Finding(Cause.SENDER_REFUSED, domain, WARNING, tidy_line(text), variant=Variant.AT_MX)


def _join_names(names: Sequence[str]) -> str:
    more = [f"{len(names) - NAMES_SHOWN_MAX} more"] if len(names) > NAMES_SHOWN_MAX else []
    return join_with_and([*names[-NAMES_SHOWN_MAX:], *more])


def _name_sender(name: str, streak: Streak) -> str:
    """Name the sender of a streak by an address that was refused, because `name` may lack its tag."""
    address = streak.cause.sender if streak.cause is not None else name
    if address and address.lower() != name.lower():
        return f"addresses such as {address}"
    return name or "<>"


def _select_streaks(faults: Sequence[Fault], scope: Scope) -> dict[str, Streak]:
    """Return the streaks behind the faults of one scope, by the name of their sender or domain."""
    return {fault.fault_id.name: fault.streak for fault in faults if fault.streak and fault.fault_id.scope is scope}


def _describe_untested(evidence: Evidence, now: float) -> Iterator[Finding]:
    """Yield a note for each host that refused all mail when it was last tried, because it may still do so."""
    for episode in evidence.episodes.values():
        fault = episode.fault
        has_refused = fault.state is HopState.REFUSING and fault.is_outage and fault.is_first_hand
        if has_refused and episode.status is FaultStatus.STALE and not episode.has_waiting_mail:
            name = fault.fault_id.hop.name
            text = f"{name} refused mail {duration(now - fault.failed_at)} ago, and is untested since"
            yield Finding(Cause.EXIT_UNTESTED, name, NOTE, tidy_line(f"{text}: {fault.reason}"))


def _is_lasting(streak: Streak) -> bool:
    return streak.is_persistent or streak.is_for_format


def _describe_domains(hop: Hop, streaks: Mapping[str, Streak]) -> Iterator[Finding]:
    """Yield a warning if an exit is suspended for some domains, whose streaks these are."""
    if streaks:
        names = list(streaks)
        text = f"{hop.name} refuses mail for {_join_names(names)}, which another host accepts"
        yield Finding(Cause.DOMAIN_REFUSED, hop.name, WARNING, tidy_line(f"{text}: {streaks[names[-1]].cause}"))


def advise(streak: Streak) -> str:
    """Return the `[[reply]]` entry to paste if the last reply of a streak was not understood, or an empty string."""
    last = next(reversed(streak.refused.values()), None)
    if last is None or last.reading.about is not About.UNKNOWN:
        return ""
    entry = suggest_entry(last.reply)
    return entry and f"# Choose what the reply is about, add this to the configuration, and apply or reload:\n{entry}"
