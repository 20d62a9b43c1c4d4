"""Connects the owner's and the keeper's side of second copies with the queue of a relay.

Real nodes and simulated relays both build this class. The package takes its time from the running loop, blocks only in
the loop's executors, and reaches other relays only through `Cluster`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Protocol

import structlog

from gossip.linkstate import NodeId
from smtp_edge.config.settings import QueueSettings
from smtp_edge.copies.cluster import Cluster, ask_transfers, connect_all
from smtp_edge.copies.feed import CopySource, Feed
from smtp_edge.copies.keeper import Keeper
from smtp_edge.copies.kept_queue import KeptMessage, KeptState
from smtp_edge.copies.record import CopiesRecord
from smtp_edge.copies.status import CopiesStatus
from smtp_edge.envelope import MailData
from smtp_edge.queue.entry import Claim, HistoryNote
from smtp_edge.queue.sql.store import STEP_COUNT_MAX, DatabaseStore
from smtp_edge.queue.sql.transfer import TAKEN_OVER
from smtpmesh.copies.v1 import copies_pb2 as pb

log = structlog.get_logger()

FOLDER = "copies"
"""The folder in data_dir that has the mail of other relays."""
AFTER_BUG_S = 1.0


class CopiesObserver(Protocol):
    """The rest of the relay, which has to act when mail changes its owner."""

    def taken_over(self, relay: str, count: int, *, done: bool) -> None:
        """Deliver `count` more messages of a dead relay. The last call has `done` set, and gives the total."""

    def regained(self, left: int, lost: Callable[[Claim], bool]) -> None:
        """Forget the claims that are `lost` to another relay. `left` messages remain in the queue."""

    def resume_sending(self) -> None:
        """Look for mail to send: the store allows attempts again."""

    def resolve_doubts(
        self, relay: NodeId, find_received: Callable[[Mapping[str, int]], Awaitable[Mapping[str, str]]]
    ) -> None:
        """Find out which unanswered transfers to a dead relay had arrived. `find_received` asks its heir."""


class SecondCopies:
    """The keeper of a relay, and its feed if its own mail has copies. Build it before the store is opened.

    `source` is the store again if it passes on its changes, and then needs a `record`. `settings` returns the current
    settings, and `clock` the time for lines of history.
    """

    def __init__(
        self,
        cluster: Cluster,
        store: DatabaseStore,
        observer: CopiesObserver,
        *,
        name: str,
        data_dir: Path,
        source: CopySource | None,
        record: CopiesRecord | None,
        settings: Callable[[], QueueSettings],
        clock: Callable[[], datetime],
    ) -> None:
        self._cluster, self._store, self._observer = cluster, store, observer
        self._record, self._settings, self._clock = record, settings, clock
        self.keeper = Keeper(
            data_dir / FOLDER,
            cluster,
            name=name,
            adopt=self._adopt,
            find_received=store.find_received,
            on_taken=lambda state, count: observer.taken_over(state.owner_name, count, done=True),
            on_heir=self._ask_heir,
            describe=self._describe,
            alone=self._may_take_alone,
        )
        if not settings().store:
            store.adopted = self.keeper.taken
        self.feed: Feed | None = None
        if source is not None:
            assert record is not None
            self.feed = source.feed = Feed(
                source,
                data_dir / "queue",
                record,
                cluster,
                name=name,
                hold_s=settings().in_doubt_hold_s,
                wanted=settings().copies > 1,
                defers=lambda: settings().copies_missing == "defer",
                alone=self._may_take_alone,
                on_taken=self._give_up,
                on_sure=observer.resume_sending,
            )
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        """Begin to work, when gossip has started."""
        works = [self.keeper.run, *([self.feed.run] if self.feed is not None else [])]
        self._tasks = [asyncio.create_task(_go_on(work)) for work in works]

    async def stop(self) -> None:
        """Let the keeper confirm what it has, and end."""
        if self.feed is not None:
            await self.feed.stop()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def status(self) -> CopiesStatus:
        """Who has copies of whose mail."""
        owners, feed = tuple(self.keeper.owners()), self.feed
        if feed is None:
            return CopiesStatus(owners=owners)
        return CopiesStatus(feed.wanted, feed.keeper, feed.asks, owners)

    def _may_take_alone(self) -> bool:
        return self._settings().copies_takeover == "alone"

    def _describe(self) -> tuple[str, Sequence[NodeId]]:
        record = self._record
        return (record.queue, record.keepers) if record is not None else ("", ())

    def _ask_heir(self, owner: NodeId, heir: NodeId) -> None:
        """What this relay had sent to a dead one may have arrived."""

        async def find_received(transfers: Mapping[str, int]) -> Mapping[str, str]:
            if heir == self._cluster.node_id:
                return await self._store.find_received(transfers)
            async with connect_all(self._cluster, [heir]) as there:
                answer = await ask_transfers(there[heir], pb.Transfers(relays=transfers)) if there else None
            name = self._cluster.name_of(heir)
            return {key: f"{queue_id} by {name}" for key, queue_id in answer.queue_ids.items()} if answer else {}

        self._observer.resolve_doubts(owner, find_received)

    async def _adopt(self, state: KeptState, messages: Sequence[KeptMessage], received: Mapping[str, str]) -> None:
        """The mail of a dead relay becomes this node's. `received`: transfers of it that others have."""
        note = HistoryNote(self._clock(), "adopted", detail=f"from {state.owner_name}")
        found = [
            (item.message, MailData(len(item.content), item.content, header=item.content[: item.header_bytes]))
            for item in messages
        ]
        added = await self._store.adopt(found, note, received)
        self._observer.taken_over(state.owner_name, added, done=False)
        if self.feed is not None:
            await self.feed.wait_room()

    async def _give_up(self, queue_ids: Sequence[str], relay: str) -> None:
        """Another relay had held this one for dead, and has delivered these messages or will."""
        store, lost = self._store, set[str]()
        note = HistoryNote(self._clock(), "moved", detail=f"{TAKEN_OVER}{relay}")
        for start in range(0, len(queue_ids), STEP_COUNT_MAX):
            lost |= await store.give_up(dict.fromkeys(queue_ids[start : start + STEP_COUNT_MAX], 1), note)
        self._observer.regained(store.entries_count, lambda claim: claim.entry.queue_id in lost)


async def _go_on(work: Callable[[], Awaitable[None]]) -> None:
    """Run it until cancelled, whatever happens: without it mail would wait for ever."""
    while True:
        try:
            await work()
        except Exception:
            log.exception("copies.bug")
        await asyncio.sleep(AFTER_BUG_S)
