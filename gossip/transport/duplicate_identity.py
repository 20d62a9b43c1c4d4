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
"""In the metadata of a gRPC call, from both ends."""
INSTANCE_DIGITS_MAX = 30
INSTANCE_BITS = 16
"""Random bits below the epoch, for two machines that start in the same second."""
ALIVE_S = 2.5
"""A session on which something was heard within this time may belong to a running process: two hellos and a half."""
MARGIN_S = 0.3
"""What a killed process had sent may arrive this long after its successor's first connection."""
REPORTED_S = 180.0
"""A member counts as duplicated this long after the last sighting; a refused machine tries again each minute."""
REFUSED_S = 600.0
"""The refused machine stays out this long after both were alive, so that it does not take over in a restart."""
UNKNOWN_REPLACED_MAX = 3
UNKNOWN_WINDOW_S = 10.0
"""Peers of 0.1.0 name no instance. After so many replacements of a live session within this time the live one stays."""


def read_instance(metadata: Iterable[Any] | None) -> int:
    """The instance that a peer names in its metadata; 0 if there is none, or no number."""
    # Not dict(metadata): in grpcio 1.76 the keys() of grpc.aio.Metadata are pairs, so dict() raises KeyError.
    text = next((str(value) for key, value in metadata or () if key == INSTANCE_KEY), "")
    return int(text) if text.isascii() and text.isdecimal() and len(text) <= INSTANCE_DIGITS_MAX else 0


@dataclass(slots=True)
class Sighting:
    """Two instances of one member at the same time, as it seems."""

    first_at: float
    last_at: float
    confirmed: bool = False
    """Something was heard of the one after the other had appeared: so it is no restart."""


@dataclass(slots=True)
class DuplicateIdentities:
    """Finds members with the same key on two machines. `instance` 0: the peer names none."""

    _seen: dict[NodeId, Sighting] = field(default_factory=dict)
    _refused: dict[tuple[NodeId, int], float] = field(default_factory=dict)
    """Machines that lost, and until when they are refused."""
    _replaced: dict[NodeId, list[float]] = field(default_factory=dict)

    def is_refused(self, peer: NodeId, instance: int, now: float) -> bool:
        """True if another machine with this key was preferred a while ago."""
        for key in [key for key, until in self._refused.items() if until <= now]:
            del self._refused[key]
        return (peer, instance) in self._refused

    def keeps_session(self, peer: NodeId, held: int, offered: int, heard_s: float, now: float) -> bool | None:
        """Whether a session stays although its peer opens another one. None: the same machine, or a restarted one.

        `held` and `offered` are the instances of the two, `heard_s` the time since something was heard on the first.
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
        """Members that were recently seen on two machines, sorted."""
        for node in [node for node, found in self._seen.items() if now - found.last_at > REPORTED_S]:
            del self._seen[node]
        return tuple(sorted(node for node, found in self._seen.items() if found.confirmed))

    def _record(self, peer: NodeId, heard_s: float, now: float) -> bool:
        """Note a sighting; True if the member is duplicated for certain."""
        found = self._seen.get(peer)
        if found is None or now - found.last_at > REPORTED_S:
            found = self._seen[peer] = Sighting(now, now)
        found.last_at = now
        found.confirmed = found.confirmed or now - heard_s > found.first_at + MARGIN_S
        return found.confirmed
