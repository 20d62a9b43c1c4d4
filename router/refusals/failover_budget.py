"""Limits how much mail a node takes to other providers after refusals that give no reason.

Such a refusal may be a fault of the provider, or a spam verdict that was not recognised. Spam must not ruin a second
account, so each sender has a *failover budget* of messages at each exit. Only accepted mail refills it; time does not.
"""

from dataclasses import dataclass, field

from router.addresses import fold_sender
from router.decision import Hop

SENDERS_MAX = 1000
"""Most pairs of an exit and a sender that are remembered. The one that has been idle longest is forgotten first."""
REFILL_AFTER_COUNT = 20
"""A budget is refilled when the exit has accepted this many of the sender's messages in a row.

With a low value, each spam message that slips through the exit's filter would let more spam fail over.
"""


@dataclass(slots=True)
class FailoverBudget:
    """How many more messages of one sender may fail over from one exit."""

    left_count: int
    moved: set[str] = field(default_factory=set)
    """The ids of the messages that have been counted."""
    accepted_count: int = 0
    """How many of the sender's messages the exit has accepted since the last call of `spend`."""


class FailoverBudgets:
    """The budgets that are partly or wholly spent, by exit and sender. A missing budget is full."""

    def __init__(self, moved_max: int) -> None:
        self._moved_max = moved_max
        self._in_use: dict[tuple[Hop, str], FailoverBudget] = {}

    def has_room(self, hop: Hop, sender: str) -> bool:
        return self._in_use.get((hop, fold_sender(sender)), FailoverBudget(self._moved_max)).left_count > 0

    def spend(self, hop: Hop, sender: str, message: str) -> bool:
        """Count a message that moves to another provider after an unexplained refusal. Return False if it may not.

        Such mail may be spam, so each sender has a limited budget at each exit. A message counts only once.
        """
        budget = self._get_or_create(hop, sender)
        budget.accepted_count = 0
        if budget.left_count and message not in budget.moved:
            budget.left_count -= 1
            budget.moved.add(message)
        return message in budget.moved

    def use_up(self, hop: Hop, sender: str) -> None:
        self._get_or_create(hop, sender).left_count = 0

    def note_accepted(self, hop: Hop, sender: str) -> None:
        """Count an accepted message. Enough in a row refill the sender's budget."""
        key = hop, fold_sender(sender)
        if key in self._in_use:
            self._in_use[key].accepted_count += 1
            if self._in_use[key].accepted_count >= REFILL_AFTER_COUNT:
                del self._in_use[key]

    def _get_or_create(self, hop: Hop, sender: str) -> FailoverBudget:
        """Return a sender's budget at an exit. The table is a bounded LRU cache."""
        key = hop, fold_sender(sender)
        self._in_use[key] = self._in_use.pop(key, FailoverBudget(self._moved_max))
        if len(self._in_use) > SENDERS_MAX:
            del self._in_use[next(iter(self._in_use))]
        return self._in_use[key]
