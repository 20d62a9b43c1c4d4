"""What a keeper has equals what waits at the owner, whatever happens there; and it can be taken over."""

import sqlite3
import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, closing, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from gossip.linkstate import NodeId
from smtp_edge.base.storage.errors import StoreDoubt, StoreError, StoreUncopied
from smtp_edge.config.settings import QueueSettings
from smtp_edge.core.queue.entry import Claim, DeliveryState, HistoryNote, KnownRequest
from smtp_edge.core.queue.folder.layout import DATABASE
from smtp_edge.core.queue.sql.store import DatabaseStore
from smtp_edge.core.queue.sql.writing.adoption import count_adoptions, list_transfers, read_messages
from smtp_edge.core.queue.sql.writing.requests import build_token
from smtp_edge.core.queue.sqlite.shrink import LOOK_S, STEP_S
from smtp_edge.envelope import MailData
from smtp_edge.features.copies.capture import CopiedMessage, LineagePosition, QueueChanges, merge
from smtp_edge.features.copies.kept_queue import (
    KeptMessage,
    KeptQueue,
    SessionOverError,
    count_kept_messages,
    is_damage,
    list_kept_queues,
    set_aside,
)
from smtp_edge.features.copies.parts import encode_position
from smtp_edge.features.copies.states import KeeperState
from smtp_edge.features.copies.store import CopiedStore
from smtpmesh.copies.v1 import copies_pb2 as pb
from tests.sqlite_files import connect_sqlite
from tests.unit.smtp_edge.core.queue.builders import (
    AT,
    HEADER,
    build_deferral,
    build_end,
    build_new,
    build_note,
    build_post,
)
from tests.unit.smtp_edge.core.queue.sqlite.stores import build_store, spooled
from tests.unit.smtp_edge.core.queue.store_contract import ENTRIES_MAX, HISTORY, MakeStore, StoreContract
from tests.unit.smtp_edge.features.copies.stand_in_keeper import OWNER, Keeper, build_opening, open_kept


@pytest.fixture(autouse=True)
def close_kept_queues(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Close every `KeptQueue` that a test has made."""
    create = KeptQueue.__init__
    with ExitStack() as stack:

        def create_and_note(kept: KeptQueue, *arguments: Any) -> None:
            create(kept, *arguments)
            stack.callback(kept.close)

        monkeypatch.setattr(KeptQueue, "__init__", create_and_note)
        yield


def build_part(*names: str, number: int = 1, **fields: Any) -> pb.Part:
    messages = [pb.Message(queue_id=name, columns=f'{{"queue_id": "{name}"}}') for name in names]
    return pb.Part(number=number, messages=messages, **fields)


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

        async def make() -> DatabaseStore:
            store = build_copied(tmp_path, keeper, ENTRIES_MAX)
            await store.open()
            return store

        yield make
        copies = await keeper.read()
        with connect_sqlite(tmp_path / "queue" / DATABASE) as connection:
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
    while after := await store.sync_page(after, 2):
        pass
    assert [item.queue_id for item in await keeper.read()] == sorted(ids)
    await store.close()


@pytest.mark.parametrize("claim", [True, False])
async def test_a_message_that_is_refused_for_lack_of_a_copy_is_taken_back(store, keeper, claim) -> None:
    keeper.answer, keeper.requires_copy = False, True
    with pytest.raises(StoreError, match="no other node has a copy"):
        await store.put(build_new(), claim=claim)
    assert (store.entries_count, await store.claim(10, AT), await keeper.read()) == (0, [], [])
    keeper.refusing = True
    with pytest.raises(StoreError, match="no other node is there"):
        await store.put(build_new())


async def test_a_message_cannot_be_claimed_while_it_may_yet_be_refused(store, keeper, monkeypatch) -> None:
    async def wait_for_copy(queue_id: str) -> bool:
        assert not await store.claim(10, AT)
        return True

    keeper.requires_copy = True
    monkeypatch.setattr(keeper, "wait_for_copy", wait_for_copy)
    assert not (await store.put(build_new(), claim=False)).claims
    assert [claim.delivery.attempts for claim in await store.claim(10, AT)] == [0]


async def test_a_transfer_without_a_copy_stays_and_its_repeat_is_recognised(store, keeper) -> None:
    keeper.answer, keeper.requires_copy, new = False, True, build_new()
    with pytest.raises(StoreDoubt):
        await store.put(new, accept_token="token")
    keeper.answer = True
    assert (await store.put(build_new(), accept_token="token")).duplicate_of == new.entry.queue_id


async def test_a_raised_custody_number_reaches_the_keeper(store: CopiedStore, keeper: Keeper) -> None:
    await store.put(build_new())
    (copy,) = await keeper.read()
    await store.adopt([(copy.message, as_data(copy))], build_note("adopted"))
    assert [count_adoptions(item.message) for item in await keeper.read()] == [1]


async def test_the_lineage_counts_starts_and_stored_messages(tmp_path: Path, keeper: Keeper) -> None:
    for count in (2, 0, 1, 0):
        store = build_copied(tmp_path, keeper)
        await store.open()
        for _ in range(count):
            await store.put(build_new())
        await store.close()
    assert [position.stored_count for position in keeper.lineage] == [2, 0, 1, 0]
    assert keeper.changes[-1].position == keeper.lineage[2]


def test_after_a_takeover_no_session_changes_the_copies(tmp_path: Path) -> None:
    first, second = build_opening(1), build_opening(2)
    kept = open_kept(tmp_path, first, build_part("taken", "left"))
    kept.begin_takeover(held=False)
    with pytest.raises(SessionOverError):
        kept.apply_part(first, pb.Part(number=9, ended=["taken"]))
    kept.finish_batch({"taken": 3})
    assert kept.open_session(OWNER, second) == {"taken": 3}, (
        "the owner learns what was taken before the takeover stopped"
    )
    kept.apply_part(second, pb.Part(taken_noted=True))
    assert (kept.count_own_takeovers(), [item.queue_id for item in kept.read_batch()]) == (0, ["left"])


@pytest.mark.parametrize(
    ("columns", "phase", "taken"), [("", KeeperState.EMPTY, {"x": 1}), ("{}", KeeperState.KEEPING, {})]
)
def test_a_file_of_an_earlier_release_opens(tmp_path: Path, columns, phase, taken) -> None:
    """It stayed in the state "done" after an empty takeover, although new copies came."""
    with closing(sqlite3.connect(tmp_path / "q.copies")) as connection:
        connection.executescript(
            "CREATE TABLE state (owner, name, session, taken);"
            "CREATE TABLE message (queue_id TEXT PRIMARY KEY, session, header_bytes, columns);"
            f"INSERT INTO state VALUES ('{OWNER}', 'relay-a', 4, 'done');"
            f"INSERT INTO message VALUES ('x', 4, 0, '{columns}');"
        )
    kept = KeptQueue(tmp_path, "q")
    assert (kept.state.phase, kept.state.members) == (phase, (OWNER,))
    assert kept.open_session(OWNER, build_opening(5)) == taken


def test_while_copies_move_each_message_has_one_heir(tmp_path: Path) -> None:
    """Two relays have a part each. One knows more about those that were sent to it since."""
    before = open_kept(tmp_path / "b", build_opening(1), build_part("copied", "delivered", "left", whole=True))
    since = open_kept(tmp_path / "c", build_opening(2), build_part("copied", "new", ended=["delivered"]))
    assert (before.state.synced_session, before.written_session, since.state.synced_session, since.written_session) == (
        1,
        1,
        0,
        2,
    )

    def ask(caller: KeptQueue, other: KeptQueue) -> list[str]:
        return other.find_newer({item.queue_id: item.session for item in caller.read_batch()}, None)

    assert ask(before, since) == ["copied", "delivered"]
    assert not ask(since, before)
    since.begin_takeover(held=False)
    since.finish_batch({"copied": 1, "new": 1})
    since.drop_copies()
    before.finish_batch({}, ask(before, since))
    assert [item.queue_id for item in before.read_batch()] == ["left"]
    since.close()
    assert KeptQueue(tmp_path / "c", "q").written_session == 2, "also after a restart"


def test_no_keeper_relies_on_a_group_that_is_not_committed(tmp_path: Path) -> None:
    assert open_kept(tmp_path, build_opening(2), build_part("x", number=0)).find_newer({"x": 1}, None) == []


def test_a_whole_copy_replaces_only_what_it_descends_from(tmp_path: Path) -> None:
    kept = open_kept(tmp_path, build_opening(9, LineagePosition(1, 5), LineagePosition(2, 0)), build_part(whole=True))
    assert kept.find_newer({"x": 1}, LineagePosition(1, 5)) == ["x"], "it has ended"
    assert kept.find_newer({"x": 1}, LineagePosition(3, 1)) == [], "it came after a restore, which set the session back"
    restored = build_opening(2, LineagePosition(1, 2), LineagePosition(4, 0))
    kept.open_session(OWNER, restored)
    kept.apply_part(restored, build_part(whole=True))
    kept.close()
    state = KeptQueue(tmp_path, "q").state
    assert [
        state.find_synced_session(position)
        for position in (LineagePosition(1, 5), LineagePosition(4, 0), LineagePosition(4, 1))
    ] == [9, 2, 0]


@pytest.mark.parametrize(
    ("opening", "ahead"),
    [
        (build_opening(6, LineagePosition(1, 3), LineagePosition(2, 0)), False),
        (
            build_opening(6, LineagePosition(1, 2), LineagePosition(2, 9)),
            True,
        ),  # a snapshot that was taken during the last session
        (build_opening(99, LineagePosition(7, 9)), True),
        (build_opening(6), False),  # an earlier release
        (build_opening(5), True),
    ],
)
def test_a_keeper_recognises_a_restored_queue(tmp_path: Path, opening: pb.Opening, ahead: bool) -> None:
    kept = open_kept(
        tmp_path,
        build_opening(5, LineagePosition(1, 0)),
        build_part("x", mark=encode_position(LineagePosition(1, 3))),
    )
    assert kept.is_ahead_of(opening) is ahead


async def test_mail_that_other_relays_have_received_is_not_sent_again(
    store: CopiedStore, keeper: Keeper, tmp_path: Path
) -> None:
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
    await store.give_up({copy.queue_id: 1}, HistoryNote(AT, "moved", detail="taken over by relay-b"))
    assert not store.entries_count
    assert await store.adopt([(copy.message, as_data(copy))], build_note("adopted"))
    assert [claim.entry.queue_id for claim in await store.claim(100, AT)] == [new.entry.queue_id]


async def test_a_repeated_request_is_not_confirmed_while_it_has_no_copy(store, keeper, monkeypatch) -> None:
    new, keeper.requires_copy = build_new(), True
    monkeypatch.setattr(keeper, "is_left_out", new.entry.queue_id.__eq__)
    with pytest.raises(StoreUncopied):
        await store.put(new, accept_token=build_token("key", "body"))
    with pytest.raises(StoreUncopied):
        await store.find_request("key")
    monkeypatch.undo()
    keeper.changes.clear()
    assert await store.find_request("key") == KnownRequest(build_token("key", "body"), new.entry.queue_id)
    assert [copy.queue_id for copy in await keeper.read()] == [new.entry.queue_id]


def test_commits_are_merged_to_what_is_left_of_them() -> None:
    first, second = (CopiedMessage(name, "{}", 0, b"") for name in "ab")
    again = CopiedMessage("a", "{}", 1, b"x")
    commits = [
        QueueChanges([first, second], [("a", 0, "1"), ("b", 0, "1")]),
        QueueChanges(deliveries=[("b", 0, "2")], histories=[("b", "2")], ended=["a"]),
        QueueChanges([again], [("a", 0, "3")], [("a", "3")], ["b"], ends_sync=True),
    ]
    assert merge(commits) == QueueChanges([again], [("a", 0, "3")], [("a", "3")], ["b"], ends_sync=True)


async def test_while_another_relay_may_have_taken_over_only_passing_mail_is_its_own(store, monkeypatch):
    monkeypatch.setattr(store, "_settings", QueueSettings(cut_through=True))
    stored, passing = build_new(), build_new()
    await store.put(stored)
    assert store.begin(passing) is not None
    for asks in (False, True):
        monkeypatch.setattr(store.feed, "is_in_doubt", asks)
        assert (store.owns(stored.entry.queue_id), store.owns(passing.entry.queue_id)) == (not asks, True)


async def test_a_page_of_waiting_mail_ends_when_it_has_enough_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keeper = Keeper(tmp_path)
    store = build_copied(tmp_path, keeper)
    await store.open()
    news = [build_new("a") for _ in range(5)]
    for new in news:
        await store.put(new)
    monkeypatch.setattr("smtp_edge.features.copies.capture.PAGE_BYTES", 2 * news[0].entry.data.size_bytes)
    keeper.changes.clear()
    after = ""
    while after := await store.sync_page(after, 100):
        pass
    await store.close()
    keeper.kept.close()
    assert [len(changes.messages) for changes in keeper.changes] == [2, 2, 1]


def test_a_new_session_deletes_the_pieces_of_a_message_that_was_never_completed(tmp_path: Path) -> None:
    pieces = [pb.Piece(queue_id=name, content=b"data") for name in "ab"]
    with closing(open_kept(tmp_path, build_opening(1), build_part("a", pieces=pieces))) as kept:
        kept.open_session(OWNER, build_opening(2))
        assert kept._connection.execute("SELECT queue_id FROM piece").fetchall() == [("a",)]


@pytest.mark.slow
@pytest.mark.parametrize("is_of_earlier_release", [False, True])
def test_the_file_shrinks_after_its_copies_have_ended(tmp_path: Path, is_of_earlier_release: bool) -> None:
    if is_of_earlier_release:
        with closing(sqlite3.connect(tmp_path / "q.copies")) as connection:
            connection.execute("CREATE TABLE without_auto_vacuum (unused)")
    opening = build_opening(1)
    pieces = [pb.Piece(queue_id="a", number=number, content=bytes(2**20)) for number in range(12)]
    small = build_part("b", pieces=[pb.Piece(queue_id="b", content=b"data")])
    with closing(open_kept(tmp_path, opening, build_part("a", pieces=pieces), build_part(ended=["a"]), small)) as kept:
        kept.apply_part(opening, build_part("c", number=0))
        for now in range(0, 300, 10):
            kept.shrink(now)
        kept.end_session()  # shrinking must not have committed the incomplete transaction
        for now in range(300, 600, 10):
            kept.shrink(now)
        assert [(item.queue_id, item.content) for item in kept.read_batch()] == [("b", b"data")]
        assert sum(path.stat().st_size for path in tmp_path.iterdir()) < 200_000


# -- the records of a witness, and of a takeover -----------------------------------------------------------------------

HEIR = NodeId("b" * 32)


def witness(kept: KeptQueue, **news: Any) -> None:
    kept.record_as_witness(HEIR, pb.Question(owner=OWNER, **news), "relay-a", "relay-b")


def test_a_witness_remembers_a_possible_heir_until_that_has_named_all_mail(tmp_path: Path) -> None:
    witness(KeptQueue(tmp_path, "q"))
    kept = KeptQueue(tmp_path, "q")
    assert (kept.state.owner, kept.state.phase, kept.state.possible_heirs) == (OWNER, KeeperState.EMPTY, (HEIR,))
    assert (kept.state.heir_name, kept.has_takeover_records(), kept.written_session) == ("", False, 0)
    witness(kept, record={"a": 1, "b": 2, "c": 3})
    assert (kept.state.heir_name, kept.has_takeover_records(), kept.count_own_takeovers()) == ("relay-b", True, 0)
    assert kept.find_taken({"a": 2, "b": 2, "c": 2, "d": 0}) == ["b", "c"]
    assert (kept.read_taken(), kept.read_taken(include_others=False)) == ({"a": 1, "b": 2, "c": 3}, {})
    witness(kept, complete=True)
    witness(kept, outdated=4)
    state = KeptQueue(tmp_path, "q").state
    assert (state.possible_heirs, state.stale_through, state.heir_name) == ((), 4, "relay-b")


@pytest.mark.parametrize(
    ("is_half_done", "news", "goes_on"),
    [
        (False, {}, True),
        (False, {"record": {"a": 1}}, False),
        (True, {}, False),
        (True, {"complete": True}, True),
    ],
    ids=["a possible heir", "a takeover", "within a transaction", "nothing new"],
)
def test_news_ends_the_session_if_the_owner_must_read_it_or_a_transaction_is_open(
    tmp_path: Path, is_half_done: bool, news: dict[str, Any], goes_on: bool
) -> None:
    opening = build_opening(1)
    kept = open_kept(tmp_path, opening, build_part("x", number=0 if is_half_done else 1))
    witness(kept, **news)
    with nullcontext() if goes_on else pytest.raises(SessionOverError):
        kept.apply_part(opening, build_part(number=2))
    assert kept.count_copies() == (0 if is_half_done and not goes_on else 1)


def test_facts_are_not_stored_in_the_middle_of_a_transaction(tmp_path: Path) -> None:
    opening = build_opening(1)
    kept = open_kept(tmp_path, opening, build_part("x", number=0))
    kept.try_save_state(restored=True)
    assert not kept.state.restored
    kept.apply_part(opening, build_part())
    kept.try_save_state(restored=True)
    assert KeptQueue(tmp_path, "q").state.restored


def test_a_takeover_by_an_earlier_release_is_known_without_its_numbers(tmp_path: Path) -> None:
    kept = open_kept(tmp_path, build_opening(1), build_part("x"))
    kept._connection.execute("UPDATE message SET columns = ''")
    assert (kept.has_takeover_records(), kept.read_taken()) == (True, {"x": 1})


def test_an_interrupted_takeover_goes_on_after_a_restart_and_leaves_no_mail_data(tmp_path: Path) -> None:
    pieces = [pb.Piece(queue_id="x", content=b"secret")]
    open_kept(tmp_path, build_opening(1), build_part("x", pieces=pieces)).begin_takeover(held=True)
    kept = KeptQueue(tmp_path, "q")
    assert (kept.state.phase, kept.state.held) == (KeeperState.TAKING, True)
    kept.drop_copies()
    assert kept._connection.execute("SELECT * FROM piece").fetchall() == []


@pytest.mark.parametrize("step_bytes", [4, 7])
def test_a_step_of_a_takeover_never_ends_within_a_message(tmp_path: Path, monkeypatch, step_bytes: int) -> None:
    monkeypatch.setattr("smtp_edge.features.copies.kept_queue.STEP_BYTES", step_bytes)
    pieces = [pb.Piece(queue_id=name, number=number, content=b"ab") for name in "xy" for number in range(4)]
    kept = open_kept(tmp_path, build_opening(1), build_part("x", "y", pieces=pieces))
    assert [(item.queue_id, item.content) for item in kept.read_batch()] == [("x", b"abababab")]


def test_an_empty_queue_that_is_copied_whole_counts_as_a_session(tmp_path: Path) -> None:
    kept = open_kept(tmp_path, build_opening(3), build_part(whole=True))
    assert kept.written_session == 3
    assert [kept.is_ahead_of(build_opening(session, LineagePosition(7, 1))) for session in (2, 3, 4)] == [
        True,
        True,
        False,
    ]
    assert kept.state.find_synced_session(LineagePosition(7, 1)) == 3  # an owner of an earlier release names no history
    kept.open_session(OWNER, build_opening(2))
    assert KeptQueue(tmp_path, "q").state.synced_session == 0


def test_a_keeper_of_an_earlier_release_is_told_of_the_latest_whole_copy(tmp_path: Path) -> None:
    kept = open_kept(tmp_path, build_opening(3, LineagePosition(7, 1)), build_part(whole=True))
    assert [
        kept.state.find_synced_session(position) for position in (None, LineagePosition(7, 1), LineagePosition(7, 2))
    ] == [3, 3, 0]


def test_a_failed_change_leaves_no_transaction_open(tmp_path: Path) -> None:
    kept = open_kept(tmp_path, build_opening(1), build_part("x"))
    with pytest.raises(sqlite3.Error):
        kept.finish_batch({"x": object()}, ["x"])
    assert kept.count_copies() == 1


def test_a_new_file_can_shrink_in_steps(tmp_path: Path) -> None:
    opening = build_opening(1)
    kept = open_kept(tmp_path, opening)
    assert kept._connection.execute("PRAGMA auto_vacuum").fetchone() == (2,)
    assert kept.shrink(0) == LOOK_S
    kept._shrinker.wait_s = STEP_S
    assert kept.shrink(0) == STEP_S


def test_a_damaged_file_counts_as_a_copy_until_it_is_set_aside(tmp_path: Path) -> None:
    open_kept(tmp_path, build_opening(1), build_part("x", "y"))
    (tmp_path / "bad.copies").write_bytes(b"no database" * 100)
    with pytest.raises(sqlite3.Error) as caught:
        KeptQueue(tmp_path, "bad")
    assert (is_damage(caught.value), is_damage(OSError()), count_kept_messages(tmp_path)) == (True, False, 3)
    set_aside(tmp_path, "bad")
    assert (list_kept_queues(tmp_path), list_kept_queues(tmp_path, ".damaged"), count_kept_messages(tmp_path)) == (
        ["q"],
        ["bad"],
        2,
    )


def test_a_file_that_is_removed_leaves_nothing(tmp_path: Path) -> None:
    open_kept(tmp_path, build_opening(1), build_part("x")).remove()
    assert list(tmp_path.iterdir()) == []


def test_a_part_that_cannot_be_stored_ends_the_session_and_undoes_its_group(tmp_path: Path) -> None:
    opening = build_opening(1)
    kept = open_kept(tmp_path, opening, build_part("x", number=0))
    kept._connection.execute("DROP TABLE piece")
    with pytest.raises(sqlite3.Error):
        kept.apply_part(opening, build_part(ended=["y"]))
    with pytest.raises(SessionOverError):
        kept.apply_part(opening, build_part())
    assert kept.count_copies() == 0


async def test_the_long_history_of_a_post_is_copied_now_and_then(tmp_path: Path, keeper: Keeper) -> None:
    store = build_copied(tmp_path, keeper)
    await store.open()
    claims = (await store.put(build_post(100))).claims
    ends = [replace(build_end(claim, DeliveryState.RELAYED), notes=(HistoryNote(AT, "relayed"),)) for claim in claims]
    seen = []
    for some in (ends[:80], ends[80:89], ends[89:90]):
        await store.settle(some)
        (copy,) = await keeper.read()
        relayed_count = sum(row["state"] == "relayed" for row in copy.message["delivery"])
        seen.append((relayed_count, len(copy.message["note"])))
    await store.close()
    assert seen == [(80, 80), (89, 80), (90, 90)]
