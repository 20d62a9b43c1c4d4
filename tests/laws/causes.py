"""Recognises the known causes for which a law breaks. `README.md` in this folder lists them.

Unlike an exception (`excuses.py`), such a cause is a weakness of the router, and `bench laws` counts it apart. It
covers only mail that has arrived, only the seconds in which that mail has met the cause, and only the listed wait.
"""

import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple

from router.decision import OutcomeKind
from tests.laws import rates
from tests.laws.attempts import Attempt
from tests.laws.excuses import TURN_S, Late
from tests.laws.playing import Run, find_connections_max
from tests.laws.setups import Habit, Message, Provider

NOTICED_S = 8
"""A node notices a silence after about six seconds, and looks at its waiting mail once a second."""
CROWDED_S = 60
"""The wait behind unanswered mail if that leaves other mail few connections."""
AFTERMATH_S = 3
"""For this long after an unanswered attempt has ended, the nodes may still take its host to hang."""
SUSPECTED_S = 16
"""After 15 seconds at a low rate, the next look at a message lets it try a host that refuses other mail."""
BURST_MIN = 5
"""A burst holds up other mail while so many of its messages wait."""
LOW_RATE_MPS = 1
"""A rate is low below this."""
REFUSED_SHARE_MIN = 0.5
"""The share of a rate that a backlog must use if much of it is refused or unanswered."""

REFUSED = OutcomeKind.MESSAGE_REFUSED
UNANSWERED = (OutcomeKind.TIMEOUT, None)


class Known(NamedTuple):
    """A late message or a slow backlog, with the known cause for it."""

    cause: str
    delay_s: float = 0.0
    """How much later than in the base the message has arrived. It is 0 for an unused rate."""


def waits_behind_unanswered_domain(late: Late) -> bool:
    """Return True if a message has waited while one of its providers left mail for another domain unanswered."""
    for provider in late.providers:
        if Habit.SLOW_DOMAIN in provider.habits and not provider.refuses(late.message.stream):
            unanswered = [attempt for _, attempt in _list_failures(late.run, provider)]
            wait_max_s = CROWDED_S if _has_few_connections(late, provider) else NOTICED_S
            return _explains(late, partial(_has_open, unanswered, after_s=AFTERMATH_S), wait_max_s)
    return False


def waits_behind_refused_burst(late: Late) -> bool:
    """Return True if a message has waited while a burst that one provider refuses used up the low rate of another.

    The message must have the sender of the burst, or be refused by the first provider too, and so need that rate.
    """
    run = late.run
    stream = late.message.stream
    sender = run.setup.name_sender(late.message)
    for provider in late.providers:
        is_refused = provider.refuses(stream)
        burst = [it for it in _list_refused_mail(run, provider) if it.stream != stream]
        burst = [it for it in burst if is_refused or run.setup.name_sender(it) == sender]
        slow = [other for other in late.providers if other != provider and _has_low_rate(other)]
        if _explains(late, partial(_is_rate_taken, run, burst, slow), TURN_S if is_refused else SUSPECTED_S):
            return True
    return False


def is_mostly_refused(run: Run, unused: rates.UnusedRate) -> bool:
    """Return True if a backlog has used half of a rate, and most of it is mail that a provider fails in this run."""
    failed = {message.stream for provider in run.setup.providers for message, _ in _list_failures(run, provider)}
    backlog = rates.list_waiting(run, unused.provider, (unused.since + unused.until) / 2)
    return unused.share >= REFUSED_SHARE_MIN and 2 * sum(it.stream in failed for it in backlog) > len(backlog)


def measure_closed_lag_s(run: Run, providers: list[Provider], since: float, until: float, missing: int) -> float:
    """Return how much of a backlog's lag is the wait for a hidden minute, beyond the time for its `missing` turns."""
    minutes = [rate for provider in providers for rate in rates.list_hidden_rates(provider)]
    if not minutes:
        return 0.0
    seconds = range(math.ceil(since), math.ceil(until))
    closed_s = sum(all(rates.is_closed(run, provider, at) for provider in providers) for at in seconds)
    return max(0.0, closed_s - missing * max(rate.period_s / rate.count for rate in minutes))


CAUSES: dict[str, Callable[[Late], bool]] = {
    "a host leaves a burst for one domain unanswered": waits_behind_unanswered_domain,
    "one host refuses a burst, and the next has a low rate": waits_behind_refused_burst,
}
"""The causes of late messages. The first one that applies to a message is counted."""
OF_UNUSED_RATES: dict[str, Callable[[Run, rates.UnusedRate], bool]] = {
    "much of a backlog is refused or unanswered": is_mostly_refused,
}
"""The causes for which a backlog uses too little of a rate."""
NEXT_MINUTE = "the end of a backlog waits for the next hidden minute"
"""The cause for which a backlog lags."""


SHARES = {
    "a host leaves a burst for one domain unanswered": 0.05,
    "one host refuses a burst, and the next has a low rate": 0.03,
    "much of a backlog is refused or unanswered": 0.02,
    NEXT_MINUTE: 0.01,
}
"""For what share of new seeds each cause excuses a pair of any law. Lower one when its cause has become rarer."""


def find_cause(late: Late) -> Known | None:
    """Return the known cause for which a message is late, or None. Mail that bounces or never arrives has none."""
    delay_s = late.run.delay_s(late.message)
    if delay_s == math.inf or late.name in late.run.mesh.ledger.bounced:
        return None
    return next((Known(text, delay_s - late.base_s) for text, applies in CAUSES.items() if applies(late)), None)


def _explains(late: Late, holds: Callable[[float], bool], wait_max_s: float) -> bool:
    """Return True if a message would have been in time without the seconds in which it was queued and a cause held.

    A message is queued while it is in no attempt at a provider. That may last `wait_max_s` longer than its whole
    delay in the base.
    """
    arrived_at = late.message.at + late.waited_s
    own = [attempt for attempt in late.run.attempts if attempt.name == late.name and attempt.provider]
    queued_s = late.waited_s - sum(min(it.until, arrived_at) - it.since for it in own if it.since < arrived_at)
    met_s = sum(holds(at) and not _has_open(own, at) for at in late.seconds)
    return met_s >= late.excess_s and queued_s <= late.base_s + wait_max_s


def _has_open(attempts: list[Attempt], at: float, after_s: float = 0) -> bool:
    return any(attempt.since <= at < attempt.until + after_s for attempt in attempts)


def _list_failures(run: Run, provider: Provider) -> Iterator[tuple[Message, Attempt]]:
    """Yield the attempts at a provider with mail that it always refuses or leaves unanswered."""
    messages = {name: message for message, name in run.names.items()}
    for attempt in run.attempts:
        has_failed = attempt.outcome in (REFUSED, *UNANSWERED)
        if attempt.provider == provider.name and has_failed and provider.refuses(messages[attempt.name].stream):
            yield messages[attempt.name], attempt


def _list_refused_mail(run: Run, provider: Provider) -> list[Message]:
    """Return all messages of the streams that a provider has refused in a run, including those that it has not seen."""
    streams = {message.stream for message, attempt in _list_failures(run, provider) if attempt.outcome is REFUSED}
    return [message for message in run.names if message.stream in streams]


def _has_few_connections(late: Late, provider: Provider) -> bool:
    """Return True if a provider allows few connections, only some nodes have it, or the others close meanwhile."""
    if find_connections_max(provider) or set(late.run.setup.nodes) - set(provider.nodes):
        return True
    others = [other for other in late.providers if other != provider and other.tier != "backup"]
    return bool(others) and any(all(rates.is_closed(late.run, other, at) for other in others) for at in late.seconds)


def _has_low_rate(provider: Provider) -> bool:
    return any(rate.count / rate.period_s < LOW_RATE_MPS for rate in rates.list_set_rates(provider))


def _is_rate_taken(run: Run, burst: list[Message], providers: list[Provider], at: float) -> bool:
    """Return True if a burst waits at some time, and one of some providers has no turn to spare."""
    waiting = sum(message.at <= at < message.at + run.delay_s(message) for message in burst)
    return waiting >= BURST_MIN and any(rates.is_used_up(run, provider, at) for provider in providers)
