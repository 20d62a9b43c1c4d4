"""Protects a node from misbehaving gossip peers.

It limits the signature checks that one peer can cause, temporarily refuses peers that send forged records, and
permanently refuses revoked ones. This module does no I/O.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from gossip.linkstate import NodeId
from gossip.settings import GossipSettings


@dataclass(slots=True)
class VerifyBudget:
    """A token bucket that limits the work that one peer can cause: `rate` tokens a second, at most `burst`."""

    rate: float
    burst: float
    at: float
    tokens: float = field(init=False)

    def __post_init__(self) -> None:
        self.tokens = self.burst

    def take(self, now: float) -> bool:
        """Take a token. Return False if there is none."""
        self.tokens = min(self.burst, self.tokens + max(0.0, now - self.at) * self.rate)
        self.at = now
        if self.tokens < 1.0:
            return False
        self.tokens -= 1.0
        return True


REFUSALS_MAX = 20
"""After a peer has sent this many invalid records, its session is closed and it is refused for a while (quarantine)."""

Revocation = tuple[bytes, bytes]
"""The signed body of a revocation, and its signature."""


class _Quarantine(NamedTuple):
    """The length of a peer's last quarantine, and the monotonic time of its end."""

    length_s: float
    until: float


class ExcludedMembers:
    """The members whose sessions are refused: revoked ones, and those in quarantine for sending bad records.

    `check_revocation` verifies the signature of a revocation. If it is not given, all revocations are ignored.
    """

    def __init__(self, settings: GossipSettings, check_revocation: Callable[[bytes, bytes], NodeId] | None) -> None:
        self._settings = settings
        self._check = check_revocation
        self._quarantine: dict[NodeId, _Quarantine] = {}
        self.revocations: dict[NodeId, Revocation] = {}

    def is_excluded(self, peer: NodeId, now: float) -> bool:
        """Return True if a peer is in quarantine or revoked."""
        return peer in self.revocations or (peer in self._quarantine and now < self._quarantine[peer].until)

    def begin_quarantine(self, peer: NodeId, now: float) -> float:
        """Put a peer in quarantine, and return for how many seconds. The time doubles with each offence."""
        last = self._quarantine.get(peer)
        if last is not None and last.length_s:
            length_s = min(self._settings.quarantine_max_s, 2 * last.length_s)
        else:
            length_s = self._settings.quarantine_first_s
        self._quarantine[peer] = _Quarantine(length_s, now + length_s)
        return length_s

    def quarantined_count(self, now: float) -> int:
        return sum(now < quarantine.until for quarantine in self._quarantine.values())

    def unknown(self, items: Sequence[Revocation]) -> list[Revocation]:
        """Return the revocations that have not been applied yet."""
        known = set(self.revocations.values())
        return [item for item in items if item not in known] if self._check is not None else []

    def revoke(self, revocation: Revocation) -> NodeId | None:
        """Apply a revocation and return the revoked node, or None if it was revoked already.

        Raises ValueError or IdentityError if the revocation is not genuine.
        """
        if self._check is None:
            return None
        node = self._check(*revocation)
        if node in self.revocations:
            return None
        self.revocations[node] = revocation
        return node
