"""Evens out turns of different cost at a host whose rate counts recipients. This module does no I/O.

Whoever has started a transaction for 50 recipients has had 50 turns at once, and owes the others 49 rounds. Contenders
are served in the order of their debts (start-time fair queueing, Goyal, Vin and Cheng, 1996). Nobody has a debt while
all turns cost 1, and a debt delays nobody who has the host alone.
"""

from collections.abc import Hashable

CONTENDERS_MAX = 10_000
"""Most contenders whose turns are remembered. The table is cleared when full."""


class Debts:
    """The rounds that queues, or the subqueues of a queue, have used in advance."""

    def __init__(self) -> None:
        self._leads: dict[Hashable, dict[Hashable, int]] = {}
        """For each contest, the number of rounds until each contender's next turn."""
        self._contests: dict[Hashable, Hashable] = {}
        """The contest of each contender's last turn."""

    def get(self, contender: Hashable) -> int:
        """Return for how many rounds the others go before a contender."""
        if contender not in self._contests:
            return 0
        return self._leads[self._contests[contender]].get(contender, 1) - 1

    def note_turn(self, contest: Hashable, contender: Hashable, cost: int) -> None:
        """Count a turn. `contest` names what the contenders compete for, such as a next hop."""
        if cost == 1 and contest not in self._leads:
            self._contests.pop(contender, None)
            return
        if len(self._contests) >= CONTENDERS_MAX:
            self._contests.clear()
            self._leads.clear()
        leads = self._leads.get(contest, {})
        if passed := leads.get(contender, 0):
            leads = {other: lead - passed for other, lead in leads.items() if lead > passed}
        leads[contender] = cost
        self._leads[contest] = leads
        self._contests[contender] = contest
