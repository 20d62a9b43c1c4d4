"""Tables at servers and in databases give their values, quote their keys, and fail if there is no clear answer."""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3
from pathlib import Path

import pytest

from smtp_edge.base.tables import lookup
from smtp_edge.sinks.api import LookupFailed, Tables

FAILS = "fails"


@pytest.mark.parametrize(
    ("kind", "reply", "value"),
    [
        ("tcp", b"200 a%20b\n", "a b"),
        ("tcp", b"500 not found\n", None),
        ("tcp", b"400 busy\n", FAILS),
        ("tcp", b"200 cut", FAILS),
        ("tcp", b"200 " + b"x" * 200_000 + b"\n", FAILS),
        ("socketmap", b"6:OK a b,", "a b"),
        ("socketmap", b"9:NOTFOUND ,", None),
        ("socketmap", b"6:PERM x,", FAILS),
        ("socketmap", b"999999:OK", FAILS),
        ("socketmap", b"4:OK ab", FAILS),
    ],
    ids=lambda value: repr(value)[:20],
)
async def test_the_reply_of_a_server_is_read_strictly(kind: str, reply: bytes, value: str | None) -> None:
    requests = []

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append(await reader.read(100))
        writer.write(reply)
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        try:
            found = await Tables(f"tcp:{address}" if kind == "tcp" else f"socketmap:inet:{address}:m").lookup("a %\n")
        except LookupFailed:
            found = FAILS
    assert (requests, found) == ([b"get a%20%25%0A\n" if kind == "tcp" else b"6:m a %\n,"], value)


async def test_a_silent_or_missing_server_fails_the_look_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lookup, "TIMEOUT_S", 0.05)
    tables, writers = Tables(f"socketmap:unix:{tmp_path}/s:m"), []
    with pytest.raises(LookupFailed):
        await tables.lookup("a")
    async with await asyncio.start_unix_server(lambda _, writer: writers.append(writer), tmp_path / "s"):
        with pytest.raises(LookupFailed, match="no answer within"):
            await tables.lookup("a")
        for writer in writers:
            writer.close()


def open_sqlite(folder: Path, settings: str) -> Tables:
    with contextlib.closing(sqlite3.connect(folder / "db")) as database, database:
        database.execute("CREATE TABLE alias (name, target)")
        rows = [("ann@a.x", "one@b.x"), ("ann@a.x", "two@b.x"), ("o'hara@a.x", "three@b.x"), ("ann@a.x", None)]
        database.executemany("INSERT INTO alias VALUES (?, ?)", rows)
    (folder / "cf").write_text(f"dbpath = {folder}/db\n{settings}")
    return Tables(f"sqlite:{folder}/cf")


async def test_a_key_is_never_part_of_the_sql(tmp_path: Path) -> None:
    query = "query = SELECT target FROM alias\n  WHERE name = '%u@%d' AND target LIKE '%%.x'\nresult_format = %u@%2.%1"
    keys = ["Ann@a.x", "o'hara@a.x", "' OR ''='@a.x", "ann", "@a.x"]
    assert await open_sqlite(tmp_path, query).lookup_each(keys) == ["one@a.x,two@a.x", "three@a.x", None, None, None]


@pytest.mark.parametrize("settings", ["table = missing", "table = alias\nexpansion_limit = 1"])
async def test_a_query_that_fails_is_not_a_missing_key(tmp_path: Path, settings: str) -> None:
    tables = open_sqlite(tmp_path, f"select_field = target\nwhere_field = name\ndomain = a.x\n{settings}")
    assert await tables.lookup("ann@other.x") is None
    with pytest.raises(LookupFailed):
        await tables.lookup("ann@a.x")


async def test_a_replaced_sqlite_file_is_noticed(tmp_path: Path) -> None:
    tables = open_sqlite(tmp_path, "query = SELECT target FROM alias WHERE name = '%s'")
    assert await tables.lookup("o'hara@a.x") == "three@b.x"
    (tmp_path / "new").write_bytes((tmp_path / "db").read_bytes().replace(b"three", b"seven"))
    (tmp_path / "new").replace(tmp_path / "db")
    assert await tables.lookup("o'hara@a.x") == "seven@b.x"


def test_a_placeholder_outside_of_quotes_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="must be within quotes"):
        open_sqlite(tmp_path, "query = SELECT target FROM alias WHERE name = %s")
