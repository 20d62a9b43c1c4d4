"""A private PgBouncer in front of a private PostgreSQL, with few connections to the server: clients share them."""

import contextlib
import os
import pwd
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from smtp_edge.testing.ports import find_port
from tests.conftest import find_command
from tests.support.processes.scene import wait_until
from tests.support.servers.postgresql import PostgreSQL

SETTINGS = """
[databases]
* = host=127.0.0.1 port={server}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = scram-sha-256
auth_file = {folder}/users
pool_mode = {mode}
default_pool_size = {size}
"""


@contextlib.contextmanager
def pgbouncer(server: PostgreSQL, mode: str, size: int = 3, more: str = "") -> Iterator[int]:
    """Its port. `mode`: `session`, `transaction` or `statement`. `more` has further lines of its settings."""
    command = find_command("pgbouncer")
    assert command is not None
    folder, port = Path(tempfile.mkdtemp(prefix="sm-bouncer-")), find_port(set())
    (folder / "users").write_text(f'"mesh" "{server.password}"\n')
    settings = SETTINGS.format(server=server.port, port=port, folder=folder, mode=mode, size=size)
    (folder / "pgbouncer.ini").write_text(settings + more)
    demoted = {}
    if os.geteuid() == 0:  # it refuses to run as root
        user = pwd.getpwnam("nobody")
        for path in (folder, *folder.iterdir()):
            os.chown(path, user.pw_uid, user.pw_gid)
        demoted = {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
    with (folder / "log").open("ab") as log:
        process = subprocess.Popen([command, folder / "pgbouncer.ini"], stdout=log, stderr=log, **demoted)  # type: ignore[call-overload]
    try:
        wait_until(lambda: _answers(port), 30, f"PgBouncer; see {folder}/log")
        yield port
    finally:
        process.kill()
        process.wait(30)
        shutil.rmtree(folder, ignore_errors=True)


def _answers(port: int) -> bool:
    with socket.socket() as asked:
        return asked.connect_ex(("127.0.0.1", port)) == 0
