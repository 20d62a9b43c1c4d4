"""Ways to the database of a queue: through PgBouncer, with TLS, and for mail from another store."""

import asyncio
import contextlib
import os
import uuid
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from gossip.pki.identity import Authority
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.config.settings import QueueSettings
from smtp_edge.core.queue.entry import DeliveryState
from smtp_edge.core.queue.sql.export import export_mail, import_mail
from smtp_edge.core.queue.sql.store import DatabaseStore
from tests.support.servers.pgbouncer import pgbouncer
from tests.support.servers.postgresql import PostgreSQL, postgresql
from tests.unit.smtp_edge.core.queue.builders import AT, build_end, build_new
from tests.unit.smtp_edge.core.queue.sqlite.stores import open_local, read_all, spooled
from tests.waiting import until

pytest.importorskip("psycopg")


@pytest.fixture(scope="module")
def server() -> Iterator[PostgreSQL]:
    with postgresql() as running:
        yield running


async def open_store(server: PostgreSQL, url: str, name: str, folder: Path) -> DatabaseStore:
    from smtp_edge.features.postgres.store import PostgresStore

    settings = QueueSettings(store=url, store_password_file=server.password_file)
    store = PostgresStore(folder / name, settings, name=name, incarnation=uuid.uuid4().hex, clock=lambda: AT)
    await store.open()
    return store


@pytest.mark.peer("initdb", "pgbouncer")
async def test_relays_behind_pgbouncer_take_over_mail(server: PostgreSQL, tmp_path: Path) -> None:
    with pgbouncer(server, "session", size=10) as port:
        url = server.url().replace(f":{server.port}/", f":{port}/")
        dead, heir = [await open_store(server, url, name, tmp_path) for name in ("mx1", "mx2")]
        for _ in range(3):
            await dead.put(build_new())
        await dead.close()
        heir.suspect("mx1")
        await until(lambda: heir.entries_count == 3)
        await heir.settle([build_end(claim) for claim in await heir.claim(10, AT)])
        assert heir.entries_count == 0
        await heir.close()


@pytest.mark.peer("initdb", "pgbouncer")
@pytest.mark.parametrize("mode", ["transaction", "statement"])
@pytest.mark.parametrize("round_robin", [0, 1])
async def test_pgbouncer_that_shares_sessions_is_refused(
    server: PostgreSQL, tmp_path: Path, mode: str, round_robin: int
) -> None:
    from smtp_edge.features.postgres.connection import connect

    with pgbouncer(server, mode, size=4, more=f"server_round_robin = {round_robin}") as port:
        url = server.url().replace(f":{server.port}/", f":{port}/")

        def keep_busy() -> None:
            with contextlib.closing(connect(url, server.password_file, "other")) as connection:
                connection.execute("SELECT pg_sleep(0.3)")

        await asyncio.gather(*(asyncio.to_thread(keep_busy) for _ in range(4)))  # the pool now has several sessions
        with pytest.raises(StoreError, match="pool_mode = session"):
            await open_store(server, url, "mx3", tmp_path)


@pytest.fixture
def authority(server: PostgreSQL) -> Authority:
    """It has signed the certificate that the server shows."""
    found = Authority.create("test", at=datetime.now(UTC))
    certificate, key = found.issue("db", hosts=["localhost"], at=datetime.now(UTC))
    data = server.folder / "data"
    for name, content in (("server.crt", certificate), ("server.key", key)):
        (data / name).write_bytes(content)
        (data / name).chmod(0o600)
        os.chown(data / name, data.stat().st_uid, data.stat().st_gid)
    server.query("ALTER SYSTEM SET ssl = on")
    server.query("SELECT pg_reload_conf()")
    return found


@pytest.mark.peer("initdb")
async def test_the_certificate_of_the_database_is_checked(
    server: PostgreSQL, authority: Authority, tmp_path: Path
) -> None:
    (tmp_path / "ca.crt").write_bytes(authority.certificate_pem)
    (tmp_path / "other.crt").write_bytes(Authority.create("other", at=datetime.now(UTC)).certificate_pem)
    url = f"postgresql://mesh@localhost:{server.port}/postgres?hostaddr=127.0.0.1&sslmode=verify-full&sslrootcert="
    with pytest.raises(StoreError, match="certificate verify failed"):
        await open_store(server, f"{url}{tmp_path}/other.crt", "mx4", tmp_path)
    store = await open_store(server, f"{url}{tmp_path}/ca.crt", "mx4", tmp_path)
    await store.put(build_new())
    sessions = server.query(
        "SELECT ssl, count(*) > 1 FROM pg_stat_ssl JOIN pg_stat_activity USING (pid)"
        " WHERE application_name = 'smtpmesh mx4' GROUP BY ssl"
    )
    assert sessions == [("t", "t")]
    await store.close()


@pytest.mark.peer("initdb")
async def test_mail_moves_to_the_database_and_back(server: PostgreSQL, tmp_path: Path) -> None:
    local = await open_local(tmp_path / "before")
    await local.put(build_new("a", "b"))
    await local.put(build_new(data=await spooled(tmp_path / "before", 700_000)), claim=False)
    before = await read_all(local)
    await export_mail(local, tmp_path / "there", AT)
    remote = await open_store(server, server.url(), "mx5", tmp_path)
    assert await import_mail(remote, tmp_path / "there", AT) == (2, 0)
    assert await export_mail(remote, tmp_path / "back", AT) == 2
    assert server.query("SELECT (SELECT count(*) FROM _smtpmesh.chunk), count(finished_at) FROM mx5.entry") == [
        ("0", "2")
    ]
    again = await open_local(tmp_path / "after")
    assert await import_mail(again, tmp_path / "back", AT) == (2, 0)
    assert await read_all(again) == [
        (entry, delivery.but(state=DeliveryState.QUEUED), content) for entry, delivery, content in before
    ]
    for store in (local, remote, again):
        await store.close()


def test_each_host_gets_an_attempt_or_the_error_names_psycopg(monkeypatch: pytest.MonkeyPatch) -> None:
    import psycopg

    from smtp_edge.features.postgres.connection import list_attempts

    parameters = {"host": "127.0.0.1,127.0.0.2", "port": "1,2"}
    assert [(it["hostaddr"], it["port"]) for it in list_attempts(parameters)] == [
        ("127.0.0.1", "1"),
        ("127.0.0.2", "2"),
    ]
    monkeypatch.delattr("psycopg.conninfo.conninfo_attempts")
    with pytest.raises(psycopg.Error, match="lacks conninfo_attempts; install"):
        list_attempts(parameters)
