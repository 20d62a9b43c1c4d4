"""Tables in real LDAP and SQL servers give the answers of Postfix's `postmap -q`, for the same files and keys.

A case is the lines that are added to a working file, where a later setting replaces an earlier one, and its keys.
"""

import asyncio
import contextlib
import os
import sqlite3
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from urllib.parse import quote

import pytest

from smtp_edge.base.runtime import outside_server
from smtp_edge.base.tables import servers
from smtp_edge.base.tables.database import Database
from smtp_edge.sinks.api import LookupFailed, Tables
from smtp_edge.testing.ports import find_port
from tests.conftest import find_command
from tests.support.servers.postgresql import postgresql
from tests.support.servers.table_servers import PASSWORD, ROWS, Server, start_mariadb, start_slapd, write_certificates

pytestmark = [
    pytest.mark.peer("postmap", "slapd", "mariadbd", "pg_ctlcluster", "openssl"),
]

Case = tuple[str, list[str]]
FAILS, REFUSED = "<the look-up fails>", "<the file is refused>"
QUERY = "query = SELECT goto FROM alias WHERE name = '%s'\n"
WORKING = {
    "ldap": "server_host = 127.0.0.1:{ldap}\nsearch_base = o=mail\nquery_filter = ou=%s\nresult_attribute = mail\n"
    "bind_dn = cn=admin,o=mail\nbind_pw = {password}\nversion = 3\n",
    "pgsql": "hosts = 127.0.0.1:{pgsql}\nuser = mesh\npassword = {pgsql_password}\ndbname = mail\n" + QUERY,
    "mysql": "hosts = 127.0.0.1:{mysql}\nuser = mesh\npassword = {password}\ndbname = mail\n" + QUERY,
    "sqlite": "dbpath = {folder}/sqlite\n" + QUERY,
}
ANN, TWO = ["ann@a.example"], ["two@a.example"]
GROUPS = ["team@a.example", "all@a.example"]
ODD = [
    "Ann@A.example",
    "JÜRGEN@a.example",
    "nobody@a.example",
    "*",
    "x)(ou=*",
    "\\' OR 1=1 -- ",
    "%s",
    "a\tb",
    "a\u200d",
]
ALL: list[Case] = [
    ("", [*ANN, *TWO, *ODD]),
    ("result_format = %u+%U@%2.%1", [*TWO, "ann"]),
    ("result_format = smtp:[%d] %S 100%%", TWO),
    ("expansion_limit = 1", [*ANN, *TWO]),
    ("domain = b.example, A.example", [*ANN, "ann", "a.example", "@a.example"]),
    ("domain = !a.example, static:all", ANN),
    ("expansion_limit = 1 # one", ANN),
    ("expansion_limit =", ANN),
    ("result_format = %x", ANN),
    ("AND active = 1", ANN),
    ("= 1", ANN),
]
SQL: list[Case] = [
    ("", ["o'hara@a.example", "null@a.example", "empty@a.example"]),
    ("query = SELECT goto, note FROM alias\n# a comment\n\n\tWHERE name = '%s'", [*ANN, *TWO, "null@a.example"]),
    ("query = SELECT goto FROM alias WHERE name IN ('%u', '%d') ORDER BY 1;", [*ANN, "ann", "@a.example"]),
    ("query = SELECT goto FROM alias WHERE name = '%2.%1' AND goto LIKE 'd%%'", ["x@b.a.example", "x@example"]),
    ("query = SELECT goto FROM alias WHERE name LIKE 'o''%%@%D'", ANN),
    ("query = SELECT name = '%s' FROM alias WHERE goto = 'name'", ["ann", "bob"]),
    ("query = SELECT 0.00000010 WHERE '%s' <> ''", ANN),
    ("query = SELECT goto FROM missing WHERE name = '%s'", ANN),
    ("query =\nselect_field = goto\ntable = alias\nwhere_field = name\nadditional_conditions = AND note = ''", TWO),
    ("query =\nselect_field = goto\ntable = alias", ANN),
    ("query = SELECT goto FROM alias WHERE name LIKE '%s%'", ANN),
    ("result_format =", ANN),
]
SERVERS: list[Case] = [("password = wrong", ANN), ("dbname = missing", ANN), ("dbname =", ANN)]
MEMBERS = "special_result_attribute = seeAlso, labeledURI\n"
VERIFIED = "start_tls = yes\ntls_require_cert = yes\n"
SAME: dict[str, list[Case]] = {
    "ldap": [
        *ALL,
        ("query_filter = (&(objectClass=*)\n  (|(ou=%u@%d) (l=%s)))", ["b (*)@a.example", "twin@a.example", "ann"]),
        ("search_base = ou=%s, o=mail\nscope = BASE\nquery_filter = mail=*", [*ANN, "b (*)@a.example", "a,b=+"]),
        ("search_base = o=typo", ANN),
        ("scope = base", ANN),
        ("scope = one\ndereference = 3\ntimeout = 30\nchase_referrals = no", ANN),
        ("result_attribute = MAIL, street", [*TWO, "jürgen@a.example"]),
        ("result_filter = <%s>", ANN),
        ("query_filter = l=%s\nexpansion_limit = 1", ["twin@a.example"]),
        ("query_filter = l=%s\nexpansion_limit = 1\nsize_limit = 2", ["twin@a.example"]),
        (MEMBERS + "result_attribute = mail street", [*GROUPS, "url@a.example", "some@a.example"]),
        (MEMBERS + "result_attribute =\nleaf_result_attribute = mail", GROUPS),
        (MEMBERS + "leaf_result_attribute = mail", GROUPS),
        (MEMBERS + "terminal_result_attribute = street", [*GROUPS, *TWO]),
        (MEMBERS + "recursion_limit = 2", GROUPS),
        ("server_host = ldap://127.0.0.1:{ldap}/", ANN),
        ("server_host = ldap://127.0.0.1:{closed} 127.0.0.1\nserver_port = {ldap}", ANN),
        ("server_host = 127.0.0.1:{closed}", ANN),
        ("server_host = ldapi://{ldapi}/", ANN),
        ("server_host = ldaps://127.0.0.1:{ldaps}", ANN),
        ("server_host = ldaps://127.0.0.1:{ldaps}\ntls_require_cert = yes\ntls_ca_cert_file = {folder}/other.pem", ANN),
        ("start_tls = YES", ANN),
        (VERIFIED, ANN),
        (VERIFIED + "tls_ca_cert_file = {folder}/ca.pem", ANN),
        (VERIFIED + "tls_ca_cert_dir = {folder}/ca", ANN),
        (VERIFIED + "tls_ca_cert_file = {folder}/other.pem", ANN),
        (VERIFIED + "tls_ca_cert_file = {folder}/ca.pem\nserver_host = 127.0.0.2:{ldap}", ANN),
        *[(line, ANN) for line in ("bind_pw = wrong", "bind = no", "bind = simple", "bind = maybe", "server_host =")],
        *[(line, ANN) for line in ("start_tls = true", "start_tls = yes # far", "tls_require_cert = demand")],
        *[(line, ANN) for line in ("chase_referrals = 1", "recursion_limit = 0", "timeout = 5s", "version = three")],
    ],
    "pgsql": [
        *ALL,
        *SQL,
        *SERVERS,
        ("hosts = postgresql://mesh:{pgsql_password}@127.0.0.1:{pgsql}/mail\nuser = unused\ndbname = unused", ANN),
        ("hosts = postgresql://mesh:wrong@127.0.0.1:{pgsql}/mail", ANN),
        ("hosts = postgresql://mesh:{pgsql_password}@127.0.0.1:{pgsql}/mail?sslmode=require", ANN),
        ("hosts = 127.0.0.1:{closed}, inet:127.0.0.1:{pgsql}", ANN),
        ("query =\nselect_function = upper", ANN),
        ("query = SELECT ARRAY['%u', '%d'], '%s' ~ '^a\\w+@'", ANN),
        ("query = SELECT 1 WHERE '%s'::inet << '10.0.0.0/8'", ["10.0.0.1", "name", "192.0.2.1"]),
    ],
    "mysql": [
        *ALL,
        *SQL,
        *SERVERS,
        ("hosts = 127.0.0.1:{closed}, inet:127.0.0.1:{mysql}", ANN),
        ("hosts = unix:{folder}/mysql.sock", ANN),
        ("hosts = localhost:{closed}\noption_file = {folder}/my.cnf", ANN),
        ("user =\noption_file = {folder}/my.cnf", ANN),
        ("user =\noption_file = {folder}/my.cnf\noption_group = mail", ANN),
        ('query = SELECT goto FROM alias WHERE name = "%s"', [*ANN, '" OR ""="']),
        ("query = CALL one('%s')", [*TWO, "bob"]),
        ("query = CALL twice('%s')", ANN),
        ("query = CALL nothing('%s')", ANN),
        ("query = CALL nothing('%s')\nrequire_result_set = no", ANN),
        ("tls_CAfile = {folder}/ca.pem\nhosts = 127.0.0.2:{mysql}", ANN),
        ("tls_CAfile = {folder}/ca.pem\nhosts = 127.0.0.2:{mysql}\ntls_verify_cert = yes", ANN),
        ("tls_CAfile = {folder}/ca.pem\ntls_verify_cert = yes", ANN),
        ("tls_CAfile = {folder}/other.pem", ANN),
        ("tls_CApath = {folder}/ca\ntls_verify_cert = yes", ANN),
        ("tls_CApath = {folder}/mariadb", ANN),
        ("tls_verify_cert = yes", ANN),
        ("tls_verify_cert = true", ANN),
    ],
    "sqlite": [*ALL, *SQL, ("dbpath =", ANN)],
}
"""The cases in which the answers must be equal."""
REPORTED = [
    ("ldap", "scope = subtree"),
    ("ldap", "dereference = 4"),
    ("ldap", "chase_referrals = yes"),
    ("ldap", "start_tsl = yes"),
    ("ldap", "query_filter = mail=*"),
    ("ldap", "domain = .example"),
    ("pgsql", 'query = SELECT "%u" FROM alias'),
    ("pgsql", "query = SELECT E'%s\\n'"),
    ("mysql", "query = SELECT '%s\\n'"),
    ("sqlite", "query = SELECT %s"),
    ("sqlite", "expansion_limit = -1"),
]
"""Lines that Postfix takes, and that are named here when the file is loaded."""


@dataclass
class Lab:
    folder: Path
    values: dict[str, object]
    slapd: Server

    def write(self, kind: str, lines: str, name: str = "table") -> str:
        """Write a working file with further lines, and return the name of its table."""
        path = self.folder / f"{name}.cf"
        path.write_text(f"{WORKING[kind]}{lines}\n".format_map(self.values), "utf-8")
        os.utime(path, (0, 0))  # Postfix waits for a file that has just been written
        return f"{kind}:{path}"

    def ask_postfix(self, name: str, key: str) -> str | None:
        words = [str(find_command("postmap")), "-c", str(self.folder), "-q", key, name]
        done = subprocess.run(words, capture_output=True, encoding="utf-8", timeout=60, check=False)
        assert done.returncode in (0, 1), done.stderr
        if "unsupported dictionary type" in done.stderr:
            pytest.skip(f"needs postfix-{name.partition(':')[0]}")
        if "fatal:" in done.stderr:
            return FAILS if "query error" in done.stderr or "SQL prepare failed" in done.stderr else REFUSED
        return done.stdout.removesuffix("\n") or None


@pytest.fixture(scope="module")
def lab(module_folder: Path) -> Iterator[Lab]:
    folder, ldaps = module_folder, find_port(set())
    (folder / "main.cf").write_text("compatibility_level = 3.6\n")
    os.utime(folder / "main.cf", (0, 0))
    (folder / "my.cnf").write_text(f'[client]\nuser = wrong\nsocket={folder}/mysql.sock\n[mail]\nuser = "mesh"\n')
    write_certificates(folder)
    with contextlib.closing(sqlite3.connect(folder / "sqlite")) as database:
        database.executescript(ROWS)
    with contextlib.ExitStack() as running:
        running.callback((slapd := start_slapd(folder, ldaps)).stop)
        running.callback((mariadb := start_mariadb(folder)).stop)
        pgsql = running.enter_context(postgresql())
        # Before version 3.8, Postfix declares its keys as Latin-1. This database converts nothing.
        pgsql.query("CREATE DATABASE mail ENCODING SQL_ASCII LOCALE 'C' TEMPLATE template0")
        pgsql.query(ROWS, "mail")
        ports = {"ldap": slapd.port, "ldaps": ldaps, "mysql": mariadb.port, "pgsql": pgsql.port}
        values = {"folder": folder, "ldapi": quote(str(folder / "ldapi"), ""), "closed": find_port({*ports.values()})}
        yield Lab(folder, {**ports, **values, "password": PASSWORD, "pgsql_password": pgsql.password}, slapd)


async def ask(name: str, keys: list[str]) -> list[str | None]:
    try:
        tables = Tables(name)
    except ValueError:
        return [REFUSED] * len(keys)
    return [await ask_once(tables, key) for key in keys]


async def ask_once(tables: Tables, key: str) -> str | None:
    try:
        return await tables.lookup(key)
    except LookupFailed:
        return FAILS


@pytest.mark.parametrize("kind", SAME)
async def test_answers_are_those_of_postmap(lab: Lab, kind: str) -> None:
    cases = [(lab.write(kind, lines, str(number)), lines, keys) for number, (lines, keys) in enumerate(SAME[kind])]
    with ThreadPoolExecutor(20) as threads:  # postmap sleeps for a second after each error
        answers = [threads.map(partial(lab.ask_postfix, name), keys) for name, _, keys in cases]
    differences, seen = [], set()
    for (name, lines, keys), theirs in zip(cases, map(list, answers), strict=True):
        seen.update(theirs)
        if (ours := await ask(name, keys)) != theirs:
            differences.append(f"{lines!r} for {keys}: Postfix gives {theirs}, smtpmesh {ours}")
    assert not differences, "\n".join(differences)
    assert seen > {"ann@store.example", None, FAILS, REFUSED}


@pytest.mark.parametrize(("kind", "line"), REPORTED)
def test_a_line_that_only_postfix_takes_silently_is_named(lab: Lab, kind: str, line: str) -> None:
    name = lab.write(kind, line)
    assert lab.ask_postfix(name, "ann@a.example") != REFUSED
    try:
        said = "".join(Tables(name).list_file_warnings())
    except ValueError as error:
        said = str(error)
    assert f"table.cf: line {WORKING[kind].count(chr(10)) + 1}: {line.split()[0]} " in said


async def test_a_group_that_contains_itself_fails_only_in_postfix(lab: Lab) -> None:
    name = lab.write("ldap", MEMBERS + "recursion_limit = 5")
    assert lab.ask_postfix(name, "ring@a.example") == FAILS
    assert await ask(name, ["ring@a.example"]) == ["ann@store.example"]


async def test_a_restarted_server_is_asked_on_a_new_connection(lab: Lab) -> None:
    tables = Tables(lab.write("ldap", ""))
    assert await tables.lookup("ann@a.example") == "ann@store.example"
    lab.slapd.stop()
    lab.slapd.start()
    assert await tables.lookup("ann@a.example") == "ann@store.example"


@pytest.mark.parametrize("kind", ["ldap", "pgsql", "mysql"])
async def test_a_server_that_freezes_frees_its_threads(lab: Lab, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first connection freezes after one look-up. The table has one thread, which the last look-up needs."""
    monkeypatch.setattr(Database, "silence_s", 3)
    monkeypatch.setattr(servers, "OutsideServer", partial(outside_server.OutsideServer, threads_max=1))
    writers: list[asyncio.StreamWriter] = []
    frozen: list[asyncio.StreamWriter] = []

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        with contextlib.suppress(OSError):
            while (chunk := await reader.read(65536)) and writer not in frozen:
                writer.write(chunk)

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        behind = await asyncio.open_connection("127.0.0.1", str(lab.values[kind]))
        await asyncio.gather(copy(reader, behind[1]), copy(behind[0], writer))

    async with await asyncio.start_server(forward, "127.0.0.1", 0) as cable:
        address = f"127.0.0.1:{cable.sockets[0].getsockname()[1]}"
        tables = Tables(lab.write(kind, f"server_host = {address}\nhosts = {address}\ntimeout = 3"))
        try:
            assert await tables.lookup("ann@a.example") == "ann@store.example"
            frozen += writers
            with pytest.raises(LookupFailed, match=f"{address}: no answer in time"):
                await tables.lookup("ann@a.example")
            async with asyncio.timeout(60):
                while await ask_once(tables, "ann@a.example") != "ann@store.example":  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
        finally:
            for writer in writers:
                writer.close()
