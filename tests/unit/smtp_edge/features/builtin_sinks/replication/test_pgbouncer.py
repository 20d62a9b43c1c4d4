"""PostgreSQL behind PgBouncer, in both pool modes, with more clients than connections to the server."""

import asyncio
from collections.abc import Iterator
from dataclasses import replace

import pytest

from smtp_edge.features.builtin_sinks.replication import postgresql as database_postgresql
from smtp_edge.features.builtin_sinks.replication.applier import APPLIED, REPEATED
from smtp_edge.features.builtin_sinks.replication.databases import Unavailable
from smtp_edge.features.builtin_sinks.replication.replicate import Replicate
from smtp_edge.features.builtin_sinks.sql import STORED, Sql
from smtp_edge.sinks.testing import FakeNode
from tests.support.servers.pgbouncer import pgbouncer
from tests.support.servers.postgresql import PostgreSQL
from tests.unit.smtp_edge.features.builtin_sinks.places import TABLES, Place, make_postgresql
from tests.unit.smtp_edge.features.builtin_sinks.replication.change_mail import apply, part
from tests.unit.smtp_edge.features.builtin_sinks.storing.store_contract import delivery_of

pytestmark = pytest.mark.peer("initdb", "pgbouncer")
CLIENTS = 3
"""As many as PgBouncer has connections in pool mode `session`."""


@pytest.fixture(params=["session", "transaction"])
def bounced(request: pytest.FixtureRequest, server: PostgreSQL) -> Iterator[Place]:
    """A database that is reached through PgBouncer."""
    place = make_postgresql(server)
    with pgbouncer(server, request.param, CLIENTS if request.param == "session" else 2) as port:
        yield replace(place, address=place.address.replace(f":{server.port}/", f":{port}/"))


async def test_changes_are_applied_once(bounced: Place) -> None:
    sinks = [bounced.applier(statement_timeout_s=20) for _ in range(CLIENTS)]
    for key in ("node/Q1/0", "node/Q1/0"):
        answers = [
            await asyncio.gather(
                *(apply(sink, part(at, 1, name="x"), key=f"{key}/{at}") for at, sink in enumerate(sinks))
            )
            for _ in range(10)
        ]
    assert answers == [[REPEATED] * CLIENTS] * 10
    assert [await apply(sink, part(at, 2, name="y")) for at, sink in enumerate(sinks)] == [APPLIED] * CLIENTS
    for sink in sinks:
        await sink.stop()
    assert bounced.query("SELECT id, name FROM parts ORDER BY id") == [(str(at), "y") for at in range(CLIENTS)]


async def test_a_statement_has_its_time_limit(bounced: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(database_postgresql, "MARGIN", 20)  # the server ends it, on a busy machine too
    sink = bounced.applier(statement_timeout_s=3)
    with pytest.raises(Unavailable, match="statement timeout"):
        async with sink._database._transaction() as connection:  # type: ignore[attr-defined]
            await connection.execute("SELECT pg_sleep(30)")
    await sink.stop()


async def test_mail_is_stored(bounced: Place) -> None:
    url = bounced.address.replace("postgresql://", "postgresql+asyncpg://")
    sinks = [Sql(url, bounced.password_file, mailboxes="any", timeout_s=20, connections_max=1) for _ in range(CLIENTS)]
    for number in range(10):
        mails = [await delivery_of("ann@box.test", key=f"node/Q{number}/{at}") for at in range(CLIENTS)]
        found = await asyncio.gather(*(sink.deliver(mail) for sink, mail in zip(sinks, mails, strict=True)))
        assert found == [[STORED]] * CLIENTS
    for sink in sinks:
        await sink.stop()
    assert bounced.query("SELECT count(*) FROM smtpmesh_message") == [(str(10 * CLIENTS),)]


async def test_changes_are_sent(bounced: Place) -> None:
    sink = Replicate(bounced.address, TABLES, "a@b.test", "c@b.test", bounced.password_file)
    sink.node = node = FakeNode(None)  # type: ignore[arg-type]
    await sink._send_next()
    bounced.query("INSERT INTO kinds VALUES ('steel')")
    assert await sink._send_next() == 1
    assert await sink._send_next() == 0
    assert len(node.submitted) == 1
    await sink.stop()
