"""Keeps messages that a host has deferred from delaying other mail when they are tried again.

A host that defers the mail of one sender still takes that of others. So its retries never take the last free
connection, and beside each other only as many are open as the host's replies justify: one at first, one more for each
that it accepts, half as many after each that it defers again. Without deferred mail there is no limit.

A class whose retry has to wait, or was deferred again, is asked again in its turn. There is one turn every `TURN_S` for
all classes together, so that hosts which go on deferring cost this node little, however much mail waits for them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from router.decision import OutcomeKind
from smtp_edge.client.attempt import AttemptResult
from smtp_edge.dispatch.class_queues import ClassQueue
from smtp_edge.dispatch.tasks import Tasks

WIDTH_MAX = 64
"""A host that accepted so many retries in a row defers no more: the limit ends."""
TURN_S = 0.1
YIELDS = "a host has deferred it: other mail comes first"
HOPS_MAX = 10_000
"""Hosts with a limit; beyond it all begin anew."""


@dataclass(slots=True)
class Lane:
    """The limit of one host."""

    width: int = 1
    """Retries that may be open at once."""


class RetryLanes:
    """The retries at each next hop, by hop id."""

    def __init__(self) -> None:
        self._lanes: dict[str, Lane] = {}
        self._open: dict[str, int] = {}

    def admits(self, hop_id: str, *, inflight: int, free: int) -> bool:
        """True if one more retry may begin. `inflight`: all transactions with the hop; `free`: further ones."""
        lane = self._lanes.get(hop_id)
        return lane is None or not inflight or (free > 1 and self._open.get(hop_id, 0) < lane.width)

    def begin(self, hop_id: str) -> None:
        """A retry takes a connection."""
        self._open[hop_id] = self._open.get(hop_id, 0) + 1

    def end(self, hop_id: str) -> None:
        """Its connection is free."""
        self._open[hop_id] -= 1
        if not self._open[hop_id]:
            del self._open[hop_id]

    def learn(self, hop_id: str, result: AttemptResult, *, retry: bool) -> None:
        """Take the result of an attempt."""
        lane = self._lanes.get(hop_id)
        if is_deferral(result):
            if lane is None:
                if len(self._lanes) >= HOPS_MAX:
                    self._lanes.clear()
                lane = self._lanes[hop_id] = Lane()
            lane.width = max(1, lane.width // 2)
        elif result.kind is OutcomeKind.ACCEPTED and retry and lane is not None:
            lane.width += 1
            if lane.width > WIDTH_MAX:
                del self._lanes[hop_id]


def is_deferral(result: AttemptResult) -> bool:
    """The host took the session, and put the message off."""
    return result.kind is OutcomeKind.MESSAGE_REFUSED and result.reply is not None and result.reply.transient


class RetryTurns:
    """The classes whose retries wait for their turn."""

    def __init__(self, tasks: Tasks, serve: Callable[[ClassQueue], None]) -> None:
        """`serve` is called with a class when its turn has come."""
        self._tasks, self._serve = tasks, serve
        self._waiting: deque[ClassQueue] = deque()
        self._running = False

    def wait(self, queue: ClassQueue) -> None:
        """Serve the class no more until its turn comes."""
        if queue.yields:
            return
        queue.yields, queue.held_because = True, YIELDS
        self._waiting.append(queue)
        if not self._running:
            self._running = True
            self._tasks.spawn(self._give_turns())

    async def _give_turns(self) -> None:
        while self._waiting and not self._tasks.stopping:
            await self._tasks.pause(TURN_S)
            queue = self._waiting.popleft()
            queue.yields = False
            self._serve(queue)
        self._running = False
