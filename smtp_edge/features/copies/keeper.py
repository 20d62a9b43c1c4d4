"""The I/O of a keeper and a witness: stores other nodes' copies, votes, and takes over. The rules are in states.py.

Every node runs a `Keeper`, whatever its own `queue.copies` setting. Each other queue has its own file (kept_queue.py)
and thread. The file also holds what this node has recorded about that queue as a witness.

A periodic check decides about the copies of each queue, by the `Presence` of their owner:

    owner      the keeper asks      and then
    REACHABLE  the owner            keeps or drops the copies; if the owner has lost the queue, goes on as for DEAD
    MISSING    nobody               waits
    DEAD       all other members    follows `decide_takeover`; `health` reports a takeover that has to wait

After a takeover, the heir has the witnesses record it, in case the heir is gone when the owner returns. Its
`WitnessBacklog` becomes NONE from any state when the owner has applied the heir's own report:

    state      means                                   leaves by
    NONE       the witnesses need to learn nothing     a takeover begins: LAST_PAGE; a restart finds records: IDS
    IDS        some messages are not recorded          a witness records them: LAST_PAGE, or NONE with the last page
    LAST_PAGE  only the end of the list is unrecorded  a batch is taken over: IDS; a witness records the end: NONE
"""

import asyncio
import enum
import re
import sqlite3
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import structlog

from gossip.linkstate import NodeId
from gossip.status import MembershipView
from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.queue.sql.store import DatabaseStore
from smtp_edge.core.queue.sql.writing.adoption import count_adoptions, list_transfers
from smtp_edge.core.queue.sqlite import shrink
from smtp_edge.features.copies.cluster import Cluster, Connection, RefusedError, ask, ask_transfers, connect_all
from smtp_edge.features.copies.kept_queue import (
    DAMAGED_SUFFIX,
    KeptMessage,
    KeptQueue,
    KeptState,
    SessionOverError,
    count_kept_messages,
    is_damage,
    list_kept_queues,
    set_aside,
)
from smtp_edge.features.copies.parts import decode_position, encode_position
from smtp_edge.features.copies.questions import (
    WitnessDuty,
    build_status_request,
    build_takeover_ids,
    build_takeover_total,
    build_vote_request,
    find_witness_duty,
)
from smtp_edge.features.copies.states import (
    AWAY_S,
    KeeperState,
    Presence,
    TakeoverFacts,
    TakeoverVerdict,
    Vote,
    compute_lease_expiry,
    decide_takeover,
    find_presence,
    has_stayed_dead,
    is_away,
    is_dead,
)
from smtp_edge.features.copies.takeover_log import TakeoverLogId
from smtpmesh.copies.v1 import copies_pb2 as pb

log = structlog.get_logger()

CHECK_S = 0.5
"""The time between two checks of the owners. A takeover begins up to this much later than `AWAY_S` allows."""
PAUSE_FACTOR = 1.2
"""After each round of questions about a queue, the pause is multiplied by this, and `PAUSE_STEP_S` is added.

The first rounds so follow each other at every check, while the other nodes come to see the owner as dead.
"""
PAUSE_STEP_S = CHECK_S / 10
"""Lets the pause grow from 0."""
PAUSE_MAX_S = 10.0
"""The longest pause between two rounds. A takeover that had to wait resumes within this time."""
RETURN_CHECK_S = CHECK_S / 5
"""How often a handshake from an owner that is still listed as dead checks whether gossip has seen it return."""
IDLE_PROBE_S = 30.0
"""An owner that has sent no changes for this long is asked whether it still has the queue: its disk may be new."""
DRAIN_FINDING_S = 30.0
"""How long `health` shows why a drain waits, after the drain's progress was last asked for."""
READOPTION_TIMEOUT_S = 1.0
"""How long a returning owner may take to say which mail it has taken back. Its session and its clients wait."""
IDS_MAX = 50_000
"""The most queue ids in one page of a takeover report, which has to fit into a gRPC message of 4 MiB."""
WITNESS_IDS_MAX = 10_000
"""The most queue ids that a witness is sent in one call. It has to store them within `CALL_TIMEOUT_S`."""
LOOKUPS_PER_S = 10_000
"""How many messages a second are looked up in the queue, to see whether the witnesses may record them yet."""
SHORT_TAKEOVER_S = 0.5
"""For this long, a takeover does not stop to inform the witnesses, so that they do not delay a small one."""
EMPTY_FILES_MAX = 64
"""The most files that are kept without copies, to answer other nodes. Each has a thread and a connection.

While there are more, each check deletes one. If that file has records, this node changes its log id.
"""

_QUEUE_UUID = re.compile(r"[0-9a-f]{32}")
_DISK_ERRORS = (sqlite3.Error, OSError, StoreError)
_DRAIN_AWAITS_COPIES = "a drain waits until {0} has moved its copies to another node, or they are taken over"
_DRAIN_AWAITS_WITNESS = "a drain waits until another node has recorded what was taken over from {0}; check their disks"
_WAITS_FOR = {
    TakeoverVerdict.AWAIT_MAJORITY: "too few nodes confirm that it is dead",
    TakeoverVerdict.AWAIT_WITNESSES: "they may be out of date, and the nodes that would know do not answer",
    TakeoverVerdict.AWAIT_OWNER: (
        "they are out of date: it has worked without a keeper for them, or this node was restored"
    ),
    TakeoverVerdict.AWAIT_OPERATOR: "they are passive",
}


class WitnessBacklog(enum.Enum):
    """What the witnesses have yet to record of a takeover by this node. The module's docstring has the table."""

    NONE = enum.auto()
    IDS = enum.auto()
    LAST_PAGE = enum.auto()


class LocalNode(Protocol):
    """The local node as a `Keeper` of copies uses it: mainly its queue, which receives the mail of dead nodes.

    Methods that use the queue raise StoreError.
    """

    def may_take_alone(self) -> bool:
        """Return True if this node may take over mail without a majority agreeing that its owner is dead."""

    def answer_as_owner(self, keeper: NodeId, question: pb.Question) -> pb.Answer:
        """Answer a status request of `keeper`. This may make the older mail wait for that keeper's report."""

    async def adopt(self, state: KeptState, messages: Sequence[KeptMessage], forwarded: Mapping[str, str]) -> None:
        """Add messages that are taken over from another node to this node's queue.

        `forwarded` identifies the deliveries that the other node had already passed on, and that must not be sent
        again.
        """

    async def wait_until_synced(self, caller: NodeId) -> None:
        """Wait, for a few seconds at most, until the mail in the queue has a second copy. `caller` waits meanwhile."""

    async def find_durable(self, queue_ids: Sequence[str]) -> list[str]:
        """Return those of the messages that would survive the loss of this disk: they have ended, or have a copy."""

    def note_takeover(self, state: KeptState, count: int) -> None:
        """Handle the news that this node has finished taking over `count` messages of the node named in `state`."""

    def note_heir(self, owner: NodeId, heir: NodeId) -> None:
        """Handle the news that the node `heir`, which may be this one, has taken over the mail of `owner`."""


class _ReplicaFile:
    """The open file with the copies of one other node's queue, its I/O thread, and related state in memory."""

    def __init__(self, db: KeptQueue) -> None:
        self.db = db
        self._thread = ThreadPoolExecutor(1, "kept-queue")
        self.lock = asyncio.Lock()
        """Held while the copies are taken over or dropped, and while their owner begins a session."""
        self.handshake: pb.Opening | None = None
        """The handshake of the owner's current session, or None."""
        self.sessions_count = 0
        """How many sessions the owner of the copies has begun.

        A decision about the copies is discarded if this number changes while the decision is being made.
        """
        self.is_up_to_date = False
        """True from the end of a full sync until this node loses touch with the cluster, or the owner moves on."""
        self.ask_at = 0.0
        """When other nodes are next asked about these copies; 0 means at the next check."""
        self.pause_s = 0.0
        """The last pause between two such rounds of questions. It grows with each round."""
        self.silent_witnesses: Sequence[NodeId] = ()
        """The nodes that have not answered the last request for a vote."""
        self.owner_has_queue = False
        """True if the owner has shown that it still has this queue, and has been reachable since."""
        self.owner_workers: Sequence[str] = ()
        """The ids of the workers of the owner's machine, if it has named them since this node was started."""
        self.unwitnessed: dict[str, int] | None = None
        """The adoptions of the messages taken over here that no witness has recorded. See `witness_backlog`."""
        self.inform_at = 0.0
        """When the witnesses are next told about `unwitnessed`."""

    @property
    def witness_backlog(self) -> WitnessBacklog:
        if self.unwitnessed is None:
            return WitnessBacklog.NONE
        return WitnessBacklog.IDS if self.unwitnessed else WitnessBacklog.LAST_PAGE

    def ask_soon(self) -> None:
        """Have the next check ask about these copies, and begin again with short pauses."""
        self.pause_s = 0.0
        self.ask_at = 0.0

    def schedule_next_round(self, presence: Presence) -> None:
        """Set the time of the next round of questions: late during a session, and otherwise after a growing pause."""
        self.pause_s = min(PAUSE_MAX_S, self.pause_s * PAUSE_FACTOR + PAUSE_STEP_S)
        has_session = presence is Presence.REACHABLE and self.handshake is not None
        self.ask_at = _now() + (IDLE_PROBE_S if has_session else self.pause_s)

    async def has_copies_newer_than(self, opening: pb.Opening) -> bool:
        """Return True if the handshake shows a queue from a backup, and there are copies that it would overwrite."""
        return self.db.is_ahead_of(opening) and await self.run(self.db.count_copies) > 0

    def has_session_with(self, opening: pb.Opening) -> bool:
        """Return True if the process that has built `opening` sends copies now.

        After a power cut, the session of the owner's previous process can still seem open.
        """
        if self.handshake is None:
            return False
        return [mark.start for mark in self.handshake.lineage] == [mark.start for mark in opening.lineage]

    async def run[T](self, function: Callable[..., T], *values: Any) -> T:
        """Call a blocking method of the `KeptQueue` in the thread that is reserved for it."""
        return await asyncio.get_running_loop().run_in_executor(self._thread, function, *values)

    async def close(self, *, remove: bool = False) -> None:
        """Close the file of copies, and delete it if `remove` is set. The thread ends when this object is freed."""
        self.handshake = None
        await self.run(self.db.remove if remove else self.db.close)


class Keeper:
    """Stores copies of other nodes' mail in `folder`, and takes the mail over when its owner dies or loses it.

    `name` is the name of this node.
    """

    def __init__(
        self, folder: Path, cluster: Cluster, store: DatabaseStore, local: LocalNode, problems: Problems, *, name: str
    ) -> None:
        self._folder = folder
        self._cluster = cluster
        self._local = local
        self._problems = problems
        self._name = name
        self._store = store
        self._replicas: dict[str, _ReplicaFile] = {}
        self._files_lock = asyncio.Lock()
        """Held while a file is opened, deleted or set aside."""
        self._unopened = set(list_kept_queues(folder))
        """Queues whose files exist, but have not been opened since the start."""
        self._not_resynced = set(self._unopened)
        """Queues whose copies are from before this node's start, and have had no full sync since."""
        self._restore_unsaved: set[str] = set()
        """Queues whose files come from a backup, and do not say so yet. Each use of such a file first saves that."""
        self._log_id = TakeoverLogId(folder)
        self._damaged = set(list_kept_queues(folder, DAMAGED_SUFFIX))
        self.takeover_counts: dict[str, dict[str, int]] = {}
        """For the name of each dead node, which nodes have taken over how many of its messages, which may be 0."""
        self.changes_count = 0
        """How often copies or records of takeovers have changed, so that an earlier backup of them is out of date."""
        self._dead: set[NodeId] = set()
        """The ids of the nodes in `takeover_counts`."""
        self._first_call = asyncio.Event()
        """Set when another node calls. A node that nobody has asked to keep copies has nothing to check."""

    def owners(self) -> list[str]:
        """Return the names of the nodes whose mail this node has copies of."""
        states = (replica.db.state for replica in self._replicas.values())
        return sorted(state.owner_name for state in states if state.owner and state.phase is KeeperState.KEEPING)

    async def count_drain_blockers(self) -> int:
        """Count the other nodes' messages for which a drain of this node waits, and show the reasons in `health`.

        These are its copies, and the mail that it has taken over and that a reachable witness could still record.
        """
        count = len(self._unopened)
        reachable = self._cluster.membership().heard_at.keys()
        for replica in list(self._replicas.values()):
            state = replica.db.state
            copies = await self._count_blocking_copies(replica, is_owner_reachable=state.owner in reachable)
            awaits_witness = replica.witness_backlog is WitnessBacklog.IDS and bool(reachable - {state.owner})
            unwitnessed = len(replica.unwitnessed or ()) if awaits_witness else 0
            count += copies + unwitnessed
            key = replica.db.queue_uuid
            if copies or unwitnessed:
                text = (_DRAIN_AWAITS_COPIES if copies else _DRAIN_AWAITS_WITNESS).format(state.owner_name)
                self._problems.show(Cause.COPIES_STAY, state.owner_name, text, lasts_s=DRAIN_FINDING_S, key=key)
            else:
                self._problems.clear(Cause.COPIES_STAY, key)
        return count

    async def _count_blocking_copies(self, replica: _ReplicaFile, *, is_owner_reachable: bool) -> int:
        """Count the copies in one file that a drain waits for. A file that cannot be read counts as one.

        Copies that no other node could keep do not count while their owner has the mail. Otherwise one of two nodes
        could never be drained. Passive copies never count, because nothing promises that they move.
        """
        state = replica.db.state
        if state.passive and state.phase is KeeperState.KEEPING:
            return 0
        can_move = replica.owner_workers and self._cluster.find_candidates(replica.owner_workers)
        owner_has_mail = replica.owner_has_queue and is_owner_reachable
        if owner_has_mail and not can_move:
            return 0
        try:
            return await replica.run(replica.db.count_copies)
        except sqlite3.Error:
            return 1

    async def has_copies(self) -> bool:
        """Return True if a file has copies or cannot be read. Use it at the start: it is False once all are open."""
        return bool(self._unopened) and await asyncio.to_thread(count_kept_messages, self._folder) > 0

    async def note_restore(self) -> None:
        """Record that the files from before the start come from a backup, so that their copies are not delivered."""
        self._first_call.set()
        await self._rotate_log_id()
        self._restore_unsaved = set(self._not_resynced)
        for queue_uuid in sorted(self._restore_unsaved):
            with suppress(_RemovedError, *_DISK_ERRORS):  # a damaged file or a full disk must not prevent the start
                await self._open_replica(queue_uuid, create=False)

    async def _rotate_log_id(self) -> None:
        """Abstain from now on in questions about earlier takeovers, because the record of them may have a gap."""
        if self._log_id.id:
            await asyncio.to_thread(self._log_id.rotate)

    async def close(self) -> None:
        """Close all files."""
        for replica in list(self._replicas.values()):
            await replica.close()

    # -- calls of other nodes ------------------------------------------------------------------------------------------

    async def receive_copies(self, owner: NodeId, parts: AsyncIterator[pb.Part]) -> AsyncGenerator[pb.Receipt]:
        """Serve one session of `owner`: yield the pages of the takeover report, and then an ack for each batch.

        Raises RefusedError.
        """
        self._first_call.set()
        opening = (await anext(parts, pb.Part())).opening
        if not _QUEUE_UUID.fullmatch(opening.queue):
            raise RefusedError("the first part has to name a queue")
        has_no_records = opening.queue not in self._replicas and opening.queue not in self._unopened
        try:
            try:
                replica, taken = await self._open_session(owner, opening)
            except _DISK_ERRORS:  # there can be no session, but the owner must not send what was taken over
                if taken := await self._read_taken(owner, opening.queue):
                    for receipt in await self._report_taken(owner, taken, ""):
                        yield receipt
                raise
            state = replica.db.state
            for receipt in await self._report_taken(owner, taken, state.heir_name):
                receipt.blank = has_no_records or (state.restored and not state.passive)
                receipt.keeps_passive = True
                receipt.joins_fragments = True
                yield receipt
            async for part in parts:
                if part.taken_noted:  # the owner has applied the report, so no witness needs to know
                    replica.unwitnessed = None
                if number := await replica.run(replica.db.apply_part, opening, part):
                    self._note_stored(replica, opening, part)
                    yield pb.Receipt(number=number)
        except ConnectionError:  # RefusedError is an OSError too, but not one of the disk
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
        if replica.db.state.synced_session == opening.session:  # this session has copied all waiting mail
            replica.is_up_to_date = True
            self._not_resynced.discard(opening.queue)
            self._restore_unsaved.discard(opening.queue)
        replica.ask_at = _now() + IDLE_PROBE_S
        if part.ended or part.deliveries or part.whole:
            self.changes_count += 1

    def _note_session_end(self, opening: pb.Opening) -> None:
        """Have the next check ask about a queue at once, unless a newer session has replaced the one that ended."""
        replica = self._replicas.get(opening.queue)
        if replica is not None and replica.handshake is opening:
            replica.handshake = None
            replica.ask_soon()
            replica.owner_has_queue = False

    async def _open_session(self, owner: NodeId, opening: pb.Opening) -> tuple[_ReplicaFile, list[tuple[str, int]]]:
        """Begin a session of `owner`, after any takeover of its mail has finished. Raises RefusedError.

        Returns the open file, and the queue id and adoptions of each message that was taken over.
        """
        await self._wait_until_alive(owner)
        while True:
            replica = await self._open_replica(opening.queue)
            async with replica.lock:
                if self._replicas.get(opening.queue) is not replica:  # it was removed during the wait for the lock
                    continue
                self._check_may_claim(replica, owner)
                replica.sessions_count += 1
                await replica.run(replica.db.end_session)
                if await replica.has_copies_newer_than(opening):
                    # This raises, or leaves no copies, so it happens once. It may also delete the file.
                    await self._take_over_before_resync(replica, owner)
                    continue
                return replica, await self._accept_handshake(replica, owner, opening)

    async def _wait_until_alive(self, owner: NodeId) -> None:
        """Wait until `owner` no longer counts as dead, so that its new copies stay. Raises RefusedError."""
        deadline = _now() + AWAY_S
        while is_dead(self._cluster.membership(), owner):
            if _now() >= deadline:
                raise RefusedError("the keeper considers this relay dead")
            await asyncio.sleep(RETURN_CHECK_S)

    def _check_may_claim(self, replica: _ReplicaFile, owner: NodeId) -> None:
        """Raise RefusedError if the queue belongs to another node id that is not away.

        A node with a new key has a new id, and gets the copies of its queue back. A clone of a running node does not.
        """
        known_owner = replica.db.state.owner
        if known_owner not in ("", owner) and not is_away(self._cluster.membership(), known_owner):
            raise RefusedError("the queue is another relay's")

    async def _accept_handshake(
        self, replica: _ReplicaFile, owner: NodeId, opening: pb.Opening
    ) -> list[tuple[str, int]]:
        """Record the new session, and return the messages for the takeover report. The caller holds the lock."""
        db = replica.db
        if db.state.phase is KeeperState.TAKING:
            # A takeover was interrupted. Its last batch may be in this node's queue without being marked in the file.
            batch = _count_adoptions(await replica.run(db.read_batch))
            await replica.run(db.finish_batch, await self._store.find_adopted(batch))
        taken = await replica.run(db.open_session, owner, opening)
        replica.handshake = opening
        replica.ask_at = _now() + IDLE_PROBE_S
        replica.owner_has_queue = True
        replica.owner_workers = opening.machine
        self._clear_waiting(db.queue_uuid)
        await self._refresh_saved_state(replica, self._cluster.membership())
        return list(taken.items())

    async def _read_taken(self, owner: NodeId, queue_uuid: str) -> list[tuple[str, int]]:
        """Return the queue id and adoptions of each message taken over from `owner`, without writing to disk."""
        replica = self._replicas.get(queue_uuid)
        if replica is None or replica.db.state.owner != owner:
            return []
        return list((await replica.run(replica.db.read_taken)).items())

    async def _report_taken(self, owner: NodeId, taken: Sequence[tuple[str, int]], heir: str) -> list[pb.Receipt]:
        """Build the pages of the report of what this node, or the node named `heir`, has taken over from `owner`.

        The owner drops these messages, which would leave them on this disk only. So they first get a second copy.
        """
        if taken and not await self._was_readopted(owner, taken):
            await self._local.wait_until_synced(owner)
        pages = (dict(taken[start : start + IDS_MAX]) for start in range(0, len(taken), IDS_MAX))
        return [*(pb.Receipt(taken=page, adoptions=page.values(), more=True) for page in pages), pb.Receipt(heir=heir)]

    async def _was_readopted(self, owner: NodeId, taken: Sequence[tuple[str, int]]) -> bool:
        """Return True if none of `taken` waits here that `owner` has not taken over again from this node.

        The report then makes the owner drop nothing, so it need not wait for a second copy. Waiting could deadlock,
        because the owner delays its own report to this node in the same way.
        """
        if len(taken) > IDS_MAX:
            return False
        with suppress(*_DISK_ERRORS):
            waiting = await self._store.find_waiting([queue_id for queue_id, _ in taken])
            # A message that the owner has taken back has one adoption more there than here.
            question = pb.Transfers(adoptions={key: count + 1 for key, count in taken if key in waiting})
            timeout_s = READOPTION_TIMEOUT_S + self._cluster.estimate_delay_s(owner)
            async with asyncio.timeout(timeout_s), self._cluster.connect(owner) as connection:
                return waiting <= set((await connection.find_transfers(question)).newer)
        return False

    async def _take_over_before_resync(self, replica: _ReplicaFile, owner: NodeId) -> None:
        """Take over the copies of a node that was restored from a backup, before its older queue overwrites them.

        Raises RefusedError if the takeover has to wait for answers of other nodes. It needs a majority if `owner` is
        a new id, because the node with the former one may only be cut off. Passive copies need none: they are held.
        """
        state = replica.db.state
        verdict = await self._decide_takeover(replica, owner_lost_queue=owner == state.owner or state.passive)
        await self._carry_out(replica, verdict)
        if verdict in _WAITS_FOR:
            raise RefusedError("the keeper has mail that is newer than this queue, and has to take it over first")

    async def answer(self, caller: NodeId, question: pb.Question) -> pb.Answer:
        """Answer a question of any kind (questions.py), as the owner, a witness and a keeper of the queue at once.

        A vote or a notice is on disk before the answer is given. Raises RefusedError.
        """
        owner = NodeId(question.owner)
        if question.taken or question.empty:
            self._note_takeover_total(owner, caller, question.taken)
        answer = self._local.answer_as_owner(caller, question)
        answer.away = owner != self._cluster.node_id and is_dead(self._cluster.membership(), owner)
        try:
            await self._record_as_witness(caller, question, sees_dead=answer.away)
            with suppress(_RemovedError):  # without a file, this node knows nothing of the queue
                await self._fill_answer(await self._open_replica(question.queue, create=False), question, answer)
            if caller == owner:
                await self._fill_poll_reply(owner, question, answer)
        except _DISK_ERRORS as error:
            raise RefusedError(str(error)) from error
        return answer

    def _note_takeover_total(self, owner: NodeId, heir: NodeId, total: int) -> None:
        """Handle the news that `heir` has finished taking over `total` messages of `owner`."""
        self._first_call.set()
        self._count_takeover(owner, self._cluster.name_of(heir), total)
        if total:
            self._local.note_heir(owner, heir)

    async def _fill_poll_reply(self, owner: NodeId, question: pb.Question, answer: pb.Answer) -> None:
        """Add to an answer what only the owner of the queue is told."""
        answer.other_queues.extend(await self._find_earlier_queues(owner, question.queue))
        answer.memos.extend(self._cluster.find_memos(owner) if question.wants_memos else ())
        answer.past = await self._read_log_id()

    async def _read_log_id(self) -> str:
        """Return this node's log id. The first call on a new disk chooses one."""
        async with self._files_lock:
            if not self._log_id.id:
                await asyncio.to_thread(self._log_id.rotate)
        return self._log_id.id

    async def _record_as_witness(self, caller: NodeId, question: pb.Question, *, sees_dead: bool) -> None:
        """Write into the takeover log what a question requires, such as this node's vote for `caller`."""
        duty = find_witness_duty(question, caller, self._cluster.node_id, sees_dead=sees_dead)
        if duty is WitnessDuty.RECORD_NOTICE:
            await self._write_witness_record(caller, question)
        elif duty is WitnessDuty.RECORD_HEIR:
            try:
                await self._write_witness_record(caller, question)
            except _DISK_ERRORS:  # a full disk must not prevent a takeover
                await self._rotate_log_id()

    async def _find_earlier_queues(self, owner: NodeId, present_queue: str) -> list[str]:
        """Return the ids of the other queues of `owner` of which this node has copies, or knows of taken mail."""
        earlier = []
        for queue_uuid, replica in list(self._replicas.items()):
            db = replica.db
            if queue_uuid == present_queue or db.state.owner != owner:
                continue
            if await replica.run(db.has_takeover_records) or await replica.run(db.count_copies) > 0:
                earlier.append(queue_uuid)
        return earlier

    async def _write_witness_record(self, caller: NodeId, news: pb.Question) -> None:
        """Write what `caller` says about a queue into that queue's file, which is created if there is none."""
        if not _QUEUE_UUID.fullmatch(news.queue):
            raise RefusedError("the question has to name a queue")
        self._first_call.set()
        replica = await self._open_replica(news.queue)
        name_of = self._cluster.name_of
        await replica.run(replica.db.record_as_witness, caller, news, name_of(NodeId(news.owner)), name_of(caller))
        self.changes_count += 1

    async def _fill_answer(self, replica: _ReplicaFile, question: pb.Question, answer: pb.Answer) -> None:
        """Add to an answer what the file of the queue says. This node names itself as an heir if it has a report."""
        has_records = await replica.run(replica.db.has_takeover_records)
        state = replica.db.state
        is_or_was_keeper = state.phase is not KeeperState.EMPTY or state.synced_session > 0
        answer.has_file = has_records or is_or_was_keeper
        answer.session = state.find_synced_session(decode_position(question.mark))
        answer.outdated = state.stale_through
        answer.passive = state.passive
        answer.heirs.extend(state.possible_heirs)
        if has_records or state.phase is KeeperState.TAKING or await self._is_owner_restored(replica, question):
            answer.heirs.append(self._cluster.node_id)

    async def _is_owner_restored(self, replica: _ReplicaFile, question: pb.Question) -> bool:
        """Return True if a question shows that the owner was restored, so that the copies have to be taken over."""
        if not question.HasField("opening") or replica.has_session_with(question.opening):
            return False
        return await replica.has_copies_newer_than(question.opening)

    async def find_transfers(self, request: pb.Transfers) -> pb.Received:
        """Tell a node that is taking over mail which of the messages it need not deliver. Raises RefusedError.

        These are the ones that this node has received, has taken over itself, or has newer copies of.
        """
        replica = self._replicas.get(request.queue)
        position = decode_position(request.mark)
        try:
            superseded = list(await self._store.find_adopted(request.adoptions))
            if replica is not None:
                superseded += await replica.run(replica.db.find_newer, request.sessions, position)
                superseded += await replica.run(replica.db.find_taken, request.adoptions)
            return pb.Received(queue_ids=await self._store.find_received(request.relays), newer=superseded)
        except _DISK_ERRORS as error:
            raise RefusedError(str(error)) from error

    # -- watching the owners -------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Check periodically whether copies have to be taken over or dropped. Runs until cancelled.

        An error with the copies of one queue does not affect the others.
        """
        if not (self._unopened or self._damaged):
            await self._first_call.wait()
        reachable: set[NodeId] = set()
        while True:
            reachable_before = reachable
            reachable = set(self._cluster.membership().heard_at)
            if reachable != reachable_before:
                self._note_presence(reachable)
            for queue_uuid in sorted({*self._replicas, *self._unopened}):
                try:
                    await self._check_copies(await self._open_replica(queue_uuid, create=False))
                except _RemovedError:
                    continue
                except Exception as error:  # a malformed copy can cause any error
                    await self._note_failure(queue_uuid, error)
            await self._tidy_up()
            await asyncio.sleep(CHECK_S)

    def _note_presence(self, reachable: set[NodeId]) -> None:
        """Update the state after nodes have joined or left, so that the next check asks about their copies at once."""
        for owner in self._dead & reachable:
            self._dead.discard(owner)
            self.takeover_counts.pop(self._cluster.name_of(owner), None)
        for replica in self._replicas.values():
            is_owner_away = replica.db.state.owner not in reachable
            if is_owner_away:
                replica.owner_has_queue = False
            if replica.handshake is None or is_owner_away:
                replica.ask_soon()

    async def _check_copies(self, replica: _ReplicaFile) -> None:
        """Do the periodic work for one queue, and decide about its copies if a round of questions is due."""
        membership = self._cluster.membership()
        owner = replica.db.state.owner
        # A grace says nothing about how long the owner waits for its keeper.
        is_out_of_touch = _now() >= compute_lease_expiry(replace(membership, grace_s={}), alone=False)
        if is_out_of_touch:  # the owner may have replaced this keeper unnoticed
            replica.is_up_to_date = False
        if not owner or replica.lock.locked():
            return
        await self._inform_witnesses(replica)
        with suppress(sqlite3.OperationalError):  # a full disk must not prevent the verdict
            await self._refresh_saved_state(replica, membership)
        presence = find_presence(membership, owner)
        if _now() >= replica.ask_at and presence is not Presence.MISSING:
            replica.schedule_next_round(presence)
            await self._run_round(replica, owner, presence)

    async def _run_round(self, replica: _ReplicaFile, owner: NodeId, presence: Presence) -> None:
        """Ask the owner or the witnesses, and carry out the verdict unless the owner has come back meanwhile."""
        sessions_count = replica.sessions_count
        asked_at = _now()
        if presence is Presence.REACHABLE:
            verdict = await self._decide_with_owner(replica)
        else:
            is_forgotten = owner not in replica.db.state.members  # only `node forget` removes an absent owner
            verdict = await self._decide_takeover(replica, owner_lost_queue=is_forgotten)
        async with replica.lock:
            if replica.sessions_count != sessions_count:
                return
            if presence is Presence.DEAD and not has_stayed_dead(self._cluster.membership(), owner, _now() - asked_at):
                return
            await self._carry_out(replica, verdict)

    async def _refresh_saved_state(self, replica: _ReplicaFile, membership: MembershipView) -> None:
        """Save the members that a later majority has to count, and clear `held` once its takeover has ended."""
        state = replica.db.state
        if state.owner not in membership.heard_at:  # the list is frozen, but the operator can remove nodes
            members = set(state.members) - membership.forgotten
        elif replica.handshake is None:  # a forgotten owner may have come back
            members = (set(state.members) - membership.forgotten) | {state.owner}
        else:
            members = {*membership.heard_at, *membership.away_s} - membership.stopped
        held = state.held and state.phase is KeeperState.TAKING
        if members != set(state.members) or held != state.held:
            await replica.run(partial(replica.db.try_save_state, members=tuple(sorted(members)), held=held))

    async def _decide_with_owner(self, replica: _ReplicaFile) -> TakeoverVerdict:
        """Decide about copies whose owner is reachable, by asking whether it has the mail and needs them.

        If the owner has recovered and is in sync, this also deletes the votes and the stale notice that it needed.
        """
        db = replica.db
        question = build_status_request(db.state.owner, db.queue_uuid, db.state.position)
        question.unreported = db.state.phase is KeeperState.TAKING or await replica.run(db.has_takeover_records)
        question.passive = db.state.passive
        answer = await ask(self._cluster, db.state.owner, question)
        if answer is None:
            return TakeoverVerdict.KEEP
        replica.owner_has_queue = answer.own_queue == db.queue_uuid and not answer.restored
        if not replica.owner_has_queue:
            return await self._decide_takeover(replica, owner_lost_queue=True)
        if replica.handshake is None:  # the owner runs, and sends its changes elsewhere or nowhere
            replica.is_up_to_date = False
        if not answer.unsettled and (db.state.possible_heirs or db.state.stale_through):
            await replica.run(partial(db.try_save_state, possible_heirs=(), stale_through=0))
        return TakeoverVerdict.KEEP if answer.kept_by_you or question.unreported else TakeoverVerdict.DROP

    async def _decide_takeover(self, replica: _ReplicaFile, *, owner_lost_queue: bool) -> TakeoverVerdict:
        """Collect votes, and decide whether to take over copies whose owner is dead or has lost the mail."""
        state = replica.db.state
        if state.phase is KeeperState.TAKING:  # an interrupted takeover goes on without a new vote
            return TakeoverVerdict.TAKE_OVER
        if state.phase is KeeperState.EMPTY:
            return TakeoverVerdict.KEEP
        facts = TakeoverFacts(
            owner=state.owner,
            written_session=replica.db.written_session,
            members=frozenset(state.members),
            is_up_to_date=replica.is_up_to_date,
            owner_lost_queue=owner_lost_queue,
            stale_through=state.stale_through,
            restored=state.restored,
            passive=state.passive,
        )
        alone = self._local.may_take_alone() and not state.passive
        # Restored copies wait for an owner that may return. A recorded vote would make that owner wait in turn.
        is_pre_vote = state.restored and not (owner_lost_queue or alone)
        votes = await self._collect_votes(replica, facts, is_pre_vote=is_pre_vote)
        return decide_takeover(facts, votes, self._cluster.membership(), alone=alone)

    async def _collect_votes(
        self, replica: _ReplicaFile, facts: TakeoverFacts, *, is_pre_vote: bool
    ) -> dict[NodeId, Vote]:
        """Send a vote request to the reachable witnesses, and return the votes of those that answer."""
        db = replica.db
        witnesses = self._list_witnesses(facts.owner)
        request = build_vote_request(db.state.owner, db.queue_uuid, db.state.position, is_pre_vote=is_pre_vote)
        answers = await asyncio.gather(*(ask(self._cluster, node, request) for node in witnesses))
        given = {node: answer for node, answer in zip(witnesses, answers, strict=True) if answer is not None}
        replica.silent_witnesses = [node for node in witnesses if node not in given]
        with_later_sync = [node for node, answer in given.items() if answer.session > facts.written_session]
        excluded = await self._read_excluded(replica, with_later_sync)
        return {
            node: Vote(
                sees_dead=answer.away,
                synced_session=answer.session,
                stale_through=answer.outdated,
                is_partial=bool(excluded.get(node)),
            )
            for node, answer in given.items()
        }

    async def _read_excluded(self, replica: _ReplicaFile, nodes: Iterable[NodeId]) -> dict[NodeId, set[str]]:
        """Return for each node the ids of the messages in this file whose policy excludes that node's tags.

        The file is read once for each distinct list of tags.
        """
        tags_of = {node: self._cluster.tags_of(node) for node in nodes}
        by_tags = {tags: await replica.run(replica.db.find_excluded, tags) for tags in dict.fromkeys(tags_of.values())}
        return {node: by_tags[tags] for node, tags in tags_of.items()}

    async def _carry_out(self, replica: _ReplicaFile, verdict: TakeoverVerdict) -> None:
        """Take over, drop or keep the copies as `verdict` says, or report why they wait.

        The caller holds `replica.lock`.
        """
        db = replica.db
        count = await replica.run(db.count_copies) if verdict in _WAITS_FOR else 0
        if count:
            self._show_waiting(replica, verdict, count)
            return
        if verdict in (TakeoverVerdict.TAKE_OVER, TakeoverVerdict.HOLD):
            await self._take_over(replica, hold=verdict is TakeoverVerdict.HOLD)
        elif verdict is TakeoverVerdict.DROP:
            await self._drop_copies(replica)
        self._clear_waiting(db.queue_uuid)

    def _show_waiting(self, replica: _ReplicaFile, verdict: TakeoverVerdict, count: int) -> None:
        """Show in `health` why `count` copies are not delivered, and what the operator can do."""
        name = replica.db.state.owner_name
        if verdict is TakeoverVerdict.AWAIT_OPERATOR:
            cause = Cause.PASSIVE_COPIES
            advice = f"if its disk is lost, `smtpmesh node forget {name}` puts them into the queue as held mail"
        else:
            cause = Cause.TAKEOVER_BLOCKED
            if_away = 'start the missing nodes, or see `smtpmesh node forget` and queue.copies_takeover = "alone"'
            advice = self._cluster.advise_on_silent(replica.silent_witnesses, if_away)
        text = f"copies of {count} messages of {name} are not delivered: {_WAITS_FOR[verdict]}; {advice}"
        self._problems.show(cause, name, text, key=replica.db.queue_uuid)

    def _clear_waiting(self, queue_uuid: str) -> None:
        self._problems.clear(Cause.TAKEOVER_BLOCKED, queue_uuid)
        self._problems.clear(Cause.PASSIVE_COPIES, queue_uuid)

    async def _drop_copies(self, replica: _ReplicaFile) -> None:
        """Delete the copies of a queue, and their file too unless another node may still ask for its records."""
        db = replica.db
        state = db.state
        # Witnesses may name this node as an heir. Without the file, a returning owner would suspect a lost disk.
        owner_may_ask = not replica.owner_has_queue
        knows_of_restore = len(state.full_syncs) > 1
        is_witness = bool(state.possible_heirs or state.stale_through)
        is_file_needed = owner_may_ask or knows_of_restore or is_witness
        if is_file_needed or await replica.run(db.has_takeover_records):
            await replica.run(db.drop_copies)
        else:
            await self._remove(replica)
        self._problems.clear(Cause.COPIES_STAY, db.queue_uuid)
        if state.phase is KeeperState.KEEPING:  # the phase before the drop
            self.changes_count += 1

    # -- taking over ---------------------------------------------------------------------------------------------------

    async def _take_over(self, replica: _ReplicaFile, *, hold: bool) -> None:
        """Move the copies into this node's queue, as held mail if `hold` is set, and tell the other nodes.

        A call after an error or a restart continues where the last one stopped.
        """
        db = replica.db
        began = _now()
        replica.handshake = None
        if db.state.phase is KeeperState.KEEPING:
            await replica.run(db.begin_takeover, hold)
        state = db.state
        count = await self._adopt_batches(replica, state, began)
        await replica.run(db.drop_copies)
        was_up_to_date = replica.is_up_to_date and not state.held
        replica.is_up_to_date = False
        # Event copies.taken_over: This node has taken over the mail of which it kept copies.
        log.warning("copies.taken_over", owner=state.owner_name, count=count, took_s=round(_now() - began, 3))
        if count:
            self._local.note_takeover(state, count)
            self._local.note_heir(state.owner, self._cluster.node_id)
        if count or was_up_to_date:  # only copies that were up to date show that the owner had no mail
            await self._announce_takeover(replica)

    async def _adopt_batches(self, replica: _ReplicaFile, state: KeptState, began: float) -> int:
        """Add the copies to this node's queue batch by batch, except duplicates. Return how many were added."""
        db = replica.db
        unwitnessed = await replica.run(partial(db.read_taken, include_others=False))
        replica.unwitnessed = unwitnessed  # one dict: this method adds to it, and `_inform_witnesses` removes
        # Event copies.takeover: This node begins to take over the mail of which it keeps copies.
        log.warning("copies.takeover", owner=state.owner_name, held=state.held)
        count = 0
        async with connect_all(self._cluster, self._cluster.membership().heard_at) as others:
            after = ""
            excluded = await self._read_excluded(replica, others)
            while messages := await replica.run(db.read_batch, after):
                forwarded, superseded = await self._find_duplicates(replica, messages, others, excluded)
                to_adopt = [item for item in messages if item.queue_id not in superseded]
                await self._local.adopt(state, to_adopt, forwarded)
                await replica.run(db.finish_batch, _count_adoptions(to_adopt), sorted(superseded))
                after = messages[-1].queue_id
                count += len(to_adopt)
                unwitnessed.update(_count_adoptions(to_adopt))
                if _now() - began >= SHORT_TAKEOVER_S:
                    await self._inform_witnesses(replica)
        return count

    async def _announce_takeover(self, replica: _ReplicaFile) -> None:
        """Tell all nodes how much mail was taken over, so that they no longer report it as waiting at its owner."""
        db = replica.db
        total = await replica.run(db.count_own_takeovers)
        self._count_takeover(db.state.owner, self._name, total)
        news = build_takeover_total(db.state.owner, db.queue_uuid, total)
        await asyncio.gather(*(ask(self._cluster, node, news) for node in self._cluster.membership().heard_at))

    async def _inform_witnesses(self, replica: _ReplicaFile) -> None:
        """Send the witnesses the next page of what this node has taken over, if one is due.

        A returning owner drops mail on the word of a witness. So a page lists only durable messages: those that have
        ended, or have a second copy again.
        """
        if replica.witness_backlog is WitnessBacklog.NONE or _now() < replica.inform_at:
            return
        unwitnessed = replica.unwitnessed
        assert unwitnessed is not None
        state = replica.db.state
        witnesses = self._list_witnesses(state.owner)
        if not witnesses:
            return
        durable = await self._local.find_durable(list(unwitnessed))
        page = {queue_id: unwitnessed[queue_id] for queue_id in durable[:WITNESS_IDS_MAX]}
        is_last = len(page) == len(unwitnessed) and state.phase is not KeeperState.TAKING
        is_page_full = len(page) == WITNESS_IDS_MAX
        pause_s = CHECK_S if is_page_full else max(CHECK_S, len(unwitnessed) / LOOKUPS_PER_S)
        if page or is_last:
            news = build_takeover_ids(state.owner, replica.db.queue_uuid, page, is_last=is_last)
            answers = await asyncio.gather(*(ask(self._cluster, node, news) for node in witnesses))
            if all(answer is None for answer in answers):
                pause_s = PAUSE_MAX_S
            elif is_last:
                replica.unwitnessed = None
            else:
                for queue_id in page:
                    del unwitnessed[queue_id]
        replica.inform_at = _now() + pause_s

    def _list_witnesses(self, owner: NodeId) -> list[NodeId]:
        return [node for node in self._cluster.membership().heard_at if node != owner]

    async def _find_duplicates(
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
        db = replica.db
        question = pb.Transfers(
            relays={key: count for item in messages for key, count in list_transfers(item.message).items()},
            queue=db.queue_uuid,
            sessions={item.queue_id: item.session for item in messages},
            mark=encode_position(db.state.position),
            adoptions=_count_adoptions(messages),
        )
        answers = await asyncio.gather(*(ask_transfers(connection, question) for connection in others.values()))
        forwarded: dict[str, str] = {}
        superseded = set(await replica.run(db.find_taken, question.adoptions))
        for node, answer in zip(list(others), answers, strict=True):
            if answer is None:
                del others[node]
                continue
            name = self._cluster.name_of(node)
            forwarded.update({key: f"{queue_id} by {name}" for key, queue_id in answer.queue_ids.items()})
            superseded.update(set(answer.newer) - excluded[node])
        return forwarded, superseded

    def _count_takeover(self, owner: NodeId, heir: str, count: int) -> None:
        """Remember for `status` that the node named `heir` has taken over `count` messages of an absent node."""
        if owner not in self._cluster.membership().heard_at and owner != self._cluster.node_id:
            self._dead.add(owner)
            self.takeover_counts.setdefault(self._cluster.name_of(owner), {})[heir] = count

    # -- the files -----------------------------------------------------------------------------------------------------

    async def shrink_files(self) -> None:
        """Give the space of deleted copies back to the file system, in short steps. Runs until cancelled."""
        if not self._unopened:
            await self._first_call.wait()
        pause_s = shrink.LOOK_S
        while True:
            await asyncio.sleep(pause_s)
            pause_s = shrink.LOOK_S
            for replica in list(self._replicas.values()):
                with suppress(*_DISK_ERRORS):  # it only saves space, and is tried again
                    pause_s = min(pause_s, await replica.run(replica.db.shrink, _now()))

    async def _open_replica(self, queue_uuid: str, *, create: bool = True) -> _ReplicaFile:
        """Return the open file of a queue. If it comes from a backup and does not say so yet, save that first.

        If there is no such file, create it if `create` is set, and otherwise raise _RemovedError.
        """
        async with self._files_lock:
            if queue_uuid not in self._replicas:
                if not create and queue_uuid not in self._unopened:
                    raise _RemovedError
                await self._load_replica(queue_uuid)
            replica = self._replicas[queue_uuid]
            if queue_uuid in self._restore_unsaved:
                await self._save_restored(replica)
            return replica

    async def _load_replica(self, queue_uuid: str) -> None:
        """Open or create the file of a queue, and recall the takeovers that it records."""
        db = await asyncio.to_thread(KeptQueue, self._folder, queue_uuid)
        replica = self._replicas[queue_uuid] = _ReplicaFile(db)
        self._unopened.discard(queue_uuid)
        self._problems.clear(Cause.TAKEOVER_BLOCKED, queue_uuid)
        if taken := await replica.run(partial(db.read_taken, include_others=False)):
            self._count_takeover(db.state.owner, self._name, len(taken))
            replica.unwitnessed = taken
        elif witnessed := await replica.run(db.read_taken):
            self._count_takeover(db.state.owner, db.state.heir_name, len(witnessed))

    async def _save_restored(self, replica: _ReplicaFile) -> None:
        """Try to record in a file that it comes from a backup. The rest of an interrupted takeover is then held."""
        db = replica.db
        await replica.run(partial(db.try_save_state, restored=True, held=db.state.phase is KeeperState.TAKING))
        if db.state.restored:
            self._restore_unsaved.discard(db.queue_uuid)

    async def _remove(self, replica: _ReplicaFile) -> None:
        async with self._files_lock:
            if self._replicas.get(replica.db.queue_uuid) is replica:
                del self._replicas[replica.db.queue_uuid]
                self._not_resynced.discard(replica.db.queue_uuid)
                self._restore_unsaved.discard(replica.db.queue_uuid)
                await replica.close(remove=True)

    async def _note_failure(self, queue_uuid: str, error: Exception) -> None:
        """Log and report to `health` that the copies of a queue cannot be read or taken over."""
        replica = self._replicas.get(queue_uuid)
        owner = replica.db.state.owner_name if replica is not None else f"queue {queue_uuid}"
        # Event copies.takeover_failed: Copies could not be read or taken over.
        log.error(
            "copies.takeover_failed", owner=owner, reason=str(error), exc_info=not isinstance(error, _DISK_ERRORS)
        )
        self._problems.show(
            Cause.TAKEOVER_BLOCKED, owner, f"the mail of {owner} cannot be taken over: {error}", key=queue_uuid
        )
        await self._set_aside_if_damaged(queue_uuid, error)

    async def _set_aside_if_damaged(self, queue_uuid: str, error: Exception) -> None:
        """If `error` shows that the file of a queue is damaged, close and rename it, so that new copies can be made."""
        if not is_damage(error):
            return
        await self._rotate_log_id()
        async with self._files_lock:
            if (replica := self._replicas.pop(queue_uuid, None)) is not None:
                await replica.close()
            self._unopened.add(queue_uuid)  # if it cannot be renamed, the next check finds it again
            with suppress(OSError):
                await asyncio.to_thread(set_aside, self._folder, queue_uuid)
                self._unopened.discard(queue_uuid)
                self._not_resynced.discard(queue_uuid)
                self._restore_unsaved.discard(queue_uuid)
                self._damaged.add(queue_uuid)
                self._clear_waiting(queue_uuid)

    async def _tidy_up(self) -> None:
        """Report damaged files until an operator removes them, and bound the number of files without copies."""
        for queue_uuid in sorted(self._damaged):
            path = self._folder / f"{queue_uuid}{DAMAGED_SUFFIX}"
            if await asyncio.to_thread(path.exists):
                text = f"{path} is damaged, and the copies in it cannot be delivered; delete it if their owner has them"
                self._problems.show(Cause.DAMAGED_COPIES, "", text, key=queue_uuid)
            else:
                self._damaged.discard(queue_uuid)
                self._problems.clear(Cause.DAMAGED_COPIES, queue_uuid)
        empty = [replica for replica in self._replicas.values() if replica.db.state.phase is KeeperState.EMPTY]
        if len(empty) > EMPTY_FILES_MAX and not (oldest := empty[0]).lock.locked():
            async with oldest.lock:
                if bool(oldest.db.state.possible_heirs) or await oldest.run(oldest.db.has_takeover_records):
                    await self._rotate_log_id()
                await self._remove(oldest)


class _RemovedError(Exception):
    """A queue has no file here: there never was one, or it has been deleted."""


def _count_adoptions(messages: Sequence[KeptMessage]) -> dict[str, int]:
    """Return for each queue id how often the message will have been taken over or imported, including this takeover."""
    return {item.queue_id: count_adoptions(item.message) + 1 for item in messages}


def _now() -> float:
    return asyncio.get_running_loop().time()
