"""The queue in PostgreSQL: the contract, and what happens when the server, the network or this machine fails."""

import asyncio
import contextlib
import itertools
import math
import os
import shutil
import threading
import uuid
from collections.abc import AsyncIterator, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from smtp_edge.base.storage.errors import StoreDoubt, StoreError, StoreFaultKind
from smtp_edge.base.storage.spool import create_directories
from smtp_edge.config.settings import QueueSettings
from smtp_edge.core.queue.entry import DeliveryState
from smtp_edge.core.queue.sql import read as sql_read
from smtp_edge.core.queue.sql.schema.totals import Totals
from smtp_edge.core.queue.sql.store import DatabaseStore
from smtp_edge.core.queue.sqlite.repair import check
from smtp_edge.core.queue.sqlite.store import SQLiteStore
from smtp_edge.envelope import MailData
from smtp_edge.features.postgres.connection import connect
from smtp_edge.node.stores import create_store
from smtp_edge.setup.retired_workers import count_mail
from tests.support.servers.postgresql import PostgreSQL, postgresql
from tests.unit.smtp_edge.core.queue.builders import (
    AT,
    HEADER,
    build_deferral,
    build_end,
    build_new,
    build_note,
    hold,
    wait_outcome,
)
from tests.unit.smtp_edge.core.queue.custody_contract import CustodyContract
from tests.unit.smtp_edge.core.queue.finding_contract import FindingContract
from tests.unit.smtp_edge.core.queue.sqlite.stores import build_store as build_sqlite_store
from tests.unit.smtp_edge.core.queue.sqlite.stores import open_local, spooled
from tests.unit.smtp_edge.core.queue.store_contract import ENTRIES_MAX, HISTORY, MakeStore, StoreContract
from tests.unit.smtp_edge.features.postgres.claiming import claim_all
from tests.waiting import LIMIT_S, until

psycopg = pytest.importorskip("psycopg")
postgres_store = pytest.importorskip("smtp_edge.features.postgres.store")
postgres_writer = pytest.importorskip("smtp_edge.features.postgres.writer")
PostgresStore = postgres_store.PostgresStore
pytestmark = pytest.mark.peer("initdb")
_numbers = itertools.count(1)


@pytest.fixture(scope="module")
def server() -> Iterator[PostgreSQL]:
    with postgresql() as running:
        yield running


@pytest.fixture(autouse=True)
def apart(monkeypatch: pytest.MonkeyPatch) -> None:
    """No store takes over the mail that earlier tests have left in the same database."""
    monkeypatch.setattr("smtp_edge.features.postgres.lease.DEAD_S", math.inf)


@pytest.fixture
def name() -> str:
    """Of a node that has no queue yet."""
    return f"mx{next(_numbers)}"


def build_store(
    server: PostgreSQL, name: str, directory: Path, entries_max: int = 100_000, *, cut_through: bool = False
) -> PostgresStore:
    settings = QueueSettings(
        store=server.url(),
        store_password_file=server.password_file,
        history_s=HISTORY.total_seconds(),
        entries_max=entries_max,
        cut_through=cut_through,
    )
    return PostgresStore(directory, settings, name=name, incarnation=uuid.uuid4().hex, clock=lambda: AT)


class TestPostgresStore(StoreContract, CustodyContract, FindingContract):
    @pytest.fixture
    async def make_store(self, server: PostgreSQL, name: str, tmp_path: Path) -> AsyncIterator[MakeStore]:
        """Each store is closed in the end, or the thread of its lease would outlive the event loop."""

        async def make() -> DatabaseStore:
            store = build_store(server, name, tmp_path / "queue", ENTRIES_MAX)
            stack.push_async_callback(store.close)
            await store.open()
            return store

        async with contextlib.AsyncExitStack() as stack:
            yield make


@pytest.fixture
async def store(server: PostgreSQL, name: str, tmp_path: Path) -> AsyncIterator[PostgresStore]:
    store = build_store(server, name, tmp_path / "queue")
    await store.open()
    yield store
    await store.close()


def count(server: PostgreSQL, name: str) -> Totals:
    """The totals, as the tables have them."""
    connection = connect(server.url(), server.password_file, name)
    totals = Totals()
    totals.begin(sql_read.count_everything(connection))
    connection.close()
    return totals


async def test_changes_made_as_a_set_are_those_made_one_by_one(
    store: PostgresStore, server: PostgreSQL, name: str
) -> None:
    stored = await asyncio.gather(*(store.put(build_new("a", "b")) for _ in range(60)))
    claims = [claim for item in stored for claim in item.claims]
    ends = [store.settle([build_end(claim, notes=(build_note("relayed"),))]) for claim in claims[:90]]
    await asyncio.gather(*ends, *(store.settle([build_end(claim)]) for claim in claims[:10]))
    counted = count(server, name)
    assert await store.summary() == counted.summary()
    assert (store.entries_count, counted.entries, counted.finished) == (15, 15, 45)
    history = await store.history(claims[0].entry.queue_id)
    assert history is not None
    assert [note.event for note in history.notes] == ["received", "relayed", "relayed"]
    assert store.commits_count < 20


async def test_deferrals_made_as_a_set_come_back_at_their_times(store: PostgresStore) -> None:
    stored = await asyncio.gather(*(store.put(build_new()) for _ in range(20)))
    claims = [item.claims[0] for item in stored]
    await asyncio.gather(*(store.settle([build_deferral(claim, minutes)]) for minutes, claim in enumerate(claims)))
    found = await store.claim(100, AT + timedelta(minutes=9))
    assert [claim.entry.queue_id for claim in found] == [claim.entry.queue_id for claim in claims[:10]]
    assert {(claim.delivery.attempts, claim.delivery.wait.summary, claim.token) for claim in found} == {
        (1, "451 later", 2)
    }


async def test_a_commit_reads_no_more_rows_because_the_queue_has_grown(
    store: PostgresStore, server: PostgreSQL, name: str
) -> None:
    server.query("VACUUM ANALYZE")  # the planner knows the queue empty
    for _ in range(50):
        stored = await asyncio.gather(*(store.put(build_new()) for _ in range(20)))
        await asyncio.gather(*(store.settle([build_end(item.claims[0])]) for item in stored[:10]))
    await store.close()
    tables = f"FROM pg_stat_user_tables WHERE schemaname = '{name}' AND relname IN ('entry', 'delivery')"
    await until(lambda: server.query(f"SELECT sum(n_tup_upd) {tables}") == [("1000",)])
    ((read,),) = server.query(f"SELECT sum(seq_tup_read + idx_tup_fetch) {tables}")
    assert int(read) < 5 * 1000


@pytest.mark.parametrize("known", [0, 60], ids=lambda count: f"the planner knows of {count}")
async def test_a_claim_reads_no_more_rows_because_the_queue_has_grown(
    store: PostgresStore, server: PostgreSQL, name: str, known: int
) -> None:
    await asyncio.gather(*(store.put(build_new(), claim=False) for _ in range(known)))
    server.query("VACUUM ANALYZE")
    await asyncio.gather(*(store.put(build_new(), claim=False) for _ in range(1000 - known)))
    for _ in range(20):
        assert len(await store.claim(50, AT)) == 50
    await store.close()
    table = f"FROM pg_stat_user_tables WHERE schemaname = '{name}' AND relname = 'delivery'"
    await until(lambda: server.query(f"SELECT n_tup_upd {table}") == [("1000",)])
    index = f"FROM pg_stat_user_indexes WHERE schemaname = '{name}' AND indexrelname = 'delivery_pkey'"
    ((read,),) = server.query(f"SELECT idx_tup_read {index}")
    assert int(read) < 5 * 1000


async def test_repeated_transfers_in_one_set_store_one(store: PostgresStore) -> None:
    answers = await asyncio.gather(*(store.put(build_new(), accept_token=f"t{number % 3}") for number in range(30)))
    assert sum(not answer.duplicate_of for answer in answers) == store.entries_count == 3


# -- the machine -------------------------------------------------------------------------------------------------------


async def test_large_mail_for_which_the_local_disk_has_no_room_does_not_hold_up_the_rest(
    server: PostgreSQL, name: str, tmp_path: Path
) -> None:
    store = build_store(server, name, tmp_path)
    await store.open()
    large, small = build_new(data=await spooled(tmp_path, 700_000)), build_new()
    for new in (large, small):
        await store.put(new, claim=False)
    shutil.rmtree(tmp_path / "spool")  # no file can be restored there now
    with capture_logs() as entries:
        assert [claim.entry.queue_id for claim in await store.claim(10, AT)] == [small.entry.queue_id]
        await until(lambda: any(entry["event"] == "queue.file_not_restored" for entry in entries))
    assert await store.claim(10, AT) == []
    create_directories(tmp_path)
    ((_, claim),) = await claim_all([store], 1, AT + timedelta(minutes=1))
    await store.settle([build_end(claim)])
    await store.close()


async def test_a_client_that_gives_up_during_its_commit_gets_store_doubt(
    no_pings: None, server: PostgreSQL, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = build_store(server, name, tmp_path)
    await store.open()
    began, go_on, finish = threading.Event(), threading.Event(), postgres_writer.PostgresWriter._finish

    def finish_late(writer: postgres_writer.PostgresWriter, connection: Any) -> None:
        began.set()
        go_on.wait(LIMIT_S)
        finish(writer, connection)

    deadlines = list[asyncio.Timeout]()
    monkeypatch.setattr(postgres_writer, "within", lambda _: deadlines.append(asyncio.timeout(None)) or deadlines[-1])
    monkeypatch.setattr(postgres_writer.PostgresWriter, "_finish", finish_late)
    first = asyncio.create_task(store.put(build_new(), claim=False))
    await asyncio.to_thread(began.wait, LIMIT_S)
    second = asyncio.create_task(store.put(build_new(), claim=False))
    await asyncio.sleep(0)
    for deadline in deadlines:
        deadline.reschedule(0)
    errors = await asyncio.gather(first, second, return_exceptions=True)
    go_on.set()
    assert [type(error) for error in errors] == [StoreDoubt, StoreError]
    await store.close()


async def test_mail_of_any_size_survives_the_loss_of_the_machine(server: PostgreSQL, name: str, tmp_path: Path) -> None:
    store = build_store(server, name, tmp_path / "lost")
    await store.open()
    of_other_tests = server.query("SELECT count(*) FROM _smtpmesh.chunk")
    small, large = build_new(), build_new(data=await spooled(tmp_path / "lost", 700_000))
    content = large.entry.data.path.read_bytes()
    report = build_new(data=MailData(len(content), content, header=HEADER))
    (claim,) = (await store.put(small)).claims
    await store.put(large, claim=False)
    await store.settle([build_end(claim, DeliveryState.FAILED, reports=(report,))])
    await store.close()
    shutil.rmtree(tmp_path / "lost")
    store = build_store(server, name, tmp_path / "new")
    await store.open()
    found = {claim.entry.queue_id: claim for _, claim in await claim_all([store], 2, AT)}
    assert set(found) == {large.entry.queue_id, report.entry.queue_id}
    for claim in found.values():
        assert claim.entry.data.path is not None
        assert claim.entry.data.path.read_bytes() == content
    await store.settle([build_end(claim) for claim in found.values()])
    assert server.query("SELECT count(*) FROM _smtpmesh.chunk") == of_other_tests
    await store.close()


async def test_mail_is_stored_and_claimed_while_a_file_is_being_fetched(
    store: PostgresStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    large = build_new(data=await spooled(tmp_path / "queue", 700_000))
    await store.put(large, claim=False)
    large.entry.data.path.unlink()
    go_on = threading.Event()
    fetch = store._fetcher.fetch
    monkeypatch.setattr(store._fetcher, "fetch", lambda name: go_on.wait(LIMIT_S) and fetch(name))
    assert await store.claim(10, AT) == []
    await store.put(build_new(), claim=False)
    (small,) = await store.claim(10, AT)
    go_on.set()
    ((_, claim),) = await claim_all([store], 1, AT)
    assert (claim.entry.queue_id, claim.delivery.attempts) == (large.entry.queue_id, 0)
    await store.settle([build_end(small), build_end(claim)])


async def test_mail_that_is_held_while_its_file_is_fetched_stays_held(
    store: PostgresStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    large = build_new(data=await spooled(tmp_path / "queue", 700_000))
    await store.put(large, claim=False)
    large.entry.data.path.unlink()
    go_on, is_done = threading.Event(), asyncio.Event()
    fetch = store._fetcher.fetch
    monkeypatch.setattr(store._fetcher, "fetch", lambda name: go_on.wait(LIMIT_S) and fetch(name))
    assert await store.claim(10, AT) == []
    assert await hold(store, large.entry.queue_id) == 1
    monkeypatch.setattr(store._fetcher, "_on_due", is_done.set)
    go_on.set()
    await asyncio.wait_for(is_done.wait(), LIMIT_S)
    assert await store.claim(10, AT) == []


async def test_a_fetch_that_fails_half_way_leaves_no_file(store: PostgresStore, tmp_path: Path) -> None:
    large = build_new(data=await spooled(tmp_path / "queue", 700_000))
    await store.put(large, claim=False)
    path = large.entry.data.path
    content = path.read_bytes()
    path.unlink()
    store._fetcher._is_closed = True
    with pytest.raises(StoreError, match="closed"):
        store._fetcher.fetch(path.name)
    store._fetcher._is_closed = False
    assert store._fetcher.fetch(path.name).read_bytes() == content


async def test_an_operator_can_claim_a_delivery_whose_file_is_missing(store: PostgresStore, tmp_path: Path) -> None:
    large = build_new(data=await spooled(tmp_path / "queue", 700_000))
    await store.put(large, claim=False)
    large.entry.data.path.unlink()
    (claim,) = await store.claim_these([(large.entry.queue_id, 0)], AT)
    await store.settle([build_end(claim)])


async def test_small_mail_passes_a_large_message_which_is_complete_even_if_staged_chunks_are_lost(
    store: PostgresStore, server: PostgreSQL, tmp_path: Path
) -> None:
    large = build_new(data=await spooled(tmp_path / "queue", 5_000_000))
    content = large.entry.data.path.read_bytes()
    storing = asyncio.create_task(store.put(large, claim=False))
    claims = [(await store.put(build_new())).claims[0] for _ in range(2)]
    assert not storing.done()
    assert server.query("DELETE FROM _smtpmesh.chunk WHERE number = 1 RETURNING 1")
    await storing
    large.entry.data.path.unlink()
    ((_, claim),) = await claim_all([store], 1, AT)
    assert claim.entry.data.path.read_bytes() == content
    await store.settle([build_end(claim) for claim in (*claims, claim)])


@pytest.mark.parametrize("way", ["put", "report", "import"])
async def test_large_mail_takes_several_commits_however_it_comes_and_whatever_the_inline_limit_is(
    store: PostgresStore, server: PostgreSQL, tmp_path: Path, way: str
) -> None:
    store.configure(replace(store._settings, inline_bytes_max=16 * 1024 * 1024))
    content = HEADER + b"x" * 4_000_000 + b"\r\n"
    large = build_new(data=MailData(len(content), content, header=HEADER))
    local = await open_local(tmp_path / "local")
    await local.put(large)
    (message,) = await local.read_messages("", 1)
    await local.close()
    (small,) = (await store.put(build_new())).claims
    commits_count = store.commits_count
    if way == "put":
        await store.put(large, claim=False)
    elif way == "report":
        await store.settle([build_end(small, reports=(large,))])
    else:
        await store.add_message(message, build_note("moved"))
    assert store.commits_count - commits_count >= 5
    (claim,) = await store.claim(10, AT)
    claim.entry.data.path.unlink()
    assert store._fetcher.fetch(claim.entry.data.path.name).read_bytes() == content
    assert not await store.add_message(message, build_note("moved"))
    await store.settle([build_end(claim), build_end(small)])
    assert server.query("SELECT count(*) FROM _smtpmesh.chunk WHERE spool LIKE 'staged%'") == [("0",)]


@pytest.mark.parametrize("search_path", ["public", "other, _smtpmesh"])
async def test_connections_are_replaced_to_which_a_pooler_has_given_another_session(
    store: PostgresStore, server: PostgreSQL, name: str, tmp_path: Path, search_path: str
) -> None:
    other = build_store(server, f"{name}_other", tmp_path / "other")
    await other.open()
    await other.close()
    statement = f"SET search_path = {search_path.replace('other', f'{name}_other')}"
    (claim,) = (await store.put(build_new())).claims
    await store._ask(lambda connection: connection.execute(statement))
    assert await store.history(claim.entry.queue_id) is not None
    await until(lambda: store._lease._connection is not None)
    heartbeat = store._lease._connection
    heartbeat.execute(statement)
    await until(lambda: store._lease._connection not in (None, heartbeat))
    await store.settle([build_end(claim)])


async def test_no_staged_chunks_stay_of_a_repeat_a_cancelled_message_or_an_earlier_process(
    server: PostgreSQL, name: str, tmp_path: Path
) -> None:
    staged = "SELECT DISTINCT spool FROM _smtpmesh.chunk WHERE spool LIKE 'staged%'"
    store = build_store(server, name, tmp_path)
    await store.open()
    news = [build_new(data=await spooled(tmp_path, size_bytes)) for size_bytes in (700_000, 700_000, 5_000_000)]
    (claim,) = (await store.put(news[0], accept_token="token")).claims
    assert (await store.put(news[1], accept_token="token")).duplicate_of
    cancelled = asyncio.create_task(store.put(news[2]))
    await store.settle([build_end(claim)])
    await store.settle([build_end(claim)])
    cancelled.cancel()
    await asyncio.wait([cancelled])
    await store.close()
    assert server.query(staged) == []
    server.query(f"INSERT INTO _smtpmesh.chunk VALUES ('staged/{name}/a', 0, ''), ('staged/{name}0/a', 0, '')")
    store = build_store(server, name, tmp_path)
    await store.open()
    await store.close()
    assert server.query(staged) == [(f"staged/{name}0/a",)]
    server.query("DELETE FROM _smtpmesh.chunk WHERE spool LIKE 'staged%'")


async def test_a_second_process_is_refused_with_the_id_of_the_first(
    store: PostgresStore, server: PostgreSQL, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgres_store, "LOCK_WAIT_S", 0)
    with pytest.raises(StoreError, match=rf"the queue of {name} is in use by process \d+ on "):
        await build_store(server, name, tmp_path / "other").open()
    await store.put(build_new())


async def test_a_process_whose_queue_was_taken_over_can_commit_nothing(
    store: PostgresStore, server: PostgreSQL, name: str
) -> None:
    (claim,) = (await store.put(build_new())).claims
    server.query(f"UPDATE {name}.writer SET incarnation = 'later', batch = batch + 1")
    with pytest.raises(StoreError, match="another process has taken over this queue"):
        await store.settle([build_end(claim)])
    with pytest.raises(StoreError):
        await store.put(build_new())
    assert server.query(f"SELECT state FROM {name}.delivery") == [("claimed",)]


async def test_mail_in_the_local_queue_is_not_left_behind(server: PostgreSQL, name: str, tmp_path: Path) -> None:
    local: SQLiteStore = build_sqlite_store(tmp_path)
    await local.open()
    await local.put(build_new())
    await local.close()
    with pytest.raises(StoreError, match=r"1 message waits in .*queue\.db"):
        await build_store(server, name, tmp_path).open()


async def test_mail_in_the_database_is_not_left_behind_either(
    store: PostgresStore, server: PostgreSQL, name: str, tmp_path: Path
) -> None:
    await store.put(build_new())
    assert await asyncio.to_thread(count_mail, tmp_path / "queue") == 1
    await store.close()
    with pytest.raises(StoreError, match=r"1 message waits in postgresql://.*remove .*queue/database"):
        await build_sqlite_store(tmp_path / "queue").open()
    with pytest.raises(StoreError, match="repair it with the tools of PostgreSQL"):
        check(tmp_path / "queue")
    store = build_store(server, name, tmp_path / "queue")
    await store.open()
    await store.settle([build_end(claim) for claim in await store.claim(1, AT)])
    await store.close()
    local = create_store(tmp_path / "queue", QueueSettings(free_bytes_min=0), name="local")
    await local.open()
    await local.put(build_new())
    await local.close()
    assert count_mail(tmp_path / "queue") == 1


# -- the server --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("setting", ["fsync", "full_page_writes"])
async def test_a_server_that_could_lose_confirmed_mail_is_refused(
    server: PostgreSQL, name: str, tmp_path: Path, setting: str
) -> None:
    server.query(f"ALTER SYSTEM SET {setting} = off")
    server.query("SELECT pg_reload_conf()")
    try:
        await until(lambda: server.query(f"SHOW {setting}") == [("off",)])
        with pytest.raises(StoreError, match=f"runs with {setting} = off"):
            await build_store(server, name, tmp_path).open()
    finally:
        server.query(f"ALTER SYSTEM RESET {setting}")
        server.query("SELECT pg_reload_conf()")
        await until(lambda: server.query(f"SHOW {setting}") == [("on",)])


async def test_a_newer_schema_is_refused(store: PostgresStore, server: PostgreSQL, name: str, tmp_path: Path) -> None:
    await store.close()
    server.query(f"UPDATE {name}.queue_version SET version = 99")
    with pytest.raises(StoreError, match="schema 99"):
        await build_store(server, name, tmp_path / "queue").open()


@pytest.mark.release
async def test_a_killed_server_loses_nothing_and_refuses_nobody(
    store: PostgresStore, server: PostgreSQL, name: str
) -> None:
    answered = []

    async def submit() -> None:
        for _ in range(40):
            stored = await store.put(build_new())
            answered.append(stored.claims[0])
            await store.settle([build_end(stored.claims[0])] if len(answered) % 2 else [])

    await asyncio.to_thread(os.sync)  # or the server's recovery would also wait for what other tests have written
    clients = [asyncio.create_task(submit()) for _ in range(10)]
    for part in (100, 250):
        await until(lambda part=part: len(answered) >= part)  # type: ignore[misc]
        await asyncio.to_thread(server.kill)
        await asyncio.to_thread(server.start)
    await asyncio.gather(*clients)
    found = {row[0] for row in server.query(f"SELECT queue_id FROM {name}.entry")}
    assert found == {claim.entry.queue_id for claim in answered}
    assert store.trouble is None
    assert await store.summary() == count(server, name).summary()


async def test_a_promoted_standby_has_all_mail_and_no_client_is_refused(name: str, tmp_path: Path) -> None:
    with postgresql() as primary, postgresql(primary) as standby:
        await asyncio.to_thread(primary.demand_standby)
        settings = QueueSettings(
            store=f"postgresql://mesh@127.0.0.1:{primary.port},127.0.0.1:{standby.port}/postgres",
            store_password_file=primary.password_file,
            cut_through=False,
        )
        store = PostgresStore(tmp_path / "queue", settings, name=name, incarnation="one", clock=lambda: AT)
        await store.open()
        answered = []

        async def submit() -> None:
            for _ in range(30):
                answered.extend((await store.put(build_new())).claims)

        clients = [asyncio.create_task(submit()) for _ in range(10)]
        await until(lambda: len(answered) >= 100)
        await asyncio.to_thread(primary.kill)
        assert standby.query("SELECT pg_promote()") == [("t",)]
        await asyncio.gather(*clients)
        found = {row[0] for row in standby.query(f"SELECT queue_id FROM {name}.entry")}
        assert found == {claim.entry.queue_id for claim in answered}
        await store.close()


async def test_while_the_server_is_away_clients_wait_and_mail_still_passes(
    server: PostgreSQL, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = build_store(server, name, tmp_path, cut_through=True)
    await store.open()
    server.kill()
    try:
        monkeypatch.setattr(postgres_writer, "PUT_WAIT_S", 0.3)
        with pytest.raises(StoreError, match="cannot be reached"):
            await store.put(build_new())
        assert store.trouble is not None
        assert store.trouble.kind is StoreFaultKind.AWAY
        with pytest.raises(StoreError, match="cannot be reached"):
            await store.list()
        message = store.begin(build_new())
        assert message is not None
        await store.settle([build_end(message.claims[0])])
        assert await wait_outcome(message)
        monkeypatch.setattr(postgres_writer, "PUT_WAIT_S", LIMIT_S)
        waiting = asyncio.create_task(store.put(build_new()))
        await asyncio.sleep(0)
        for second in range(int(LIMIT_S) + 2):
            store.check_progress(second)
        with pytest.raises(StoreError, match="cannot be reached"):  # after a long outage, a client does not wait
            store.put(build_new()).send(None)
    finally:
        await asyncio.to_thread(server.start)
    stored = await waiting
    assert [claim.entry.queue_id for claim in await store.list()] == [stored.claims[0].entry.queue_id]
    assert await store.history(message.new.entry.queue_id) is not None
    await store.close()


@pytest.mark.parametrize("fault", ["killed", "frozen"])
async def test_the_end_waits_only_a_moment_for_a_server_that_is_gone(
    server: PostgreSQL, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    """Somebody reads and somebody writes, and the history of a relayed message is not written yet."""
    monkeypatch.setattr(postgres_store, "STOP_WAIT_S", 0.5)
    store = build_store(server, name, tmp_path, cut_through=True)
    await store.open()
    stored = await store.put(build_new())
    await (asyncio.to_thread(server.kill) if fault == "killed" else asyncio.to_thread(server.pause))
    try:
        message = store.begin(build_new())
        assert message is not None
        await store.settle([build_end(message.claims[0])])
        others = [asyncio.create_task(store.list()), asyncio.create_task(store.settle([build_end(stored.claims[0])]))]
        await asyncio.sleep(0.1)
        async with asyncio.timeout(LIMIT_S):
            await store.close()
        for found in await asyncio.gather(*others, return_exceptions=True):
            assert isinstance(found, StoreError)
    finally:
        await asyncio.to_thread(server.start if fault == "killed" else server.resume)


# -- a standby that does not answer ------------------------------------------------------------------------------------


@pytest.fixture
def no_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(postgres_writer, "PING_S", 3600)


@pytest.fixture
async def waits_for_standby(
    no_pings: None, server: PostgreSQL, store: PostgresStore
) -> AsyncIterator[asyncio.Task[object]]:
    """A `put` whose commit is on one disk and waits for a standby that does not exist."""
    server.query("ALTER SYSTEM SET synchronous_standby_names = 'nobody'")
    server.query("SELECT pg_reload_conf()")
    await until(lambda: server.query("SHOW synchronous_standby_names") == [("nobody",)])
    task: asyncio.Task[object] = asyncio.create_task(store.put(build_new()))
    await until(lambda: _find_waiting(server) != [])
    yield task
    await _end_waiting(server)


def _find_waiting(server: PostgreSQL) -> list[tuple[str, ...]]:
    return server.query("SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'")


async def _end_waiting(server: PostgreSQL) -> None:
    connection = await psycopg.AsyncConnection.connect(
        server.url(), password=server.password, autocommit=True, options="-c synchronous_commit=local"
    )
    async with connection:
        await connection.execute("ALTER SYSTEM RESET synchronous_standby_names")
        await connection.execute("SELECT pg_reload_conf()")


async def test_a_commit_that_was_cancelled_before_the_standby_had_it_is_no_success(
    waits_for_standby: asyncio.Task[object], store: PostgresStore, server: PostgreSQL
) -> None:
    ((pid,),) = _find_waiting(server)
    server.query(f"SELECT pg_cancel_backend({pid})")
    await until(lambda: waits_for_standby.done() or _find_waiting(server) not in ([], [(pid,)]))
    assert not waits_for_standby.done()
    await _end_waiting(server)
    await asyncio.wait_for(waits_for_standby, LIMIT_S)
    assert (store.entries_count, len(await store.list())) == (1, 1)


async def test_a_commit_counts_although_the_server_says_with_it_that_it_shuts_down(
    store: PostgresStore, server: PostgreSQL, name: str
) -> None:
    """A real shutdown rarely meets that instant."""
    server.query(
        f"CREATE FUNCTION {name}.warn() RETURNS trigger LANGUAGE plpgsql AS"
        " $$ BEGIN RAISE WARNING 'terminating connection' USING ERRCODE = '57P01'; RETURN NULL; END $$;"
        f" CREATE CONSTRAINT TRIGGER warn AFTER INSERT ON {name}.entry INITIALLY DEFERRED"
        f" FOR EACH ROW EXECUTE FUNCTION {name}.warn()"
    )
    assert len((await store.put(build_new())).claims) == 1


async def test_a_commit_without_an_answer_is_not_repeated_if_it_was_made(
    waits_for_standby: asyncio.Task[object], store: PostgresStore, server: PostgreSQL, name: str
) -> None:
    await asyncio.to_thread(server.kill)
    await asyncio.to_thread(server.start)
    await until(lambda: _find_waiting(server) != [])
    assert not waits_for_standby.done(), "the standby still does not have it"
    await _end_waiting(server)
    await asyncio.wait_for(waits_for_standby, LIMIT_S)
    assert server.query(f"SELECT count(*) FROM {name}.entry") == [("1",)]
    assert store.entries_count == 1


async def test_the_password_file_may_be_utf16_and_the_url_may_name_an_encoding(
    server: PostgreSQL, name: str, tmp_path: Path
) -> None:
    (tmp_path / "db.pw").write_bytes(f"{server.password}\r\n".encode("utf-16"))
    url = server.url() + ("&" if "?" in server.url() else "?") + "client_encoding=latin1"
    with contextlib.closing(connect(url, tmp_path / "db.pw", name)) as connection:
        assert connection.execute("SHOW client_encoding").fetchone() == ("UTF8",)
