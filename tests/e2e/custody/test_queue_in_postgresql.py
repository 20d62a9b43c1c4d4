"""A node whose queue is in PostgreSQL: real processes; the machine is lost, and the database fails."""

import shutil
import smtplib
import socket
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from smtp_edge.tools.demo.cluster import Cluster
from tests.closed_port import closed_port
from tests.support.processes.one_relay import send
from tests.support.processes.operator_commands import smtpmesh
from tests.support.processes.scene import admin_calls, wait_empty, wait_until
from tests.support.servers.keeper import Keeper
from tests.support.servers.postgresql import PostgreSQL, postgresql

pytest.importorskip("psycopg")
MAIL = b"Subject: %d\r\n\r\nhello\r\n"
STOP_S = 75
"""What a service manager allows (docs/operations.md)."""
SLOW = """
[[route]]
name = "slow"
domains = ["slow.test"]
via = ["slow"]

[[smart_host]]
name = "slow"
host = "127.0.0.1"
port = {port}
tls = "none"
"""
"""A host that is down."""


def add_store(text, server):
    """Return a configuration with its queue in the database of `server`."""
    keys = f'store = "{server.url()}"\nstore_password_file = "{server.password_file}"\n'
    return text.replace("[queue]\n", f"[queue]\n{keys}")


@contextmanager
def one_relay(folder: Path) -> Iterator[tuple[PostgreSQL, Keeper, Cluster]]:
    """A database, a smart host, and a relay between them that does not run yet."""
    with (
        postgresql() as server,
        Keeper() as keeper,
        Cluster(folder, relays=("A",), hosts=(), external={"k": keeper.port}) as cluster,
    ):
        yield server, keeper, cluster


@pytest.mark.peer("initdb")
def test_mail_survives_the_loss_of_the_machine_and_a_restart_of_the_database(folder: Path) -> None:
    with one_relay(folder) as (server, keeper, cluster):
        relay = cluster.relays["relay A"]
        text = relay.config.read_text()
        text = add_store(text, server)
        relay.config.write_text(text.replace(f"port = {keeper.port}", f"port = {closed_port()}"))
        cluster.start()
        assert [send(relay, MAIL % number)[0] for number in range(3)] == [250] * 3
        assert relay.server.process is not None
        relay.server.process.kill()
        relay.server.process.wait()
        shutil.rmtree(relay.data_dir)
        relay.config.write_text(text)
        relay.server.spawn()
        wait_until(lambda: len(keeper.messages) == 3, 60, "the mail of the lost machine arrives")
        cluster.wait_relay(relay)
        wait_empty(admin_calls(cluster), cluster.relays)
        server.kill()
        assert send(relay, MAIL % 3)[0] == 250, "mail that the next hop takes at once needs no database"
        finding = "the queue's database cannot be reached"
        wait_until(lambda: finding in smtpmesh(relay, "health").stdout, 30, "the operator hears of it")
        health = smtpmesh(relay, "health")
        assert (health.returncode, "on-call#queue-fails" in health.stdout) == (2, True)
        assert "node-unreachable" not in health.stdout
        server.start()
        wait_until(lambda: smtpmesh(relay, "health").returncode == 0, 30, "all is well again")
        subjects = Counter(message.data.partition(b"Subject: ")[2][:1] for message in keeper.messages)
        assert subjects == dict.fromkeys((b"0", b"1", b"2", b"3"), 1)


@pytest.mark.peer("initdb")
def test_health_says_for_what_a_starting_relay_waits(folder: Path) -> None:
    with one_relay(folder) as (server, _, cluster):
        relay = cluster.relays["relay A"]
        relay.config.write_text(add_store(relay.config.read_text(), server))
        server.kill()
        relay.server.spawn()
        wait_until(lambda: "Connection refused" in smtpmesh(relay, "health").stdout, 60, "the reason")
        assert smtpmesh(relay, "health").returncode == 2
        server.start()
        cluster.wait_relay(relay)
        relay.server.stop()
        assert "is the node running" in smtpmesh(relay, "health").stdout


@pytest.mark.peer("initdb")
def test_mail_moves_from_the_disk_to_the_database(folder: Path) -> None:
    with one_relay(folder) as (server, keeper, cluster):
        relay = cluster.relays["relay A"]
        text = relay.config.read_text()
        relay.config.write_text(text.replace(f"port = {keeper.port}", f"port = {closed_port()}"))
        cluster.start()
        assert [send(relay, MAIL % number)[0] for number in range(3)] == [250] * 3
        mail = str(folder / "mail")
        refused = smtpmesh(relay, "queue", "export", mail)
        assert (refused.returncode, Path(mail).exists()) == (1, False), "the node runs"
        relay.server.stop()
        assert "3 messages moved" in smtpmesh(relay, "queue", "export", mail).stdout
        relay.config.write_text(add_store(text, server))
        server.query(smtpmesh(relay, "queue", "schema").stdout)
        assert server.query("SELECT schemaname FROM pg_tables WHERE tablename = 'writer'") == [("relay-a",)]
        assert "3 messages imported" in smtpmesh(relay, "queue", "import", mail).stdout
        relay.server.spawn()
        wait_until(lambda: len(keeper.messages) == 3, 60, "the mail arrives")


@pytest.mark.peer("initdb")
def test_a_relay_stops_on_request_although_its_database_and_its_folder_are_gone(folder: Path) -> None:
    """Mail waits, and what was relayed a moment ago is not in the history yet."""
    with one_relay(folder) as (server, _, cluster), socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # and never listens
        relay = cluster.relays["relay A"]
        text = SLOW.format(port=closed.getsockname()[1])
        relay.config.write_text(add_store(relay.config.read_text() + text, server))
        cluster.start()
        with smtplib.SMTP(*relay.smtp, timeout=60) as client:
            client.sendmail("a@demo.test", ["b@slow.test"], MAIL % 0)
            client.sendmail("a@demo.test", ["b@demo.test"], MAIL % 1)
        server.kill()
        shutil.rmtree(server.folder / "data")
        shutil.rmtree(relay.data_dir)
        process = relay.server.process
        assert process is not None
        process.terminate()
        assert process.wait(STOP_S) == 0
