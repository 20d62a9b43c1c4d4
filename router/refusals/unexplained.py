"""Limits how much mail a node takes to other providers after refusals that give no reason.

Such a refusal may be a fault of the provider, or a verdict of spam in unknown words. Spam must not ruin a second
account, so each sender has an allowance of messages at each exit. Only the exit's acceptance of that sender renews it.
"""

from __future__ import annotations

from router.addresses import fold_sender
from router.decision import Hop

SENDERS_MAX = 1000
"""Most pairs of an exit and a sender that are remembered. The one that has been idle longest is forgotten first."""


class Allowances:
    """The messages that have been moved, by the exit that has refused them and their sender."""

    def __init__(self, moved_max: int) -> None:
        self._moved_max = moved_max
        self._moved: dict[tuple[Hop, str], set[str] | None] = {}
        """The ids of the messages. None stands for an allowance that was used up before the node started."""

    def has_room(self, hop: Hop, sender: str) -> bool:
        moved = self._moved.get((hop, fold_sender(sender)), set())
        return moved is not None and len(moved) < self._moved_max

    def spend(self, hop: Hop, sender: str, message: str) -> bool:
        """Count a message as moved, once however often it is refused. Return False if the allowance is used up."""
        key = hop, fold_sender(sender)
        moved = self._moved.pop(key, set())
        self._moved[key] = moved
        if len(self._moved) > SENDERS_MAX:
            del self._moved[next(iter(self._moved))]
        if moved is None:
            return False
        if len(moved) < self._moved_max:
            moved.add(message)
        return message in moved

    def use_up(self, hop: Hop, sender: str) -> None:
        self._moved[hop, fold_sender(sender)] = None

    def renew(self, hop: Hop, sender: str) -> None:
        if self._moved:
            self._moved.pop((hop, fold_sender(sender)), None)
