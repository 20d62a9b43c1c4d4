"""Decides whether a sender's message fits its limits, which all nodes keep together without a master.

Each node tells the others what it has taken. What it has taken and not all others have confirmed may be at most its
equal share of the remaining quota, as with the quotas of exits. Nearly all mail fits that share, and is taken at once.

For a message that does not fit the share, the node first sends the others a *wish* for the amount that it needs. They
leave that amount free and answer with their counts, so the decision is then exact. If the wishes of several nodes
collide, they are withdrawn and repeated.

A node that does not answer may be taking mail on the other side of a partition. Its equal share of the quota that was
free before it fell silent is set aside. Only a majority gets the remainder of that division, so that it is used once.
A node that has restarted since does not know what was free then, and sets aside a share of the whole limit.

A message is counted before it is stored. If it is refused after all, the count is given back. Counts can only grow, so
what is given back has counts of its own, which are subtracted.

This module does no I/O. `now` arguments are monotonic seconds, and `wall` arguments Unix seconds.
"""

import enum
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from router.limits.limit import Limit, parse_limit
from router.limits.sender_counts import SENDERS_MAX, Cell, SenderCounts

RETURNED = "returned "
"""Marks the counts of mail that was refused after it had been counted."""
TABLES_MAX = 200
"""The most limits that are counted. Counts that other nodes send for further ones are ignored."""
SET_ASIDE_S = 3600.0
"""For how long quota is set aside for a silent node. After that it is considered dead rather than cut off."""
RECENT_S = 15.0
"""A node that is found to be silent may have missed the counts of this many seconds, or of twice as many."""

Key = tuple[str, str]
"""The name of a limit (see `name_limit`), and a sender."""
Row = tuple[Key, Sequence[tuple[Cell, int]]]
"""Some or all of the counts of one sender in one limit."""


class Demand(NamedTuple):
    """What a message needs of one limit."""

    key: Key
    cost: int
    count_max: int


class Answer(enum.Enum):
    """The result of asking for quota for a message."""

    TAKEN = enum.auto()
    """The message fits, and has been counted."""
    ABOVE = enum.auto()
    """The message would exceed a limit."""
    UNKNOWN = enum.auto()
    """The message fits only if silent nodes have not used their share."""
    ASK = enum.auto()
    """The other nodes must be asked first."""


@dataclass(slots=True)
class OtherRelay:
    """What the ledger knows about another node that counts senders."""

    silent_since: float | None = None
    has_answered: bool = False
    """Whether this process has ever had its counts. If not, nothing tells what was free when it fell silent."""
    has_sent_all: bool = False
    """Whether the node has sent all its counts since contact began. Until then it is asked about each message."""
    unconfirmed: Counter[Key] = field(default_factory=Counter)
    """What this node has taken, and the other node has not confirmed yet."""
    wishes: Counter[Key] = field(default_factory=Counter)


def name_limit(scope: str, limit: Limit) -> str:
    """Return the name under which nodes share counts, such as `user recipients/day`. It omits the allowed count."""
    return f"{scope} {limit.measure}"


class Ledger:
    """One node's knowledge of what all senders have sent. `run` is the name under which this node counts."""

    def __init__(self, run: str) -> None:
        self.run = run
        self.tables: dict[str, SenderCounts] = {}
        self.others: dict[str, OtherRelay] = {}
        """The nodes that share the limits, by node id."""
        self.wishes: Counter[Key] = Counter()
        """The amounts for which this node is asking the others."""
        self.on_change: Callable[[Sequence[Row]], None] = lambda _: None
        """Called with counts that have grown."""
        self._recent: Counter[Key] = Counter()
        """What was counted in the period of `RECENT_S` that lasts until `_recent_until`."""
        self._less_recent: Counter[Key] = Counter()
        """What was counted in the period before that."""
        self._recent_until = 0.0
        self._before_silence: dict[Key, int] = {}
        """For each sender that was counted since a node fell silent, what that node is sure to know of."""

    def find_table(self, name: str) -> SenderCounts | None:
        """Return the counts of a limit, and create them if needed. Return None for a bad name, or one too many."""
        if name not in self.tables and len(self.tables) < TABLES_MAX:
            what, _, period = name.rpartition("/")
            try:
                self.tables[name] = SenderCounts(parse_limit(f"1 {what.rpartition(' ')[2]}/{period}"))
            except ValueError:
                return None
        return self.tables.get(name)

    def find_used(self, key: Key, wall: float) -> int:
        """Return what a sender is known to have sent through all nodes."""
        name, sender = key
        table = self.tables.get(name)
        returned = self.tables.get(RETURNED + name)
        used = table.find_used(sender, wall) if table is not None else 0
        return used if returned is None else max(0, used - returned.find_used(sender, wall))

    def find_largest(self, name: str, count: int, wall: float) -> list[tuple[str, int]]:
        """Return senders with their amounts in a limit, among them the `count` that have sent most."""
        table = self.tables.get(name)
        returned = self.tables.get(RETURNED + name)
        if returned is not None:  # each sender that got counts back may drop out of the largest
            count += len(returned.list_senders())
        largest = table.find_largest(count, wall) if table is not None else []
        return [(sender, used) for sender, _ in largest if (used := self.find_used((name, sender), wall))]

    def find_row(self, key: Key, wall: float) -> Row:
        """Return all counts of a sender in a limit."""
        name, sender = key
        table = self.tables.get(name)
        cells = list(table.find_cells(sender, wall).items()) if table is not None else []
        return key, cells

    def list_keys(self) -> list[Key]:
        """Return every limit and sender that may have counts."""
        return [(name, sender) for name, table in self.tables.items() for sender in table.list_senders()]

    def is_above(self, demand: Demand, wall: float) -> bool:
        """Return True if the demand and the known counts together exceed the limit."""
        return self.find_used(demand.key, wall) + demand.cost > demand.count_max

    def take(self, demands: Sequence[Demand], now: float, wall: float, *, asked: bool = False) -> Answer:
        """Count a message in all its limits if it fits them all.

        Set `asked` if the other nodes have just answered a wish for these demands.
        """
        talking = [other for other in self.others.values() if other.silent_since is None]
        uses = [self.find_used(demand.key, wall) for demand in demands]
        for demand, used in zip(demands, uses, strict=True):
            if used + demand.cost > demand.count_max:
                return Answer.ABOVE
        answer = Answer.TAKEN if asked or all(other.has_sent_all for other in talking) else Answer.ASK
        for (key, cost, count_max), used in zip(demands, uses, strict=True):
            free = count_max - used - self._compute_set_aside(key, used, count_max, now)
            if cost > free:
                return Answer.UNKNOWN
            free -= sum(other.wishes[key] for other in talking)
            if not asked:  # without asking, this node may use only its equal share
                unconfirmed = max((other.unconfirmed[key] for other in talking), default=0)
                free = (free - self.wishes[key] + unconfirmed) // (1 + len(talking)) - unconfirmed
            if cost > free:
                answer = Answer.ASK
        if answer is Answer.TAKEN:
            self._record({key: cost for key, cost, _ in demands}, wall, now, wall)
        return answer

    def give_back(self, demands: Sequence[Demand], taken_at: float, now: float, wall: float) -> None:
        """Undo the `take` at the Unix time `taken_at`, because its message was refused."""
        self._record({(RETURNED + name, sender): cost for (name, sender), cost, _ in demands}, taken_at, now, wall)

    def merge(self, rows: Iterable[Row], now: float, wall: float) -> None:
        """Take over the counts that another node has sent."""
        grown = []
        for key, cells in rows:
            name, sender = key
            table = self.find_table(name)
            added = table.merge(sender, cells, wall) if table is not None else 0
            if added:
                self._note_growth(key, added, now, wall)
                grown.append((key, cells))
        if grown:
            self.on_change(grown)

    def note_silent(self, other: OtherRelay, since: float, wall: float) -> None:
        """Begin to set quota aside for a node that does not answer."""
        if other.silent_since is None:
            if not self._list_silent(since):
                missed = self._recent + self._less_recent if since < self._recent_until + RECENT_S else Counter()
                self._before_silence = {key: max(0, self.find_used(key, wall) - missed[key]) for key in missed}
            other.silent_since = since
            other.has_sent_all = False
            other.unconfirmed = Counter()
            other.wishes = Counter()

    def _record(self, costs: dict[Key, int], at: float, now: float, wall: float) -> None:
        """Count amounts in the time slot of the Unix time `at`, as not yet confirmed by the nodes that answer."""
        rows = []
        for key, cost in costs.items():
            name, sender = key
            table = self.find_table(name)
            if table is not None:
                rows.append((key, [table.add(sender, self.run, cost, wall, at)]))
                self._note_growth(key, cost, now, wall)
                for other in self.others.values():
                    if other.silent_since is None:
                        other.unconfirmed[key] += cost
        self.on_change(rows)

    def _note_growth(self, key: Key, added: int, now: float, wall: float) -> None:
        """Remember that a count has just grown, because a node that turns out to be silent may not know of that."""
        if not self.others:
            return
        if now >= self._recent_until or len(self._recent) >= SENDERS_MAX:
            self._less_recent = self._recent if now < self._recent_until + RECENT_S else Counter()
            self._recent = Counter()
            self._recent_until = now + RECENT_S
        self._recent[key] += added
        if key not in self._before_silence and len(self._before_silence) < SENDERS_MAX and self._list_silent(now):
            self._before_silence[key] = max(0, self.find_used(key, wall) - added)

    def _list_silent(self, now: float) -> list[OtherRelay]:
        """Return the nodes that do not answer, except those that have been silent for `SET_ASIDE_S`."""
        others = self.others.values()
        return [other for other in others if other.silent_since is not None and now - other.silent_since < SET_ASIDE_S]

    def _compute_set_aside(self, key: Key, used: int, count_max: int, now: float) -> int:
        """Return the part of a sender's limit that silent nodes may be using, and this side must leave free."""
        silent = len(self._list_silent(now))
        if not silent:
            return 0
        here = 1 + sum(1 for other in self.others.values() if other.silent_since is None)
        is_past_known = all(other.has_answered for other in self._list_silent(now))
        remaining = count_max - (min(used, self._before_silence.get(key, used)) if is_past_known else 0)
        if here > silent:  # the majority gets the remainder of the division
            return remaining * silent // (here + silent)
        return remaining - remaining * here // (here + silent)
