"""Keeps copies of other relays' mail, and takes it over when its owner is dead: the shell of the rules in rules.py.

The calls of `Copies` are answered on the gossip listener, by every relay. Each queue has a file and a thread.
"""

from __future__ import annotations

import asyncio
import re
import sqlite3
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

import structlog

from gossip.linkstate import NodeId
from smtp_edge.copies.cluster import Cluster, Connection, RefusedError, ask, ask_transfers, connect_all
from smtp_edge.copies.kept_queue import BEGUN, DONE, NO, KeptMessage, KeptQueue, KeptState, SessionOverError, find_kept
from smtp_edge.copies.rules import Verdict, Word, is_dead, judge_owner_away, judge_owner_present
from smtp_edge.queue.errors import StoreError
from smtp_edge.queue.sql.transfer import list_transfers
from smtpmesh.copies.v1 import copies_pb2 as pb

log = structlog.get_logger()
T = TypeVar("T")

LOOK_S = 0.5
"""Between two looks at the owners."""
PAUSE_MAX_S = 10.0
IDS_MAX = 50_000
"""Queue ids in one receipt."""
QUEUE = re.compile(r"[0-9a-f]{32}")


class _Shelf:
    """One queue, its thread, and the stream on which its owner sends."""

    def __init__(self, folder: Path, queue: str) -> None:
        self._thread = ThreadPoolExecutor(1, "kept-queue")
        self.kept = KeptQueue(folder, queue)
        self.stream: object | None = None
        self.free = asyncio.Lock()
        """Held while the mail is taken over, and while an owner begins a session."""
        self.pause_s = self.look_at = 0.0
        """How long nobody is asked about the owner after an answer that changed nothing, and until when."""

    async def run(self, function: Callable[..., T], *values: Any) -> T:
        """Call a method of the file on its thread."""
        return await asyncio.get_running_loop().run_in_executor(self._thread, function, *values)

    async def close(self, *, remove: bool = False) -> None:
        """Close the file."""
        self.stream = None
        await self.run(self.kept.remove if remove else self.kept.close)
        self._thread.shutdown(wait=False)


class Keeper:
    """`adopt` puts messages into the queue of this relay, but for the transfers that others have received.

    `find_received` finds what this relay has received. `on_taken` hears of the end of a takeover by this relay, and
    `on_heir` of one by any: the dead owner, and its heir.

    `describe` says what this relay answers about its own mail: the id of its queue and the keepers of its copies.
    """

    def __init__(
        self,
        folder: Path,
        cluster: Cluster,
        *,
        name: str,
        adopt: Callable[[KeptState, Sequence[KeptMessage], Mapping[str, str]], Awaitable[None]],
        find_received: Callable[[Mapping[str, int]], Awaitable[Mapping[str, str]]],
        on_taken: Callable[[KeptState, int], None],
        on_heir: Callable[[NodeId, NodeId], None],
        describe: Callable[[], tuple[str, Sequence[NodeId]]],
        alone: Callable[[], bool],
    ) -> None:
        self._folder, self._cluster, self._name = folder, cluster, name
        self._find_received = find_received
        self._adopt, self._on_taken, self._describe, self._alone = adopt, on_taken, describe, alone
        self._on_heir = on_heir
        self._shelves: dict[str, _Shelf] = {}
        self.taken: dict[str, dict[str, int]] = {}
        """Names of dead relays -> who has taken over how many of their messages."""
        self._dead = set[NodeId]()
        """Those relays."""

    def owners(self) -> list[str]:
        """Names of the relays whose copies are here."""
        return sorted(shelf.kept.state.owner_name for shelf in self._shelves.values() if not shelf.kept.state.taken)

    async def close(self) -> None:
        """Close all files."""
        for shelf in self._shelves.values():
            await shelf.close()

    # -- calls of other relays -----------------------------------------------------------------------------------------

    async def keep(self, owner: NodeId, parts: AsyncIterator[pb.Part]) -> AsyncGenerator[pb.Receipt, None]:
        """An owner sends what it has committed."""
        opening = (await anext(parts, pb.Part())).opening
        if not QUEUE.fullmatch(opening.queue):
            raise RefusedError("the first part has to name a queue")
        stream = object()
        try:
            shelf, taken = await self._open(owner, opening, stream)
            for start in range(0, len(taken), IDS_MAX):
                yield pb.Receipt(taken=taken[start : start + IDS_MAX], more=True)
            yield pb.Receipt()
            async for part in parts:
                if number := await shelf.run(shelf.kept.add, opening.session, part):
                    yield pb.Receipt(number=number)
        except RefusedError:
            raise
        except SessionOverError as error:
            raise RefusedError(str(error)) from error
        except (sqlite3.Error, OSError) as error:
            log.error("copies.not_kept", owner=opening.owner_name, reason=str(error))
            raise RefusedError(f"the copies cannot be stored: {error}") from error
        finally:
            if opening.queue in self._shelves and self._shelves[opening.queue].stream is stream:
                self._shelves[opening.queue].stream = None

    async def _open(self, owner: NodeId, opening: pb.Opening, stream: object) -> tuple[_Shelf, Sequence[str]]:
        """Begin a session, after a takeover that is under way. Returns what this relay has taken over."""
        while True:
            shelf = self._find_shelf(opening.queue)
            async with shelf.free:
                if self._shelves.get(opening.queue) is not shelf:  # it was removed meanwhile
                    continue
                if shelf.kept.state.owner not in ("", owner):
                    raise RefusedError("the queue is another relay's")
                shelf.stream = stream
                return shelf, await shelf.run(shelf.kept.open, owner, opening.owner_name, opening.session)

    def answer(self, asking: NodeId, request: pb.Question) -> pb.Answer:
        """Another relay is about to take over mail, or asks this one whether it needs its copies."""
        if request.taken:
            self._note_heir(NodeId(request.owner), self._cluster.name_of(asking), request.taken)
            self._on_heir(NodeId(request.owner), asking)
        shelf, (own_queue, keepers) = self._shelves.get(request.queue), self._describe()
        return pb.Answer(
            away=is_dead(self._cluster.standing(), NodeId(request.owner)),
            session=shelf.kept.state.session if shelf is not None else 0,
            own_queue=own_queue,
            kept_by_you=asking in keepers,
        )

    async def find_transfers(self, request: pb.Transfers) -> pb.Received:
        """Another relay takes over mail, and asks what this one has of it."""
        shelf = self._shelves.get(request.queue)
        try:
            newer = await shelf.run(shelf.kept.find_newer, request.sessions) if shelf is not None else []
            return pb.Received(queue_ids=await self._find_received(request.relays), newer=newer)
        except (StoreError, sqlite3.Error) as error:
            raise RefusedError(str(error)) from error

    def _find_shelf(self, queue: str) -> _Shelf:
        if queue not in self._shelves:
            self._shelves[queue] = _Shelf(self._folder, queue)
        return self._shelves[queue]

    # -- the watch over the owners -------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Look after the copies until cancelled."""
        for queue in find_kept(self._folder):
            shelf = self._find_shelf(queue)
            if shelf.kept.state.taken and (count := await shelf.run(shelf.kept.count)):
                self._note_heir(shelf.kept.state.owner, self._name, count)
        while True:
            for owner in self._dead & self._cluster.standing().heard_at.keys():
                self._dead.discard(owner)
                self.taken.pop(self._cluster.name_of(owner), None)
            for queue, shelf in list(self._shelves.items()):
                try:
                    await self._look(queue, shelf)
                except (sqlite3.Error, OSError, StoreError) as error:
                    log.error("copies.takeover_failed", owner=shelf.kept.state.owner_name, reason=str(error))
            await asyncio.sleep(LOOK_S)

    async def _look(self, queue: str, shelf: _Shelf) -> None:
        state, standing = shelf.kept.state, self._cluster.standing()
        if not state.owner or shelf.free.locked():  # a session begins
            return
        if shelf.stream is not None and state.owner in standing.heard_at:
            shelf.pause_s = shelf.look_at = 0.0
            return
        if asyncio.get_running_loop().time() < shelf.look_at:
            return
        if state.taken == BEGUN:
            await self._take_over(shelf)
        elif state.owner in standing.heard_at:
            await self._apply(queue, shelf, await self._judge_present(queue, state))
        elif is_dead(standing, state.owner) and state.taken == NO:
            others = [node for node in standing.heard_at if node != state.owner]
            words = await asyncio.gather(*(self._ask(node, queue, state.owner) for node in others))
            heard = [word for word in words if word]
            verdict = judge_owner_away(shelf.kept.latest, heard, standing, alone=self._alone())
            await self._apply(queue, shelf, verdict)

    async def _judge_present(self, queue: str, state: KeptState) -> Verdict:
        word = await self._ask(state.owner, queue, state.owner)
        return judge_owner_present(queue, word) if word is not None else Verdict.KEEP

    async def _ask(self, node: NodeId, queue: str, owner: NodeId) -> Word | None:
        """What another relay says; None if it does not answer."""
        answer = await ask(self._cluster, node, pb.Question(owner=owner, queue=queue))
        if answer is None:
            return None
        return Word(answer.away, answer.session, answer.own_queue, answer.kept_by_you)

    async def _apply(self, queue: str, shelf: _Shelf, verdict: Verdict) -> None:
        state = shelf.kept.state
        shelf.pause_s = min(PAUSE_MAX_S, shelf.pause_s * 1.2 + LOOK_S / 10)
        shelf.look_at = asyncio.get_running_loop().time() + shelf.pause_s
        if verdict is Verdict.TAKE_OVER and state.taken != DONE:
            await self._take_over(shelf)
        elif verdict is not Verdict.KEEP:
            async with shelf.free:
                if shelf.stream is None:
                    del self._shelves[queue]
                    await shelf.close(remove=True)

    async def _take_over(self, shelf: _Shelf) -> None:
        """Move the mail into the queue of this relay. After an error, or a restart, it goes on."""
        async with shelf.free:
            shelf.stream, began = None, asyncio.get_running_loop().time()
            if shelf.kept.state.taken != BEGUN:
                await shelf.run(shelf.kept.begin_takeover)
            state = shelf.kept.state
            log.warning("copies.takeover", owner=state.owner_name)
            async with connect_all(self._cluster, self._cluster.standing().heard_at) as others:
                reading = asyncio.ensure_future(shelf.run(shelf.kept.read))
                while messages := await reading:
                    reading = asyncio.ensure_future(shelf.run(shelf.kept.read, messages[-1].queue_id))
                    received, newer = await self._find_elsewhere(shelf.kept.queue, messages, others)
                    if newer:
                        await shelf.run(shelf.kept.leave, sorted(newer))
                    await self._adopt(state, [item for item in messages if item.queue_id not in newer], received)
            await shelf.run(shelf.kept.end_takeover)
            count = await shelf.run(shelf.kept.count)
        log.warning(
            "copies.taken_over", owner=state.owner_name, count=count, took_s=asyncio.get_running_loop().time() - began
        )
        if count:
            self._note_heir(state.owner, self._name, count)
            self._on_taken(state, count)
            self._on_heir(state.owner, self._cluster.node_id)
            news = pb.Question(owner=state.owner, queue=shelf.kept.queue, taken=count)
            await asyncio.gather(*(ask(self._cluster, node, news) for node in self._cluster.standing().heard_at))

    async def _find_elsewhere(
        self, queue: str, messages: Sequence[KeptMessage], others: dict[NodeId, Connection]
    ) -> tuple[dict[str, str], set[str]]:
        """Transfers by which other relays have received these messages before their owner died, and the ids of those
        of which they have newer copies, because the owner was about to change its keeper.

        Relays that do not answer are removed from `others`.
        """
        relays = {key: count for item in messages for key, count in list_transfers(item.message).items()}
        question = pb.Transfers(relays=relays, queue=queue, sessions={item.queue_id: item.session for item in messages})
        answers = await asyncio.gather(*(ask_transfers(stub, question) for stub in others.values()))
        there = [(node, answer) for node, answer in zip(list(others), answers, strict=True) if answer is not None]
        for node in others.keys() - {node for node, _ in there}:
            del others[node]
        received = {
            key: f"{queue_id} by {self._cluster.name_of(node)}"
            for node, answer in there
            for key, queue_id in answer.queue_ids.items()
        }
        return received, {queue_id for _, answer in there for queue_id in answer.newer}

    def _note_heir(self, owner: NodeId, heir: str, count: int) -> None:
        """`heir` has taken over mail of a dead relay."""
        self._dead.add(owner)
        self.taken.setdefault(self._cluster.name_of(owner), {})[heir] = count
