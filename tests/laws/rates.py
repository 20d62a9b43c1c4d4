"""Measures how a run has used the rates of its providers, from what the providers see.

A *turn* is a message that a provider has counted against its rate, whether it has then accepted or refused it.
"""

import itertools
import math
from bisect import bisect_left
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from router.decision import OutcomeKind
from router.limits.limit import Limit, parse_limit
from smtp_edge.simulation.smtp.message import is_report, read_name
from tests.laws.drawing import OVER_AFTER_S
from tests.laws.playing import Run, find_connections_max, list_limits
from tests.laws.setups import HIDDEN_RATES, Habit, Message, Provider, Setup, Stream, Trouble

FULL_SHARE = 0.7
"""A rate is used up while the provider gets this share of it."""
NEARBY_S = 5
"""The use of a rate at a moment is measured from this long before it until this long after it."""
CAUGHT_S = 120
"""For this long, a message that is caught after its dot keeps its connection, even if other mail needs that."""
SET_SHARE_MIN = 0.85
LEARNED_SHARE_MIN = 0.7
LEARNING_S = 180
"""A rate that the nodes are not told has this long to be learned, from the start of a backlog."""
BACKLOG_MIN = 5
"""A provider has a backlog while this many messages that it would take have waited for `NEARBY_S`."""
SPAN_MIN_S = 30
"""The use of a rate is judged over at least this time, and over at least the period of the rate."""


class UnusedRate(NamedTuple):
    """A time in which a backlog has used too small a share of a provider's rate."""

    provider: Provider
    share: float
    since: int
    until: int

    def __str__(self) -> str:
        span = f"from {self.since} to {self.until} s"
        return f"a backlog uses {self.share:.2f} of the rate of {self.provider.name} {span}"


def watch_turns(run: Run) -> None:
    """Make the providers of a run that has not begun yet record their turns."""

    streams = {name: message.stream for message, name in run.names.items()}
    providers = {provider.name: provider for provider in run.setup.providers}
    refused = set()

    def note_if_repeat(name, job):
        message = read_name(job.envelope, job.data)
        if (name, message) in refused:
            run.repeats.setdefault(name, []).append(run.mesh.now)
        elif providers[name].refuses(streams[message]):
            refused.add((name, message))

    def answer(name, host, answer_envelope, job, client):
        throttled = host.throttled
        replies = answer_envelope(job, client)
        if host.throttled == throttled:
            run.turns.setdefault(name, []).append((host.now(), len(job.envelope.recipients)))
            if not is_report(job.envelope):
                note_if_repeat(name, job)
        return replies

    for name, host in run.mesh._topology.hosts.items():
        host.answer_envelope = partial(answer, name, host, host.answer_envelope)


def list_hidden_rates(provider: Provider) -> list[Limit]:
    return [parse_limit(HIDDEN_RATES[habit]) for habit in provider.habits if habit in HIDDEN_RATES]


def list_set_rates(provider: Provider) -> list[Limit]:
    return [limit for limit in map(parse_limit, list_limits(provider)) if not limit.is_quota]


def list_working(setup: Setup, stream: Stream, at: float) -> list[Provider]:
    """Return the providers that would take some mail at some time."""
    faults = [fault for fault in setup.faults if fault.since <= at < fault.until and not fault.node]
    broken = {fault.provider for fault in faults if fault.trouble is not Trouble.SLOW}
    return [item for item in setup.list_providers(stream) if item.name not in broken and not item.refuses(stream)]


def list_awaited(setup: Setup, stream: Stream, at: float) -> list[Provider]:
    """Return the working providers for which some mail waits while they are busy. A backup takes no overflow."""
    working = list_working(setup, stream, at)
    return [provider for provider in working if provider.tier != "backup"] or working


def measure_use(run: Run, provider: Provider, rate: Limit, since: float, until: float) -> float:
    """Return the share of a rate that was used in some time."""
    turns = run.turns.get(provider.name, [])
    turns = turns[bisect_left(turns, (since,)) : bisect_left(turns, (until,))]
    return sum(rate.cost(recipients) for _, recipients in turns) / (until - since) / (rate.count / rate.period_s)


def measure_repeats(run: Run, providers: list[Provider], since: float, until: float) -> float:
    """Return the share of some providers' turns in some time that has gone to mail which they had refused before."""
    turns = sum(since <= at < until for it in providers for at, _ in run.turns.get(it.name, ()))
    return sum(since <= at < until for it in providers for at in run.repeats.get(it.name, ())) / max(1, turns)


def is_closed(run: Run, provider: Provider, at: float) -> bool:
    """Return True if a provider has had all mail of its hidden minute, or if caught mail has all its connections."""
    stays_dead = any(fault.provider == provider.name and fault.stays_dead for fault in run.setup.faults)
    caught = [since for host, since in run.mesh.ledger.caught.values() if host == provider.name]
    caught_count = sum(since <= at < since + CAUGHT_S for since in caught)
    if stays_dead and caught_count >= (find_connections_max(provider) or math.inf):
        return True
    by_minute = [rate for rate in list_hidden_rates(provider) if rate.period_s > NEARBY_S]
    return any(round(measure_use(run, provider, rate, at - rate.period_s, at), 3) >= 1 for rate in by_minute)


def is_used_up(run: Run, provider: Provider, at: float) -> bool:
    """Return True if a provider is closed at some time, gets about its set rate, or gets mail at a learned one."""
    use = partial(measure_use, run, provider, since=at - NEARBY_S, until=at + NEARBY_S)
    if is_closed(run, provider, at) or any(use(rate) >= FULL_SHARE for rate in list_set_rates(provider)):
        return True
    return any(map(use, list_hidden_rates(provider))) and run.mesh.throttled(provider.name) > 0


def is_light(setup: Setup, message: Message, at: float) -> bool:
    """Return True if a message's sender asks for no more than its equal part of the rates that it has at some time."""
    stream = message.stream
    mps = sum(_find_rate_mps(provider, stream) for provider in list_awaited(setup, stream, at))
    begun = [other for other in setup.streams if other.since <= at]
    senders = {_name_turn_taker(setup, other) for other in begun}
    own = [other for other in begun if _name_turn_taker(setup, other) == _name_turn_taker(setup, stream)]
    return sum(other.rate_mps for other in own) <= mps / len(senders)


def list_unused_rates(run: Run) -> Iterator[UnusedRate]:
    """Yield each backlog that has used too little of the rate of a working provider."""
    for provider in run.setup.providers:
        rates = [(rate, SET_SHARE_MIN) for rate in list_set_rates(provider)]
        rates += [(rate, LEARNED_SHARE_MIN) for rate in list_hidden_rates(provider)]
        for began, until in _list_backlogs(run, provider) if rates else ():
            since = began + LEARNING_S if list_hidden_rates(provider) else began
            if until - since < max(SPAN_MIN_S, *(rate.period_s for rate, _ in rates)):
                continue
            uses = [(measure_use(run, provider, rate, since, until), share_min) for rate, share_min in rates]
            if all(use < share_min for use, share_min in uses):
                yield UnusedRate(provider, max(uses)[0], since, until)


def list_waiting(run: Run, provider: Provider, at: float) -> list[Message]:
    """Return the messages that a provider would take at some time, and that have waited for `NEARBY_S`.

    Mail that another provider has refused as spam stays with that one, and so is no backlog of this provider.
    """
    ledger = run.mesh.ledger
    spam = _list_spam(run)
    by_routes = [stream for stream in run.setup.streams if not stream.via or stream.chooser == "route"]
    streams = [stream for stream in by_routes if provider in list_awaited(run.setup, stream, at)]
    return [
        message
        for message, name in run.names.items()
        if message.at + NEARBY_S <= at < ledger.arrived.get(name, math.inf) and message.stream in streams
        if name not in ledger.caught and name not in ledger.bounced and name not in spam
    ]


def _list_spam(run: Run) -> set[str]:
    """Return the names of the messages that a provider has refused as spam in a run, and that never arrive."""
    filters = {provider.name for provider in run.setup.providers if Habit.FILTERS_SPAM in provider.habits}
    offers = {name for message, name in run.names.items() if message.stream.name == "offers"}
    tried = (attempt for attempt in run.attempts if attempt.provider in filters and attempt.name in offers)
    refused = {attempt.name for attempt in tried if attempt.outcome is OutcomeKind.MESSAGE_REFUSED}
    return refused - run.mesh.ledger.arrived.keys()


def _find_rate_mps(provider: Provider, stream: Stream) -> float:
    rates = [*list_set_rates(provider), *list_hidden_rates(provider)]
    return min((rate.count / rate.period_s / rate.cost(stream.recipients) for rate in rates), default=math.inf)


def _name_turn_taker(setup: Setup, stream: Stream) -> tuple[str, str]:
    """Return the route and the sender of some mail, by which it takes turns with other mail."""
    has_route = stream.name == "codes" or (stream.via and stream.chooser == "route")
    return stream.name if has_route else "", setup.name_sender(Message(0, stream, 0))


def _list_backlogs(run: Run, provider: Provider) -> Iterator[tuple[int, int]]:
    """Yield the first and the last second of each time in which a working provider has a backlog."""
    for has_backlog, group in itertools.groupby(range(int(run.mesh.now)), partial(_has_backlog, run, provider)):
        if has_backlog:
            seconds = list(group)
            yield seconds[0], seconds[-1]


def _has_backlog(run: Run, provider: Provider, at: float) -> bool:
    faults = [fault for fault in run.setup.faults if fault.node or fault.provider == provider.name]
    if any(fault.since <= at < fault.until + OVER_AFTER_S for fault in faults):
        return False
    return len(list_waiting(run, provider, at)) >= BACKLOG_MIN
