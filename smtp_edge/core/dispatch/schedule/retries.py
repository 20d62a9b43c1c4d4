"""Limits the retries of mail that a host has deferred, so that they do not delay other mail.

A host that defers the mail of one sender still takes that of others. So the number of simultaneous retries follows its
replies: one at first, one more for each retry that it accepts, and half as many after each that it defers again. Only
the first may take its last free connection. A host that has deferred nothing has no such limit.

A queue whose retry was deferred again is not served until its turn. There is one turn every `TURN_S`
for all queues together, so hosts that keep deferring cost this node little, however much mail waits for them.
"""

from collections import deque
from collections.abc import Callable

from router.decision import OutcomeKind
from smtp_edge.core.dispatch.class_queues import ClassQueue
from smtp_edge.core.dispatch.tasks import Tasks
from smtp_edge.core.send.attempt import AttemptResult
from smtp_edge.sinks.engine.blocked import Blocked, MemoryStay

LIMIT_MAX = 64
"""The limit on simultaneous retries at a host is removed once successful retries have raised it beyond this."""
TURN_S = 0.1
"""The time between two turns of paused queues. With a higher value, deferred mail leaves more slowly."""
GIVES_WAY = Blocked("a host has deferred it: other mail comes first", stay=MemoryStay.UNLIMITED, behind_other_mail=True)
HOPS_MAX = 10_000
"""Most hosts for which a limit on simultaneous retries is tracked. The table is cleared when full."""


class RetryLimits:
    """Limits the simultaneous retries at each next hop."""

    def __init__(self) -> None:
        self._limits: dict[str, int] = {}
        """The most retries that may be in progress at the same time, for each host that has deferred mail."""

    def admits(self, hop_id: str, *, running: int, free: int) -> bool:
        """Return True if one more retry may begin at a hop with `running` retries and `free` slots."""
        limit = self._limits.get(hop_id)
        if limit is None or not running:
            return True
        return free > 1 and running < limit

    def learn(self, hop_id: str, result: AttemptResult, *, retry: bool) -> None:
        """Adjust a hop's limit on simultaneous retries: halve it after a 4yz, and add one after an accepted retry."""
        limits = self._limits
        if is_deferral(result):
            if hop_id not in limits and len(limits) >= HOPS_MAX:
                limits.clear()
            limits[hop_id] = max(1, limits.get(hop_id, 1) // 2)
        elif result.kind is OutcomeKind.ACCEPTED and retry and hop_id in limits:
            limits[hop_id] += 1
            if limits[hop_id] > LIMIT_MAX:
                del limits[hop_id]


def is_deferral(result: AttemptResult) -> bool:
    """Return True if the host accepted the session but refused the message with 4yz."""
    return result.kind is OutcomeKind.MESSAGE_REFUSED and result.reply is not None and result.reply.transient


class RetryTurns:
    """Pauses queues of deferred mail in favour of other mail, and resumes them in rotation, one every `TURN_S`."""

    def __init__(self, tasks: Tasks, serve: Callable[[ClassQueue], None]) -> None:
        """Create an empty rotation. `serve` is called with each queue when it is resumed."""
        self._tasks = tasks
        self._serve = serve
        self._paused: deque[ClassQueue] = deque()
        self._is_turning = False

    def pause(self, queue: ClassQueue) -> None:
        """Pause a queue of retries, and put it at the end of the rotation. Does nothing if it is paused already."""
        if queue.paused:
            return
        queue.paused = True
        self._paused.append(queue)
        if not self._is_turning:
            self._is_turning = True
            self._tasks.spawn(self._give_turns())

    async def _give_turns(self) -> None:
        """Resume one paused queue every `TURN_S`, until none is left."""
        while self._paused and not self._tasks.stopping:
            await self._tasks.pause(TURN_S)
            queue = self._paused.popleft()
            queue.paused = False
            self._serve(queue)
        self._is_turning = False
