"""The part of a node that has its waiting mail copied to another relay, and that keeps the copies of others."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import UTC, datetime

import structlog

from gossip.linkstate import NodeId
from smtp_edge.copies.cluster import Cluster
from smtp_edge.copies.feed import Feed
from smtp_edge.copies.keeper import Keeper
from smtp_edge.copies.kept_queue import KeptMessage, KeptState
from smtp_edge.copies.status import CopiesStatus
from smtp_edge.envelope import MailData
from smtp_edge.node.parts import NodeParts
from smtp_edge.node.takeovers import Takeovers
from smtp_edge.queue.entry import HistoryNote
from smtp_edge.queue.sql.store import STEP_COUNT_MAX
from smtp_edge.queue.sql.transfer import TAKEN_OVER
from smtp_edge.queue.sqlite.copied import CopiedStore
from smtpmesh.copies.v1 import copies_pb2 as pb

log = structlog.get_logger()

FOLDER = "copies"
"""In data_dir: the mail of other relays."""
AFTER_BUG_S = 1.0


class SecondCopies:
    """Connects the owner's and the keeper's side with the other parts of a node."""

    def __init__(self, parts: NodeParts, takeovers: Takeovers) -> None:
        self._parts, self._takeovers = parts, takeovers
        settings, record = parts.settings, parts.copies_record
        name, count = settings.node.name, parts.worker.count
        siblings = [f"{name.rpartition('-')[0]}-{number}" for number in range(1, count + 1)] if count > 1 else []
        self._cluster = cluster = Cluster(parts.identity, parts.gossip, siblings)
        self.keeper = Keeper(
            settings.node.data_dir / FOLDER,
            cluster,
            name=name,
            adopt=self._adopt,
            find_received=parts.store.find_received,
            on_taken=lambda state, count: takeovers.taken_over(state.owner_name, count, done=True),
            on_heir=self._ask_heir,
            describe=self._describe,
            alone=self._may_take_alone,
        )
        if not settings.queue.store:
            parts.store.adopted = self.keeper.taken
        self.feed: Feed | None = None
        if isinstance(parts.store, CopiedStore):
            assert record is not None
            self.feed = parts.store.feed = Feed(
                parts.store,
                settings.node.data_dir / "queue",
                record,
                cluster,
                name=name,
                hold_s=settings.queue.in_doubt_hold_s,
                wanted=settings.queue.copies > 1,
                defers=lambda: parts.settings.queue.copies_missing == "defer",
                alone=self._may_take_alone,
                on_taken=self._give_up,
                on_sure=lambda: parts.dispatcher.ask_again(news=True),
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
        await self._takeovers.doubts.stop()

    def status(self) -> CopiesStatus:
        """Who has copies of whose mail."""
        owners, feed = tuple(self.keeper.owners()), self.feed
        if feed is None:
            return CopiesStatus(owners=owners)
        return CopiesStatus(feed.wanted, feed.keeper, feed.asks, owners)

    def _may_take_alone(self) -> bool:
        return self._parts.settings.queue.copies_takeover == "alone"

    def _describe(self) -> tuple[str, Sequence[NodeId]]:
        record = self._parts.copies_record
        return (record.queue, record.keepers) if record is not None else ("", ())

    def _ask_heir(self, owner: NodeId, heir: NodeId) -> None:
        """What this relay had sent to a dead one may have arrived."""

        async def find_received(transfers: Mapping[str, int]) -> Mapping[str, str]:
            if heir == self._cluster.node_id:
                return await self._parts.store.find_received(transfers)
            answer = await self._cluster.find_transfers(heir, pb.Transfers(relays=transfers))
            name = self._cluster.name_of(heir)
            return {key: f"{queue_id} by {name}" for key, queue_id in answer.queue_ids.items()} if answer else {}

        self._takeovers.doubts.look(owner, find_received)

    async def _adopt(self, state: KeptState, messages: Sequence[KeptMessage], received: Mapping[str, str]) -> None:
        """The mail of a dead relay becomes this node's. `received`: transfers of it that others have."""
        note = HistoryNote(datetime.now(UTC), "adopted", detail=f"from {state.owner_name}")
        found = [
            (item.message, MailData(len(item.content), item.content, header=item.content[: item.header_bytes]))
            for item in messages
        ]
        added = await self._parts.store.adopt(found, note, received)
        self._takeovers.taken_over(state.owner_name, added, done=False)
        if self.feed is not None:
            await self.feed.wait_room()

    async def _give_up(self, queue_ids: Sequence[str], relay: str) -> None:
        """Another relay had held this one for dead, and has delivered these messages or will."""
        store, lost = self._parts.store, frozenset(queue_ids)
        note = HistoryNote(datetime.now(UTC), "moved", detail=f"{TAKEN_OVER}{relay}")
        for start in range(0, len(queue_ids), STEP_COUNT_MAX):
            await store.give_up(queue_ids[start : start + STEP_COUNT_MAX], note)
        self._takeovers.regained(store.entries_count, lambda claim: claim.entry.queue_id in lost)


async def _go_on(work: Callable[[], Awaitable[None]]) -> None:
    """Run it until cancelled, whatever happens: without it mail would wait for ever."""
    while True:
        try:
            await work()
        except Exception:
            log.exception("copies.bug")
        await asyncio.sleep(AFTER_BUG_S)
