"""Reasons and holds pass between this release and c872b52f, which keeps them in a line of text."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest

from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import Cluster
from tests.closed_port import closed_port
from tests.support.processes.one_relay import send
from tests.support.processes.operator_commands import list_deliveries, smtpmesh
from tests.support.processes.releases import from_release, unpack_release
from tests.support.processes.scene import admin_calls, wait_members, wait_until
from tests.support.servers.postgresql import postgresql

MAIL = b"Subject: hello\r\n\r\nhello\r\n"
HOLDS = {
    "stopped": "the sender sender:stopped@demo.test is stopped",
    "both": "the sender sender:both@demo.test is stopped; also an operator holds it",
}


def order(relay: Relay, *words: str) -> None:
    done = smtpmesh(relay, *words)
    assert done.returncode == 0, done.stderr


def list_held(relay: Relay) -> dict[str, str]:
    held = list_deliveries(relay, "--local", "--state", "held")
    return {item["sender"].partition("@")[0]: item["last_reply"] for item in held}


def join(cluster: Cluster, *names: str) -> None:
    """Start relays again, and wait until they have met and their copies are complete."""
    for name in names:
        cluster.restart(name)
    wait_members(cluster, admin_calls(cluster))


@pytest.mark.release
@pytest.mark.parametrize("store", ["copies", pytest.param("postgresql", marks=pytest.mark.peer("initdb"))])
def test_holds_survive_an_upgrade_and_takeovers_in_both_directions(folder: Path, store: str) -> None:
    if (old := unpack_release("c872b52f")) is None:
        pytest.skip("this checkout does not have the commit c872b52f")
    with contextlib.ExitStack() as stack:
        settings = '[queue]\ncopies = 2\ncopies_takeover = "alone"\n'
        if store == "postgresql":
            server = stack.enter_context(postgresql())
            settings = f'[queue]\nstore = "{server.url()}"\nstore_password_file = "{server.password_file}"\n'
        cluster = Cluster(folder, relays="AB", hosts=(), external={"k": closed_port()}, settings=settings)
        stack.enter_context(cluster)
        first, second = cluster.relays.values()
        current = [*first.server.command]
        for relay in (first, second):
            relay.config.write_text(relay.config.read_text().replace("[admin]\n", '[admin]\npeers = "change"\n'))
            relay.server.command = from_release(old, relay.server.command)
        cluster.start()
        wait_members(cluster, admin_calls(cluster))
        for name in ("stopped", "both"):
            order(first, "sender", "stop", f"sender:{name}@demo.test")
        assert {send(first, MAIL, sender=f"{name}@demo.test")[0] for name in ("stopped", "both")} == {250}

        cluster.kill("relay B")  # or it would take over during the upgrade
        cluster.kill("relay A")
        first.server.command = current
        join(cluster, "relay A", "relay B")
        order(first, "queue", "hold", "--sender", "both@demo.test")
        assert list_held(first) == HOLDS

        cluster.kill("relay A")
        wait_until(lambda: list_held(second) == HOLDS, 90, "the earlier release takes the mail over")
        join(cluster, "relay A")
        wait_until(lambda: not list_held(first), 30, "the first relay gives its mail up")
        cluster.kill("relay B")
        wait_until(lambda: list_held(first) == HOLDS, 90, "this release takes the mail back")
        for name in ("stopped", "both"):
            smtpmesh(first, "sender", "resume", f"sender:{name}@demo.test")  # it reports the relay that is down
        wait_until(lambda: list(list_held(first)) == ["both"], 30, "only the operator's hold remains")
