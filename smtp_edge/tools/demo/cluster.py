"""Configures the cluster of the demo, which the end-to-end tests use too.

    with Cluster(directory, hosts=(HostPlan("A", 20), HostPlan("B", 40))) as cluster:
        cluster.start()
        submit to cluster.submission_targets() ...
        cluster.kill("relay B"); cluster.restart("relay B")

Processes are named for people: `relay A`, `smart host C`. Each node knows every smart host, takes mail from loopback
and keeps its queue under `directory`.
"""

import json
import re
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from gossip.pki.identity import Authority
from smtp_edge.testing.cluster import LocalCluster, Relay
from smtp_edge.testing.process import ChildProcess
from smtp_edge.tools.demo.ledger import Arrival, Kill, read_arrivals


@dataclass(frozen=True, slots=True)
class HostPlan:
    """The settings of a smart host to start. A `rate_mps` of 0 means that it is not throttled."""

    letter: str
    rate_mps: float = 0.0
    refuse: tuple[str, ...] = ()
    """The local parts that the smart host refuses with 550."""
    greylist: tuple[str, ...] = ()
    """The local parts that the smart host defers with 451 at first."""
    workers: int = 4
    spread: float = 0.0
    """How much the smart host's reply times vary, as the standard deviation of their logarithm."""
    per_second_max: int = 0
    """The smart host answers 454 to messages beyond this many in one second; 0 means no limit."""
    cost: int = 0

    @property
    def name(self) -> str:
        """The display name, such as `smart host A`."""
        return f"smart host {self.letter}"

    @property
    def hop(self) -> str:
        """The smart host's id in routing tables, such as `host:a`."""
        return f"host:{self.letter.lower()}"

    def list_options(self) -> list[str]:
        """Return the options of the stand-in's command line."""
        options = ["--rate", str(self.rate_mps), "--workers", str(self.workers)]
        options += ["--spread", str(self.spread), "--per-second-max", str(self.per_second_max)]
        options += [f"--refuse={local_part}" for local_part in self.refuse]
        return options + [f"--greylist={local_part}" for local_part in self.greylist]


class Cluster(LocalCluster):
    """A cluster on loopback whose nodes and smart hosts are named by letters."""

    def __init__(
        self,
        directory: Path,
        *,
        relays: Sequence[str] = ("A", "B", "C"),
        hosts: Sequence[HostPlan] = (HostPlan("A", 20), HostPlan("B", 40), HostPlan("C", 80)),
        external: Mapping[str, int] | None = None,
        settings: str = "",
        workers: int = 1,
        prefix: str = "relay",
    ) -> None:
        """Create the cluster's files in `directory`, without starting anything.

        `external` maps the names of further smart hosts to their ports. `settings` is TOML that is appended to every
        node's configuration. `workers` is the number of processes of each node, and `prefix` begins its name.
        """
        super().__init__(directory)
        self._page: ChildProcess | None = None
        self._external = dict(external or {})
        self._settings = settings
        self._workers = workers
        self._prefix = prefix
        self.kills: list[Kill] = []
        self.plans = {plan.name: plan for plan in hosts}
        for plan in hosts:
            self.add_host(plan.name, plan.list_options())
        for letter in relays:
            self.add_relay(letter)

    # -- building ------------------------------------------------------------------------------------------------------

    def add_relay(self, letter: str, authority: Authority | None = None) -> Relay:
        """Create a node's folder with key, certificate and configuration. `authority` replaces the cluster's CA."""
        hostname = f"{self._prefix}-{letter.lower()}.demo.test"
        relay = self.add_node(f"{self._prefix} {letter}", hostname, workers=self._workers, authority=authority)
        relay.config.write_text(self._configuration(relay), encoding="utf-8")
        return relay

    def _configuration(self, relay: Relay) -> str:
        """Return the text of a node's node.toml."""
        exits = {plan.letter.lower(): self.hosts[name].port for name, plan in self.plans.items()} | self._external
        parts = [
            CONFIGURATION.format(
                name=relay.folder.name,
                hostname=relay.hostname,
                join=json.dumps(self.list_seeds(relay)),
                admin=json.dumps(relay.admin),
                via=json.dumps(sorted(exits)),
                workers=relay.workers,
                **relay.ports,
            )
        ]
        costs = {plan.letter.lower(): f"cost = {plan.cost}\n" for plan in self.plans.values() if plan.cost}
        parts += [SMART_HOST.format(name=name, port=port) + costs.get(name, "") for name, port in sorted(exits.items())]
        return _default_to_one_copy("\n".join([*parts, self._settings]))

    # -- running -------------------------------------------------------------------------------------------------------

    def open_page(self) -> str:
        """Start `smtpmesh web`, which runs until the cluster stops, and return the page's URL."""
        admins = [word for relay in self.relays.values() for admin in relay.admins for word in ("--admin", admin)]
        command = [sys.executable, "-m", "smtp_edge.cli", "web", *admins]
        page = ChildProcess("live page", command, self.directory / "web.log")
        self._page = page
        page.spawn()
        page.wait_until(lambda: page.tail(1).startswith("http://"))
        return page.tail(1)

    def kill(self, name: str) -> float:
        """Kill a node or smart host with SIGKILL, record that in `kills`, and return the Unix time of the kill."""
        at = super().kill(name)
        self.kills.append(Kill(name, at))
        return at

    def restart(self, name: str) -> None:
        """Restart a killed node or smart host, and record in `kills` when it accepted mail again."""
        super().restart(name)
        last = max(index for index, kill in enumerate(self.kills) if kill.name == name)
        self.kills[last] = Kill(name, self.kills[last].at, time.time())

    def stop(self) -> None:
        """Stop all running processes, including that of the page."""
        super().stop()
        if self._page is not None:
            self._page.stop()

    # -- for submitters and ledgers ------------------------------------------------------------------------------------

    def submission_targets(self) -> dict[str, tuple[str, int]]:
        """Return the SMTP host and port of each node, by name."""
        return {name: relay.smtp for name, relay in self.relays.items()}

    def arrivals(self) -> list[Arrival]:
        """Return all messages that the smart hosts have recorded so far."""
        names = self.relay_names()
        return [arrival for name, host in self.hosts.items() for arrival in read_arrivals(host.ledger, name, names)]

    def logs(self) -> dict[str, Path]:
        """Return the path of each node's log, by name."""
        return {name: relay.server.log for name, relay in self.relays.items()}


def _default_to_one_copy(text: str) -> str:
    """Add `queue.copies = 1` to a configuration that lacks the key, so that a scene shows only what it asks for."""
    if re.search(r"(?m)^copies *=", text):
        return text
    if "[queue]\n" not in text:
        text = text.replace("[admin]\n", "[queue]\n\n[admin]\n", 1)
    return text.replace("[queue]\n", "[queue]\ncopies = 1\n", 1)


CONFIGURATION = """\
[node]
name = "{name}"
hostname = "{hostname}"
data_dir = "data"
workers = {workers}

[cluster]
ca = "ca.crt"
certificate = "node.crt"
key = "node.key"

[gossip]
listen = "127.0.0.1:{gossip}"
join = {join}

[mesh]
listen = "127.0.0.1:{mesh}"

[[listener]]
name = "smtp"
listen = "127.0.0.1:{smtp}"
allow_networks = ["127.0.0.0/8"]

[[route]]
name = "default"
domains = ["*"]
via = {via}

[admin]
listen = {admin}

[log]
format = "json"
"""

SMART_HOST = """\
[[smart_host]]
name = "{name}"
host = "127.0.0.1"
port = {port}
tls = "none"
"""
