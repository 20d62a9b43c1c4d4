"""Tables at servers and in databases give their values, quote their keys, and fail if there is no clear answer."""

import asyncio
import contextlib
import sqlite3
from pathlib import Path

import pytest

from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.runtime import outside_server
from smtp_edge.base.runtime.outside_server import OutsideServer, show_outages
from smtp_edge.base.tables import lookup
from smtp_edge.base.tables.servers import Servers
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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "line"),
    [
        ("pgsql", "hosts = postgresql://ann:hunter2%@db/mail"),
        ("pgsql", "hosts = postgresql://ann:a@hunter2@db/mail"),
        ("pgsql", "hosts = postgresql://ann:hunter2/a@db/mail"),
        ("pgsql", "hosts = pgsql://ann:hunter2@db/mail"),
        ("mysql", "hosts = mysql://ann:hunter2@db/mail"),
        ("ldap", "server_host = ldap://ann:hunter2@db"),
        ("ldap", "bind_pw hunter2"),
        ("ldap", "starttls = yes\nbind_pw = hunter2"),
        ("mysql", "tls_verify_certs = yes\npassword = hunter2"),
    ],
)
def test_a_mistake_near_a_password_is_named_by_its_line(tmp_path: Path, kind: str, line: str) -> None:
    (tmp_path / "cf").write_text(f"dbname = mail\nquery = SELECT '%s'\n{line}\n")
    with pytest.raises(ValueError, match="line 3") as raised:
        Tables(f"{kind}:{tmp_path}/cf")
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    ("kind", "lines"),
    [
        ("pgsql", "hosts = db\n password = hunter2"),
        ("mysql", "hosts = db\n\tpassword=hunter2"),
        ("ldap", "bind_pw = hunter2\n start_tls = yes"),
    ],
)
def test_an_indented_setting_does_not_become_part_of_the_one_before(tmp_path: Path, kind: str, lines: str) -> None:
    (tmp_path / "cf").write_text(f"dbname = mail\nquery = SELECT '%s'\n{lines}\n")
    with pytest.raises(ValueError, match=r"line 4: \w+ is indented") as raised:
        Tables(f"{kind}:{tmp_path}/cf")
    assert "hunter2" not in str(raised.value)


def test_a_query_may_continue_with_the_name_of_a_setting(tmp_path: Path) -> None:
    assert not open_sqlite(tmp_path, "query = SELECT target FROM alias WHERE\n  domain = '%d'").list_file_warnings()


def test_a_password_on_a_line_of_its_own_is_not_shown(tmp_path: Path) -> None:
    (warning,) = open_sqlite(tmp_path, "query = SELECT '%s'\npassword =\naHVudGVyMg==").list_file_warnings()
    assert warning.endswith("line 4: the setting is ignored")


class Pair:
    """The servers `a` and `b`, which answer with their names. They fail for the key `odd`, and hang for `slow`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        for name in ("SERVER_TIMEOUT_S", "LAST_TIMEOUT_S"):
            monkeypatch.setattr(f"smtp_edge.base.tables.servers.{name}", 0.02)
        monkeypatch.setattr(outside_server, "PROBE_S", 0.01)
        self.servers, self.problems, self.frozen = (
            Servers("ab", self._ask),
            Problems(asyncio.get_running_loop().time),
            "",
        )
        show_outages(self.problems)

    async def _ask(self, _server: OutsideServer, position: int, key: str) -> str:
        if key == "slow" or "ab"[position] in self.frozen:
            await asyncio.Event().wait()
        if key != "good":
            raise ConnectionError("not a valid key")
        return "ab"[position]

    async def ask_for_a_while(self) -> tuple[str, list[str]]:
        """Return the last of some answers, and what `health` shows then."""
        for _ in range(20):
            await asyncio.sleep(0.01)
            answer = await self.servers.ask("good")
        return answer, [problem.text for problem in self.problems.current()]


@pytest.mark.parametrize("key", ["odd", "slow"])
async def test_a_failed_lookup_of_one_key_does_not_count_as_an_outage(
    key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    pair = Pair(monkeypatch)
    assert await pair.servers.ask("good") == "a"
    for _ in range(6):
        with pytest.raises(LookupFailed):
            await pair.servers.ask(key)
    await asyncio.sleep(0.05)
    assert pair.problems.current() == []
    assert await pair.servers.ask("good") == "a"


async def test_a_frozen_server_is_shown_and_avoided_until_it_is_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outside_server, "REMEMBERED_S", 0.1)
    pair = Pair(monkeypatch)
    pair.frozen = "a"
    answer, (shown,) = await pair.ask_for_a_while()
    assert answer == "b"
    assert shown.startswith("table a is out")
    pair.frozen = ""
    assert await pair.ask_for_a_while() == ("a", [])
