"""Behind HAProxy with the manual's checks, clients lose no node that is as good as the others."""

import csv
import re
import smtplib
import socket
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from smtp_edge.testing.process import SOURCE_ROOT
from smtp_edge.tools.demo.cluster import Cluster
from tests.conftest import find_command
from tests.long_form import FULL
from tests.support.processes.scene import admin_calls, wait_members, wait_until
from tests.support.servers.keeper import Keeper
from tests.support.servers.postgresql import postgresql

pytest.importorskip("psycopg")
OUTAGE_S = 60 if FULL else 7
"""HAProxy leaves a node after four seconds."""


class Balancer:
    """The manual's configuration of HAProxy before a cluster that has not started yet."""

    def __init__(self, folder: Path, cluster: Cluster) -> None:
        self.port = cluster.take_port()
        self._socket = folder / "haproxy.sock"
        self._file = folder / "haproxy.cfg"
        manual = (SOURCE_ROOT / "docs" / "load-balancer.md").read_text()
        text = re.findall(r"(listen smtp\n.*?)    server ", manual, re.DOTALL)[0]
        text = re.sub(r"bind \S+", f"bind 127.0.0.1:{self.port}", text).replace("send-proxy-v2 ", "")
        for relay in cluster.relays.values():
            port = cluster.take_port()
            relay.config.write_text(f'{relay.config.read_text()}\n[metrics]\nlisten = "127.0.0.1:{port}"\n')
            text += f"    server {relay.folder.name} 127.0.0.1:{relay.smtp[1]} port {port}\n"
        self._file.write_text(f"global\n    maxconn 100\n    stats socket {self._socket}\n{text}")

    @contextmanager
    def running(self) -> Iterator[None]:
        with subprocess.Popen([str(find_command("haproxy")), "-db", "-q", "-f", self._file]) as process:
            try:
                self.wait_for("UP", "UP")
                yield
            finally:
                process.kill()

    def wait_for(self, *states: str) -> None:
        wait_until(lambda: self._read_states() == states, 60, f"HAProxy sees the nodes as {states}")

    def _read_states(self) -> tuple[str, ...]:
        with suppress(OSError), socket.socket(socket.AF_UNIX) as line, line.makefile() as answer:
            line.connect(str(self._socket))
            line.sendall(b"show stat\n")
            return tuple(row["status"] for row in csv.DictReader(answer) if row["svname"].startswith("relay"))
        return ()

    def send(self) -> int:
        """Return the code of the reply to the final dot. Raises an error if the balancer turns the client away."""
        with smtplib.SMTP("127.0.0.1", self.port, "client.demo.test", timeout=90) as client:
            client.ehlo()
            client.mail("sue@demo.test")
            client.rcpt("ann@demo.test")
            return client.data(b"Subject: hello\r\n\r\nhello\r\n")[0]


@pytest.mark.release
@pytest.mark.peer("initdb", "haproxy")
def test_only_a_node_that_alone_lacks_the_database_leaves_the_balancer(folder: Path) -> None:
    with (
        postgresql() as server,
        Keeper() as host,
        Cluster(folder, relays=("A", "B"), hosts=(), external={"k": host.port}) as cluster,
    ):
        for user, relay in zip("ab", cluster.relays.values(), strict=True):
            server.query(f"CREATE ROLE {user} SUPERUSER LOGIN PASSWORD '{server.password}'")
            url = server.url().replace("mesh@", f"{user}@")
            queue = f'[queue]\nstore = "{url}"\nstore_password_file = "{server.password_file}"\n'
            relay.config.write_text(relay.config.read_text().replace("[queue]\n", queue))
        balancer = Balancer(folder, cluster)
        cluster.start()
        wait_members(cluster, admin_calls(cluster))
        with balancer.running(), ThreadPoolExecutor(OUTAGE_S) as clients:
            server.kill()
            sessions = []
            for _ in range(OUTAGE_S):
                time.sleep(1)
                sessions.append(clients.submit(balancer.send))
            balancer.wait_for("UP", "UP")
            server.start()
            codes = [session.result() for session in sessions]
            assert set(codes) - {451} == {250}, "a node defers mail that has waited 30 s for the database"
            wait_until(lambda: len(host.messages) >= codes.count(250), 60, "all accepted mail arrives")
            server.query("ALTER ROLE a NOLOGIN")
            server.query("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'a'")
            balancer.wait_for("DOWN", "UP")
            assert balancer.send() == 250
            server.query("ALTER ROLE a LOGIN")
            balancer.wait_for("UP", "UP")
