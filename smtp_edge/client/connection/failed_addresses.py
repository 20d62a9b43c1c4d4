"""Addresses that failed recently: they are tried last, so that a dead one does not cost every session its timeout.

Pure: `now` in seconds. No address is left out: if all have failed, all are tried.
"""

from __future__ import annotations

from collections.abc import Sequence

SHUN_S = 60.0
ADDRESSES_MAX = 10_000
"""Remembered addresses; beyond it the list starts again, so that remotes cannot make it grow."""


class FailedAddresses:
    """The addresses that failed within `SHUN_S`."""

    def __init__(self) -> None:
        self._until: dict[str, float] = {}

    def note_failure(self, address: str, now: float) -> None:
        """No session came about there."""
        if len(self._until) >= ADDRESSES_MAX:
            self._until.clear()
        self._until[address] = now + SHUN_S

    def note_session(self, address: str) -> None:
        """A session with the address was opened."""
        self._until.pop(address, None)

    def order(self, addresses: Sequence[str], now: float) -> list[str]:
        """The same addresses, with recently failed ones last."""
        return sorted(addresses, key=lambda address: self._until.get(address, 0.0) > now)
