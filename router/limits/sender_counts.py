"""Counts what each of very many senders has sent in the period of a limit, in bounded memory.

As for the quotas of exits (`quota.py`), there is a count for each node and time slot. Counts only grow, so the higher
of two is right, and they can be merged in any order and any number of times. A node counts under a new name (its
*run*) after each start, so that it never has to continue a count of which it may have lost the end.
"""

import heapq
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from router.limits.limit import SLOTS, Limit

SENDERS_MAX = 120_000
"""Most senders. Beyond this, the tenth of the senders that has sent least is dropped.

Strangers can invent any number of names, but they cannot push out a sender that has sent more than each of them.
"""
CELLS_MAX = 600_000
"""Most counts of all senders together. Beyond this, senders are dropped in the same way."""

Cell = tuple[str, int]
"""The run of the node that took the mail, and the time slot."""


@dataclass(slots=True)
class _Account:
    cells: dict[Cell, int]
    used: int
    first_slot: int
    """The oldest slot that counted when `used` was last computed."""


class SenderCounts:
    """What each sender has sent in the period of `limit`, whose count is ignored. `wall` arguments are Unix seconds."""

    def __init__(self, limit: Limit) -> None:
        self.limit = limit
        self._accounts: dict[str, _Account] = {}
        self._cells_count = 0
        self._swept_count = 0
        """How many senders were left after expired counts were last removed."""
        self._shared: dict[Cell, Cell] = {}
        """One tuple for each cell, which all senders share to save memory."""

    def list_senders(self) -> list[str]:
        """Return all senders, including those whose counts have expired unnoticed."""
        return list(self._accounts)

    def find_used(self, sender: str, wall: float) -> int:
        """Return what a sender has sent through all nodes in the period."""
        account = self._find(sender, wall)
        return account.used if account is not None else 0

    def find_cells(self, sender: str, wall: float) -> Mapping[Cell, int]:
        """Return a sender's counts in the period, and forget older ones."""
        account = self._find(sender, wall)
        return account.cells if account is not None else {}

    def find_wait_s(self, sender: str, wall: float) -> float:
        """Return the seconds until the sender's oldest count expires. For a calendar period that is an upper bound."""
        slots = [slot for _, slot in self.find_cells(sender, wall)]
        if self.limit.calendar or not slots:
            return self.limit.period_s
        return (min(slots) + SLOTS + 1) * self.limit.period_s / SLOTS - wall

    def find_largest(self, count: int, wall: float) -> list[tuple[str, int]]:
        """Return up to `count` of the senders that have sent most, each with its amount."""
        largest = heapq.nlargest(count, self._accounts.items(), key=lambda item: item[1].used)
        return [(sender, used) for sender, _ in largest if (used := self.find_used(sender, wall))]

    def add(self, sender: str, run: str, cost: int, wall: float, at: float | None = None) -> tuple[Cell, int]:
        """Count a sender's mail that a node accepts now, or accepted at the time `at`.

        `run` names the node since its last start. Return the counter's key (run and time slot), and its new value.
        """
        cell = run, self.limit.slot(wall if at is None else at)
        counted = cell, self.find_cells(sender, wall).get(cell, 0) + cost
        self.merge(sender, [counted], wall)
        return counted

    def merge(self, sender: str, cells: Iterable[tuple[Cell, int]], wall: float) -> int:
        """Adopt a sender's counts where they are higher than the known ones, and return the growth of its total.

        Each count is for one cell: a node and a time slot. Counts only grow, so the higher of two is the newer.
        """
        slots = self.limit.counted_slots(wall)
        account = self._find(sender, wall) or _Account({}, 0, slots.start)
        added = 0
        for cell, count in cells:
            known = account.cells.get(cell, 0)
            if count > known and _get_slot(cell) in slots:
                account.cells[self._shared.setdefault(cell, cell)] = count
                added += count - known
                if not known:
                    self._cells_count += 1
        if added:
            account.used += added
            self._accounts[sender] = account
            self._keep_within_bounds(wall)
        return added

    def _find(self, sender: str, wall: float) -> _Account | None:
        """Return a sender's account without its expired counts, or None if no count is left."""
        account = self._accounts.get(sender)
        if account is None or (slots := self.limit.counted_slots(wall)).start == account.first_slot:
            return account
        kept = {cell: count for cell, count in account.cells.items() if _get_slot(cell) in slots}
        self._cells_count -= len(account.cells) - len(kept)
        if not kept:
            del self._accounts[sender]
            return None
        account.cells = kept
        account.used = sum(kept.values())
        account.first_slot = slots.start
        return account

    def _keep_within_bounds(self, wall: float) -> None:
        """Drop expired senders now and then, and the smallest ones if there are too many."""
        accounts = self._accounts
        if len(accounts) > 2 * self._swept_count:  # senders that never return would otherwise stay for ever
            self._swept_count = sum(self._find(sender, wall) is not None for sender in list(accounts))
        if len(self._shared) > SENDERS_MAX // 10:
            self._shared.clear()
        while len(accounts) > SENDERS_MAX or self._cells_count > CELLS_MAX:
            for sender in sorted(accounts, key=lambda sender: accounts[sender].used)[: 1 + len(accounts) // 10]:
                self._cells_count -= len(accounts.pop(sender).cells)


def _get_slot(cell: Cell) -> int:
    _, slot = cell
    return slot
