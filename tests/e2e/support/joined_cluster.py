"""Three nodes that `init` and `join` have made, before a smart host that defers or refuses some domains."""

import re
import smtplib
from pathlib import Path
from typing import Any

from aiosmtpd.controller import Controller

from smtp_edge.config.load import load_configuration
from smtp_edge.testing.forks import Fork
from smtp_edge.testing.ports import find_port
from tests.e2e.support.machines import Machines
from tests.support.processes.scene import wait_until

NAMES = ("mx1", "mx2", "mx3")


class SmartHost:
    """Answers a recipient with the reply that `replies` has for its domain, and accepts all others."""

    def __init__(self) -> None:
        self.replies: dict[str, str] = {}
        self.delivered: list[str] = []
        """The recipients of all accepted messages."""

    async def handle_RCPT(self, _server: Any, _session: Any, envelope: Any, address: str, _options: Any) -> str:
        reply = self.replies.get(address.rpartition("@")[2])
        if reply is None:
            envelope.rcpt_tos.append(address)
        return reply or "250 2.1.5 Ok"

    async def handle_DATA(self, _server: Any, _session: Any, envelope: Any) -> str:
        self.delivered += envelope.rcpt_tos
        return "250 2.0.0 Ok: queued"


class JoinedCluster:
    """The running nodes. Unlike new ones they keep subjects and no copies, and let deferred mail lie still."""

    def __init__(self, folder: Path) -> None:
        self.machines, self.host = Machines(folder), SmartHost()
        self.nodes: dict[str, Fork] = {}
        self._server = Controller(self.host, "127.0.0.1", find_port(set()))  # Controller cannot choose a port itself

    def start(self, queue_keys: str = "") -> None:
        machines = self.machines
        self._server.start()
        self.run("init", "mx1", "--address", machines.address(1), "--smart-host", f"127.0.0.1:{self._server.port}")
        inviting, token = machines.invite("mx*", "--many", "2")
        for number in (2, 3):
            self.run("join", token, f"mx{number}", "--name", f"mx{number}", "--address", machines.address(number))
        assert inviting.wait(30) == 0
        for name in NAMES:
            config = machines.folder / name / "node.toml"
            keys = f"copies = 1\nhistory_subjects = true\nretry_first_s = 600\n{queue_keys}\n"
            config.write_text(re.sub(r"(?m)^copies = .*\n", keys, config.read_text()))
            machines.serve(name)
            self.nodes[name] = machines.processes[-1]
        for name in NAMES:
            self.run("status", "--wait", "--timeout", "55s", "--config", f"{name}/node.toml")
        wait_until(lambda: all(machines.members(name) == list(NAMES) for name in NAMES), 60, "each node sees all")

    def stop(self) -> None:
        self.machines.close()
        self._server.stop()

    def run(self, *words: str) -> str:
        done = self.machines.run(*words)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def open_console(self, *options: str) -> str:
        """Start `smtpmesh web` at the first node, and return its address."""
        console = self.machines.start("web", *options, "--config", "mx1/node.toml")
        assert console.stdout is not None
        return console.stdout.readline().strip()

    def connect(self, name: str) -> smtplib.SMTP:
        listen = load_configuration(self.machines.folder / name / "node.toml")[0].listener[0].listen
        host, _, port = listen.rpartition(":")
        return smtplib.SMTP(host, int(port), "client.example.org", timeout=30)

    def send(self, name: str, sender: str, recipient: str, subject: str = "Hello") -> None:
        with self.connect(name) as client:
            client.sendmail(sender, [recipient], f"Subject: {subject}\r\n\r\nHello.\r\n")
