"""The exceptions to the laws. Each uses only what clients, providers and a dead node's disk show.

An exception covers only the seconds of a message's wait that its cause explains. The message is excused if it would
have been in time without all such seconds.
"""

import math
from collections.abc import Callable, Collection
from typing import NamedTuple

from tests.laws import rates
from tests.laws.drawing import OVER_AFTER_S
from tests.laws.playing import Run
from tests.laws.setups import Fault, Habit, Message, Provider, Trouble

UNEXPLAINED_MOVED_MAX = 100
LOGIN_PAUSE_S = 60
IN_DOUBT_S = 30
"""For this long after its reply was lost, a message waits for the same host."""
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
    def seconds(self) -> list[float]:
        """The start of each second of its wait."""
        return [self.message.at + second for second in range(math.ceil(self.waited_s))]

    @property
    def providers(self) -> list[Provider]:
        return self.run.setup.list_providers(self.message.stream)


def list_caught(late: Late) -> list[float]:
    if late.name not in late.run.mesh.ledger.caught:
        return []
    host, _ = late.run.mesh.ledger.caught[late.name]
    own = [attempt for attempt in late.run.attempts if attempt.name == late.name and attempt.provider == host]
    return [at for at in late.seconds if any(it.since - 1 < at < it.until + IN_DOUBT_S for it in own)]


def list_on_dead_disk(late: Late) -> list[float]:
    deaths = [fault for fault in late.run.setup.faults if fault.trouble is Trouble.DEAD_NODE]
    return _list_during(late, deaths) if late.name in late.run.on_dead_disk else []


def list_as_spam(late: Late) -> list[float]:
    meets_filter = any(Habit.FILTERS_SPAM in provider.habits for provider in late.providers)
    is_spam = late.message.stream.name == "offers" and meets_filter and late.run.delay_s(late.message) == math.inf
    return late.seconds if is_spam else []


def list_beyond_cap(late: Late) -> list[float]:
    faults = [
        fault
        for fault in late.run.setup.faults
        if fault.trouble is Trouble.UNEXPLAINED and late.message.at < fault.until
        if sum(fault.since <= other.at < late.message.at for other in late.run.names) >= UNEXPLAINED_MOVED_MAX
    ]
    return _list_during(late, faults)


def list_in_login_pause(late: Late) -> list[float]:
    """Return the seconds in the pause after a refused login, which doubles while the login fails."""
    names = [provider.name for provider in late.providers]
    faults = [it for it in late.run.setup.faults if it.trouble is Trouble.WRONG_LOGIN and it.provider in names]
    return [at for at in late.seconds if any(it.since <= at < 2 * it.until - it.since + LOGIN_PAUSE_S for it in faults)]


def list_in_next_outage(late: Late) -> list[float]:
    """Return the seconds of a fault that has begun just after the message arrived in the base, and left it no host."""
    faults = [
        fault
        for fault in late.run.setup.faults
        if late.message.at + late.base_s <= fault.since <= late.message.at + late.allowed_s
        if not rates.list_working(late.run.setup, late.message.stream, fault.since)
    ]
    return _list_during(late, faults)


def list_in_backlog(late: Late) -> list[float]:
    """Return the seconds at used-up rates, of which the message's sender asks for too much.

    A backlog explains one turn for each of its messages, so the turns of refused mail that comes again do not count.
    """
    heavy = [at for at in _list_where(late, rates.is_used_up) if not rates.is_light(late.run.setup, late.message, at)]
    if not heavy:
        return []
    return heavy[round(len(heavy) * rates.measure_repeats(late.run, late.providers, heavy[0], heavy[-1] + 1)) :]


def list_at_closed_host(late: Late) -> list[float]:
    return _list_where(late, rates.is_closed)


def list_before_turn(late: Late) -> list[float]:
    closed = set(list_at_closed_host(late))
    return [at for at in _list_where(late, rates.is_used_up) if at not in closed][:TURN_S]


IN_BACKLOG = "in a backlog at a used-up rate: its throughput is compared instead"
EXCUSES: dict[str, Callable[[Late], list[float]]] = {
    "caught after its dot: sending it again could double it": list_caught,
    "on a dead node's disk: no other node has it": list_on_dead_disk,
    "refused as spam: a verdict is not taken to another provider": list_as_spam,
    "beyond the cap on unexplained refusals: it may be spam": list_beyond_cap,
    "in the pause after a refused login: more logins could lock the account": list_in_login_pause,
    "pushed into an outage by a short delay": list_in_next_outage,
    IN_BACKLOG: list_in_backlog,
    "at a closed host: its hidden minute is used up, or caught mail has its connections": list_at_closed_host,
    "of a light sender at a used-up rate: its turn may take 30 s": list_before_turn,
}
"""The exceptions with their reasons. Each returns the seconds that it explains."""


def find_excuse(late: Late, texts: Collection[str] = EXCUSES) -> str | None:
    """Return the first of some exceptions that explains any of a delay, if together they explain all of its excess."""
    first = None
    explained: set[float] = set()
    for text in texts:
        explained.update(EXCUSES[text](late))
        if explained:
            first = first or text
        if explained and len(explained) >= late.excess_s:
            return first
    return None


def _list_during(late: Late, faults: list[Fault]) -> list[float]:
    """Return the seconds of a message's wait in some faults, or in the time that the fourth law allows after them."""
    return [at for at in late.seconds if any(fault.since - 1 < at < fault.until + OVER_AFTER_S for fault in faults)]


def _list_where(late: Late, holds: Callable[[Run, Provider, float], bool]) -> list[float]:
    """Return the seconds of a message's wait in which something holds for all providers for which it waits."""
    if late.name in late.run.mesh.ledger.bounced:
        return []
    seconds = []
    for at in late.seconds:
        providers = rates.list_awaited(late.run.setup, late.message.stream, at)
        if providers and all(holds(late.run, provider, at) for provider in providers):
            seconds.append(at)
    return seconds
