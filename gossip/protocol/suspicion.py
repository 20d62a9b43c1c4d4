"""A session is silent for too long: is the peer dead, or only the path to it? Its other neighbours are asked. Pure.

The question travels along sessions that avoid the suspect, to two of its other neighbours (SWIM's indirect probe, over
sessions that exist already). If one of them hears the suspect, only the local path is bad, and the suspect gets as much
time again. If none does, or none can be asked, the link is withdrawn at once.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from gossip.linkstate import NodeId

ASKED_MAX = 2
HOPS_MAX = 6
FRESH_S = 2.5
"""A neighbour that heard the suspect within this time vouches for it."""


@dataclass(slots=True)
class Suspicion:
    """The question about one suspect."""

    number: int
    until: float
    asked: set[NodeId] = field(default_factory=set)
    vouched: bool = False
    """Another neighbour hears it."""

    def record_answer(self, asked: NodeId, heard: bool) -> None:
        """A neighbour answered."""
        if asked in self.asked:
            self.asked.discard(asked)
            self.vouched = self.vouched or heard

    def decided(self, now: float) -> bool:
        """True if no further answer can change the result."""
        return self.vouched or not self.asked or now >= self.until
