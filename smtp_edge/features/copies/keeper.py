"""Stores second copies of other nodes' queued mail, and delivers that mail if its node dies or loses its disk.

Every node runs such a *keeper*, whatever its own `queue.copies` setting. The copies of each other node's queue have
their own file (kept_queue.py) and thread. `health` reports copies that should be taken over but cannot be. The same
files hold what this node knows as a witness of takeovers by others. This module does the I/O; the rules are in
states.py.
"""

from __future__ import annotations

import asyncio
import re
import sqlite3
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Protocol, TypeVar

import structlog

from gossip.linkstate import NodeId
from gossip.status import MembershipView
from smtp_edge.base.monitoring.findings import Cause
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.queue.sql.store import DatabaseStore
from smtp_edge.core.queue.sql.transfer import count_adoptions, list_transfers
from smtp_edge.core.queue.sqlite import shrink
from smtp_edge.features.copies.cluster import Cluster, Connection, RefusedError, ask, ask_transfers, connect_all
from smtp_edge.features.copies.kept_queue import (
    DAMAGED_SUFFIX,
    KeptMessage,
    KeptQueue,
    KeptState,
    SessionOverError,
    count_kept,
    find_kept,
    is_damage,
    set_aside,
)
from smtp_edge.features.copies.parts import decode_mark, encode_mark
from smtp_edge.features.copies.pasts import TakeoverLogId
from smtp_edge.features.copies.states import (
    AWAY_S,
    KeeperState,
    Orphans,
    TakeoverVerdict,
    Vote,
    compute_sure_until,
    is_away,
    is_dead,
    judge_orphans,
)
from smtpmesh.copies.v1 import copies_pb2 as pb

log = structlog.get_logger()
T = TypeVar("T")

LOOK_S = 0.5
"""The time between two checks whether the nodes whose mail is copied here are still alive."""
PAUSE_MAX_S = 10.0
"""The longest pause between two rounds of asking other nodes what to do with the copies of a queue."""
QUIET_S = 30.0
"""When a node has sent no changes for this long, it is asked whether it still has the queue that was copied.

Its disk may have been replaced.
"""
ASK_BACK_S = 1.0
"""How long a returning node may take to say which mail it has taken back, while it waits for its session."""
IDS_MAX = 50_000
"""The most queue ids in one gRPC message that tells a node which of its mail was taken over."""
RECORD_IDS_MAX = 10_000
"""The most queue ids that a witness of a takeover is sent in one call, and that are checked for that in a second."""
RETIRED_COUNT_MAX = 64
"""The most files that are kept after their copies were taken over or dropped, to answer other nodes.

While there are more, each periodic check deletes one.
"""

_QUEUE = re.compile(r"[0-9a-f]{32}")
_DISK_ERRORS = (sqlite3.Error, OSError, StoreError)
_COPIES_STAY = "a drain waits until {0} has moved its copies to another node, or they are taken over"
_TAKEOVER_STAYS = "a drain waits until another node has recorded what was taken over from {0}; check their disks"
_WAITS_FOR = {
    TakeoverVerdict.AWAIT_MAJORITY: "too few nodes confirm that it is dead",
    TakeoverVerdict.AWAIT_WITNESSES: "they may be out of date, and the nodes that would know do not answer",
    TakeoverVerdict.AWAIT_OWNER: (
        "they are out of date: it has worked without a keeper for them, or this node was restored"
    ),
}


class Heir(Protocol):
    """The local node as a `Keeper` of copies uses it: mainly its queue, which receives the mail of dead nodes.

    Methods that use the queue raise StoreError.
    """

    def may_take_alone(self) -> bool:
        """Return True if this node may take over mail without a majority agreeing that its owner is dead."""

    def describe_queue(self, keeper: NodeId, question: pb.Question) -> pb.Answer:
        """Tell the node `keeper` which queue this node has now, and whether the copies at `keeper` are needed."""

    async def adopt(self, state: KeptState, messages: Sequence[KeptMessage], received: Mapping[str, str]) -> None:
        """Add messages that are taken over from another node to this node's queue.

        `received` identifies the deliveries that the other node had already passed on, and that must not be sent
        again.
        """

    async def wait_copied(self, asking: NodeId) -> None:
        """Wait, for a few seconds at most, until the mail in the queue has a second copy. `asking` waits meanwhile."""

    async def find_safe(self, queue_ids: Sequence[str]) -> list[str]:
        """Return those of the messages that would survive the loss of this disk: they have ended, or have a copy."""

    def note_takeover(self, state: KeptState, count: int) -> None:
        """Handle the news that this node has finished taking over `count` messages of the node named in `state`."""

    def note_heir(self, owner: NodeId, heir: NodeId) -> None:
        """Handle the news that the node `heir`, which may be this one, has taken over the mail of `owner`."""


class _ReplicaFile:
    """The open file with the copies of one other node's queue, its I/O thread, and related state in memory."""

    def __init__(self, kept: KeptQueue) -> None:
        self.kept = kept
        self._thread = ThreadPoolExecutor(1, "kept-queue")
        self.lock = asyncio.Lock()
        """Held while the copies are taken over or dropped, and while their owner begins a session."""
        self.opening: pb.Opening | None = None
        """The request with which the owner of the copies began its current session, or None."""
        self.openings = 0
        """How many sessions the owner of the copies has begun.

        A decision about the copies is discarded if this number changes while the decision is being made.
        """
        self.current = False
        """True if the copies are known to be up to date.

        They were complete, and this node has been in contact with the cluster ever since, so their owner cannot have
        switched to another keeper unnoticed.
        """
        self.ask_at = 0.0
        """When other nodes are next asked about these copies."""
        self.pause_s = 0.0
        """The last pause between two such rounds of questions. It grows with each round."""
        self.owner_has_queue = False
        """True if the owner has shown that it still has this queue, and has been reachable since."""
        self.machine: Sequence[str] = ()
        """The ids of the workers of the owner's machine, if it has named them since this node was started."""
        self.unrecorded: dict[str, int] | None = None
        """The messages taken over here that no witness has recorded; None when the witnesses know everything."""
        self.inform_at = 0.0

    def has_session_with(self, opening: pb.Opening) -> bool:
        """Return True if the process that has built `opening` sends copies now.

        After a power cut, the session of the owner's previous process can still seem open.
        """
        if self.opening is None:
            return False
        return [mark.start for mark in self.opening.lineage] == [mark.start for mark in opening.lineage]

    async def run(self, function: Callable[..., T], *values: Any) -> T:
        """Call a blocking method of the `KeptQueue` in the thread that is reserved for it."""
        return await asyncio.get_running_loop().run_in_executor(self._thread, function, *values)

    async def close(self, *, remove: bool = False) -> None:
        """Close the file of copies, and delete it if `remove` is set. The thread ends when this object is freed."""
        self.opening = None
        await self.run(self.kept.remove if remove else self.kept.close)


class Keeper:
    """Stores copies of other nodes' mail in `folder`, and takes the mail over when its owner dies or loses it.

    `name` is the name of this node.
    """

    def __init__(
        self, folder: Path, cluster: Cluster, store: DatabaseStore, heir: Heir, problems: Problems, *, name: str
    ) -> None:
        self._folder = folder
        self._cluster = cluster
        self._heir = heir
        self._problems = problems
        self._name = name
        self._store = store
        self._replicas: dict[str, _ReplicaFile] = {}
        self._files = asyncio.Lock()
        """Held while a file is opened, deleted or set aside."""
        self._unopened = set(find_kept(folder))
        """Queues whose files exist, but have not been opened since the start."""
        self._old = set(self._unopened)
        """Queues whose copies are from before the start, because their owners have not copied all mail since."""
        self._unmarked: set[str] = set()
        """Those of them that come from a backup, and whose files do not say so yet. They cannot be used until then."""
        self._past = TakeoverLogId(folder)
        self._damaged = set(find_kept(folder, DAMAGED_SUFFIX))
        self.taken: dict[str, dict[str, int]] = {}
        """For the name of each dead node, which nodes have taken over how many of its messages, which may be 0."""
        self.changes_count = 0
        """How often copies or records of takeovers have changed, so that an earlier backup of them is out of date."""
        self._dead: set[NodeId] = set()
        """The ids of the nodes in `taken`."""
        self._called = asyncio.Event()
        """Set when another node calls. A node that nobody has asked to keep copies has nothing to check."""

    def owners(self) -> list[str]:
        """Return the names of the nodes whose mail this node has copies of."""
        states = (replica.kept.state for replica in self._replicas.values())
        return sorted(state.owner_name for state in states if state.owner and state.phase is KeeperState.KEEPING)

    async def count_needed(self) -> int:
        """Count the messages of other nodes for which this node has to stay before it counts as empty.

        These are its copies, and the mail that it took over and no witness has recorded. Copies do not count while
        their owner has the mail and no other node could keep them, or one of two nodes could never be drained.
        `health` shows the reasons for a while.
        """
        count = len(self._unopened)
        here = self._cluster.standing().heard_at.keys()
        for replica in list(self._replicas.values()):
            state = replica.kept.state
            copies = 0
            can_move = replica.machine and self._cluster.find_candidates(replica.machine)
            if can_move or not (replica.owner_has_queue and state.owner in here):
                try:
                    copies = await replica.run(replica.kept.count_copies)
                except sqlite3.Error:
                    copies = 1
            unrecorded = len(replica.unrecorded) if replica.unrecorded and here - {state.owner} else 0
            count += copies + unrecorded
            if copies or unrecorded:
                text = (_COPIES_STAY if copies else _TAKEOVER_STAYS).format(state.owner_name)
                self._problems.show(Cause.COPIES_STAY, state.owner_name, text, lasts_s=QUIET_S, key=replica.kept.queue)
            else:
                self._problems.clear(Cause.COPIES_STAY, replica.kept.queue)
        return count

    async def has_copies(self) -> bool:
        """Return True if any file has copies, or cannot be read."""
        return bool(self._unopened) and await asyncio.to_thread(count_kept, self._folder) > 0

    async def note_restore(self) -> None:
        """Record that the files from before the start come from a backup, so that their copies are not delivered."""
        self._called.set()
        await self._lose_past()
        self._unmarked = set(self._old)
        for queue in sorted(self._unmarked):
            with suppress(_RemovedError, *_DISK_ERRORS):  # a damaged file or a full disk must not prevent the start
                await self._open_replica(queue, create=False)

    async def _lose_past(self) -> None:
        """Abstain from now on in questions about earlier takeovers, because the record of them may have a gap."""
        if self._past.id:
            await asyncio.to_thread(self._past.begin)

    async def close(self) -> None:
        """Close all files."""
        for replica in list(self._replicas.values()):
            await replica.close()

    # -- calls of other nodes ------------------------------------------------------------------------------------------

    async def keep(self, owner: NodeId, parts: AsyncIterator[pb.Part]) -> AsyncGenerator[pb.Receipt, None]:
        """Receive and store the changes of the queue of the node `owner`, and yield a confirmation for each batch.

        The first receipts tell the owner which of its messages were taken over. Raises RefusedError.
        """
        self._called.set()
        opening = (await anext(parts, pb.Part())).opening
        if not _QUEUE.fullmatch(opening.queue):
            raise RefusedError("the first part has to name a queue")
        blank = opening.queue not in self._replicas and opening.queue not in self._unopened
        try:
            try:
                replica, taken = await self._open(owner, opening)
            except _DISK_ERRORS:  # there can be no session, but the owner must not send what was taken over
                if taken := await self._read_taken(owner, opening.queue):
                    for receipt in await self._report_taken(owner, taken, ""):
                        yield receipt
                raise
            for receipt in await self._report_taken(owner, taken, replica.kept.state.heir_name):
                receipt.blank = blank or replica.kept.state.restored
                yield receipt
            async for part in parts:
                if part.taken_noted:
                    replica.unrecorded = None
                if number := await replica.run(replica.kept.add, opening, part):
                    self._note_stored(replica, opening, part)
                    yield pb.Receipt(number=number)
        except ConnectionError:
            raise
        except SessionOverError as error:
            raise RefusedError(str(error)) from error
        except _DISK_ERRORS as error:
            # Event copies.not_kept: This node could not store the copies of another.
            log.error("copies.not_kept", owner=opening.owner_name, reason=str(error))
            await self._set_aside_if_damaged(opening.queue, error)
            raise RefusedError(f"the copies cannot be stored: {error}") from error
        finally:
            self._note_session_end(opening)

    def _note_stored(self, replica: _ReplicaFile, opening: pb.Opening, part: pb.Part) -> None:
        """Record that the changes which end with `part` are on disk, so that the owner is known to be alive."""
        if replica.kept.state.session == opening.session:  # this session has copied all waiting mail
            replica.current = True
            self._old.discard(opening.queue)
            self._unmarked.discard(opening.queue)
        replica.ask_at = _now() + QUIET_S
        if part.ended or part.deliveries or part.whole:
            self.changes_count += 1

    def _note_session_end(self, opening: pb.Opening) -> None:
        """Have the next check ask about a queue at once, unless a newer session has replaced the one that ended."""
        replica = self._replicas.get(opening.queue)
        if replica is not None and replica.opening is opening:
            replica.opening = None
            replica.pause_s = 0.0
            replica.ask_at = 0.0
            replica.owner_has_queue = False

    async def _open(self, owner: NodeId, opening: pb.Opening) -> tuple[_ReplicaFile, list[tuple[str, int]]]:
        """Begin a session in which `owner` sends copies, after waiting for any takeover of its mail to finish.

        Returns the open file, and for each message that was taken over its queue id and its number of takeovers. A
        node with a new key has a new id, and gets the copies of its queue when the former id is away.
        """
        deadline = _now() + AWAY_S
        while is_dead(self._cluster.standing(), owner):  # the new copies would be taken over at once
            if _now() >= deadline:
                raise RefusedError("the keeper considers this relay dead")
            await asyncio.sleep(LOOK_S / 5)
        while True:
            replica = await self._open_replica(opening.queue)
            async with replica.lock:
                kept = replica.kept
                if self._replicas.get(opening.queue) is not replica:  # it was removed meanwhile
                    continue
                if kept.state.owner not in ("", owner) and not is_away(self._cluster.standing(), kept.state.owner):
                    raise RefusedError("the queue is another relay's")
                replica.openings += 1
                await replica.run(kept.end_session)
                if kept.is_ahead_of(opening) and await replica.run(kept.count_copies) > 0:
                    await self._rescue(replica, owner)
                    continue
                if kept.state.phase is KeeperState.TAKING:  # the last step may have reached the queue, but not the file
                    step = _count_adoptions(await replica.run(kept.read))
                    await replica.run(kept.finish_step, await self._store.find_adopted(step))
                taken = await replica.run(kept.open, owner, opening)
                replica.opening = opening
                replica.ask_at = _now() + QUIET_S
                replica.owner_has_queue = True
                replica.machine = opening.machine
                self._problems.clear(Cause.TAKEOVER_BLOCKED, kept.queue)
                await self._save_members(replica, self._cluster.standing())
                return replica, list(taken.items())

    async def _read_taken(self, owner: NodeId, queue: str) -> list[tuple[str, int]]:
        """Return the queue id and number of takeovers of each message taken over from `owner`.

        Writes nothing to disk.
        """
        replica = self._replicas.get(queue)
        if replica is None or replica.kept.state.owner != owner:
            return []
        return list((await replica.run(replica.kept.read_taken)).items())

    async def _report_taken(self, owner: NodeId, taken: Sequence[tuple[str, int]], heir: str) -> list[pb.Receipt]:
        """Build the gRPC messages that tell a returning node which messages this node, or `heir`, has taken over."""
        if taken and not await self._is_taken_back(owner, taken):  # the mail would be on this disk only
            await self._heir.wait_copied(owner)
        pages = (dict(taken[start : start + IDS_MAX]) for start in range(0, len(taken), IDS_MAX))
        return [*(pb.Receipt(taken=page, adoptions=page.values(), more=True) for page in pages), pb.Receipt(heir=heir)]

    async def _is_taken_back(self, owner: NodeId, taken: Sequence[tuple[str, int]]) -> bool:
        """Return True if `owner` has taken back all of `taken` that waits here, so that it will give up nothing.

        It then accepts no copies from this node until it has a keeper itself, so each would wait for the other.
        """
        if len(taken) > IDS_MAX:
            return False
        with suppress(*_DISK_ERRORS):
            waiting = await self._store.find_waiting([queue_id for queue_id, _ in taken])
            question = pb.Transfers(adoptions={key: count + 1 for key, count in taken if key in waiting})
            async with asyncio.timeout(ASK_BACK_S), self._cluster.connect(owner) as connection:
                return waiting <= set((await connection.find_transfers(question)).newer)
        return False

    async def _rescue(self, replica: _ReplicaFile, owner: NodeId) -> None:
        """Take over the copies of a node that was restored from a backup, before its older queue overwrites them.

        Raises RefusedError if the takeover has to wait for answers of other nodes. It needs a majority if `owner` is
        a new id, because the node with the former one may only be cut off.
        """
        verdict = await self._judge_orphans(replica, abandoned=owner == replica.kept.state.owner)
        await self._carry_out(replica, verdict)
        if verdict in _WAITS_FOR:
            raise RefusedError("the keeper has mail that is newer than this queue, and has to take it over first")

    async def answer(self, asking: NodeId, question: pb.Question) -> pb.Answer:
        """Tell another node what this one knows of a queue, and whether it considers the owner dead.

        The owner of that queue may be this node. News in the question, and the consent to a takeover, are on disk
        before the answer is given. Raises RefusedError.
        """
        owner = NodeId(question.owner)
        if question.taken or question.empty:
            self._called.set()
            self._note_heir(owner, self._cluster.name_of(asking), question.taken)
        if question.taken:
            self._heir.note_heir(owner, asking)
        answer = self._heir.describe_queue(asking, question)
        answer.away = owner != self._cluster.node_id and is_dead(self._cluster.standing(), owner)
        try:
            await self._record_as_witness(asking, question, agrees=answer.away and not question.waits)
            with suppress(_RemovedError):
                await self._describe(await self._open_replica(question.queue, create=False), question, answer)
            if asking == owner:
                answer.other_queues.extend(await self._find_earlier_queues(owner, question.queue))
                answer.memos.extend(self._cluster.find_memos(owner) if question.wants_memos else ())
                answer.past = await self._read_past()
        except _DISK_ERRORS as error:
            raise RefusedError(str(error)) from error
        return answer

    async def _read_past(self) -> str:
        async with self._files:
            if not self._past.id:
                await asyncio.to_thread(self._past.begin)
        return self._past.id

    async def _record_as_witness(self, asking: NodeId, question: pb.Question, *, agrees: bool) -> None:
        """Store the news in a question, or else that `asking` may take over or has taken over a third node's mail.

        `agrees` is True if the answer will consent to a takeover. Only a failure to store news is raised.
        """
        is_about_third_relay = question.owner not in (asking, self._cluster.node_id)
        if question.record or question.complete or question.outdated:
            await self._witness(asking, question)
        elif is_about_third_relay and (agrees or question.taken):
            try:
                await self._witness(asking, question)
            except _DISK_ERRORS:  # a full disk must not prevent a takeover
                await self._lose_past()

    async def _find_earlier_queues(self, owner: NodeId, present_queue: str) -> list[str]:
        """Return the ids of the other queues of `owner` of which this node has copies, or knows of taken mail."""
        earlier = []
        for queue, replica in list(self._replicas.items()):
            kept = replica.kept
            if queue == present_queue or kept.state.owner != owner:
                continue
            if await replica.run(kept.has_taken) or await replica.run(kept.count_copies) > 0:
                earlier.append(queue)
        return earlier

    async def _witness(self, asking: NodeId, news: pb.Question) -> None:
        """Write what `asking` says about a queue into that queue's file, which is created if there is none."""
        if not _QUEUE.fullmatch(news.queue):
            raise RefusedError("the question has to name a queue")
        self._called.set()
        replica = await self._open_replica(news.queue)
        name_of = self._cluster.name_of
        await replica.run(replica.kept.witness, asking, news, name_of(NodeId(news.owner)), name_of(asking))
        self.changes_count += 1

    async def _describe(self, replica: _ReplicaFile, question: pb.Question, answer: pb.Answer) -> None:
        """Add to an answer what the file of the queue in question says."""
        has_taken = await replica.run(replica.kept.has_taken)
        state = replica.kept.state
        answer.has_file = has_taken or state.phase is not KeeperState.TAKEN or state.session > 0
        answer.session = state.find_whole(decode_mark(question.mark))
        answer.outdated = state.outdated
        answer.heirs.extend(state.heirs)
        if has_taken or state.phase is KeeperState.TAKING or await self._will_rescue(replica, question):
            answer.heirs.append(self._cluster.node_id)

    async def _will_rescue(self, replica: _ReplicaFile, question: pb.Question) -> bool:
        """Return True if a question shows that the owner was restored, so that the copies have to be taken over."""
        if not question.HasField("opening") or replica.has_session_with(question.opening):
            return False
        return replica.kept.is_ahead_of(question.opening) and await replica.run(replica.kept.count_copies) > 0

    async def find_transfers(self, request: pb.Transfers) -> pb.Received:
        """Tell a node that is taking over mail which of the messages it need not deliver. Raises RefusedError.

        These are the ones that this node has received, has taken over itself, or has newer copies of.
        """
        replica = self._replicas.get(request.queue)
        mark = decode_mark(request.mark)
        try:
            newer = list(await self._store.find_adopted(request.adoptions))
            if replica is not None:
                newer += await replica.run(replica.kept.find_newer, request.sessions, mark)
                newer += await replica.run(replica.kept.find_taken, request.adoptions)
            return pb.Received(queue_ids=await self._store.find_received(request.relays), newer=newer)
        except _DISK_ERRORS as error:
            raise RefusedError(str(error)) from error

    # -- watching the owners -------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Check periodically whether copies have to be taken over or dropped. Runs until cancelled.

        An error with the copies of one queue does not affect the others.
        """
        if not (self._unopened or self._damaged):
            await self._called.wait()
        reachable: set[NodeId] = set()
        while True:
            reachable_before = reachable
            reachable = set(self._cluster.standing().heard_at)
            if reachable != reachable_before:
                self._note_presence(reachable)
            for queue in sorted({*self._replicas, *self._unopened}):
                try:
                    await self._check_copies(await self._open_replica(queue, create=False))
                except _RemovedError:
                    continue
                except Exception as error:  # a malformed copy can cause any error
                    await self._note_failure(queue, error)
            await self._tidy_up()
            await asyncio.sleep(LOOK_S)

    def _note_presence(self, reachable: set[NodeId]) -> None:
        """Update the state after nodes have joined or left, so that the next check asks about their copies at once."""
        for owner in self._dead & reachable:
            self._dead.discard(owner)
            self.taken.pop(self._cluster.name_of(owner), None)
        for replica in self._replicas.values():
            is_owner_away = replica.kept.state.owner not in reachable
            if is_owner_away:
                replica.owner_has_queue = False
            if replica.opening is None or is_owner_away:
                replica.pause_s = 0.0
                replica.ask_at = 0.0

    async def _check_copies(self, replica: _ReplicaFile) -> None:
        """Check the copies of one queue. If it is time, ask the owner or the other nodes, and act on the verdict."""
        standing = self._cluster.standing()
        owner = replica.kept.state.owner
        if _now() >= compute_sure_until(standing, alone=False):  # the owner may have replaced this keeper unnoticed
            replica.current = False
        if not owner or replica.lock.locked():
            return
        await self._inform_witnesses(replica)
        with suppress(sqlite3.OperationalError):  # a full disk must not prevent the verdict
            await self._save_members(replica, standing)
        present = owner in standing.heard_at
        if _now() < replica.ask_at or not (present or is_dead(standing, owner)):
            return
        openings = replica.openings
        replica.pause_s = min(PAUSE_MAX_S, replica.pause_s * 1.2 + LOOK_S / 10)
        replica.ask_at = _now() + (QUIET_S if present and replica.opening is not None else replica.pause_s)
        if present:
            verdict = await self._judge_present(replica)
        else:
            verdict = await self._judge_orphans(replica, abandoned=owner not in replica.kept.state.members)
        async with replica.lock:
            if replica.openings == openings and (present or is_dead(self._cluster.standing(), owner)):
                await self._carry_out(replica, verdict)

    async def _save_members(self, replica: _ReplicaFile, standing: MembershipView) -> None:
        """Save the current members of the cluster in the file of copies, so that a later majority counts them all."""
        state = replica.kept.state
        members = set(state.members) - standing.forgotten
        if state.owner in standing.heard_at:
            running = {*standing.heard_at, *standing.away_s} - standing.stopped
            members = running if replica.opening is not None else {*members, state.owner}
        held = state.held and state.phase is KeeperState.TAKING
        if members != set(state.members) or held != state.held:
            await replica.run(partial(replica.kept.remember, members=tuple(sorted(members)), held=held))

    async def _judge_present(self, replica: _ReplicaFile) -> TakeoverVerdict:
        """Decide what to do with copies whose owner is reachable, by asking whether it has the mail and needs them."""
        kept = replica.kept
        question = _build_question(replica.kept)
        question.unreported = kept.state.phase is KeeperState.TAKING or await replica.run(kept.has_taken)
        answer = await ask(self._cluster, kept.state.owner, question)
        if answer is None:
            return TakeoverVerdict.KEEP
        replica.owner_has_queue = answer.own_queue == kept.queue and not answer.restored
        if not replica.owner_has_queue:
            return await self._judge_orphans(replica, abandoned=True)
        if replica.opening is None:
            replica.current = False
        if not answer.unsettled and (kept.state.heirs or kept.state.outdated):
            await replica.run(partial(kept.remember, heirs=(), outdated=0))
        return TakeoverVerdict.KEEP if answer.kept_by_you or question.unreported else TakeoverVerdict.DROP

    async def _judge_orphans(self, replica: _ReplicaFile, *, abandoned: bool) -> TakeoverVerdict:
        """Ask the other nodes, and decide whether to take over copies whose owner is dead or has lost the mail."""
        state = replica.kept.state
        if state.phase is not KeeperState.KEEPING:
            return TakeoverVerdict.TAKE_OVER if state.phase is KeeperState.TAKING else TakeoverVerdict.KEEP
        latest = replica.kept.latest
        members = frozenset(state.members)
        orphans = Orphans(state.owner, latest, members, replica.current, abandoned, state.outdated, state.restored)
        others = self._list_others(state.owner)
        alone = self._heir.may_take_alone()
        question = _build_question(replica.kept)
        question.waits = state.restored and not (abandoned or alone)
        answers = await asyncio.gather(*(ask(self._cluster, node, question) for node in others))
        given = {node: answer for node, answer in zip(others, answers, strict=True) if answer is not None}
        with_newer_copy = [node for node, answer in given.items() if answer.session > latest]
        excluded = await self._read_excluded(replica, with_newer_copy)
        votes = {
            node: Vote(answer.away, answer.session, answer.outdated, is_partial=bool(excluded.get(node)))
            for node, answer in given.items()
        }
        return judge_orphans(orphans, votes, self._cluster.standing(), alone=alone)

    async def _read_excluded(self, replica: _ReplicaFile, nodes: Iterable[NodeId]) -> dict[NodeId, set[str]]:
        """Return for each node the ids of the messages in this file of which its tags allow it no copy.

        The file is read once for each distinct list of tags.
        """
        tags_of = {node: self._cluster.tags_of(node) for node in nodes}
        by_tags = {
            tags: await replica.run(replica.kept.find_excluded, tags) for tags in dict.fromkeys(tags_of.values())
        }
        return {node: by_tags[tags] for node, tags in tags_of.items()}

    async def _carry_out(self, replica: _ReplicaFile, verdict: TakeoverVerdict) -> None:
        """Take over, drop or keep the copies as `verdict` says, or report why they wait.

        The caller holds `replica.lock`.
        """
        kept = replica.kept
        count = await replica.run(kept.count_copies) if verdict in _WAITS_FOR else 0
        if count:
            text = (
                f"copies of {count} messages of {kept.state.owner_name} are not delivered: {_WAITS_FOR[verdict]}; start"
                ' the missing nodes, or see `smtpmesh node forget` and queue.copies_takeover = "alone"'
            )
            self._problems.show(Cause.TAKEOVER_BLOCKED, kept.state.owner_name, text, key=kept.queue)
            return
        if verdict in (TakeoverVerdict.TAKE_OVER, TakeoverVerdict.HOLD):
            await self._take_over(replica, hold=verdict is TakeoverVerdict.HOLD)
        elif verdict is TakeoverVerdict.DROP:
            state = kept.state
            # Witnesses may name this node as an heir. Without the file, the owner would suspect a lost disk.
            is_needed = not replica.owner_has_queue or len(state.wholes) > 1 or state.heirs or state.outdated
            if is_needed or await replica.run(kept.has_taken):
                await replica.run(kept.retire)
            else:
                await self._remove(replica)
            if state.phase is KeeperState.KEEPING:
                self.changes_count += 1
        self._problems.clear(Cause.TAKEOVER_BLOCKED, kept.queue)

    # -- taking over ---------------------------------------------------------------------------------------------------

    async def _take_over(self, replica: _ReplicaFile, *, hold: bool) -> None:
        """Move the copies into this node's queue in batches; as held mail if `hold` is set.

        A call after an error or a restart continues where the last one stopped.
        """
        kept = replica.kept
        began = _now()
        count = 0
        replica.opening = None
        if kept.state.phase is KeeperState.KEEPING:
            await replica.run(kept.begin_takeover, hold)
        state = kept.state
        unrecorded = await replica.run(partial(kept.read_taken, by_others=False))
        replica.unrecorded = unrecorded
        # Event copies.takeover: This node begins to take over the mail of which it keeps copies.
        log.warning("copies.takeover", owner=state.owner_name, held=state.held)
        async with connect_all(self._cluster, self._cluster.standing().heard_at) as others:
            after = ""
            excluded = await self._read_excluded(replica, others)
            while messages := await replica.run(kept.read, after):
                received, newer = await self._find_elsewhere(replica, messages, others, excluded)
                wanted = [item for item in messages if item.queue_id not in newer]
                await self._heir.adopt(state, wanted, received)
                await replica.run(kept.finish_step, _count_adoptions(wanted), sorted(newer))
                after = messages[-1].queue_id
                count += len(wanted)
                unrecorded.update(_count_adoptions(wanted))
                if _now() - began >= LOOK_S:  # a short takeover does not wait for the witnesses
                    await self._inform_witnesses(replica)
        await replica.run(kept.retire)
        was_current = replica.current and not state.held
        replica.current = False
        # Event copies.taken_over: This node has taken over the mail of which it kept copies.
        log.warning("copies.taken_over", owner=state.owner_name, count=count, took_s=round(_now() - began, 3))
        if count:
            self._heir.note_takeover(state, count)
            self._heir.note_heir(state.owner, self._cluster.node_id)
        if count or was_current:
            await self._announce_takeover(replica)

    async def _announce_takeover(self, replica: _ReplicaFile) -> None:
        """Tell all nodes how much mail was taken over, so that they no longer report it as waiting at its owner."""
        kept = replica.kept
        total = await replica.run(kept.count_taken)
        self._note_heir(kept.state.owner, self._name, total)
        # Without `waits`, the witnesses would take the news of an empty queue for a request to take it over.
        news = pb.Question(owner=kept.state.owner, queue=kept.queue, taken=total, empty=not total, waits=not total)
        await asyncio.gather(*(ask(self._cluster, node, news) for node in self._cluster.standing().heard_at))

    async def _inform_witnesses(self, replica: _ReplicaFile) -> None:
        """Have the other nodes record what this node has taken over, in case it is gone when the owner returns.

        The owner gives mail up on the word of a witness, so witnesses learn only of mail that does not need this disk.
        """
        unrecorded = replica.unrecorded
        state = replica.kept.state
        if unrecorded is None or _now() < replica.inform_at:
            return
        others = self._list_others(state.owner)
        if not others:
            return
        safe = (await self._heir.find_safe(list(unrecorded)))[:RECORD_IDS_MAX]
        news = pb.Question(owner=state.owner, queue=replica.kept.queue, record={key: unrecorded[key] for key in safe})
        news.complete = len(safe) == len(unrecorded) and state.phase is not KeeperState.TAKING
        pause_s = LOOK_S if len(safe) == RECORD_IDS_MAX else max(LOOK_S, len(unrecorded) / RECORD_IDS_MAX)
        if safe or news.complete:
            answers = await asyncio.gather(*(ask(self._cluster, node, news) for node in others))
            if all(answer is None for answer in answers):
                pause_s = PAUSE_MAX_S
            elif news.complete:
                replica.unrecorded = None
            else:
                for queue_id in safe:
                    del unrecorded[queue_id]
        replica.inform_at = _now() + pause_s

    def _list_others(self, owner: NodeId) -> list[NodeId]:
        return [node for node in self._cluster.standing().heard_at if node != owner]

    async def _find_elsewhere(
        self,
        replica: _ReplicaFile,
        messages: Sequence[KeptMessage],
        others: dict[NodeId, Connection],
        excluded: Mapping[NodeId, set[str]],
    ) -> tuple[dict[str, str], set[str]]:
        """Ask the other nodes about these messages, and remove the nodes that do not answer from `others`.

        Returns the transfers that they accepted before the owner died, and the ids of the messages that they have
        taken over already, or of which they have newer copies because the owner was changing its keeper. A node
        cannot say that of the messages in `excluded`, which it was never given.
        """
        kept = replica.kept
        question = pb.Transfers(
            relays={key: count for item in messages for key, count in list_transfers(item.message).items()},
            queue=kept.queue,
            sessions={item.queue_id: item.session for item in messages},
            mark=encode_mark(kept.state.mark),
            adoptions=_count_adoptions(messages),
        )
        answers = await asyncio.gather(*(ask_transfers(connection, question) for connection in others.values()))
        received: dict[str, str] = {}
        newer = set(await replica.run(kept.find_taken, question.adoptions))
        for node, answer in zip(list(others), answers, strict=True):
            if answer is None:
                del others[node]
                continue
            name = self._cluster.name_of(node)
            received.update({key: f"{queue_id} by {name}" for key, queue_id in answer.queue_ids.items()})
            newer.update(set(answer.newer) - excluded[node])
        return received, newer

    def _note_heir(self, owner: NodeId, heir: str, count: int) -> None:
        """Remember for `status` that the node named `heir` has taken over `count` messages of an absent node."""
        if owner not in self._cluster.standing().heard_at and owner != self._cluster.node_id:
            self._dead.add(owner)
            self.taken.setdefault(self._cluster.name_of(owner), {})[heir] = count

    # -- the files -----------------------------------------------------------------------------------------------------

    async def shrink_files(self) -> None:
        """Give the space of deleted copies back to the file system, in short steps. Runs until cancelled."""
        if not self._unopened:
            await self._called.wait()
        pause_s = shrink.LOOK_S
        while True:
            await asyncio.sleep(pause_s)
            pause_s = shrink.LOOK_S
            for replica in list(self._replicas.values()):
                with suppress(*_DISK_ERRORS):  # it only saves space, and is tried again
                    pause_s = min(pause_s, await replica.run(replica.kept.shrink, _now()))

    async def _open_replica(self, queue: str, *, create: bool = True) -> _ReplicaFile:
        """Return the open file with the copies of a queue, and open it first if necessary.

        If there is no such file, create it if `create` is set, and otherwise raise _RemovedError.
        """
        async with self._files:
            if queue not in self._replicas:
                if not create and queue not in self._unopened:
                    raise _RemovedError
                replica = self._replicas[queue] = _ReplicaFile(await asyncio.to_thread(KeptQueue, self._folder, queue))
                self._unopened.discard(queue)
                self._problems.clear(Cause.TAKEOVER_BLOCKED, queue)
                if taken := await replica.run(partial(replica.kept.read_taken, by_others=False)):
                    self._note_heir(replica.kept.state.owner, self._name, len(taken))
                    replica.unrecorded = taken
                elif witnessed := await replica.run(replica.kept.read_taken):
                    self._note_heir(replica.kept.state.owner, replica.kept.state.heir_name, len(witnessed))
            replica = self._replicas[queue]
            if queue in self._unmarked:
                is_taking = replica.kept.state.phase is KeeperState.TAKING
                await replica.run(partial(replica.kept.remember, restored=True, held=is_taking))
                if replica.kept.state.restored:
                    self._unmarked.discard(queue)
            return replica

    async def _remove(self, replica: _ReplicaFile) -> None:
        async with self._files:
            if self._replicas.get(replica.kept.queue) is replica:
                del self._replicas[replica.kept.queue]
                self._old.discard(replica.kept.queue)
                self._unmarked.discard(replica.kept.queue)
                await replica.close(remove=True)

    async def _note_failure(self, queue: str, error: Exception) -> None:
        """Log and report to `health` that the copies of a queue cannot be read or taken over."""
        replica = self._replicas.get(queue)
        owner = replica.kept.state.owner_name if replica is not None else f"queue {queue}"
        # Event copies.takeover_failed: Copies could not be read or taken over.
        log.error(
            "copies.takeover_failed", owner=owner, reason=str(error), exc_info=not isinstance(error, _DISK_ERRORS)
        )
        self._problems.show(
            Cause.TAKEOVER_BLOCKED, owner, f"the mail of {owner} cannot be taken over: {error}", key=queue
        )
        await self._set_aside_if_damaged(queue, error)

    async def _set_aside_if_damaged(self, queue: str, error: Exception) -> None:
        """If `error` shows that the file of a queue is damaged, close and rename it, so that new copies can be made."""
        if not is_damage(error):
            return
        await self._lose_past()
        async with self._files:
            if (replica := self._replicas.pop(queue, None)) is not None:
                await replica.close()
            self._unopened.add(queue)  # if it cannot be renamed, the next look finds it again
            with suppress(OSError):
                await asyncio.to_thread(set_aside, self._folder, queue)
                self._unopened.discard(queue)
                self._old.discard(queue)
                self._unmarked.discard(queue)
                self._damaged.add(queue)
                self._problems.clear(Cause.TAKEOVER_BLOCKED, queue)

    async def _tidy_up(self) -> None:
        """Report damaged files until an operator removes them, and bound the number of files without copies."""
        for queue in sorted(self._damaged):
            path = self._folder / f"{queue}{DAMAGED_SUFFIX}"
            if await asyncio.to_thread(path.exists):
                text = f"{path} is damaged, and the copies in it cannot be delivered; delete it if their owner has them"
                self._problems.show(Cause.DAMAGED_COPIES, "", text, key=queue)
            else:
                self._damaged.discard(queue)
                self._problems.clear(Cause.DAMAGED_COPIES, queue)
        retired = [replica for replica in self._replicas.values() if replica.kept.state.phase is KeeperState.TAKEN]
        if len(retired) > RETIRED_COUNT_MAX and not (oldest := retired[0]).lock.locked():
            async with oldest.lock:
                if bool(oldest.kept.state.heirs) or await oldest.run(oldest.kept.has_taken):
                    await self._lose_past()
                await self._remove(oldest)


class _RemovedError(Exception):
    """The file with the copies of a queue was deleted before the periodic check reached it."""


def _build_question(kept: KeptQueue) -> pb.Question:
    return pb.Question(owner=kept.state.owner, queue=kept.queue, mark=encode_mark(kept.state.mark))


def _count_adoptions(messages: Sequence[KeptMessage]) -> dict[str, int]:
    """Return for each queue id how often the message will have been taken over or imported, including this takeover."""
    return {item.queue_id: count_adoptions(item.message) + 1 for item in messages}


def _now() -> float:
    return asyncio.get_running_loop().time()
