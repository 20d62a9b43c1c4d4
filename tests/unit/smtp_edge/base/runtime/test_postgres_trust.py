"""PostgreSQL's clients get the system's authorities for `verify-full` alone, and never in place of the user's."""

import os
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import parse_qsl

import pytest

from smtp_edge.base.runtime.postgres_trust import find_trust
from smtp_edge.base.tables.cf_file import CfFile
from smtp_edge.base.tables.sql import Postgresql
from smtp_edge.features.builtin_sinks import sql
from smtp_edge.features.builtin_sinks.replication import postgresql as replication
from smtp_edge.features.postgres.connection import connect
from tests.support.servers.certificates import issue
from tests.support.servers.postgresql import PostgreSQL, postgresql

SERVICES = "# ours\n[strict]\nsslmode=verify-full\n[own]\nhost=db\n  sslrootcert=own.crt\n[far]\nldap://db/x\n"


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in [name for name in os.environ if name.startswith("PG")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "system.crt"))
    (tmp_path / ".pg_service.conf").write_text(SERVICES)
    return tmp_path


@pytest.mark.parametrize(
    ("query", "variables", "trusts_system"),
    [
        ("sslmode=verify-full", "", True),
        ("sslrootcert=system", "", True),
        ("", "PGSSLMODE=verify-full", True),
        ("", "PGSSLROOTCERT=system", True),
        ("service=strict", "PGSSLMODE=require", True),
        ("service=unknown&sslmode=verify-full&sslrootcert=system", "", True),
        ("", "", False),
        ("sslmode=verify-ca", "", False),
        ("sslmode=require", "PGSSLMODE=verify-full", False),
        ("sslmode=verify-ca&sslrootcert=system", "", False),
        ("sslmode=verify-full&sslrootcert=own.crt", "PGSSLROOTCERT=system", False),
        ("sslmode=verify-full", "PGSSLROOTCERT=own.crt", False),
        ("sslmode=verify-full", "PGSERVICE=own", False),
        ("sslmode=verify-full&service=far", "", False),
        ("sslmode=verify-full&service=unknown", "", False),
    ],
)
def test_the_system_is_trusted_for_verify_full_without_another_root(
    query: str, variables: str, trusts_system: bool, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in parse_qsl(variables):
        monkeypatch.setenv(name, value)
    trust = {"sslmode": "verify-full", "sslrootcert": str(home / "system.crt")}
    assert find_trust(dict(parse_qsl(query))) == (trust if trusts_system else {})


def test_a_root_in_the_home_folder_is_kept_unless_the_system_is_asked_for(home: Path) -> None:
    (home / ".postgresql").mkdir()
    (home / ".postgresql" / "root.crt").touch()
    assert not find_trust({"sslmode": "verify-full"})
    assert find_trust({"sslrootcert": "system"})


async def list_connecting(server: PostgreSQL, url: str) -> list[str]:
    """Return the parts of a node that can connect with a URL."""
    password: Any = SimpleNamespace(value=server.password)
    parts = []
    with suppress(Exception):
        connect(url, server.password_file, "a").close()
        parts.append("queue")
    with suppress(Exception):
        Postgresql(CfFile(f"hosts = {url}\npassword = {server.password}\nquery = SELECT '%s'\n")).connect(0).close()
        parts.append("table")
    with suppress(Exception):
        database = replication.PostgreSQL(url, password, {}, 60)
        await database.forget(1)
        await database.close()
        parts.append("replication")
    engine = sql._open(url.replace("://", "+asyncpg://"), password, 60, 1)
    with suppress(Exception):
        async with engine.connect():
            parts.append("sink")
    await engine.dispose()
    return parts


@pytest.mark.peer("initdb")
async def test_every_client_connects_to_a_server_that_the_system_trusts_and_to_no_other(home: Path) -> None:
    root = issue("root", ca=True)
    (home / "system.crt").write_bytes(root.pem)
    with postgresql() as server:
        file = issue("db", root, addresses=("127.0.0.1",)).write(server.folder / "tls.pem")
        file.chmod(0o600)
        os.chown(file, server.folder.stat().st_uid, -1)
        for setting in (f"ssl_cert_file = '{file}'", f"ssl_key_file = '{file}'", "ssl = on"):
            server.query(f"ALTER SYSTEM SET {setting}")
        server.kill()
        server.start()
        strict = f"{server.url()}?sslmode=verify-full"
        for url in (strict, f"{server.url()}?sslrootcert=system"):
            assert await list_connecting(server, url) == ["queue", "table", "replication", "sink"]
        assert await list_connecting(server, strict.replace("127.0.0.1", "localhost")) == []
        assert await list_connecting(server, f"{server.url()}?sslmode=verify-ca") == []
        (home / "system.crt").write_bytes(issue("other", ca=True).pem)
        assert await list_connecting(server, strict) == []
