"""Finds members whose key is in use on two machines: a cloned disk, or an image that was restored beside it.

Each process names its *instance* when it opens a session: the epoch with which it started. A restarted node comes with
a larger one, and its old sessions are dead. If a session with another instance is still alive, two machines use the
key. The one that started first then keeps its sessions, at all peers alike, and the other one is refused. Pure.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from gossip.linkstate import NodeId

INSTANCE_KEY = "smtpmesh-instance"
"""The key under which both ends send their instance in the gRPC metadata."""
INSTANCE_DIGITS_MAX = 30
INSTANCE_BITS = 16
"""Random bits below the epoch, for two machines that start in the same second."""
ALIVE_S = 2.5
"""A session that was heard within this time, two and a half hellos, may belong to a running process."""
MARGIN_S = 0.3
"""Frames of a killed process may arrive this long after its successor's first connection."""
REPORTED_S = 180.0
"""A member counts as duplicated this long after the last sighting; a refused machine tries again each minute."""
REFUSED_S = 600.0
"""How long the later of two machines with one key stays refused, so that it cannot take over while the other restarts.
"""
UNKNOWN_REPLACED_MAX = 3
UNKNOWN_WINDOW_S = 10.0
"""Peers of 0.1.0 send no instance. After `UNKNOWN_REPLACED_MAX` replacements of a live session within this time, the
live session is kept."""


def read_instance(metadata: Iterable[Any] | None) -> int:
    """Return the instance in a peer's metadata; 0 if it is missing or not a number."""
    # Not dict(metadata): in grpcio 1.76 the keys() of grpc.aio.Metadata are pairs, so dict() raises KeyError.
    text = next((str(value) for key, value in metadata or () if key == INSTANCE_KEY), "")
    return int(text) if text.isascii() and text.isdecimal() and len(text) <= INSTANCE_DIGITS_MAX else 0


@dataclass(slots=True)
class Sighting:
    """An observation that two instances of one member seem to run at the same time."""

    first_at: float
    last_at: float
    confirmed: bool = False
    """One instance was heard after the other had appeared, so this is not a restart."""


@dataclass(slots=True)
class DuplicateIdentities:
    """Detects members whose key is used on two machines. An instance of 0 means that the peer sent none."""

    _seen: dict[NodeId, Sighting] = field(default_factory=dict)
    _refused: dict[tuple[NodeId, int], float] = field(default_factory=dict)
    """Until when each losing instance is refused."""
    _replaced: dict[NodeId, list[float]] = field(default_factory=dict)

    def is_refused(self, peer: NodeId, instance: int, now: float) -> bool:
        """Return True if this instance recently lost against another machine with the same key."""
        for key in [key for key, until in self._refused.items() if until <= now]:
            del self._refused[key]
        return (peer, instance) in self._refused

    def keeps_session(self, peer: NodeId, held: int, offered: int, heard_s: float, now: float) -> bool | None:
        """Decide whether to keep a session although its peer opens another one; None if both come from one machine.

        `held` and `offered` are the instances of the old and the new session, and `heard_s` is the time since the old
        one was last heard.
        """
        if heard_s > ALIVE_S or (held == offered and held):
            return None
        if held and offered:
            if self._record(peer, heard_s, now):
                self._refused[peer, max(held, offered)] = now + REFUSED_S
            return held < offered
        times = [at for at in self._replaced.get(peer, ()) if now - at < UNKNOWN_WINDOW_S]
        if len(times) < UNKNOWN_REPLACED_MAX:
            self._replaced[peer] = [*times, now]
            return None
        self._record(peer, heard_s, now)
        return True

    def duplicated(self, now: float) -> tuple[NodeId, ...]:
        """Return the members that were recently seen on two machines, sorted."""
        for node in [node for node, found in self._seen.items() if now - found.last_at > REPORTED_S]:
            del self._seen[node]
        return tuple(sorted(node for node, found in self._seen.items() if found.confirmed))

    def _record(self, peer: NodeId, heard_s: float, now: float) -> bool:
        """Record a sighting. Return True if the member is certainly duplicated."""
        found = self._seen.get(peer)
        if found is None or now - found.last_at > REPORTED_S:
            found = self._seen[peer] = Sighting(now, now)
        found.last_at = now
        found.confirmed = found.confirmed or now - heard_s > found.first_at + MARGIN_S
        return found.confirmed
