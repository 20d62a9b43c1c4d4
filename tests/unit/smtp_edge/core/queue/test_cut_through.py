"""Mail that passes without touching the disk, and every way in which it does not."""

import asyncio
import gc
import os
import uuid
import weakref
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from smtp_edge.base.storage.errors import StoreDoubt, StoreError, StoreFull
from smtp_edge.base.storage.spool import SpoolWriter
from smtp_edge.config.settings import QueueSettings
from smtp_edge.core.queue import cut_through
from smtp_edge.core.queue.cut_through import CutThroughMessage
from smtp_edge.core.queue.entry import ClassGroup, DeliveryState, NewEntry, RecipientOutcome, Reclassification
from smtp_edge.core.queue.sql.schema.rows import ROWS_TOGETHER
from smtp_edge.core.queue.sql.writing import history as sql_history
from smtp_edge.core.queue.sql.writing import insert as sql_insert
from smtp_edge.core.queue.sqlite.store import SQLiteStore
from smtp_edge.envelope import MailData, Origin
from tests.sqlite_files import connect_sqlite
from tests.unit.smtp_edge.core.queue.builders import (
    AT,
    build_deferral,
    build_end,
    build_new,
    build_note,
    read_data,
    wait_outcome,
)
from tests.unit.smtp_edge.core.queue.sqlite.stores import spooled
from tests.waiting import LIMIT_S, until


def build_store(directory: Path, *, entries_max: int = 1000, cut_through: bool = True) -> SQLiteStore:
    return SQLiteStore(
        directory,
        QueueSettings(history_s=3600, entries_max=entries_max, cut_through=cut_through),
        incarnation=uuid.uuid4().hex,
        clock=lambda: AT,
    )


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[SQLiteStore]:
    store = build_store(tmp_path)
    await store.open()
    yield store
    await store.close()


def begin(store: SQLiteStore, new: NewEntry | None = None) -> CutThroughMessage:
    passage = store.begin(new or build_new())
    assert passage is not None
    return passage


def rows(directory: Path) -> list[tuple[str, str]]:
    """Queue ids and states on disk."""
    with connect_sqlite(directory / "queue.db") as connection:
        found = connection.execute("SELECT queue_id, state FROM delivery ORDER BY queue_id").fetchall()
    connection.close()
    return found


async def test_relayed_in_time_it_is_never_on_disk_but_for_its_history(store: SQLiteStore, tmp_path: Path) -> None:
    new, commits = build_new(), store.commits_count
    passage = begin(store, new)
    assert [claim.entry for claim in passage.claims] == [new.entry]
    assert passage.claims[0].delivery.state is DeliveryState.CLAIMED
    end = build_end(passage.claims[0], hop="host:a", reply="250 ok", notes=(build_note("relayed"),))
    await store.settle([end])
    assert await wait_outcome(passage) is True
    assert (store.commits_count, rows(tmp_path)) == (commits, [])
    history = await store.history(new.entry.queue_id)
    assert history is not None
    (delivery,) = history.deliveries
    assert (delivery.state, delivery.last_hop, delivery.wait.summary, delivery.attempts) == (
        DeliveryState.RELAYED,
        "host:a",
        "250 ok",
        1,
    )
    assert [note.event for note in history.notes] == ["received", "relayed"]
    assert history.entry.envelope == new.entry.envelope
    assert (await store.summary()).relayed == 1
    assert store.entries_count == 0
    await store.prune(AT + timedelta(hours=2))
    assert await store.history(new.entry.queue_id) is None


async def test_mail_in_cut_through_counts_as_waiting(store: SQLiteStore) -> None:
    passages = [begin(store) for _ in range(3)]
    assert dict(store.moving()) == {"default": 3}
    await store.settle([build_end(passages[0].claims[0])])
    assert dict(store.moving()) == {"default": 2}
    await store.settle([build_deferral(passages[1].claims[0], 10)])
    assert dict(store.moving()) == {"default": 1}
    await store.settle([build_end(passages[2].claims[0])])
    await store.history("")
    assert dict(store.moving()) == {}


@pytest.mark.usefixtures("trusting")
async def test_cut_through_mail_of_a_peer_is_counted_for_it_until_stored(store: SQLiteStore) -> None:
    relayed, stored = store.begin(build_new(), "n/q/0"), store.begin(build_new(), "n/r/0")
    assert dict(store.moving()) == {}
    await store.settle([build_end(relayed.claims[0])])
    assert await wait_outcome(stored) is False
    assert dict(store.moving()) == {"default": 1}


async def test_the_history_of_many_is_one_commit(
    store: SQLiteStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cut_through, "HISTORY_S", 0.01)
    commits = store.commits_count
    for _ in range(50):
        await store.settle([build_end(begin(store).claims[0])])
    async with asyncio.timeout(LIMIT_S):
        while store.commits_count == commits:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    assert (store.commits_count, len(rows(tmp_path))) == (commits + 1, 50)


@pytest.mark.parametrize("count", [1, ROWS_TOGETHER, 2 * ROWS_TOGETHER + 1])
async def test_the_history_of_each_of_many_is_its_own(store: SQLiteStore, count: int) -> None:
    entries = [build_new() for _ in range(count)]
    for number, new in enumerate(entries):
        passage = begin(store, new)
        await store.settle([build_end(passage.claims[0], reply=f"250 {number}", notes=(build_note(f"{number}"),))])
    for number, new in enumerate(entries):
        history = await store.history(new.entry.queue_id)
        assert history is not None
        assert [delivery.wait.summary for delivery in history.deliveries] == [f"250 {number}"]
        assert [note.event for note in history.notes] == ["received", f"{number}"]
    assert (await store.summary()).relayed == count


async def test_a_slow_cut_through_is_stored_and_its_attempt_continues(
    store: SQLiteStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cut_through, "PASS_S", 0.01)
    passage = begin(store)
    assert await wait_outcome(passage) is False
    assert [state for _, state in rows(tmp_path)] == ["claimed"]
    await store.settle([build_end(passage.claims[0])])
    assert [state for _, state in rows(tmp_path)] == ["relayed"]


@pytest.mark.parametrize("state", [DeliveryState.DEFERRED, DeliveryState.FAILED, DeliveryState.QUEUED])
async def test_mail_that_is_not_relayed_is_stored(store: SQLiteStore, tmp_path: Path, state: DeliveryState) -> None:
    passage = begin(store)
    claim = passage.claims[0]
    deferred = state is DeliveryState.DEFERRED
    await store.settle([build_deferral(claim, 10) if deferred else build_end(claim, state)])
    assert await wait_outcome(passage) is False
    assert [found for _, found in rows(tmp_path)] == [state.value]


async def test_mail_relayed_with_a_report_is_stored_with_the_report(store: SQLiteStore, tmp_path: Path) -> None:
    passage, report = begin(store), build_new("reports")
    await store.settle([build_end(passage.claims[0], reports=(report,))])
    assert await wait_outcome(passage) is False
    assert sorted(found for _, found in rows(tmp_path)) == ["queued", "relayed"]


async def test_mail_that_a_peer_may_have_is_stored_with_the_peers_name(store: SQLiteStore, tmp_path: Path) -> None:
    passage = begin(store)
    store.note_offer(passage.new.entry.queue_id, 0, "peer:b")
    await store.settle([build_deferral(passage.claims[0], 1, in_doubt_hop="peer:b")])
    assert await wait_outcome(passage) is False
    (claim,) = await store.list()
    assert claim.delivery.in_doubt_hop == "peer:b"


async def test_mail_is_stored_before_it_is_reclassified(store: SQLiteStore) -> None:
    passage = begin(store)
    delivery = passage.new.deliveries[0]
    groups = (ClassGroup("other", delivery.recipients, "token"),)
    item = Reclassification(delivery.queue_id, 0, passage.claims[0].token, delivery.recipients, groups)
    assert await store.regroup([item]) == 1
    assert await wait_outcome(passage) is False
    assert [claim.delivery.class_id for claim in await store.list()] == ["other"]


async def test_a_store_that_closes_keeps_what_is_passing(tmp_path: Path) -> None:
    store = build_store(tmp_path)
    await store.open()
    passage = begin(store)
    await store.close()
    assert await wait_outcome(passage) is False
    again = build_store(tmp_path)
    await again.open()
    (claim,) = await again.claim(1, AT)
    assert claim.entry == passage.new.entry
    await again.close()


def refuse(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    def fail(*_: object, **__: object) -> None:
        raise StoreError("no")

    monkeypatch.setattr(*((sql_history, name) if name == "record" else (sql_insert.NewRows, "add")), fail)


async def test_refused_by_the_disk_and_not_relayed_it_is_nobodys(
    store: SQLiteStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    refuse(monkeypatch, "put")
    passage = begin(store)
    await store.settle([build_deferral(passage.claims[0], 10)])
    with pytest.raises(StoreError):
        await wait_outcome(passage)
    assert rows(tmp_path) == []


async def test_refused_by_the_disk_and_relayed_yet_it_is_the_next_hops(
    store: SQLiteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cut_through, "PASS_S", 0.001)
    refuse(monkeypatch, "put")
    passage = begin(store)
    async with asyncio.timeout(LIMIT_S):
        while passage.error is None:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
    assert passage.outcome is None, "the next hop may take it yet"
    await store.settle([build_end(passage.claims[0])])
    assert await wait_outcome(passage) is True


async def test_refused_by_the_disk_with_its_report_it_is_nobodys(
    store: SQLiteStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some recipients were refused, and nothing would tell the sender: the client keeps the message."""
    refuse(monkeypatch, "put")
    passage = begin(store)
    fates = tuple(RecipientOutcome(state, "", ()) for state in (DeliveryState.RELAYED, DeliveryState.FAILED))
    await store.settle([replace(build_end(passage.claims[0], reports=(build_new("reports"),)), fates=fates)])
    with pytest.raises(StoreError):
        await wait_outcome(passage)
    assert rows(tmp_path) == []


async def test_refused_by_the_disk_it_is_not_regrouped(store: SQLiteStore, monkeypatch: pytest.MonkeyPatch) -> None:
    refuse(monkeypatch, "put")
    passage = begin(store)
    delivery = passage.new.deliveries[0]
    item = Reclassification(delivery.queue_id, 0, passage.claims[0].token, delivery.recipients, ())
    with pytest.raises(StoreError):
        await store.regroup([item])
    await store.settle([build_deferral(passage.claims[0], 1)])
    with pytest.raises(StoreError):
        await wait_outcome(passage)


async def test_a_store_that_closes_on_a_bad_disk_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = build_store(tmp_path)
    await store.open()
    refuse(monkeypatch, "put")
    passage = begin(store)
    await store.close()
    with pytest.raises(StoreError):
        await wait_outcome(passage)


async def test_history_that_cannot_be_written_is_lost_and_its_file_goes(
    store: SQLiteStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    refuse(monkeypatch, "record")
    data = await spooled(tmp_path)
    passage = begin(store, build_new(data=data))
    await store.settle([build_end(passage.claims[0])])
    assert await wait_outcome(passage) is True
    assert await store.history(passage.new.entry.queue_id) is None
    assert not data.path.exists()


async def test_a_file_passes_without_a_sync_and_is_stored_with_one(
    store: SQLiteStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[str] = []
    real = os.fsync

    def note(number: int) -> None:
        synced.append(os.readlink(f"/proc/self/fd/{number}"))
        real(number)

    monkeypatch.setattr(os, "fsync", note)
    passing, staying = await spooled(tmp_path), await spooled(tmp_path)
    passage = begin(store, build_new(data=passing))
    await store.settle([build_end(passage.claims[0])])
    assert await wait_outcome(passage) is True
    await store.history("")
    assert synced == []
    passage = begin(store, build_new(data=staying))
    await store.settle([build_deferral(passage.claims[0], 10)])
    assert synced[:2] == [str(staying.path), str(staying.path.parent)]
    await store.close()
    assert not passing.path.exists()
    assert staying.path.exists()


def in_memory(size_bytes: int = 300_000) -> MailData:
    return MailData(size_bytes, inline=b"x" * size_bytes, header=b"")


async def test_large_mail_passes_from_memory_and_is_let_go(store: SQLiteStore, tmp_path: Path) -> None:
    new = build_new(data=in_memory())
    gone = weakref.ref(new.entry.data)
    passage = begin(store, new)
    await store.settle([build_end(passage.claims[0])])
    assert await wait_outcome(passage) is True
    del new
    gc.collect()
    assert gone() is None, "its history is not written yet, and has no need of it"
    assert list((tmp_path / "spool").glob("*")) == [tmp_path / "spool" / "incoming"]
    history = await store.history(passage.new.entry.queue_id)
    assert history is not None
    assert history.entry.data.size_bytes == 300_000


async def test_large_mail_in_memory_that_is_stored_becomes_a_file(store: SQLiteStore, tmp_path: Path) -> None:
    passage = begin(store, build_new(data=in_memory()))
    await store.settle([build_deferral(passage.claims[0], 10)])
    assert await wait_outcome(passage) is False
    (file,) = (path for path in (tmp_path / "spool").glob("*") if path.is_file())
    assert (await read_data(store, passage.new.entry.queue_id)).path == file
    assert file.read_bytes() == b"x" * 300_000


@pytest.mark.parametrize("error", [StoreError("no"), StoreDoubt("who knows")])
async def test_the_file_of_large_mail_that_is_refused_goes_unless_the_disk_may_name_it(
    store: SQLiteStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: StoreError
) -> None:
    def put(*_arguments: object, **_options: object) -> None:
        raise error

    monkeypatch.setattr(sql_insert.NewRows, "add", put)
    with pytest.raises(StoreError):
        await store.put(build_new(data=in_memory()))
    files = [path for path in (tmp_path / "spool").glob("*") if path.is_file()]
    assert len(files) == isinstance(error, StoreDoubt)


async def test_a_repeat_of_large_mail_leaves_one_file(store: SQLiteStore, tmp_path: Path) -> None:
    new = build_new(data=in_memory())
    assert not (await store.put(new, accept_token="t")).duplicate_of
    assert (await store.put(build_new(data=in_memory()), accept_token="t")).duplicate_of == new.entry.queue_id
    assert len([path for path in (tmp_path / "spool").glob("*") if path.is_file()]) == 1


async def test_a_full_disk_leaves_no_spool_file(
    store: SQLiteStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(_writer: SpoolWriter, _chunk: bytes) -> None:
        raise StoreFull("no space")

    monkeypatch.setattr(SpoolWriter, "write", write)
    with pytest.raises(StoreFull):
        await store.put(build_new(data=in_memory()))
    assert [path for path in (tmp_path / "spool").rglob("*") if path.is_file()] == []


async def test_a_class_that_was_too_slow_pauses_longer_each_time(
    store: SQLiteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cut_through, "PASS_S", 0.001)
    for pause in (1, 2, 4, 8):
        assert await wait_outcome(begin(store)) is False
        assert [store.begin(build_new()) for _ in range(pause)] == [None] * pause
    other = begin(store, build_new("quick"))
    await store.settle([build_end(other.claims[0])])
    monkeypatch.setattr(cut_through, "PASS_S", 60)
    passage = begin(store)
    await store.settle([build_end(passage.claims[0])])
    assert begin(store), "one that was quick enough ends it"


@pytest.mark.parametrize("stranger", [False, True])
async def test_a_slow_domain_pauses_all_direct_delivery_except_for_strangers(
    store: SQLiteStore, monkeypatch: pytest.MonkeyPatch, stranger: bool
) -> None:
    def build_for(class_id: str) -> NewEntry:
        new = build_new(class_id)
        return replace(new, entry=replace(new.entry, written_by=Origin.of_client("", "", stranger)))

    monkeypatch.setattr(cut_through, "PASS_S", 0.001)
    monkeypatch.setattr(cut_through, "STRANGER_S", 0.002)
    assert await wait_outcome(begin(store, build_for("mx:slow.test"))) is False
    assert store.begin(build_for("relay")) is not None
    assert (store.begin(build_for("mx:new.test")) is not None) == stranger


async def test_large_mail_has_more_time(store: SQLiteStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cut_through, "PASS_S", 0.01)
    monkeypatch.setattr(cut_through, "PASS_BYTES_PER_S", 100)
    monkeypatch.setattr(cut_through, "PASS_MAX_S", LIMIT_S)
    large = begin(store, build_new(data=await spooled(tmp_path)))
    small = begin(store)
    assert await wait_outcome(small) is False, "it does not stand behind the large one"
    assert large.outcome is None
    await store.settle([build_end(large.claims[0])])
    assert await wait_outcome(large) is True


def test_a_deadline_in_the_past_is_handled_on_uvloop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """uvloop gives another handle for a time that is past."""
    uvloop = pytest.importorskip("uvloop")
    monkeypatch.setattr(cut_through, "PASS_S", -1.0)

    async def work() -> list[bool]:
        store = build_store(tmp_path)
        await store.open()
        passages = [begin(store, build_new(f"class-{number}")) for number in range(5)]
        answers = [await wait_outcome(passage) for passage in passages]
        await store.close()
        return answers

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        assert runner.run(work()) == [False] * 5


async def test_many_slow_classes_are_not_remembered_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cut_through, "PAUSED_CLASSES_MAX", 3)
    pauses = cut_through._Pauses()
    for number in range(10):
        pauses.begin(str(number))
    assert len(pauses.of) <= 3


async def test_history_that_is_not_written_holds_the_passing_back(
    store: SQLiteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cut_through, "UNWRITTEN_COUNT_MAX", 2)
    for _ in range(2):
        await store.settle([build_end(begin(store).claims[0])])
    assert store.begin(build_new()) is None
    await store.history("")
    assert begin(store)


async def test_cut_through_is_declined_if_the_store_or_the_message_does_not_allow_it(tmp_path: Path) -> None:
    store = build_store(tmp_path, entries_max=1)
    assert store.begin(build_new()) is None, "it is not open"
    await store.open()
    assert store.begin(build_new("one", "two")) is None, "two deliveries"
    assert store.begin(build_new(data=await spooled(tmp_path / "elsewhere"))) is None, "not its file"
    begin(store)
    assert store.begin(build_new()) is None, "the queue is full"
    await store.close()
    off = build_store(tmp_path / "off", cut_through=False)
    await off.open()
    assert off.begin(build_new()) is None
    await off.close()


# -- from peers and to them --------------------------------------------------------------------------------------------


@pytest.fixture
def trusting(monkeypatch: pytest.MonkeyPatch) -> None:
    """The process has run for so long that it would remember a repeat."""
    monkeypatch.setattr(cut_through, "INACCURATE_S", -1.0)


async def test_mail_of_a_peer_is_stored_first_unless_it_is_certainly_new(store: SQLiteStore) -> None:
    assert store.begin(build_new(), "n/q/0") is None, "the process before this one may have it"


@pytest.mark.usefixtures("trusting")
@pytest.mark.parametrize("written", [True, False])
async def test_a_repeat_of_what_a_peer_sent_is_recognised_after_it_passed(store: SQLiteStore, written: bool) -> None:
    new = build_new()
    passage = store.begin(new, "n/q/0")
    assert passage is not None
    await store.settle([build_end(passage.claims[0])])
    if written:
        await store.history(new.entry.queue_id)
    assert store.begin(build_new(), "n/q/0") is None
    assert await store.find_accepted(build_new(), "n/q/0") == new.entry.queue_id
    assert (await store.put(build_new(), accept_token="n/q/0")).duplicate_of == new.entry.queue_id


@pytest.mark.usefixtures("trusting")
async def test_a_repeat_of_what_a_peer_sent_is_recognised_while_it_passes(store: SQLiteStore) -> None:
    new = build_new()
    passage = store.begin(new, "n/q/0")
    assert passage is not None
    assert (await store.put(build_new(), accept_token="n/q/0")).duplicate_of == new.entry.queue_id
    assert await wait_outcome(passage) is False, "the repeat has it stored"


@pytest.mark.usefixtures("trusting")
async def test_a_repeat_of_what_was_stored_does_not_pass(store: SQLiteStore) -> None:
    await store.put(build_new(), accept_token="n/q/0")
    assert store.begin(build_new(), "n/q/0") is None


@pytest.mark.usefixtures("trusting")
async def test_mail_from_afar_has_as_much_time_to_pass_as_any_other(store: SQLiteStore) -> None:
    new, stored = build_new(), []
    near = begin(store)
    far = store.begin(replace(new, entry=replace(new.entry, trace=("a", "b", "c"))), "n/q/0")
    for passage in (near, far):
        passage.on_answer = lambda outcome, passage=passage: stored.append((passage, outcome))
    await until(lambda: len(stored) == 2)
    assert stored == [(near, False), (far, False)]


async def test_mail_passed_to_a_peer_leaves_no_open_transfer(store: SQLiteStore, tmp_path: Path) -> None:
    """They are written anew whenever the file is full, and each message made that longer."""
    passage = begin(store)
    store.note_offer(passage.new.entry.queue_id, 0, "peer:b")
    await store.settle([build_end(passage.claims[0])])
    assert (tmp_path / "offers").read_text() == ""


async def test_a_peer_that_may_have_what_is_stored_after_all_is_on_record(store: SQLiteStore, tmp_path: Path) -> None:
    passage = begin(store)
    queue_id = passage.new.entry.queue_id
    store.note_offer(queue_id, 0, "peer:b")
    assert await wait_outcome(passage) is False, "it took too long"
    assert (tmp_path / "offers").read_text() == f"{queue_id} 0 peer:b\n"


async def test_a_peer_has_the_time_to_store_what_its_own_next_hop_is_too_slow_for(store, tmp_path, monkeypatch):
    monkeypatch.setattr(cut_through, "PEER_S", 60)
    to_peer, to_host = begin(store), begin(store)
    store.note_offer(to_peer.new.entry.queue_id, 0, "peer:b")
    assert await wait_outcome(to_host) is False
    assert rows(tmp_path) == [(to_host.new.entry.queue_id, "claimed")]
    await store.settle([build_end(to_peer.claims[0])])
    assert await wait_outcome(to_peer) is True


async def test_clients_do_not_go_on_waiting_for_a_peer_that_is_far_away(store, monkeypatch):
    monkeypatch.setattr(cut_through, "PEER_S", 60)
    for count in (cut_through.EXTENDED_COUNT_MAX, 1):
        passages = [begin(store) for _ in range(count)]
        for passage in passages:
            store.note_offer(passage.new.entry.queue_id, 0, "peer:b")
        assert await wait_outcome(begin(store, build_new(f"clock{count}"))) is False, "the usual time is over"
        await store.settle([build_end(passage.claims[0]) for passage in passages])
    assert store.begin(build_new()) is None


async def test_the_callback_gets_the_outcome_at_once(store: SQLiteStore) -> None:
    told: list[bool | StoreError] = []
    passage = begin(store)
    passage.on_answer = told.append
    end = build_end(passage.claims[0])
    assert store.settle_relayed(end)
    assert told == [True]
    assert not store.settle_relayed(end), "it is over"


async def test_a_search_that_is_given_up_cancels_no_write(store: SQLiteStore, tmp_path: Path) -> None:
    passage = begin(store)
    store.end_cut_through(passage.new.entry.queue_id)
    search = asyncio.create_task(store.finder.catch_up())
    await asyncio.sleep(0)
    search.cancel()
    async with asyncio.timeout(LIMIT_S):
        assert await wait_outcome(passage) is False
    assert rows(tmp_path) == [(passage.new.entry.queue_id, "claimed")]
