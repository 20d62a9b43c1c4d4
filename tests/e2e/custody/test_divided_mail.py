"""A command for some recipients of a delivery spares the others: across `kill -9`, and beside the last release."""

import contextlib
import smtplib
import sys
from pathlib import Path

import pytest

from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import Cluster
from tests.closed_port import closed_port
from tests.support.processes.operator_commands import list_deliveries, smtpmesh
from tests.support.processes.scene import admin_calls, wait_members, wait_until
from tests.support.servers.postgresql import postgresql

DIES_WHILE_DIVIDING = """
import itertools, os, runpy, signal
from smtp_edge.control import queue_commands
from smtp_edge.core.queue.sql.writing import maintain

def split_off(*arguments, real=maintain._split_off, calls=itertools.count(1)):
    real(*arguments)
    if next(calls) == 8:
        os.kill(os.getpid(), signal.SIGKILL)

queue_commands.PAGE = 5
maintain._split_off = split_off
runpy.run_module("smtp_edge.cli", run_name="__main__")
"""
"""Runs a node that is killed in the second transaction of a change, when a delivery is divided but not yet changed."""
COUNT = 12
KEPT = sorted(f"{name}{number}@kept.test" for number in range(COUNT) for name in ("ann", "bob"))


def allow_changes(cluster: Cluster) -> None:
    for relay in cluster.relays.values():
        relay.config.write_text(relay.config.read_text().replace("[admin]\n", '[admin]\npeers = "change"\n'))


def submit(relay: Relay, sender: str, *recipients: str) -> None:
    with smtplib.SMTP(*relay.smtp, "client.example.org", timeout=30) as client:
        assert client.sendmail(sender, recipients, "Subject: hello\r\n\r\nhello\r\n") == {}


def list_waiting(relay: Relay, domain: str = "") -> list[str]:
    deliveries = list_deliveries(relay, "--local")
    return sorted(address for item in deliveries for address in item["recipients"] if address.endswith(domain))


@pytest.mark.parametrize("store", ["sqlite", "copies", pytest.param("postgresql", marks=pytest.mark.peer("initdb"))])
def test_after_a_kill_within_a_division_each_recipient_is_in_one_place(folder: Path, store: str) -> None:
    with contextlib.ExitStack() as stack:
        settings = '[queue]\ncopies = 2\ncopies_takeover = "alone"\n' if store == "copies" else ""
        if store == "postgresql":
            server = stack.enter_context(postgresql())
            settings = f'[queue]\nstore = "{server.url()}"\nstore_password_file = "{server.password_file}"\n'
        relays = "A" if store == "sqlite" else "AB"
        cluster = Cluster(folder, relays=relays, hosts=(), external={"k": closed_port()}, settings=settings)
        stack.enter_context(cluster)
        first, *others = cluster.relays.values()
        allow_changes(cluster)
        usual = [*first.server.command]
        first.server.command = [sys.executable, "-c", DIES_WHILE_DIVIDING, *usual[usual.index("-m") + 2 :]]
        cluster.start()
        wait_members(cluster, admin_calls(cluster))
        assert smtpmesh(first, "sender", "stop", "shop@demo.test").returncode == 0  # so the mail stays at this node
        for number in range(COUNT):
            submit(first, "shop@demo.test", f"ann{number}@kept.test", f"x{number}@gone.test", f"bob{number}@kept.test")

        assert smtpmesh(first, "queue", "remove", "--domain", "gone.test", "--yes", "--local").returncode == 3
        cluster.kill("relay A")
        heir = others[0] if others else first
        if heir is first:
            first.server.command = usual
            cluster.restart("relay A")
        wait_until(lambda: len(list_waiting(heir, "@kept.test")) >= len(KEPT), 90, "the mail is back")

        assert list_waiting(heir, "@kept.test") == KEPT
        unremoved = list_waiting(heir, "@gone.test")
        assert len(unremoved) == len(set(unremoved))
        assert len(unremoved) == COUNT - 5 or (store == "copies" and len(unremoved) == COUNT)  # the keeper may lag
        smtpmesh(heir, "queue", "remove", "--domain", "gone.test", "--yes", "--local")
        assert list_waiting(heir) == KEPT
