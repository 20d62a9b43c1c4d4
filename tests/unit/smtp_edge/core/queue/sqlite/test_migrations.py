"""Queues of earlier releases are brought up to date whole or not at all; those of later ones are refused."""

import sqlite3
from pathlib import Path

import pytest

from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.queue.sql.finding.tables import FINDING_TABLES
from smtp_edge.core.queue.sql.schema.rows import ADDITIONS, AGE_INDEX, SCHEMA, SCHEMA_VERSION
from smtp_edge.core.queue.sqlite import migrations
from tests.sqlite_files import connect_sqlite
from tests.unit.smtp_edge.core.queue.builders import AT, build_new
from tests.unit.smtp_edge.core.queue.sqlite.queue_files import make_old
from tests.unit.smtp_edge.core.queue.sqlite.stores import build_store


def tables_of(connection: sqlite3.Connection) -> set[tuple[str, str, str]]:
    rows = connection.execute("SELECT type, name, sql FROM sqlite_master WHERE sql IS NOT NULL")
    return {(kind, name, " ".join(sql.split())) for kind, name, sql in rows}


async def test_an_old_queue_is_brought_up_to_date_with_all_its_mail(tmp_path: Path) -> None:
    store = build_store(make_old(tmp_path / "queue"))
    await store.open()
    summary = await store.summary()
    assert {item.class_id: (item.count, item.deferred) for item in summary.classes} == {"one": (2, 0), "two": (1, 1)}
    assert (summary.held, summary.relayed, summary.corrupt) == (1, 1, 0)
    claims = await store.claim(10, AT)
    assert [claim.entry.envelope.sender for claim in claims] == ["claimed@a.example", "queued@a.example"]
    await store.put(build_new())
    await store.close()
    with connect_sqlite(":memory:") as fresh, connect_sqlite(tmp_path / "queue" / "queue.db") as migrated:
        fresh.executescript(";".join((SCHEMA, *ADDITIONS.values(), AGE_INDEX, FINDING_TABLES)))
        assert tables_of(migrated) == tables_of(fresh)
        assert migrated.execute("PRAGMA user_version").fetchone() == (SCHEMA_VERSION,)
    fresh.close()
    migrated.close()


async def test_a_step_that_fails_changes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    queue = make_old(tmp_path / "queue")
    monkeypatch.setattr(migrations, "ADDITIONS", {"lane": "DROP TABLE body; DROP INDEX there_is_none"})
    with pytest.raises(StoreError, match="there_is_none"):
        await build_store(queue).open()
    monkeypatch.undo()
    store = build_store(queue)
    await store.open()
    assert len(await store.claim(10, AT)) == 2
    await store.close()


async def test_a_queue_of_a_newer_release_is_refused_with_the_way_out(tmp_path: Path) -> None:
    (tmp_path / "queue").mkdir()
    with connect_sqlite(tmp_path / "queue" / "queue.db") as connection:
        connection.execute(f"PRAGMA user_version = {SCHEMA_VERSION + 1}")
    connection.close()
    with pytest.raises(StoreError, match=r"newer release \(schema \d+, this one knows \d+\): run that release"):
        await build_store(tmp_path / "queue").open()
