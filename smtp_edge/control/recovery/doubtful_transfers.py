"""Avoids duplicates when a node dies after being sent a message but before replying.

This node asks the node that took over the dead node's queue whether the message had arrived. If so, the message is
not sent again, since that node will deliver it.
"""

import asyncio
from collections.abc import Callable
from datetime import datetime

import structlog

from gossip.linkstate import NodeId
from router.decision import Hop, HopKind
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.dispatch.dispatcher import Dispatcher
from smtp_edge.core.queue.entry import Claim, DeliveryState, HistoryNote, Key, OperatorDecision, Settlement
from smtp_edge.core.queue.history_events import (
    HistoryEvent,
)
from smtp_edge.core.queue.ownership import FindReceived
from smtp_edge.core.queue.search.selection import FIRST, SearchPosition, Selection
from smtp_edge.core.queue.sql.store import DatabaseStore
from smtp_edge.core.queue.sql.writing.insert import accept_key

log = structlog.get_logger()

PAGE = 500
ROUNDS_MAX = 5
ROUND_PAUSE_S = 0.2
"""The pause before trying again to end deliveries that could not be changed because they were being attempted."""


class DoubtfulTransfers:
    """Finds out in the background whether messages had reached a node that died before it replied.

    Those that had are not sent again.
    """

    def __init__(self, store: DatabaseStore, dispatcher: Dispatcher, clock: Callable[[], datetime]) -> None:
        self._store = store
        self._dispatcher = dispatcher
        self._clock = clock
        self._tasks: set[asyncio.Task[None]] = set()

    def look(self, relay: NodeId, find_received: FindReceived) -> None:
        """Start a task that ends the deliveries which had reached the dead `relay`, although it never replied.

        `find_received` asks the node that has taken over its mail.
        """
        task = asyncio.create_task(self._look(relay, find_received))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _look(self, relay: NodeId, find_received: FindReceived) -> None:
        try:
            await self.end_received(relay, find_received)
        except StoreError as error:
            # Event queue.doubts_left: The queue could not tell which deliveries a dead node had received.
            log.error("queue.doubts_left", relay=relay, reason=str(error))

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def end_received(self, relay: NodeId, find_received: FindReceived) -> int:
        """Mark as relayed the deliveries that the dead `relay` had received without replying.

        Return their number. Raises StoreError.
        """
        ended = 0
        for number in range(ROUNDS_MAX):
            if number:
                await asyncio.sleep(ROUND_PAUSE_S)
            received_count, changed = await self._end_once(Hop(HopKind.PEER, relay).id, find_received)
            ended += changed
            if received_count == changed:
                break
        if ended:
            # Event queue.doubts_ended: Deliveries that a dead node had received without replying were marked as
            #   relayed.
            log.info("queue.doubts_ended", relay=relay, deliveries=ended)
        return ended

    async def _end_once(self, hop: str, find_received: FindReceived) -> tuple[int, int]:
        """Make one attempt to end the deliveries that the dead peer `hop` had received without replying.

        Returns how many it had received, and how many of those could be ended now.
        """
        received_count = 0
        changed = 0
        after: SearchPosition | None = FIRST
        while after is not None:
            page = await self._store.find(Selection(in_doubt_hop=hop), PAGE, after=after)
            claims = {accept_key(item.delivery.transfer_token, item.delivery.recipients): item for item in page.found}
            transfers = {key: len(item.entry.trace) for key, item in claims.items()}
            received = await find_received(transfers) if transfers else {}
            received_count += len(received)
            changed += await self._end([(claims[key], new_id) for key, new_id in received.items()])
            after = page.after
        return received_count, changed

    async def _end(self, arrived: list[tuple[Claim, str]]) -> int:
        """Mark deliveries as relayed, and return how many.

        They are taken from the dispatcher first, so that no new attempt begins.
        """
        if not arrived:
            return 0
        keys = {claim.key for claim, _ in arrived}
        taken = {waiting.key: waiting for waiting in self._dispatcher.take_out(lambda claim: claim.key in keys)}
        changed: set[Key] = set()
        try:
            wanted = [
                (claim, new_id)
                for claim, new_id in arrived
                if claim.delivery.state is not DeliveryState.CLAIMED or claim.key in taken
            ]
            applied = await self._store.change([_decide(claim, new_id, self._clock()) for claim, new_id in wanted])
            changed = {claim.key for (claim, _), done in zip(wanted, applied, strict=True) if done}
        finally:
            self._dispatcher.forget_doubts([waiting for key, waiting in taken.items() if key in changed])
            self._dispatcher.take_back([waiting for key, waiting in taken.items() if key not in changed])
        return len(changed)


def _decide(claim: Claim, new_id: str, at: datetime) -> OperatorDecision:
    """Return the change that ends a delivery as relayed, because its peer had received it. `new_id` is its id there."""
    delivery = claim.delivery
    text = f"had arrived; it is {new_id} now"
    note = HistoryNote(at, HistoryEvent.RELAYED, delivery.in_doubt_hop, detail=text)
    end = Settlement(
        delivery.queue_id,
        delivery.copy,
        claim.token,
        DeliveryState.RELAYED,
        hop=delivery.in_doubt_hop,
        reply=text,
        attempted=False,
        notes=(note,),
    )
    return OperatorDecision(delivery.state, end)
