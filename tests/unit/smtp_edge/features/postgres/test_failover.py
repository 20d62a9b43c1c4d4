"""The queue in PostgreSQL when the database fails over, goes back in time, changes its settings or limits its user."""

import asyncio
import contextlib
import dataclasses
import itertools
import re
import uuid
from collections.abc import AsyncIterator, Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.storage.errors import StoreAway, StoreError, StoreInUse
from smtp_edge.config.settings import QueueSettings
from smtp_edge.core.queue.entry import Claim, utc_now
from smtp_edge.core.queue.ownership import OwnershipObserver
from smtp_edge.core.queue.sql.read import count_everything
from smtp_edge.core.queue.sql.writing.changes import Call
from tests.e2e.support.silent_proxy import SilentProxy
from tests.support.servers.pgbouncer import pgbouncer
from tests.support.servers.postgresql import PostgreSQL, postgresql
from tests.unit.smtp_edge.core.queue.builders import AT, build_deferral, build_end, build_new

pytest.importorskip("psycopg")
from smtp_edge.features.postgres import session
from smtp_edge.features.postgres.connection import PostgresConnection
from smtp_edge.features.postgres.stamps import Stamps
from smtp_edge.features.postgres.store import PostgresStore
from smtp_edge.features.postgres.tables import build_script
from smtp_edge.features.postgres.watch import State
from tests.waiting import until

real = pytest.mark.peer("initdb")
_numbers = itertools.count(1)
RESTORED = ("entry", "delivery", "note", "writer", "_smtpmesh.body")


class Node(OwnershipObserver):
    """Plays the node: it works on `claims`, and remembers the findings."""

    def __init__(self) -> None:
        self.claims: list[Claim] = []
        self.findings: dict[Cause, str] = {}
        self.sessions = 0
        self.timeline, self.peers = "", {}

    def exchange_timelines(self, own: str) -> dict[str, str]:
        self.timeline = own
        return self.peers

    def keep(self, is_void: Callable[[Claim], bool]) -> list[Claim]:
        self.claims = [claim for claim in self.claims if not is_void(claim)]
        self.sessions += 1
        return self.claims

    def show(self, cause: Cause, subject: str, text: str, advice: str = "", level: object = None) -> None:
        self.findings[cause] = text


class Relay:
    """A data folder, and the store of the process that runs there now."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.store = folder, None

    async def start(self, server: PostgreSQL, url: str) -> PostgresStore:
        await self.stop()
        self.node = Node()
        settings = QueueSettings(store=url, store_password_file=server.password_file, cut_through=False)
        self.store = PostgresStore(
            self.folder, settings, name="mx1", incarnation=uuid.uuid4().hex, clock=utc_now, observer=self.node
        )
        await self.store.open()
        return self.store

    async def stop(self) -> None:
        if self.store is not None:
            await self.store.close()

    @property
    def trouble(self) -> str:
        return self.store.trouble.reason if self.store.trouble else ""


@pytest.fixture(scope="module")
def server() -> Iterator[PostgreSQL]:
    with postgresql() as running:
        yield running


@pytest.fixture
def database(server: PostgreSQL) -> str:
    name = f"mail{next(_numbers)}"
    server.query(f"CREATE DATABASE {name}")
    return name


@pytest.fixture
async def relay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Relay]:
    for name in ("watch.LOOK_S", "watch.SURVEY_S", "writer.PING_S"):
        monkeypatch.setattr(f"smtp_edge.features.postgres.{name}", 0.2)
    monkeypatch.setattr("smtp_edge.features.postgres.store.STOP_WAIT_S", 1)
    found = Relay(tmp_path)
    yield found
    await found.stop()


def back_up(server: PostgreSQL, database: str) -> Callable[[], object]:
    """Copy the queue, and return a function that restores it in one transaction, as a lagging standby would have it."""
    copies = {table: f"public.copy_{number}" for number, table in enumerate(RESTORED)}
    save = "; ".join(f"CREATE TABLE {copy} AS TABLE {table}" for table, copy in copies.items())
    put = "; ".join(f"DELETE FROM {it}; INSERT INTO {it} OVERRIDING SYSTEM VALUE TABLE {copies[it]}" for it in copies)
    server.query(f"SET search_path = mx1; {save}", database)
    return lambda: server.query(f"SET search_path = mx1; SELECT FROM writer FOR UPDATE; {put}", database)


@contextlib.contextmanager
def setting(server: PostgreSQL, name: str, value: str) -> Iterator[None]:
    server.query(f"ALTER SYSTEM SET {name} = '{value}'")
    server.query("SELECT pg_reload_conf()")
    try:
        yield
    finally:
        server.query(f"ALTER SYSTEM RESET {name}")
        server.query("SELECT pg_reload_conf()")


def list_losses(entries: list[dict]) -> list[tuple[datetime, datetime]]:
    lines = [entry for entry in entries if entry["event"] == "queue.database_lost_commits"]
    return [(datetime.fromisoformat(line["since"]), datetime.fromisoformat(line["until"])) for line in lines]


# -- lost commits ------------------------------------------------------------------------------------------------------


@real
async def test_after_lost_commits_only_claims_that_both_sides_know_stay(
    server: PostgreSQL, database: str, relay: Relay
) -> None:
    store = await relay.start(server, server.url(database))
    running, ended = [(await store.put(build_new())).claims[0] for _ in range(2)]
    await store.put(build_new(), claim=False)
    restore, backed_up_at = back_up(server, database), utc_now()
    await store.settle([build_deferral(ended, 10)])
    (forgotten,) = await store.claim(10, AT)
    (lost,) = (await store.put(build_new())).claims
    relay.node.claims, accepted_at = [running, forgotten, lost], utc_now()
    with capture_logs() as entries:
        restore()
        await until(lambda: relay.node.sessions and store.queued_count == 2)
    ((since, until_at),) = list_losses(entries)
    assert since < backed_up_at < accepted_at < until_at
    assert "has lost the commits" in relay.node.findings[Cause.LOST_COMMITS]
    assert relay.node.claims == [running, lost], "the attempt of a lost message is its last chance"
    again = await store.claim(10, AT)
    assert {claim.entry.queue_id for claim in again} == {ended.entry.queue_id, forgotten.entry.queue_id}
    await store.settle([build_deferral(forgotten, 10)])  # the late outcome of a lost claim
    await store.settle([build_end(claim) for claim in (running, *again)])
    assert store.entries_count == 0


@real
async def test_a_loss_is_reported_once_by_a_later_process_and_shown_by_all(
    server: PostgreSQL, database: str, relay: Relay
) -> None:
    store = await relay.start(server, server.url(database))
    restore = back_up(server, database)
    await store.put(build_new())
    await relay.stop()
    restore()
    with capture_logs() as entries:
        for _ in range(2):
            await relay.start(server, server.url(database) + "?connect_timeout=9")
            await until(lambda: relay.node.findings.get(Cause.LOST_COMMITS))
    assert len(list_losses(entries)) == 1
    (relay.folder / "lost-commits").unlink()
    await until(lambda: not relay.node.findings[Cause.LOST_COMMITS])


@real
@pytest.mark.parametrize("change", ["UPDATE mx1.writer SET incarnation = 'old', batch = 7", "DROP SCHEMA mx1 CASCADE"])
async def test_a_relay_goes_on_if_the_database_has_lost_even_its_start(
    server: PostgreSQL, database: str, relay: Relay, change: str
) -> None:
    store = await relay.start(server, server.url(database))
    await store.put(build_new())
    server.query(change, database)
    await store.put(build_new())
    await until(lambda: relay.node.findings.get(Cause.LOST_COMMITS))


@real
async def test_no_loss_is_reported_for_a_new_session_an_earlier_release_or_another_database(
    server: PostgreSQL, database: str, relay: Relay
) -> None:
    with capture_logs() as entries:
        store = await relay.start(server, server.url(database))
        relay.node.claims = claims = list((await store.put(build_new())).claims)
        server.query(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{database}'")
        await until(lambda: relay.node.sessions)
        assert (relay.node.claims, await store.claim(10, AT)) == (claims, [])
        await relay.stop()
        server.query("UPDATE mx1.writer SET incarnation = 'old', batch = 7", database)
        (relay.folder / "lock").write_text("1 old\n")
        await (await relay.start(server, server.url(database))).put(build_new())
        await relay.start(server, server.url())
    assert list_losses(entries) == []


@real
async def test_a_backup_from_before_the_upgrade_is_a_loss(server: PostgreSQL, database: str, relay: Relay) -> None:
    await (await relay.start(server, server.url(database))).put(build_new())
    await relay.stop()
    server.query("UPDATE mx1.writer SET incarnation = 'old', batch = 7", database)
    with capture_logs() as entries:
        await relay.start(server, server.url(database))
    assert len(list_losses(entries)) == 1


@real
async def test_mail_that_others_took_over_is_dropped_although_the_first_recovery_got_no_answer(
    server: PostgreSQL, database: str, relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = await relay.start(server, server.url(database))
    relay.node.claims = list((await store.put(build_new())).claims)

    def commit_and_hang_up(connection: PostgresConnection) -> None:
        monkeypatch.setattr(session, "count_everything", count_everything)
        connection.execute("COMMIT")
        connection.hang_up()

    monkeypatch.setattr(session, "count_everything", commit_and_hang_up)
    server.query("UPDATE mx1.writer SET ended_by = 'mx2'; DELETE FROM mx1.delivery; DELETE FROM mx1.entry", database)
    await until(lambda: relay.node.sessions)
    assert relay.node.claims == []


def test_two_losses_are_shown_as_one_span_for_a_day(tmp_path: Path) -> None:
    at = datetime(2030, 1, 1, tzinfo=UTC)
    stamps = Stamps(tmp_path, lambda: at)
    first = stamps.issue(0)
    for _ in range(2):
        kept, at = stamps.issue(0), at + timedelta(seconds=1)
        stamps.confirm(stamps.issue(kept))
        stamps.compare(kept)
    assert stamps.read_loss() == (first + 1, first + 2_000_000)
    at += timedelta(days=1)
    assert stamps.read_loss() is None


# -- servers -----------------------------------------------------------------------------------------------------------


@real
async def test_a_missing_standby_is_reported_after_a_restart_until_a_reload(relay: Relay) -> None:
    with postgresql() as primary, postgresql(primary) as standby:
        url = f"postgresql://mesh@127.0.0.1:{primary.port}/postgres"
        await until(lambda: bool(primary.query("SELECT pid FROM pg_stat_replication")))
        await relay.start(primary, url)
        await until(lambda: Cause.STANDBY_GONE in relay.node.findings)
        await relay.stop()
        standby.kill()
        await until(lambda: not primary.query("SELECT pid FROM pg_stat_replication"))
        for is_reported in (True, False):
            store = await relay.start(primary, url)
            await until(lambda: Cause.STANDBY_GONE in relay.node.findings)
            assert ("0 of 1 are connected" in relay.node.findings[Cause.STANDBY_GONE]) is is_reported
            store.configure(store._settings)
            await until(lambda: not relay.node.findings[Cause.STANDBY_GONE])
        await relay.stop()


@real
async def test_a_relay_leaves_a_former_primary_and_never_goes_back(relay: Relay, tmp_path: Path) -> None:
    with postgresql() as old, postgresql(old) as new:
        url = f"postgresql://mesh@127.0.0.1:{old.port},127.0.0.1:{new.port}/postgres"
        await asyncio.to_thread(old.demand_standby)
        store = await relay.start(old, url)
        await store.put(build_new())
        await until(lambda: Cause.STANDBY_GONE in relay.node.findings)
        new.query("SELECT pg_promote()")  # the old one still runs
        await store.put(build_new())
        assert new.query("SELECT count(*) FROM mx1.entry") == [("2",)]
        await until(lambda: "no longer waits" in relay.node.findings[Cause.STANDBY_GONE])
        assert not relay.node.findings[Cause.LOST_COMMITS]
        await relay.stop()
        (tmp_path / "timeline").unlink()
        assert (await (await relay.start(old, url)).summary()).classes[0].count == 2
        assert new.query("SELECT count(DISTINCT pid) FROM pg_locks WHERE locktype = 'advisory'") == [("1",)]
        new.kill()
        await until(lambda: f"{old.port} is a former primary" in relay.trouble)
        await until(lambda: f"{new.port}: Connection refused" in relay.trouble)
        with pytest.raises(StoreAway, match="former primary"):
            await relay.start(old, url)


@pytest.mark.peer("initdb", "pgbouncer")
async def test_a_relay_follows_a_promotion_behind_poolers_that_outlive_a_frozen_primary(relay: Relay) -> None:
    with (
        postgresql() as old,
        postgresql(old) as new,
        pgbouncer(old, "session", size=10) as old_port,
        pgbouncer(new, "session", size=10) as new_port,
    ):
        url = f"postgresql://mesh@127.0.0.1:{old_port},127.0.0.1:{new_port}/postgres?target_session_attrs=read-write"
        await asyncio.to_thread(old.demand_standby)
        store = await relay.start(old, url)  # the second pooler now remembers the greeting of a standby
        await store.put(build_new())
        old.pause()
        try:
            new.query("SELECT pg_promote()")
            await store.put(build_new())
            assert new.query("SELECT count(*) FROM mx1.entry") == [("2",)]
        finally:
            old.resume()
        await relay.stop()


@real
@pytest.mark.parametrize(
    ("withheld", "timeline"),
    [("pg_current_wal_lsn", r"\d{10,} 1"), ("pg_control_system", "-1 1"), ("pg_walfile_name", "0 0")],
)
async def test_a_relay_needs_only_one_function_to_know_the_timeline_and_says_if_it_lacks_that(
    server: PostgreSQL, database: str, relay: Relay, withheld: str, timeline: str
) -> None:
    server.query(f"CREATE USER {database} PASSWORD '{server.password}'")
    server.query(f"ALTER DATABASE {database} OWNER TO {database}")
    server.query(f"REVOKE EXECUTE ON FUNCTION {withheld} FROM PUBLIC", database)
    await relay.start(server, server.url(database).replace("mesh@", f"{database}@"))
    await until(lambda: relay.node.timeline and Cause.TIMELINE_WITHHELD in relay.node.findings)
    assert re.fullmatch(timeline, relay.node.timeline)
    assert bool(relay.node.findings[Cause.TIMELINE_WITHHELD]) == (timeline == "0 0")


@real
async def test_a_relay_that_has_missed_a_failover_believes_the_others(
    server: PostgreSQL, database: str, relay: Relay
) -> None:
    store = await relay.start(server, server.url(database))
    await until(lambda: relay.node.timeline)
    system, number = map(int, relay.node.timeline.split())
    relay.node.peers = {"old": "", "odd": "x", "elsewhere": f"{system + 1} 9", "mx2": f"{system} {number + 1}"}
    await until(lambda: "is a former primary: mx2 uses" in relay.trouble and not relay.node.timeline)
    waiting = asyncio.create_task(store.put(build_new()))
    assert await asyncio.to_thread(server.query, "SELECT count(*) FROM mx1.entry", database) == [("0",)]
    del relay.node.peers["mx2"]
    await waiting


@real
async def test_a_heartbeat_that_gets_no_connection_is_a_fault(
    server: PostgreSQL, database: str, relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("smtp_edge.features.postgres.servers.LACKING_S", 0.3)
    await relay.start(server, server.url(database))
    await until(lambda: relay.store._lease._connection)
    server.query(f"ALTER DATABASE {database} ALLOW_CONNECTIONS false")
    relay.store._lease._connection.hang_up()
    await until(lambda: "no further connection" in relay.trouble and "not currently accepting" in relay.trouble)
    server.query(f"ALTER DATABASE {database} ALLOW_CONNECTIONS true")
    await until(lambda: not relay.trouble)


@real
async def test_an_idle_relay_says_that_commits_wait_for_a_standby(
    server: PostgreSQL, database: str, relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("smtp_edge.features.postgres.writer.BLOCKED_S", 0.3)
    for name, value in {"synchronous_commit": "off", "client_min_messages": "error"}.items():
        server.query(f"ALTER ROLE mesh IN DATABASE {database} SET {name} = {value}")
    with setting(server, "synchronous_standby_names", "db2"):
        await relay.start(server, server.url(database))
        await until(lambda: "waits for a synchronous standby (db2), with 0 connected" in relay.trouble)
        with capture_logs() as entries:
            server.query("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")
            await until(lambda: any(entry["event"] == "queue.commit_not_replicated" for entry in entries))
        await until(lambda: server.query("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"))
        with pytest.raises(StoreAway, match="synchronous standby"):  # the commit of the old process keeps its lock
            await relay.start(server, server.url(database))


@real
async def test_no_mail_is_confirmed_while_a_reload_has_turned_fsync_off(
    server: PostgreSQL, database: str, relay: Relay
) -> None:
    store = await relay.start(server, server.url(database))
    with setting(server, "fsync", "off"):
        await until(lambda: "runs with fsync = off" in relay.trouble)
        waiting = asyncio.create_task(store.put(build_new()))
        assert await asyncio.to_thread(server.query, "SELECT count(*) FROM mx1.entry", database) == [("0",)]
    await waiting
    assert relay.trouble == ""


@pytest.mark.parametrize(
    ("state", "words"),
    [(State("*", 2), ""), (State("*", 1), "1 of 2 are connected"), (State("", 2), "no longer waits")],
)
def test_less_protection_than_before_is_described(state: State, words: str) -> None:
    text = state.describe_decline(State("*", 2))
    assert words in text
    assert bool(words) == bool(text)


# -- a silent database -------------------------------------------------------------------------------------------------


@pytest.fixture
def proxy(server: PostgreSQL) -> Iterator[SilentProxy]:
    with contextlib.closing(SilentProxy(server.port)) as running:
        yield running


@real
async def test_a_relay_ends_its_own_silent_session_and_stores_its_mail_once(
    server: PostgreSQL, database: str, relay: Relay, proxy: SilentProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("smtp_edge.features.postgres.servers.IDLE_S", 3600)
    monkeypatch.setattr("smtp_edge.features.postgres.deadline.SILENT_S", 2)
    store = await relay.start(server, f"postgresql://mesh@127.0.0.1:{proxy.port}/{database}")
    await store.put(build_new(), claim=False)
    proxy.silence()
    await store.put(build_new(), claim=False)
    await until(lambda: store.may_attempt("any") and not relay.trouble)
    assert await store.find_elsewhere("unknown") == ""
    assert server.query("SELECT count(*) FROM mx1.entry", database) == [("2",)]


@real
async def test_a_relay_never_ends_the_session_of_another_process(
    server: PostgreSQL, database: str, relay: Relay, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("smtp_edge.features.postgres.store.LOCK_WAIT_S", 0.6)
    store = await relay.start(server, server.url(database))
    second = Relay(tmp_path / "second")
    with pytest.raises(StoreInUse, match="is in use by process"):
        await second.start(server, server.url(database))
    await second.stop()
    await store.put(build_new())
    assert relay.node.sessions == 0


@real
async def test_the_server_ends_the_session_of_a_process_that_has_vanished_behind_a_proxy(
    server: PostgreSQL, database: str, relay: Relay, proxy: SilentProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("smtp_edge.features.postgres.servers.IDLE_S", 2)
    await relay.start(server, f"postgresql://mesh@127.0.0.1:{proxy.port}/{database}")
    proxy.silence()
    await relay.stop()
    await until(lambda: not server.query(f"SELECT 1 FROM pg_stat_activity WHERE datname = '{database}'"))


@real
async def test_a_slow_statement_is_waited_for_while_the_server_works_on_it(
    server: PostgreSQL, database: str, relay: Relay
) -> None:
    store = await relay.start(server, server.url(database))

    def sleep(connection: PostgresConnection, _totals: object) -> None:
        assert relay.node.sessions == 0, "the statement was abandoned"
        usual = connection.raw.patience
        connection.raw.patience = dataclasses.replace(usual, silent_s=1.5)
        connection.execute("SELECT pg_sleep(2)")
        connection.raw.patience = usual

    await store._commit(Call(sleep))
    assert relay.node.sessions == 0


@real
async def test_a_heartbeat_that_is_not_confirmed_is_a_fault(
    server: PostgreSQL, database: str, relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("smtp_edge.features.postgres.lease.LAPSE_S", 1)
    await relay.start(server, server.url(database))
    server.query("DELETE FROM _smtpmesh.relay", database)
    await until(lambda: "confirms no heartbeat" in relay.trouble)
    server.query("INSERT INTO _smtpmesh.relay VALUES ('mx1', 1)", database)
    await until(lambda: not relay.trouble)


@real
async def test_a_relay_follows_a_promotion_behind_one_address_while_the_former_primary_runs(relay: Relay) -> None:
    with postgresql() as old, postgresql(old) as new, contextlib.closing(SilentProxy(old.port)) as proxy:
        store = await relay.start(old, f"postgresql://mesh@127.0.0.1:{proxy.port}/postgres")
        new.query("SELECT pg_promote()")
        proxy.target = new.port
        await until(lambda: relay.node.timeline.endswith(" 2"))
        await store.put(build_new())
        assert new.query("SELECT count(*) FROM mx1.entry") == [("1",)]
        await relay.stop()


# -- a user who may not create tables ----------------------------------------------------------------------------------


@real
async def test_the_printed_sql_lets_a_limited_user_start_and_upgrade(
    server: PostgreSQL, database: str, relay: Relay
) -> None:
    server.query(f"""CREATE ROLE "mail relay" LOGIN PASSWORD '{server.password}'""")
    url = server.url(database).replace("mesh@", "mail%20relay@")
    earlier = "DROP TABLE mx1.presence; ALTER TABLE mx1.delivery DROP priority, DROP lane; DROP INDEX mx1.delivery_held"
    for count in (1, 2):
        with pytest.raises(StoreError, match="`smtpmesh queue schema`"):
            await relay.start(server, url)
        for _ in range(2):
            server.query(build_script(["mx1", "mx1-2"], "mail relay"), database)
        store = await relay.start(server, url)
        await store.put(build_new(), claim=False)
        assert len(await store.claim(10, AT)) == count
        await until(lambda: Cause.STANDBY_GONE in relay.node.findings)
        assert (relay.folder / "timeline").read_text().endswith(" 1\n")
        await relay.stop()
        server.query(earlier, database)


@pytest.mark.release
@real
async def test_a_limited_user_starts_without_the_index_that_the_printed_sql_adds(
    server: PostgreSQL, database: str, relay: Relay
) -> None:
    server.query(f"CREATE ROLE limited LOGIN PASSWORD '{server.password}'")
    server.query(build_script(["mx1"], "limited"), database)
    server.query("DROP INDEX mx1.delivery_lane_age", database)
    store = await relay.start(server, server.url(database).replace("mesh@", "limited@"))
    await store.put(build_new(), claim=False)
    assert len(await store.claim(10, AT)) == 1
    await relay.stop()
