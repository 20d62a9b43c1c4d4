"""Remembers the transfers of peers that have come in the last seconds, so that most mail is known to be new at once.

A peer that lost the reply sends its message again. Whether a transfer is a repeat is certain only with a look at the
disk. Without it, one is certainly the first if its message is younger than this memory and is not in it. Pure; `now` in
monotonic seconds.
"""

from __future__ import annotations

KEPT_S = 8.0
"""`RecentTransfers` remembers each transfer for at least this time, and at most for twice as long."""
INACCURATE_S = 2.0
"""A message may be this much older than its peer says, because ages are sent in whole seconds."""


class RecentTransfers:
    """Remembers the transfers of the last seconds, so that most mail of peers is known to be new at once.

    A peer that has lost a reply sends its message again. In general only the disk can tell whether a transfer is such a
    repeat. But a transfer is certainly the first if its message is younger than this memory and is not in it.
    """

    def __init__(self, now: float) -> None:
        self._since = self._turned_at = now
        self._young, self._old = set[int](), set[int]()
        """Hashes of tokens. A collision only costs a lookup on disk."""

    def add(self, token: str, age_s: float, now: float) -> bool:
        """Remember a transfer of a message of this age. Returns True if it is certainly the first one."""
        if now - self._turned_at >= KEPT_S:
            self._old = self._young if now - self._turned_at < 2 * KEPT_S else set()
            self._young, self._turned_at = set(), now
        key, oldest_s = hash(token), age_s + INACCURATE_S
        first = oldest_s < KEPT_S and oldest_s < now - self._since and key not in self._young and key not in self._old
        self._young.add(key)
        return first
