"""What a keeper has equals what waits at the owner, whatever happens there; and it can be taken over."""

from __future__ import annotations

import sqlite3
import uuid
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from gossip.linkstate import NodeId
from smtp_edge.config.settings import QueueSettings
from smtp_edge.copies.kept_queue import KeptMessage, KeptQueue, SessionOverError
from smtp_edge.copies.parts import build_parts
from smtp_edge.envelope import MailData
from smtp_edge.queue.entry import Claim, DeliveryState, HistoryNote
from smtp_edge.queue.errors import StoreDoubt, StoreError
from smtp_edge.queue.folder.layout import DATABASE
from smtp_edge.queue.sql.transfer import TAKEN_OVER, list_transfers, read_messages
from smtp_edge.queue.sqlite.copied import CopiedStore
from smtp_edge.queue.sqlite.copy_capture import CopiedMessage, QueueChanges, merge
from smtp_edge.queue.store import MessageStore
from smtpmesh.copies.v1 import copies_pb2 as pb
from tests.unit.smtp_edge.queue.builders import AT, HEADER, build_deferral, build_end, build_new, build_note
from tests.unit.smtp_edge.queue.store_contract import ENTRIES_MAX, HISTORY, MakeStore, StoreContract
from tests.unit.smtp_edge.queue.test_sqlite_store import build_store, spooled

OWNER = NodeId("a" * 32)


class Keeper:
    """Satisfies CopyFeed. It has the copies in a file, as soon as it is asked for them."""

    def __init__(self, folder: Path) -> None:
        self.directory, self.changes = folder / "queue", list[QueueChanges]()
        self.kept = KeptQueue(folder / "copies", uuid.uuid4().hex)
        self.kept.open(OWNER, "relay-a", 1)
        self.answer, self.refusing = True, False

    def add(self, changes: QueueChanges) -> None:
        self.changes.append(changes)

    def when_kept(self, then: Callable[[bool], None]) -> None:
        then(self.answer)

    def refuses(self) -> bool:
        return self.refusing

    def may_send(self) -> bool:
        return True

    async def read(self) -> list[KeptMessage]:
        """All copies."""
        for number, changes in enumerate(self.changes, 1):
            async for part in build_parts(number, changes, self.directory / "spool"):
                self.kept.add(1, part)
        self.changes.clear()
        return self.kept.read()


def build_copied(folder: Path, keeper: Keeper, entries_max: int = 100_000) -> CopiedStore:
    settings = QueueSettings(history_s=HISTORY.total_seconds(), entries_max=entries_max, cut_through=False)
    store = CopiedStore(folder / "queue", settings, incarnation=uuid.uuid4().hex, clock=lambda: AT)
    store.feed = keeper
    return store


def compare(messages: list[Any]) -> list[Any]:
    """What has to be equal: all but claims."""
    return [
        (
            {name: value for name, value in message["entry"].items() if name != "spool"},
            [
                (item["copy"], item["class_id"], item["recipients"], item["transfer_token"])
                for item in message["delivery"]
            ],
            message["note"],
        )
        for message in messages
    ]


class TestCopiedStore(StoreContract):
    """It does what every store does, and the keeper follows."""

    @pytest.fixture
    async def make_store(self, tmp_path: Path) -> AsyncIterator[MakeStore]:
        keeper = Keeper(tmp_path)

        async def make() -> MessageStore:
            store = build_copied(tmp_path, keeper, ENTRIES_MAX)
            await store.open()
            return store

        yield make
        copies = await keeper.read()
        with sqlite3.connect(tmp_path / "queue" / DATABASE) as connection:
            there = read_messages(connection, "", 1000, lambda name: tmp_path / "queue" / "spool" / name)
        assert compare([copy.message for copy in copies]) == compare(there)


@pytest.fixture
async def keeper(tmp_path: Path) -> Keeper:
    return Keeper(tmp_path)


@pytest.fixture
async def store(tmp_path: Path, keeper: Keeper) -> AsyncIterator[CopiedStore]:
    store = build_copied(tmp_path, keeper)
    await store.open()
    yield store
    await store.close()


def as_data(item: KeptMessage) -> MailData:
    return MailData(len(item.content), item.content, header=item.content[: item.header_bytes])


async def adopt(folder: Path, messages: list[KeptMessage]) -> list[Claim]:
    """Put the copies into a store of another relay, and claim them."""
    heir = build_store(folder)
    await heir.open()
    for item in messages:
        assert await heir.adopt([(item.message, as_data(item))], build_note("adopted"))
        assert not await heir.adopt([(item.message, as_data(item))], build_note("adopted")), "a repeat changes nothing"
    claims = await heir.claim(100, AT)
    await heir.close()
    return claims


async def test_copies_become_the_mail_of_another_relay(store: CopiedStore, keeper: Keeper, tmp_path: Path) -> None:
    small, large = build_new("a", "b"), build_new(data=await spooled(tmp_path / "queue"))
    deferred, failed = build_new(), build_new()
    claims = {new.entry.queue_id: (await store.put(new)).claims for new in (small, large, deferred, failed)}
    report = build_new(addresses=("a@sender.example",), data=MailData(len(HEADER) + 2, HEADER + b"\r\n", header=HEADER))
    await store.settle(
        [
            build_end(claims[small.entry.queue_id][0]),
            build_deferral(claims[deferred.entry.queue_id][0], 5),
            build_end(claims[failed.entry.queue_id][0], DeliveryState.FAILED, reports=(report,)),
        ]
    )
    adopted = {claim.entry.queue_id: claim for claim in await adopt(tmp_path / "heir", await keeper.read())}
    assert adopted.keys() == {small.entry.queue_id, large.entry.queue_id, report.entry.queue_id}
    assert [claim.delivery.class_id for claim in adopted.values() if claim.entry.queue_id == small.entry.queue_id] == [
        "b"
    ]
    received = adopted[large.entry.queue_id].entry
    assert received.data.path is not None
    assert received.data.path.read_bytes() == large.entry.data.path.read_bytes()  # type: ignore[union-attr]
    assert received.envelope == large.entry.envelope


async def test_a_report_is_copied_in_the_same_step_as_its_message_ends(store: CopiedStore, keeper: Keeper) -> None:
    (claim,) = (await store.put(build_new())).claims
    keeper.changes.clear()
    report = build_new()
    await store.settle([build_end(claim, DeliveryState.FAILED, reports=(report,))])
    (changes,) = keeper.changes
    assert ([item.queue_id for item in changes.messages], changes.ended) == (
        [report.entry.queue_id],
        [claim.entry.queue_id],
    )


async def test_mail_from_before_is_copied_when_it_is_asked_for(tmp_path: Path, keeper: Keeper) -> None:
    before = build_store(tmp_path / "queue")
    await before.open()
    ids = [new.entry.queue_id for new in (build_new(), build_new(), build_new()) if await before.put(new)]
    await before.close()
    store = build_copied(tmp_path, keeper)
    await store.open()
    assert not await keeper.read()
    after = ""
    while after := await store.copy_again(after, 2):
        pass
    assert [item.queue_id for item in await keeper.read()] == sorted(ids)
    await store.close()


async def test_clients_hear_that_no_copy_could_be_made(store: CopiedStore, keeper: Keeper) -> None:
    keeper.answer = False
    with pytest.raises(StoreDoubt):
        await store.put(build_new())
    assert store.entries_count == 1, "it is delivered nevertheless: the client may not come back"
    keeper.refusing = True
    with pytest.raises(StoreError, match="no other relay"):
        await store.put(build_new())
    assert store.entries_count == 1


async def test_after_a_takeover_no_session_changes_the_copies(store: CopiedStore, keeper: Keeper) -> None:
    await store.put(build_new())
    (copy,) = await keeper.read()
    kept, queue_id = keeper.kept, copy.queue_id
    kept.begin_takeover()
    with pytest.raises(SessionOverError):
        kept.add(1, pb.Part(number=9, ended=[queue_id]))
    kept.end_takeover()
    assert not kept.read()
    assert kept.open(OWNER, "relay-a", 2) == [queue_id], "the owner learns what is not its own any more"
    kept.add(2, pb.Part(taken_noted=True))
    assert kept.count() == 0


def test_while_copies_move_each_message_has_one_heir(tmp_path: Path) -> None:
    """Two relays have a part each. One knows more of those that were sent to it since."""

    def build_part(*names: str, **fields: Any) -> pb.Part:
        messages = [pb.Message(queue_id=name, columns=f'{{"queue_id": "{name}"}}') for name in names]
        return pb.Part(number=1, messages=messages, **fields)

    queue, before, since = uuid.uuid4().hex, KeptQueue(tmp_path / "b", "q"), KeptQueue(tmp_path / "c", "q")
    before.open(OWNER, queue, 1)
    before.add(1, build_part("copied", "delivered", "left", whole=True))
    since.open(OWNER, queue, 2)
    since.add(2, build_part("copied", "new", ended=["delivered"]))
    assert (before.state.session, before.latest, since.state.session, since.latest) == (1, 1, 0, 2)

    def ask(asking: KeptQueue, other: KeptQueue) -> list[str]:
        return other.find_newer({item.queue_id: item.session for item in asking.read()})

    assert sorted(ask(before, since)) == ["copied", "delivered"]
    assert not ask(since, before)
    since.begin_takeover()
    since.end_takeover()
    before.leave(ask(before, since))
    assert [item.queue_id for item in before.read()] == ["left"]
    since.close()
    assert KeptQueue(tmp_path / "c", "q").latest == 2, "also after a restart"


def test_a_whole_copy_replaces_all_that_is_older(tmp_path: Path) -> None:
    before, since = KeptQueue(tmp_path / "b", "q"), KeptQueue(tmp_path / "c", "q")
    message = pb.Message(queue_id="x", columns='{"queue_id": "x"}')
    before.open(OWNER, "relay-a", 1)
    before.add(1, pb.Part(number=1, messages=[message], whole=True))
    since.open(OWNER, "relay-a", 2)
    since.add(2, pb.Part(number=1, whole=True))
    assert since.find_newer({"x": 1}) == ["x"], "it has ended"


async def test_what_others_have_received_is_not_sent_again(store: CopiedStore, keeper: Keeper, tmp_path: Path) -> None:
    here, there, nowhere = build_new(), build_new(), build_new()
    for new in (here, there, nowhere):
        await store.put(new)
    copies = {copy.queue_id: copy for copy in await keeper.read()}
    heir = build_store(tmp_path / "heir")
    await heir.open()
    arrived = build_new()
    arrived = replace(arrived, entry=replace(arrived.entry, trace=(*here.entry.trace, "relay-a")))
    await heir.put(arrived, accept_token=here.deliveries[0].transfer_token, claim=False)
    (key,) = list_transfers(copies[there.entry.queue_id].message)
    for copy in copies.values():
        assert await heir.adopt([(copy.message, as_data(copy))], build_note("adopted"), {key: "X by relay-c"})
    waiting = {claim.entry.queue_id for claim in await heir.claim(100, AT)}
    assert waiting == {arrived.entry.queue_id, nowhere.entry.queue_id}
    history = await heir.history(there.entry.queue_id)
    assert history is not None
    assert history.notes[-1].detail == "was received before as X by relay-c"
    await heir.close()


async def test_mail_that_another_relay_had_taken_over_can_come_back(
    store: CopiedStore, keeper: Keeper, tmp_path: Path
) -> None:
    """Its heir dies in turn, and this relay has the copies."""
    new = build_new()
    await store.put(new)
    (copy,) = await keeper.read()
    await store.give_up({copy.queue_id: 1}, HistoryNote(AT, "moved", detail=f"{TAKEN_OVER}relay-b"))
    assert not store.entries_count
    assert await store.adopt([(copy.message, as_data(copy))], build_note("adopted"))
    assert [claim.entry.queue_id for claim in await store.claim(100, AT)] == [new.entry.queue_id]


def test_commits_are_merged_to_what_is_left_of_them() -> None:
    first, second = (CopiedMessage(name, "{}", 0, b"") for name in "ab")
    again = CopiedMessage("a", "{}", 1, b"x")
    commits = [
        QueueChanges([first, second], [("a", 0, "1"), ("b", 0, "1")]),
        QueueChanges(deliveries=[("b", 0, "2")], histories=[("b", "2")], ended=["a"]),
        QueueChanges([again], [("a", 0, "3")], [("a", "3")], ["b"], whole=True),
    ]
    assert merge(commits) == QueueChanges([again], [("a", 0, "3")], [("a", "3")], ["b"], whole=True)


async def test_while_another_relay_may_have_taken_over_only_passing_mail_is_its_own(store, monkeypatch):
    monkeypatch.setattr(store, "_settings", QueueSettings(cut_through=True))
    stored, passing = build_new(), build_new()
    await store.put(stored)
    assert store.begin(passing) is not None
    for asks in (False, True):
        monkeypatch.setattr(store.feed, "asks", asks, raising=False)
        assert (store.owns(stored.entry.queue_id), store.owns(passing.entry.queue_id)) == (not asks, True)
