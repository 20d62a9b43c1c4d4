"""Relays that store mail with an earlier release, and are started with this one after all have stopped."""

import subprocess
import sys

import pytest

from smtp_edge.tools.demo.cluster import Cluster
from tests.closed_port import closed_port
from tests.support.processes.one_relay import send, wait_kept
from tests.support.processes.operator_commands import ask, edit, list_deliveries
from tests.support.processes.releases import RELEASES, from_release, unpack_release
from tests.support.processes.scene import admin_calls, wait_members, wait_no_way, wait_until
from tests.support.servers.keeper import Keeper

BODIES = {"small": b"hello\r\n", "large": b"0123456789\r\n" * 100_000, "held": b"later\r\n"}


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
            if release == RELEASES[0]:  # it had no second copies
                edit(relay, "copies = 1\n", "")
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
        self.start_as(relay, self.commands[relay.name])

    def start_rolled_back(self, relay):
        edit(relay, f"port = {self.port}", f"port = {self.host.port}")
        self.start_as(relay, from_release(self.old, self.commands[relay.name]))

    def start_as(self, relay, command):
        relay.server.command = command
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
