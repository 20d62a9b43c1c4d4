"""Hands deferred mail to other nodes while this node is being drained, without waiting for its retry time.

The mail goes class by class, in the order of the next attempts.

    pass ──> claim_early, while memory has capacity ──> dispatcher (peers only) ──> taken, or back to disk unchanged
      ^                                                                                          │
      └──────────── pause: 2 s, doubling to 15 s while nothing leaves ───────────────────────────┘

Due mail is not handled here: the dispatcher claims it as usual, and the engine sends it to exits and peers. Mail of
classes that no peer takes now stays on disk, and causes no writes.
"""

import asyncio
from collections.abc import Callable

import structlog

from router.decision import Pick, RouteQuery
from router.engine import RoutingEngine
from router.waiting import WaitReason
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.dispatcher import Dispatcher
from smtp_edge.core.queue.entry import EarlyMark

log = structlog.get_logger()

BATCH_MAX = 200
MEMORY_FULL_PAUSE_S = 0.1
"""While a draining node has no room in memory for more deferred mail, it checks again after this time."""
PAUSE_FIRST_S = 2.0
"""The pause between two passes. It doubles, up to `PAUSE_MAX_S`, while no mail leaves."""
PAUSE_MAX_S = 15.0


def may_leave(engine: RoutingEngine, class_id: str, now: float) -> bool:
    """Return True if another node would take deferred mail of this class, now or as soon as a connection is free."""
    answer = engine.pick(RouteQuery(class_id, peers_only=True), now)
    return isinstance(answer, Pick) or answer.reason is WaitReason.NO_SLOT


class DrainHandover:
    """Hands deferred mail to peers while the node drains. `may_leave` tells if a peer would take a class now."""

    def __init__(self, context: Context, dispatcher: Dispatcher, *, may_leave: Callable[[str], bool]) -> None:
        self._store = context.store
        self._clock = context.clock
        self._dispatcher = dispatcher
        self._may_leave = may_leave
        self._wanted = asyncio.Event()

    def begin(self) -> None:
        """Start handing over mail."""
        self._wanted.set()

    def end(self) -> None:
        """Stop handing over mail. Deliveries that are not under way go back to disk."""
        self._wanted.clear()
        self._dispatcher.return_early()

    async def run(self) -> None:
        """Offer the deferred mail to peers again and again while the node drains. Runs until cancelled.

        The pause between two passes doubles while the amount of deferred mail stays the same.
        """
        pause_s = PAUSE_FIRST_S
        previous_count = 0
        while True:
            await self._wanted.wait()
            try:
                deferred_count = await self._pass()
            except StoreError as error:
                # Event drain.claim_failed: A draining node could not load its deferred mail.
                log.error("drain.claim_failed", reason=str(error))
                deferred_count = previous_count
            pause_s = PAUSE_FIRST_S if deferred_count != previous_count else min(PAUSE_MAX_S, 2 * pause_s)
            previous_count = deferred_count
            await asyncio.sleep(pause_s)

    async def _pass(self) -> int:
        """Offer all deferred mail once. Returns the number of deliveries that were deferred when the pass began."""
        classes = [item for item in (await self._store.summary()).classes if item.deferred]
        for item in classes:
            if self._may_leave(item.class_id):
                await self._offer(item.class_id)
        return sum(item.deferred for item in classes)

    async def _offer(self, class_id: str) -> None:
        """Load the deferred mail of a class in batches, before it is due, so that peers take it during the drain."""
        mark: EarlyMark | None = None
        while self._wanted.is_set():
            free_count = self._dispatcher.count_early_free()
            if free_count <= 0:
                await asyncio.sleep(MEMORY_FULL_PAUSE_S)
                continue
            claims = await self._store.claim_early(class_id, min(BATCH_MAX, free_count), self._clock(), after=mark)
            if not claims:
                return
            mark = EarlyMark.of(claims[-1])
            self._dispatcher.submit_early(claims)
