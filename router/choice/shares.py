"""Counts how much mail of each class a relay owes to the smart hosts that have a `share`. This module does no I/O.

Each message of the relay's own clients adds the share to the debt, and each message that the host gets pays off one. A
host that is owed mail comes before all tiers, but no mail waits for it. A relay without a link to the host hands a
message to a neighbour together with the debt for it.
"""

from __future__ import annotations

from router.choice.class_view import ClassView
from router.decision import Hop

OWED_MAX = 20.0
"""Most messages that are made up for after a host was too busy for its share, so that it gets no burst afterwards."""


class Shares:
    """The debts of one relay, in messages, by class id and smart host."""

    def __init__(self) -> None:
        self._owed: dict[tuple[str, Hop], float] = {}

    def list_due(self, view: ClassView) -> list[Hop]:
        """Return the hosts of a class that have had less than their share, the one that lacks most first."""
        owed = {hop: self._owed.get((view.wanted.class_id, hop), 0.0) for hop in view.shares}
        return sorted((hop for hop in owed if owed[hop] > 0), key=lambda hop: (-owed[hop], hop))

    def note_begin(self, view: ClassView, hop_id: str, count: int, *, from_clients: bool) -> None:
        """Record that attempts begin for `count` messages of a class, which are meant for the hop with this id."""
        for hop, share in view.shares.items():
            self.add(view, hop, count * (share * from_clients - (hop.id == hop_id)))

    def add(self, view: ClassView, hop: Hop, count: float) -> None:
        """Change the debt to a host. What it gets beyond its share counts for one message at most."""
        key = view.wanted.class_id, hop
        self._owed[key] = max(-1.0, min(OWED_MAX, self._owed.get(key, 0.0) + count))
