"""Limits the large messages that are sent to one provider's API at once, because a request is built in memory."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

from router.reading import Move, Silence
from smtp_edge.core.send.attempt import AttemptResult, DeliveryJob
from smtp_edge.core.send.transaction.result import build_cancelled

LARGE_BYTES = 1024 * 1024
"""A message above this size counts towards `LARGE_COUNT_MAX`."""
LARGE_COUNT_MAX = 4
"""The most large messages that are sent to one provider at once, without unanswered ones. The others wait."""


class LargeTurns:
    """The turns of large messages at one provider. A message that goes unanswered passes its turn on."""

    def __init__(self) -> None:
        self._turns = asyncio.Semaphore(LARGE_COUNT_MAX)
        self._silence_count = 0

    async def send(self, job: DeliveryJob, send: Callable[[DeliveryJob], Awaitable[AttemptResult]]) -> AttemptResult:
        """Call `send` in the job's turn. If the provider falls silent before that, the message is routed again."""
        if job.data.size_bytes <= LARGE_BYTES:
            return await send(job)
        count_before = self._silence_count
        await self._turns.acquire()
        has_turn = True

        def hear_silence(silence: Silence) -> Move:
            nonlocal has_turn
            if has_turn:
                has_turn = False
                self._silence_count += 1
                self._turns.release()
            return job.on_silence(silence)

        try:
            if self._silence_count != count_before:
                return build_cancelled("the provider has left an earlier message unanswered")
            return await send(replace(job, on_silence=hear_silence))
        finally:
            if has_turn:
                self._turns.release()
