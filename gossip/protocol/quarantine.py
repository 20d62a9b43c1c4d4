"""Peers that a node does not accept: forgers for a while (quarantine), and revoked members for ever. Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from gossip.linkstate import NodeId
from gossip.protocol.verify_budget import PeerQuarantine
from gossip.settings import GossipSettings

REFUSALS_MAX = 20
"""Refused advertisements after which a session is dropped and its peer is quarantined."""

Revocation = tuple[bytes, bytes]
"""Body and signature."""


class ExcludedMembers:
    """Quarantined and revoked members. Without `check_revocation` every revocation is ignored."""

    def __init__(self, settings: GossipSettings, check_revocation: Callable[[bytes, bytes], NodeId] | None) -> None:
        self._settings, self._check = settings, check_revocation
        self._quarantine: dict[NodeId, PeerQuarantine] = {}
        self.revocations: dict[NodeId, Revocation] = {}

    def is_excluded(self, peer: NodeId, now: float) -> bool:
        """True if a peer is in quarantine or revoked."""
        if peer in self.revocations:
            return True
        found = self._quarantine.get(peer)
        return found is not None and now < found.until

    def begin_quarantine(self, peer: NodeId, now: float) -> float:
        """Quarantine a peer. Returns for how long, seconds."""
        settings = self._settings
        found = self._quarantine.setdefault(
            peer, PeerQuarantine(settings.quarantine_first_s, settings.quarantine_max_s)
        )
        return found.begin(now)

    def quarantined_count(self, now: float) -> int:
        """Peers in quarantine."""
        return sum(now < item.until for item in self._quarantine.values())

    def unknown(self, items: Sequence[Revocation]) -> list[Revocation]:
        """Revocations that were not seen before."""
        known = set(self.revocations.values())
        return [item for item in items if item not in known] if self._check is not None else []

    def revoke(self, revocation: Revocation) -> NodeId | None:
        """Apply a revocation. Returns the node that it removes; None if it was removed before.

        ValueError or IdentityError if the revocation is not genuine.
        """
        if self._check is None:
            return None
        node = self._check(*revocation)
        if node in self.revocations:
            return None
        self.revocations[node] = revocation
        return node
