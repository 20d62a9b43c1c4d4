"""What a node of any release has stored opens in this one. The two never run at the same time."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
from pathlib import Path

import pytest

from smtp_edge.tools.demo.cluster import Cluster
from tests.closed_port import closed_port
from tests.long_form import FULL
from tests.support.processes.one_relay import send, wait_kept
from tests.support.processes.operator_commands import ask, edit, list_deliveries, stop
from tests.support.processes.releases import RELEASES, from_release, unpack_release
from tests.support.processes.scene import admin_calls, wait_members, wait_no_way, wait_until
from tests.support.servers.keeper import Keeper
from tests.support.servers.postgresql import postgresql

BODIES = {"small": b"hello\r\n", "large": b"0123456789\r\n" * 100_000, "held": b"later\r\n"}
COPIES = '[queue]\ncopies = 2\ncopies_takeover = "alone"\nin_doubt_hold_s = 1\n'
WITH_SQLITE = RELEASES if FULL else (RELEASES[0], RELEASES[-1])
WITH_ALL_STORES = RELEASES[1:] if FULL else RELEASES[-1:]
"""The first release had no second copies, no PostgreSQL and no exports."""


class Upgrade:
    """Relays that begin with an earlier release, while their only smart host is down."""

    def __init__(self, stack, folder, release, *, relays="A", settings=""):
        self.old = unpack_release(release)
        if self.old is None:
            pytest.skip(f"this checkout does not have the commit {release}")
        self.port = closed_port()
        self.host = stack.enter_context(Keeper())
        self.cluster = Cluster(folder / "c", relays=relays, hosts=(), external={"k": self.port}, settings=settings)
        stack.enter_context(self.cluster)
        self.relays = list(self.cluster.relays.values())
        self.commands = {relay.name: relay.server.command for relay in self.relays}
        for relay in self.relays:
            relay.server.command = from_release(self.old, relay.server.command)
        self.cluster.start()

    def order(self, relay, *words):
        command = [sys.executable, "-m", "smtp_edge.cli", *words, "--config", str(relay.config)]
        subprocess.run(from_release(self.old, command), check=True)

    def store_mail(self, relay):
        if len(self.relays) > 1:
            calls = admin_calls(self.cluster)
            wait_members(self.cluster, calls)
            wait_no_way(calls, [relay.name], 1)
        self.order(relay, "host", "drain", "k")
        for name, body in BODIES.items():
            assert send(relay, b"Subject: hello\r\n\r\n" + body, sender=f"{name}@demo.test")[0] == 250
        self.order(relay, "queue", "hold", "--sender", "held@demo.test")

    def start_upgraded(self, relay):
        edit(relay, f"port = {self.port}", f"port = {self.host.port}")
        relay.server.command = self.commands[relay.name]
        relay.server.spawn()
        self.cluster.wait_relay(relay)

    def check_mail(self, relay):
        ask(relay, "host", "undrain", "k", "--local")
        wait_until(lambda: list_deliveries(relay, "--local", "--state", "held"), 90, "the node has the mail")
        ask(relay, "queue", "retry", "--all", "--local")
        wait_kept(self.host, 2)
        held = list_deliveries(relay, "--local", "--state", "held")
        assert [item["sender"] for item in held] == ["held@demo.test"]
        ask(relay, "queue", "release", "--all", "--local")
        arrived = [(item.sender.partition("@")[0], item.body) for item in wait_kept(self.host, 3)]
        assert sorted(arrived) == sorted(BODIES.items())


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


def start_database(stack):
    server = stack.enter_context(postgresql())
    return f'[queue]\nstore = "{server.url()}"\nstore_password_file = "{server.password_file}"\n'


@pytest.mark.parametrize("release", WITH_SQLITE)
def test_waiting_mail_a_hold_and_a_drain_outlast_an_upgrade(folder: Path, stack, release: str) -> None:
    upgrade = Upgrade(stack, folder, release)
    (relay,) = upgrade.relays
    upgrade.store_mail(relay)
    stop(relay)
    upgrade.start_upgraded(relay)
    assert list(json.loads(ask(relay, "status", "--json").stdout)["orders"]["hosts"]) != []
    assert len(list_deliveries(relay)) == 3
    upgrade.check_mail(relay)


@pytest.mark.parametrize("release", WITH_ALL_STORES)
def test_an_export_is_imported(folder: Path, stack, release: str) -> None:
    upgrade = Upgrade(stack, folder, release)
    (relay,) = upgrade.relays
    upgrade.store_mail(relay)
    stop(relay)
    upgrade.order(relay, "queue", "export", str(folder / "mail.queue"))
    relay.data_dir.rename(folder / "old-data")
    assert ask(relay, "queue", "import", str(folder / "mail.queue")).exit_code == 0
    upgrade.start_upgraded(relay)
    upgrade.check_mail(relay)


@pytest.mark.parametrize("release", WITH_ALL_STORES)
def test_an_upgraded_keeper_delivers_the_copies_of_a_dead_owner(folder: Path, stack, release: str) -> None:
    upgrade = Upgrade(stack, folder, release, relays="AB", settings=COPIES)
    owner, keeper = upgrade.relays
    upgrade.store_mail(owner)
    upgrade.cluster.kill(keeper.name)
    upgrade.cluster.kill(owner.name)
    upgrade.start_upgraded(keeper)
    assert ask(keeper, "node", "forget", "relay-a").exit_code == 0
    upgrade.check_mail(keeper)


@pytest.mark.peer("initdb")
@pytest.mark.parametrize("release", WITH_ALL_STORES)
@pytest.mark.parametrize("reader", ["relay A", "relay B"])
def test_tables_in_postgresql_open_for_their_node_and_for_its_heir(folder: Path, stack, release, reader) -> None:
    upgrade = Upgrade(stack, folder, release, relays="AB", settings=start_database(stack))
    upgrade.store_mail(upgrade.relays[0])
    for name in ("relay B", "relay A"):
        upgrade.cluster.kill(name)
    upgrade.start_upgraded(upgrade.cluster.relays[reader])
    upgrade.check_mail(upgrade.cluster.relays[reader])
