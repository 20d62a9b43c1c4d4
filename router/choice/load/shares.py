"""Counts how much mail of each class a node owes to the smart hosts that have a `share`.

Each message of the node's own clients adds the share to the debt, and each message that the host gets pays off one. A
host that is owed mail comes before all tiers, but no mail waits for it. A node without a link to the host hands a
message to a peer together with the debt for it.
"""

from router.choice.views.class_view import ClassView
from router.decision import Hop

DEBT_MAX = 20.0
"""Most messages that are made up for after a host was too busy for its share. With more, it gets a burst afterwards."""
DEBT_MIN = -1.0
"""What a host gets beyond its share counts for one message at most, so that overflow does not cancel its share."""


class Shares:
    """The debts of one node, in messages, by class id and smart host."""

    def __init__(self) -> None:
        self._debts: dict[tuple[str, Hop], float] = {}

    def list_due(self, view: ClassView) -> list[Hop]:
        """Return the hosts of a class that have had less than their share, the one that lacks most first."""
        debts = {hop: self._debts.get((view.destination.class_id, hop), 0.0) for hop in view.shares}
        due = [hop for hop, debt in debts.items() if debt > 0]
        return sorted(due, key=lambda hop: (-debts[hop], hop))

    def note_begin(self, view: ClassView, hop_id: str, count: int, *, from_clients: bool) -> None:
        """Update how much mail is owed to hosts with a promised share, as `count` attempts begin for `hop_id`.

        Each message from a client adds a host's share to its debt, and each message for that host pays off one.
        """
        for hop, share in view.shares.items():
            earned = share if from_clients else 0.0
            paid = 1 if hop.id == hop_id else 0
            self._add(view, hop, count * (earned - paid))

    def take_over_debt(self, view: ClassView, hop_id: str) -> None:
        """Record that a peer has sent a message which it owes to the host with this id."""
        for hop in view.shares:
            if hop.id == hop_id:
                self._add(view, hop, 1)

    def _add(self, view: ClassView, hop: Hop, count: float) -> None:
        key = view.destination.class_id, hop
        self._debts[key] = max(DEBT_MIN, min(DEBT_MAX, self._debts.get(key, 0.0) + count))
