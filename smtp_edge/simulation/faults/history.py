"""Records which faults a simulation has played, and tells when relays were free of them.

The audit derives its excuses from this record and from the configuration. No relay writes to it.
"""

import enum
import math
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from smtp_edge.simulation.relay import SimulatedRelay

OVERLOAD_S = 5.0
"""How long a relay goes on refusing mail after its disk has recovered."""
RECOVERY_S = 5.0
"""A fault still counts for this long after its end, because relays need time to start, connect and catch up."""


class Trouble(enum.Enum):
    """What a fault or an operator's order does to a relay, or to the link between two."""

    KILLED = enum.auto()
    STOPPED = enum.auto()
    FROZEN = enum.auto()
    BAD_DISK = enum.auto()
    """The disk is full, failing, slow or hung."""
    HANGS = enum.auto()
    """The relay leaves SMTP sessions of its peers unanswered. Its gossip and its second copies work."""
    NEW_DISK = enum.auto()
    """The disk is replaced with an empty one or with a backup. This takes no time."""
    CUT = enum.auto()
    RESETS = enum.auto()
    DRAINED = enum.auto()
    OVERLOADED = enum.auto()
    """The relay takes no mail, because its disk is full or was so a moment ago."""
    RETIRED = enum.auto()
    """The worker was removed from the configuration."""
    ONE_COPY = enum.auto()
    """The relay runs with `copies = 1`."""
    FORGOTTEN = enum.auto()
    """The operator removes the relay with `node forget`, so that the cluster shrinks. This takes no time."""


AWAY = frozenset({Trouble.KILLED, Trouble.STOPPED, Trouble.FROZEN, Trouble.CUT})
"""The troubles because of which other relays can take over a relay's mail."""
UNWELL = AWAY | {Trouble.BAD_DISK, Trouble.NEW_DISK, Trouble.RESETS}
"""The troubles that can keep a relay from storing what another one tells it."""
CLOSED = UNWELL | {Trouble.DRAINED, Trouble.OVERLOADED, Trouble.RETIRED}
"""The troubles that can keep a relay from taking the mail or the copies of another one."""


@dataclass(slots=True)
class Spell:
    """A time of trouble for the relay or machine `name`. For a cut, `other` is the far end."""

    trouble: Trouble
    name: str
    other: str
    began: float
    ended: float = math.inf


class FaultHistory:
    """The spells of trouble in a mesh, in the order of their beginnings."""

    def __init__(self, now: Callable[[], float]) -> None:
        self.now = now
        self.spells: list[Spell] = []
        self._open: dict[tuple[Trouble, str, str], Spell] = {}

    def add(self, trouble: Trouble, name: str, other: str = "", for_s: float = 0.0) -> Spell:
        """Record a trouble that begins now, and whose duration is known."""
        self.spells.append(Spell(trouble, name, other, self.now(), self.now() + for_s))
        return self.spells[-1]

    def switch(self, trouble: Trouble, name: str, other: str = "", *, on: bool) -> None:
        """Record that a trouble begins or ends now, unless it has done so already."""
        key = trouble, name, other
        if on and key not in self._open:
            self._open[key] = self.add(trouble, name, other, math.inf)
        elif not on and key in self._open:
            self._open.pop(key).ended = self.now()

    @contextmanager
    def during(self, trouble: Trouble, name: str, other: str = "") -> Iterator[None]:
        """Record a trouble that lasts as long as the block. Such blocks may overlap."""
        spell = self.add(trouble, name, other, math.inf)
        yield
        spell.ended = self.now()

    def select(
        self, troubles: Collection[Trouble], relay: SimulatedRelay, towards: SimulatedRelay | None = None
    ) -> list[Spell]:
        """Return the spells of a relay. With `towards`, the only cuts are those on the way to that relay."""
        return [
            spell
            for spell in self.spells
            if spell.trouble in troubles
            and spell.name in (relay.name, relay.machine)
            and (towards is None or spell.other in ("", towards.name, towards.machine))
        ]

    def between(
        self,
        here: SimulatedRelay,
        there: SimulatedRelay,
        own: Collection[Trouble] = UNWELL,
        others: Collection[Trouble] = UNWELL | {Trouble.RETIRED},
    ) -> list[Spell]:
        """Return the spells that can keep two relays from working together: `own` at `here`, `others` at `there`."""
        return self.select(own, here, there) + self.select(others, there, here)

    def anywhere(self, troubles: Collection[Trouble] = CLOSED - {Trouble.RETIRED}) -> list[Spell]:
        """Return the spells of all relays."""
        return [spell for spell in self.spells if spell.trouble in troubles]

    def was_quiet(
        self,
        spells: Iterable[Spell],
        since: float,
        for_s: float,
        until: float | None = None,
        recovery_s: float = RECOVERY_S,
    ) -> bool:
        """Return True if `for_s` seconds in a row between `since` and `until` (or now) were free of all `spells`."""
        return self.find_quiet(spells, since, for_s, recovery_s) <= (self.now() if until is None else until)

    def find_quiet(self, spells: Iterable[Spell], since: float, for_s: float, recovery_s: float = RECOVERY_S) -> float:
        """Return the end of the first `for_s` seconds after `since` that are free of all `spells`."""
        for spell in sorted(spells, key=lambda spell: spell.began):
            if spell.began > since + for_s:
                break
            since = max(since, spell.ended + recovery_s)
        return since + for_s
