"""Sends what this relay stores to the keeper of its copies: the shell of owner.py.

A session with a keeper begins with the question what it has taken over. Then go the changes that the last keeper has
not confirmed, new ones in the order of their commits, and between them all waiting mail.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Protocol

import structlog

from gossip.linkstate import NodeId
from smtp_edge.copies.cluster import Cluster, Connection, Stream
from smtp_edge.copies.owner import Group, Owner
from smtp_edge.copies.parts import build_parts
from smtp_edge.copies.record import CopiesRecord
from smtp_edge.copies.rules import find_sure_until, rank_keepers
from smtp_edge.queue.errors import StoreError
from smtp_edge.queue.sqlite.copied import CopyFeed
from smtp_edge.queue.sqlite.copy_capture import QueueChanges, merge
from smtpmesh.copies.v1 import copies_pb2 as pb

log = structlog.get_logger()

TICK_S = 0.2
AGAIN_S = 0.5
"""After a failed session."""
PAGE_COUNT = 100
"""Waiting messages that are copied again in one transaction."""
GROUPS_AHEAD = 4
"""Groups under way while waiting messages are copied again."""
STOP_S = 1.0
"""How long the end of the process waits for the last confirmation."""


CHECK_S = 5.0
"""Between two looks whether the keeper still takes mail itself."""


class KeeperError(Exception):
    """Another relay has to keep the copies; `str()` says why."""


class CopySource(Protocol):
    """A store that passes the changes of each commit to its `feed`."""

    feed: CopyFeed

    async def copy_again(self, after: str, limit: int) -> str:
        """Pass on the waiting messages that follow a queue id. Returns the last id; empty if there are no more."""


class Feed:
    """Satisfies `smtp_edge.queue.sqlite.copied.CopyFeed`.

    `on_taken` gives up messages that another relay has taken over. `on_sure` hears when mail may be sent again.
    """

    def __init__(
        self,
        store: CopySource,
        directory: Path,
        record: CopiesRecord,
        cluster: Cluster,
        *,
        name: str,
        hold_s: float,
        wanted: bool,
        defers: Callable[[], bool],
        alone: Callable[[], bool],
        on_taken: Callable[[Sequence[str], str], Awaitable[None]],
        on_sure: Callable[[], None],
    ) -> None:
        """`wanted`: False if there are only former keepers to ask. `alone`: a keeper needs no majority."""
        self._store, self._directory, self.record = store, directory, record
        self._cluster, self._name = cluster, name
        self.wanted, self._defers, self._alone = wanted, defers, alone
        self._on_taken, self._on_sure = on_taken, on_sure
        self._owner = Owner[QueueChanges](record.keepers, hold_s, _now())
        self._outbox: deque[Group[QueueChanges]] = deque()
        self._awaits = False
        """The keeper has not confirmed what was sent last. What is committed meanwhile becomes its next transaction."""
        self._news, self._confirmed = asyncio.Event(), asyncio.Event()
        self._failure: dict[NodeId, str] = {}

    # -- for the store -------------------------------------------------------------------------------------------------

    def add(self, changes: QueueChanges) -> None:
        """Send the keeper what a commit has changed."""
        group = self._owner.add(changes, len(changes.ended)) if self.wanted else None
        if group is not None:
            self._outbox.append(group)
            self._news.set()

    def when_kept(self, then: Callable[[bool], None]) -> None:
        """Call `then` when the keeper has all changes so far, or has gone; with False if clients must hear 451."""
        if self.wanted:
            self._owner.when_kept(lambda kept: then(kept or not self._defers()))
        else:
            then(True)

    def refuses(self) -> bool:
        """True while there is no keeper, and new mail needs one."""
        return self.wanted and self._owner.alone and self._defers()

    def may_send(self) -> bool:
        """False while the keeper may have taken over this relay's mail."""
        return self._owner.may_send(_now())

    # -- for people ----------------------------------------------------------------------------------------------------

    @property
    def keeper(self) -> str:
        """Name of the relay that has copies of all waiting mail; empty if there is none."""
        owner = self._owner
        return self._cluster.name_of(owner.current) if owner.current and owner.whole else ""

    @property
    def asks(self) -> bool:
        """True while another relay may have taken over."""
        return self._owner.is_unsure(_now())

    # -- the tasks -----------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Judge, ask and send until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._judge())
            group.create_task(self._ask_former())
            if self.wanted:
                group.create_task(self._serve())

    async def stop(self) -> None:
        """Wait a moment for the last confirmations; then nobody waits any more."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STOP_S):
                while self._owner.current and self._owner.groups:
                    self._confirmed.clear()
                    await self._confirmed.wait()
        self._owner.current = None
        self._owner.give_up()

    async def wait_room(self) -> None:
        """Wait until the keeper has most of what was sent, or there is none: the rest is in memory."""
        while len(self._owner.groups) > GROUPS_AHEAD and not self._owner.alone:
            self._confirmed.clear()
            await self._confirmed.wait()

    async def _judge(self) -> None:
        """Several times a second: is this mail certainly still this relay's?"""
        sure = False
        while True:
            now, owner = _now(), self._owner
            owner.judge(find_sure_until(self._cluster.standing(), alone=self._alone()), now)
            owner.tire(now)
            if owner.alone:
                self._confirmed.set()
            if owner.current in owner.unasked and not owner.groups:
                self.add(QueueChanges())  # its confirmation shows that the keeper has not taken over
            if owner.may_send(now) and not sure:
                self._on_sure()
            sure = owner.may_send(now)
            await asyncio.sleep(TICK_S)

    async def _ask_former(self) -> None:
        """Ask relays that may have taken over, and are not the keeper now."""
        while True:
            here = self._cluster.standing().heard_at
            for node in [node for node in self._owner.unasked if node in here]:
                if node == self._owner.current or (self.wanted and node == self._choose()):
                    continue
                try:
                    async with self._cluster.connect(node) as connection:
                        call = await self._open(node, connection)
                        if not self.wanted:
                            await call.write(pb.Part(number=1, whole=True))  # nothing waits that needs a copy
                            await call.read()
                            self._owner.keepers.remove(node)
                            await self._save()
                except (OSError, StoreError) as error:
                    self._note_failure(node, error)
            await asyncio.sleep(TICK_S)

    def _choose(self) -> NodeId | None:
        candidates = rank_keepers(self._cluster.node_id, self._cluster.find_candidates())
        return self._owner.choose(candidates, _now())

    async def _serve(self) -> None:
        """One session after the other."""
        while True:
            node = self._choose()
            if node is None:
                await asyncio.sleep(TICK_S)
                continue
            try:
                async with self._cluster.connect(node) as connection:
                    await self._hold_session(node, connection)
            except* (OSError, StoreError, KeeperError) as group:
                self._note_failure(node, group.exceptions[0])
            self._owner.lose(node, _now(), avoid=True)
            await asyncio.sleep(AGAIN_S if node == self._choose() else 0)

    def _note_failure(self, node: NodeId, error: BaseException) -> None:
        """Log it, unless it is the same as before."""
        reason = str(error) or type(error).__name__
        if self._failure.get(node) != reason:
            self._failure[node] = reason
            log.warning("copies.no_keeper", relay=self._cluster.name_of(node), reason=reason)

    # -- a session -----------------------------------------------------------------------------------------------------

    async def _open(self, node: NodeId, connection: Connection) -> Stream:
        """Begin a session: give up what the keeper has taken over. Returns the stream."""
        asked_at = _now()
        self.record.session += 1
        await self._save()
        call = connection.keep()
        opening = pb.Opening(queue=self.record.queue, session=self.record.session, owner_name=self._name)
        await call.write(pb.Part(opening=opening))
        taken, more = list[str](), True
        while more:
            receipt = await self._read_answer(node, call)
            taken += receipt.taken
            more = receipt.more
        if taken:
            await self._on_taken(taken, self._cluster.name_of(node))
            await call.write(pb.Part(taken_noted=True))
        self._owner.note_answer(node, asked_at)
        return call

    async def _read_answer(self, node: NodeId, call: Stream) -> pb.Receipt:
        """The next receipt: a keeper that is still taking over answers when it has done so."""
        reading = asyncio.ensure_future(call.read())
        try:
            while not reading.done():
                await asyncio.wait({reading}, timeout=TICK_S)
                if node not in self._cluster.standing().heard_at:
                    raise ConnectionError("the relay is away")
        finally:
            reading.cancel()
        return reading.result()

    async def _hold_session(self, node: NodeId, connection: Connection) -> None:
        """Send and receive until something fails."""
        self._owner.name_keeper(node)
        call = await self._open(node, connection)
        self._outbox, self._awaits = deque(self._owner.groups), False
        self._news.set()
        self._owner.open(node)
        self._failure.pop(node, None)
        log.info("copies.session", keeper=self._cluster.name_of(node))
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._send(call))
                group.create_task(self._receive(call))
                group.create_task(self._copy_waiting())
                group.create_task(self._watch())
                group.create_task(self._check(node))
        finally:
            call.cancel()

    async def _send(self, call: Stream) -> None:
        while True:
            while self._outbox and not self._awaits:
                groups, self._outbox = self._outbox, deque()
                changes, number = merge(group.changes for group in groups), groups[-1].number
                for group in groups:
                    group.sent_at = _now()
                    if changes.missed:
                        group.changes = QueueChanges()  # the next session copies all waiting mail
                if changes.missed:
                    raise StoreError("changes of the queue could not be read")
                self._awaits = True
                async for part in build_parts(number, changes, self._directory / "spool"):
                    await call.write(part)
            self._news.clear()
            await self._news.wait()

    async def _receive(self, call: Stream) -> None:
        while True:
            receipt = await call.read()
            self._owner.confirm(receipt.number, _now())
            self._awaits = False
            self._confirmed.set()
            self._news.set()

    async def _copy_waiting(self) -> None:
        """Copy all waiting mail, a little at a time; then other keepers are not needed any more."""
        after = await self._store.copy_again("", PAGE_COUNT)
        while after:
            await self.wait_room()
            after = await self._store.copy_again(after, PAGE_COUNT)
        self.add(QueueChanges(whole=True))
        if await self._is_kept():
            self._owner.note_whole()
            await self._save()
            log.info("copies.whole", keeper=self.keeper)

    async def _is_kept(self) -> bool:
        """True when the keeper has all changes so far; False if that is given up."""
        answer: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._owner.when_kept(lambda kept: None if answer.done() else answer.set_result(kept))
        return await answer

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            if self._owner.is_silent(_now()):
                raise KeeperError("it confirms nothing")

    async def _check(self, node: NodeId) -> None:
        """A keeper that drains or is full is replaced, if there is another one."""
        while True:
            await asyncio.sleep(CHECK_S)
            candidates = self._cluster.find_candidates()
            if candidates and node not in candidates:
                raise KeeperError("it takes no mail now")

    async def _save(self) -> None:
        self.record.keepers = tuple(self._owner.keepers)
        await asyncio.to_thread(self.record.save, self._directory)


def _now() -> float:
    return asyncio.get_running_loop().time()
