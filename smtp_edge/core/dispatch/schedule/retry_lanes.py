"""Limits the retries of mail that a host has deferred, so that they do not delay other mail.

A host that defers the mail of one sender still takes that of others. So retries never take a host's last free
connection, and the number of simultaneous retries follows its replies: one at first, one more for each retry that it
accepts, and half as many after each that it defers again. A host that has deferred nothing has no such limit.

A queue whose retry has to wait, or was deferred again, is not served until its turn. There is one turn every `TURN_S`
for all queues together, so hosts that keep deferring cost this node little, however much mail waits for them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from router.decision import OutcomeKind
from smtp_edge.core.dispatch.blocked import Blocked, Patience
from smtp_edge.core.dispatch.class_queues import ClassQueue
from smtp_edge.core.dispatch.tasks import Tasks
from smtp_edge.core.send.attempt import AttemptResult

WIDTH_MAX = 64
"""The limit on simultaneous retries at a host is removed once successful retries have raised it beyond this."""
TURN_S = 0.1
YIELDS = Blocked("a host has deferred it: other mail comes first", patience=Patience.UNLIMITED)
HOPS_MAX = 10_000
"""Most hosts for which a limit on simultaneous retries is tracked. The table is cleared when full."""


class RetryLanes:
    """Counts and limits the simultaneous retries at each next hop."""

    def __init__(self) -> None:
        self._widths: dict[str, int] = {}
        """The most retries that may be in progress at the same time, for each host that has deferred mail."""
        self._open: dict[str, int] = {}

    def admits(self, hop_id: str, *, inflight: int, free: int) -> bool:
        """Return True if one more retry may begin at a hop with `inflight` transactions and `free` slots."""
        width = self._widths.get(hop_id)
        return width is None or not inflight or (free > 1 and self._open.get(hop_id, 0) < width)

    def begin(self, hop_id: str) -> None:
        """Count a retry that takes a connection to the hop."""
        self._open[hop_id] = self._open.get(hop_id, 0) + 1

    def end(self, hop_id: str) -> None:
        """Count a retry that has freed its connection to the hop."""
        self._open[hop_id] -= 1
        if not self._open[hop_id]:
            del self._open[hop_id]

    def learn(self, hop_id: str, result: AttemptResult, *, retry: bool) -> None:
        """Adjust a hop's limit on simultaneous retries: halve it after a 4yz, and add one after an accepted retry."""
        widths = self._widths
        if is_deferral(result):
            if hop_id not in widths and len(widths) >= HOPS_MAX:
                widths.clear()
            widths[hop_id] = max(1, widths.get(hop_id, 1) // 2)
        elif result.kind is OutcomeKind.ACCEPTED and retry and hop_id in widths:
            widths[hop_id] += 1
            if widths[hop_id] > WIDTH_MAX:
                del widths[hop_id]


def is_deferral(result: AttemptResult) -> bool:
    """Return True if the host accepted the session but refused the message with 4yz."""
    return result.kind is OutcomeKind.MESSAGE_REFUSED and result.reply is not None and result.reply.transient


class RetryTurns:
    """Pauses queues of deferred mail in favour of other mail, and resumes them in rotation, one every `TURN_S`."""

    def __init__(self, tasks: Tasks, serve: Callable[[ClassQueue], None]) -> None:
        """Create an empty rotation. `serve` is called with each queue when it is resumed."""
        self._tasks, self._serve = tasks, serve
        self._waiting: deque[ClassQueue] = deque()
        self._running = False

    def wait(self, queue: ClassQueue) -> None:
        """Pause a queue of retries, and put it at the end of the rotation. Does nothing if it is paused already."""
        if queue.yields:
            return
        queue.yields, queue.blocked = True, YIELDS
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
