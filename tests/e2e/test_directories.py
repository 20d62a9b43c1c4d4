"""Tables in a real OpenLDAP and a real PostgreSQL are read from Postfix's own `.cf` files."""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from smtp_edge.sinks.api import LookupFailed, Tables
from smtp_edge.tools.demo.cluster import find_port
from tests.conftest import find_command
from tests.e2e.postgresql import postgresql
from tests.e2e.scene import wait_until

SLAPD_CONF = """\
include {root}/etc/ldap/schema/core.schema
modulepath {root}/usr/lib/ldap
moduleload back_mdb
database mdb
suffix o=mail
rootdn cn=admin,o=mail
rootpw secret
directory {folder}
access to * by users read
"""
ENTRIES = {
    "o=mail": "objectClass: organization",
    "ou=ann@a.example,o=mail": "objectClass: organizationalUnit\nstreet: ann@store.example",
    "ou=b (*)@a.example,o=mail": "objectClass: organizationalUnit\nstreet: bob@store.example",
    "ou=team@a.example,o=mail": "objectClass: organizationalUnit\nstreet: not-a-leaf\n"
    "seeAlso: ou=ann@a.example,o=mail\nseeAlso: ou=gone,o=mail\nseeAlso: ou=team@a.example,o=mail",
}
LDAP_CF = """\
server_host = ldap://127.0.0.1:{port}
search_base = o=mail
query_filter = (&(objectClass=organizationalUnit)
    (ou=%s))
result_attribute =
leaf_result_attribute = Street
special_result_attribute = seeAlso
bind_dn = cn=admin,o=mail
bind_pw = secret
"""


class Slapd:
    """An OpenLDAP server on loopback, with its database in `folder`."""

    def __init__(self, folder: Path) -> None:
        self.port, command = find_port(set()), Path(str(find_command("slapd")))
        root = command.parents[2]
        self._words = [str(command), "-f", str(folder / "slapd.conf")]
        self._environment = {**os.environ, "LD_LIBRARY_PATH": ":".join(map(str, root.glob("usr/lib/*-linux-gnu")))}
        (folder / "slapd.conf").write_text(SLAPD_CONF.format(root=root, folder=folder))
        ldif = "".join(f"dn: {name}\n{rest}\n\n" for name, rest in ENTRIES.items())
        words = [str(command), "-T", "add", *self._words[1:]]
        subprocess.run(words, input=ldif, text=True, env=self._environment, check=True, timeout=30)
        self.start()

    def start(self) -> None:
        words = [*self._words, "-h", f"ldap://127.0.0.1:{self.port}", "-d", "0"]
        self._process = subprocess.Popen(words, env=self._environment)
        wait_until(self._answers, 20, "slapd")

    def stop(self) -> None:
        self._process.kill()
        self._process.wait(20)

    def _answers(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0


@pytest.fixture
def slapd(folder: Path) -> Iterator[Slapd]:
    server = Slapd(folder)
    yield server
    server.stop()


def open_table(folder: Path, kind: str, text: str) -> Tables:
    (folder / "table.cf").write_text(text)
    return Tables(f"proxy:{kind}:{folder}/table.cf")


@pytest.mark.peer("slapd")
async def test_ldap_finds_entries_and_members_and_fails_while_it_cannot_answer(folder: Path, slapd: Slapd) -> None:
    settings = LDAP_CF.format(port=slapd.port)
    tables = open_table(folder, "ldap", settings)
    expected = {
        "Ann@a.example": "ann@store.example",
        "b (*)@a.example": "bob@store.example",
        "team@a.example": "ann@store.example",
        **dict.fromkeys(("nobody@a.example", "*", "a*@a.example", "x)(ou=*", "ü\\")),
    }
    assert await tables.lookup_each(list(expected)) == list(expected.values())
    slapd.stop()
    with pytest.raises(LookupFailed):
        await tables.lookup("ann@a.example")
    slapd.start()
    assert await tables.lookup("ann@a.example") == "ann@store.example"
    for wrong in ("bind_pw = wrong", "search_base = o=typo", "start_tls = yes"):
        with pytest.raises(LookupFailed):
            await open_table(folder, "ldap", settings + wrong).lookup("ann@a.example")


@pytest.mark.peer("pg_ctlcluster")
async def test_postgresql_gets_keys_as_parameters(folder: Path) -> None:
    with postgresql() as server:
        server.query("CREATE TABLE alias AS VALUES ('o''hara@a.example', 'one@b.example')")
        tables = open_table(
            folder,
            "pgsql",
            f"hosts = 127.0.0.1:{server.port}\nuser = mesh\npassword = {server.password}\ndbname = postgres\n"
            "query = SELECT column2 FROM alias WHERE column1 = CONCAT('%u', '@', '%d') AND column2 LIKE '%%@%%'",
        )
        assert await tables.lookup_each(["o'hara@a.example", "\\' OR 1=1 --@a.example"]) == ["one@b.example", None]
        server.query("DROP TABLE alias")
        with pytest.raises(LookupFailed, match="does not exist"):
            await tables.lookup("ann@a.example")
