"""Caches for a few seconds which senders and domains the exits of other nodes refuse.

Gossip does not carry such suspensions, because there can be thousands. A node that passes a message on because of one
says so in the transfer. The receiver then sends no more of that mail towards the exit. When the report has lapsed, the
next message goes there again, and either tests the exit or comes back with a new report.
"""

import math
from collections.abc import Iterable

from router.decision import RefusalHint, RouteQuery
from router.health.streaks import build_sender_key

KEPT_S = 10.0
"""How long a report counts. With a higher value, fewer messages make a round trip, and an exit is used again later."""
REPORTS_MAX = 2000
"""Most reports that are kept. The oldest are forgotten first."""


class PeerRefusals:
    """The refusal hints that peers have sent with their transfers, each with the time at which it expires."""

    def __init__(self) -> None:
        self._until: dict[RefusalHint, float] = {}

    def record(self, hints: Iterable[RefusalHint], now: float) -> None:
        """Remember for `KEPT_S` a peer's reports that exits refuse certain senders or domains."""
        for hint in hints:
            self._until.pop(hint, None)
            self._until[hint] = now + KEPT_S
            if len(self._until) > REPORTS_MAX:
                del self._until[next(iter(self._until))]

    def find(self, hop_ids: Iterable[str], query: RouteQuery, now: float) -> list[RefusalHint]:
        """Return the current reports that some of these exits refuse the sender or a domain of a message."""
        if not self._until:
            return []
        possible = []
        for hop_id in hop_ids:
            possible.append(RefusalHint(hop_id, sender=query.sender))
            if query.sender is not None:
                possible.append(RefusalHint(hop_id, sender=build_sender_key(query.sender), is_folded=True))
            possible += [RefusalHint(hop_id, domain=domain) for domain in query.domains]
        return [hint for hint in possible if now < self._until.get(hint, -math.inf)]
