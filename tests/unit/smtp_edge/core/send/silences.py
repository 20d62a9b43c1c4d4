"""Short patience for tests, and a callback that remembers the silences that it is told of."""

import asyncio

import pytest

from router.reading import Move, Silence, Step
from smtp_edge.core.send import delivery_client, patience, silence
from smtp_edge.core.send.transaction import driver, stream_sender
from tests.waiting import LIMIT_S


def shorten_patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give hops that the client has not met yet a patience of a tenth of a second, whatever the size of a message."""
    for name in ("OPENING_MIN_S", "TRANSACTION_MIN_S", "PEER_MIN_S", "FIRST_VERDICT_S"):
        monkeypatch.setattr(patience, name, 0.1)
    monkeypatch.setattr(patience, "BYTES_PER_S", 10**12)
    monkeypatch.setattr(silence, "REPEAT_S", 0.02)
    for module in (silence, driver, stream_sender):
        monkeypatch.setattr(module, "UNWATCHED_S", 0.02)
    for module in (silence, delivery_client):
        monkeypatch.setattr(module, "TICK_S", 0.01)


class Listener:
    """An `on_silence` that leaves after it has stayed `stays` times. After the final dot, it does `after_dot`."""

    def __init__(self, stays: int = 0, after_dot: Move = Move.STAY) -> None:
        self._after_dot = after_dot
        self.heard: list[Silence] = []
        self._stays = stays
        self._reports = asyncio.Semaphore(0)

    def __call__(self, report: Silence) -> Move:
        self.heard.append(report)
        self._reports.release()
        if len(self.heard) <= self._stays:
            return Move.STAY
        return Move.LEAVE if report.can_leave else self._after_dot

    @property
    def steps(self) -> set[tuple[Step, bool]]:
        """The steps that were reported, each with whether the message could leave."""
        return {(report.step, report.can_leave) for report in self.heard}

    async def wait(self, count: int) -> None:
        """Wait for this many more reports."""
        for _ in range(count):
            await asyncio.wait_for(self._reports.acquire(), LIMIT_S)
