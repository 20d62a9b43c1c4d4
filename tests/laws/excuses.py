"""The exceptions to the laws. Each uses only what clients, providers and a dead node's disk show."""

import math
from collections.abc import Callable
from typing import NamedTuple

from tests.laws import rates
from tests.laws.playing import Run
from tests.laws.setups import Habit, Message, Provider, Trouble

UNEXPLAINED_MOVED_MAX = 100
LOGIN_PAUSE_S = 60
TURN_S = 30
"""At a used-up rate, the mail of a light sender may take this much longer (`docs/routing.md`)."""


class Late(NamedTuple):
    """A message that has taken longer in the changed run than a law allows."""

    message: Message
    run: Run
    base_s: float
    """Its delay in the base run."""
    allowed_s: float

    @property
    def name(self) -> str:
        return self.run.names[self.message]

    @property
    def waited_s(self) -> float:
        """Its delay, or its age at the end of the run."""
        return min(self.run.delay_s(self.message), self.run.mesh.now - self.message.at)

    @property
    def excess_s(self) -> float:
        return self.waited_s - self.allowed_s

    @property
    def providers(self) -> list[Provider]:
        return self.run.setup.list_providers(self.message.stream)


def is_caught(late: Late) -> bool:
    return late.name in late.run.mesh.ledger.caught


def is_on_dead_disk(late: Late) -> bool:
    return late.name in late.run.on_dead_disk


def is_spam(late: Late) -> bool:
    meets_filter = any(Habit.FILTERS_SPAM in provider.habits for provider in late.providers)
    return late.message.stream.name == "offers" and meets_filter and late.run.delay_s(late.message) == math.inf


def is_beyond_cap(late: Late) -> bool:
    return any(
        sum(fault.since <= other.at < late.message.at for other in late.run.names) >= UNEXPLAINED_MOVED_MAX
        for fault in late.run.setup.faults
        if fault.trouble is Trouble.UNEXPLAINED and late.message.at < fault.until
    )


def awaits_login(late: Late) -> bool:
    """Return True if a message has waited only for the pause after a refused login, which doubles while it fails."""
    arrived_at = late.message.at + late.run.delay_s(late.message)
    names = [provider.name for provider in late.providers]
    return any(
        fault.since <= arrived_at <= fault.until + (fault.until - fault.since) + LOGIN_PAUSE_S + late.allowed_s
        for fault in late.run.setup.faults
        if fault.trouble is Trouble.WRONG_LOGIN and fault.provider in names
    )


def meets_next_outage(late: Late) -> bool:
    """Return True if a fault has begun just after the message arrived in the base run, and has left it no provider."""
    arrived_at = late.message.at + late.base_s
    return any(
        not rates.list_working(late.run.setup, late.message.stream, fault.since)
        for fault in late.run.setup.faults
        if arrived_at <= fault.since <= late.message.at + late.allowed_s
    )


def is_in_backlog(late: Late) -> bool:
    """Return True if a message has spent most of its wait at used-up rates, of which its sender asks for too much."""
    setup = late.run.setup
    heavy_s = sum(not rates.is_light(setup, late.message, at) for at in _list_seconds(late, rates.is_used_up))
    return heavy_s > 0 and heavy_s >= min(late.excess_s, late.waited_s / 2)


def meets_closed_host(late: Late) -> bool:
    closed_s = len(_list_seconds(late, rates.is_closed))
    return closed_s > 0 and closed_s >= late.excess_s


def awaits_turn(late: Late) -> bool:
    closed_s = len(_list_seconds(late, rates.is_closed))
    used_up_s = len(_list_seconds(late, rates.is_used_up))
    return used_up_s > 0 and min(used_up_s, closed_s + TURN_S) >= late.excess_s


IN_BACKLOG = "in a backlog at a used-up rate: its throughput is compared instead"
AWAITS_TURN = "of a light sender at a used-up rate: its turn may take 30 s"
EXCUSES: dict[str, Callable[[Late], bool]] = {
    "caught after its dot: sending it again could double it": is_caught,
    "on a dead node's disk: no other node has it": is_on_dead_disk,
    "refused as spam: a verdict is not taken to another provider": is_spam,
    "beyond the cap on unexplained refusals: it may be spam": is_beyond_cap,
    "in the pause after a refused login: more logins could lock the account": awaits_login,
    "pushed into an outage by a short delay": meets_next_outage,
    IN_BACKLOG: is_in_backlog,
    "at a closed host: its hidden minute is used up, or caught mail has its connections": meets_closed_host,
    AWAITS_TURN: awaits_turn,
}
"""The exceptions with their reasons. The first one that applies to a message is counted."""
OF_LIMITS = (is_in_backlog, meets_closed_host, awaits_turn)


def _list_seconds(late: Late, holds: Callable[[Run, Provider, float], bool]) -> list[float]:
    """Return the seconds of a message's wait in which something holds for all providers for which it waits."""
    if late.name in late.run.mesh.ledger.bounced:
        return []
    seconds = []
    for second in range(math.ceil(late.waited_s)):
        at = late.message.at + second
        providers = rates.list_awaited(late.run.setup, late.message.stream, at)
        if providers and all(holds(late.run, provider, at) for provider in providers):
            seconds.append(at)
    return seconds
