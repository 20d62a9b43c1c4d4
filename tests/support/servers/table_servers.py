"""Private OpenLDAP and MariaDB servers on loopback, with the entries that the tests of tables look up."""

import getpass
import os
import socket
import subprocess
from pathlib import Path
from urllib.parse import quote

from smtp_edge.testing.ports import find_port
from tests.conftest import find_command
from tests.support.processes.scene import wait_until
from tests.support.servers.certificates import issue

PASSWORD = "pä$s #wörd€"
SLAPD_CONF = """\
include {root}/etc/ldap/schema/core.schema
modulepath {root}/usr/lib/ldap
moduleload back_mdb
TLSCertificateFile {folder}/server.pem
TLSCertificateKeyFile {folder}/server.pem
database mdb
suffix o=mail
rootdn cn=admin,o=mail
rootpw "{password}"
directory {folder}
access to * by users read
"""
ENTRIES = {
    "ann@a.example": "mail: ann@store.example",
    "two@a.example": "street: first\nmail: one@store.example\nmail: two@store.example",
    "b (*)@a.example": "mail: bob@store.example",
    "jürgen@a.example": "mail: j@store.example\nstreet;lang-de: Straße",
    "twin-1": "mail: same@store.example\nl: twin@a.example",
    "twin-2": "l: twin@a.example",
    "team@a.example": "mail: team@store.example\nseeAlso: ou=ann@a.example,o=mail\nseeAlso: ou=gone,o=mail",
    "all@a.example": "seeAlso: ou=team@a.example,o=mail\nseeAlso: ou=two@a.example,o=mail\nstreet: last",
    "ring@a.example": "seeAlso: ou=ann@a.example,o=mail\nseeAlso: ou=ring@a.example,o=mail",
    "url@a.example": "labeledURI: ldap:///o=mail??one?(ou=tw*)",
    "some@a.example": "labeledURI: ldap:///o=mail?street?sub?(ou=two*)\nlabeledURI: ldap:///o=mail?l?sub",
}
ROWS = """
CREATE TABLE alias (name varchar(99), goto varchar(99), note varchar(99));
INSERT INTO alias VALUES ('ann@a.example', 'ann@store.example', 'x'), ('two@a.example', 'one@store.example', NULL);
INSERT INTO alias VALUES ('two@a.example', 'local', ''), ('o''hara@a.example', 'o''h@store.example', NULL);
INSERT INTO alias VALUES ('jürgen@a.example', 'jü@store.example', NULL), ('null@a.example', NULL, 'only');
INSERT INTO alias VALUES ('empty@a.example', '', NULL), ('a.example', 'domain', NULL), ('ann', 'name', NULL);
"""
MARIADB_SETUP = f"""
CREATE DATABASE mail CHARACTER SET utf8mb4;
USE mail;
{ROWS}
CREATE PROCEDURE one(k text) SELECT goto FROM alias WHERE name = k;
CREATE PROCEDURE nothing(k text) SET @k = k;
CREATE PROCEDURE twice(k text) BEGIN SELECT 1; SELECT 2; END;
CREATE USER mesh IDENTIFIED BY '{PASSWORD}';
GRANT ALL ON mail.* TO mesh;
"""


def write_certificates(folder: Path) -> None:
    """Write `server.pem` for 127.0.0.1, its authority as `ca.pem` and in `ca/`, and an unrelated `other.pem`."""
    authority = issue("authority", ca=True)
    issue("server", authority, addresses=("127.0.0.1",)).write(folder / "server.pem")
    (folder / "other.pem").write_bytes(issue("other", ca=True).pem)
    (folder / "ca").mkdir()
    for name in ("ca.pem", "ca/ca.pem"):
        (folder / name).write_bytes(authority.pem)
    subprocess.run(["openssl", "rehash", str(folder / "ca")], check=True, timeout=30)


class Server:
    """A child process that listens on `port` of 127.0.0.1 and 127.0.0.2."""

    def __init__(self, port: int, words: list[str], environment: dict[str, str] | None = None) -> None:
        self.port, self._words, self._environment = port, words, environment
        self.start()

    def start(self) -> None:
        self.process = subprocess.Popen(self._words, env=self._environment)
        wait_until(self._listens, 60, self._words[0])

    def stop(self) -> None:
        self.process.kill()
        self.process.wait(20)

    def _listens(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0


def start_slapd(folder: Path, tls_port: int) -> Server:
    """Start OpenLDAP with the `ENTRIES`. It also listens on `tls_port` and on the socket `ldapi`."""
    port, command = find_port({tls_port}), Path(str(find_command("slapd")))
    root, configuration = command.parents[2], ["-f", str(folder / "slapd.conf")]
    environment = {**os.environ, "LD_LIBRARY_PATH": ":".join(map(str, root.glob("usr/lib/*-linux-gnu")))}
    (folder / "slapd.conf").write_text(SLAPD_CONF.format(root=root, folder=folder, password=PASSWORD), "utf-8")
    classes = "objectClass: organizationalUnit\nobjectClass: extensibleObject"
    ldif = "dn: o=mail\nobjectClass: organization\n\n"
    ldif += "".join(f"dn: ou={name},o=mail\n{classes}\n{rest}\n\n" for name, rest in ENTRIES.items())
    subprocess.run([command, "-T", "add", *configuration], input=ldif.encode(), env=environment, check=True, timeout=60)
    urls = [f"ldapi://{quote(str(folder / 'ldapi'), '')}", f"ldaps://127.0.0.1:{tls_port}"]
    urls += [f"ldap://127.0.0.{number}:{port}" for number in (2, 1)]
    return Server(port, [str(command), *configuration, "-h", " ".join(urls), "-d", "0"], environment)


def start_mariadb(folder: Path) -> Server:
    """Start MariaDB with the `ROWS` in the database `mail`. It also listens on the socket `mysql.sock`."""
    port, command = find_port(set()), Path(str(find_command("mariadbd")))
    (folder / "mariadb").mkdir()
    words = [str(command), "--no-defaults", f"--datadir={folder}/mariadb", f"--user={getpass.getuser()}"]
    words += ["--skip-innodb", "--default-storage-engine=MyISAM", "--skip-name-resolve", "--log-warnings=0"]
    words += ["--character-set-server=utf8mb4", "--skip-character-set-client-handshake"]
    system = next(command.parents[1].glob("share/m*/m*_system_tables.sql")).read_text()
    script = f"CREATE DATABASE mysql;\nUSE mysql;\n{system}\nFLUSH PRIVILEGES;\nSET NAMES utf8mb4;{MARIADB_SETUP}"
    subprocess.run([*words, "--bootstrap"], input=script.encode(), check=True, timeout=60)
    words += [f"--port={port}", "--bind-address=127.0.0.2,127.0.0.1", f"--socket={folder}/mysql.sock"]
    return Server(port, [*words, f"--ssl-cert={folder}/server.pem", f"--ssl-key={folder}/server.pem"])
