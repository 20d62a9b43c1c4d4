"""Lets the current step of a session run to its end after the message has left, because its answer still counts.

Without that, nobody would learn the usual time of a host that always takes eight seconds for RCPT, and a password that
is refused after five seconds would be tried again and again. No mail is sent in such a session, and it ends early if
other mail needs its connection. The simulator's client uses this module too.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from router.decision import NO_ANSWER, Hop, LateAnswer
from smtp_edge.core.send.attempt import DeliveryJob, OnLateAnswer

LISTEN_S = 25.0
"""How long a late answer is awaited. With a higher value, still slower hosts are learned, and get mail."""
CHECK_S = 0.25
"""How often such a session asks whether its connection is needed."""
KEPT_MAX = 2
"""Most such sessions with one hop. That many unanswered messages eject it, so the answers to both are heard."""


class LeftSessions:
    """The sessions that messages have left, and that are still open."""

    def __init__(self) -> None:
        self._hops: dict[asyncio.Task[LateAnswer], Hop] = {}
        """The task that listens on each session, with the session's hop."""

    def keep(
        self, hop: Hop, job: DeliveryJob, hear: Callable[[], Awaitable[LateAnswer]], close: Callable[[], None]
    ) -> None:
        """Tell the job of the answer that `hear` returns, and then call `close`. Beyond the bound, close at once."""
        if list(self._hops.values()).count(hop) >= KEPT_MAX:
            close()
            return
        task = asyncio.get_running_loop().create_task(_listen(hear, job.must_give_way))
        task.add_done_callback(partial(self._end, close, job.keep_session()))
        self._hops[task] = hop

    async def close(self) -> None:
        """Close all sessions, and tell nobody."""
        for task in self._hops:
            task.cancel()
        await asyncio.gather(*self._hops, return_exceptions=True)

    def _end(self, close: Callable[[], None], tell: OnLateAnswer, task: asyncio.Task[LateAnswer]) -> None:
        del self._hops[task]
        close()
        if task.cancelled():
            return
        answer = NO_ANSWER
        try:
            answer = task.result()
        finally:  # even after a bug, the router must learn that the connection is free
            tell(answer)


async def _listen(hear: Callable[[], Awaitable[LateAnswer]], must_give_way: Callable[[], bool]) -> LateAnswer:
    loop = asyncio.get_running_loop()
    limit = asyncio.timeout(LISTEN_S)
    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal timer
        if not limit.expired() and must_give_way():
            limit.reschedule(loop.time())
        else:
            timer = loop.call_later(CHECK_S, check)

    timer = loop.call_later(CHECK_S, check)
    try:
        async with limit:
            return await hear()
    except TimeoutError:
        return NO_ANSWER
    finally:
        timer.cancel()
