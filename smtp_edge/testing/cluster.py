"""Starts, kills and restarts the processes of a cluster on loopback: real nodes, and stand-ins for their providers.

A subclass adds the nodes and stand-ins, and writes each node's `node.toml`. There is one for the demo, and one for the
fixture `smtp_cluster`.
"""

import pickle
import signal
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Self

from gossip.pki.identity import Authority, write_new
from smtp_edge.config.worker_files import number_file
from smtp_edge.testing.admin_calls import is_serving
from smtp_edge.testing.faults import Faults
from smtp_edge.testing.ports import find_port, find_ports
from smtp_edge.testing.process import ChildProcess

CLUSTER_NAME = "demo"
READY_POLL_S = 0.002
"""The pause between two looks for a stand-in's file. Each fault of a test waits at least that long."""


@dataclass(slots=True)
class Relay:
    """A node of the cluster: its folder, ports and process."""

    name: str
    hostname: str
    """The name in EHLO and in Received headers."""
    folder: Path
    ports: Mapping[str, int]
    server: ChildProcess
    workers: int = 1

    @property
    def admin(self) -> str:
        """The address of the admin service of the node's first worker."""
        return self.admins[0]

    @property
    def admins(self) -> list[str]:
        """The addresses of the admin services of all the node's workers."""
        return [f"unix:{number_file(self.folder / 'admin.sock', n)}" for n in range(1, self.workers + 1)]

    @property
    def smtp(self) -> tuple[str, int]:
        """The host and port to which clients submit mail."""
        return "127.0.0.1", self.ports["smtp"]

    @property
    def config(self) -> Path:
        """The path of the node's node.toml."""
        return self.folder / "node.toml"

    @property
    def data_dir(self) -> Path:
        """The folder in which the node keeps its queue."""
        return self.folder / "data"


@dataclass(slots=True)
class Host:
    """The stand-in for a provider: its port, files and process."""

    port: int
    ledger: Path
    """The file with a line for each message that the stand-in has accepted."""
    ready: Path
    """The file that the stand-in writes when it listens, and again whenever it has read `faults_file`."""
    faults_file: Path
    server: ChildProcess

    def set_faults(self, faults: Faults) -> None:
        """Replace the stand-in's faults, and wait until they apply. They outlast a restart."""
        self.faults_file.write_bytes(pickle.dumps(faults))
        if self.server.alive:
            self.ready.unlink()
            self.server.send_signal(signal.SIGUSR1)
            self.wait_ready()

    def wait_ready(self) -> None:
        """Wait until the stand-in listens. Raises ClusterError."""
        self.server.wait_until(self.ready.exists, READY_POLL_S)


class LocalCluster:
    """The processes of a cluster, with their files in `directory`. It is not thread-safe."""

    def __init__(self, directory: Path, *, forks: bool = False) -> None:
        """Create the folder and the cluster's CA. With `forks`, each process starts as a `Fork`."""
        self.directory = directory
        self.hosts: dict[str, Host] = {}
        self.relays: dict[str, Relay] = {}
        self._forks = forks
        self._taken: set[int] = set()
        directory.mkdir(parents=True, exist_ok=True)
        self.authority = Authority.create(CLUSTER_NAME, at=datetime.now(UTC))
        self.authority.save(directory / "ca.crt", directory / "ca.key")

    def add_node(self, name: str, hostname: str, *, workers: int = 1, authority: Authority | None = None) -> Relay:
        """Create a node's folder with its key and certificate. `authority` replaces the cluster's CA."""
        folder = self.directory / _name_file(name)
        folder.mkdir()
        (folder / "data").mkdir(mode=0o700)
        ports = {"smtp": self.take_port()}
        for use in ("mesh", "gossip"):
            ports[use] = find_ports(workers) if workers > 1 else self.take_port()
        issuer = authority or self.authority
        for number in range(1, workers + 1):
            issue_identity(issuer, folder, folder.name, number, hostname)
        (folder / "ca.crt").write_bytes(issuer.certificate_pem)
        command = [sys.executable, "-m", "smtp_edge.cli", "run", "--config", str(folder / "node.toml")]
        server = ChildProcess(name, command, folder / "log.json", is_forked=self._forks)
        self.relays[name] = Relay(name, hostname, folder, ports, server, workers)
        return self.relays[name]

    def add_host(self, name: str, options: Sequence[str]) -> Host:
        """Add a stand-in, with further `options` for the command line of `smtp_edge.testing.stand_in`."""
        stem = self.directory / _name_file(name)
        ledger = Path(f"{stem}.ledger")
        ready = Path(f"{stem}.ready")
        faults = Path(f"{stem}.faults")
        port = self.take_port()
        command = [sys.executable, "-m", "smtp_edge.testing.stand_in", "--port", str(port), *options]
        command += ["--ledger", str(ledger), "--ready-file", str(ready), "--faults-file", str(faults)]
        server = ChildProcess(name, command, Path(f"{stem}.log"), is_forked=self._forks)
        self.hosts[name] = Host(port, ledger, ready, faults, server)
        return self.hosts[name]

    def take_port(self) -> int:
        """Reserve a free port for a server of this cluster."""
        port = find_port(self._taken)
        self._taken.add(port)
        return port

    def list_seeds(self, relay: Relay) -> list[str]:
        """Return the gossip addresses of the other nodes that have been added so far."""
        return [f"127.0.0.1:{other.ports['gossip']}" for other in self.relays.values() if other is not relay]

    def start(self) -> None:
        """Start all processes and wait until they accept mail. Raises ClusterError."""
        mx = [f"--mx={relay.ports['smtp']}" for relay in self.relays.values()]
        for host in self.hosts.values():
            host.server.command = [*host.server.command, *mx]
        self._start_processes()

    def _start_processes(self) -> None:
        for host in self.hosts.values():
            host.server.spawn()
        for host in self.hosts.values():  # a node would take a stand-in that is still starting for dead
            host.wait_ready()
        for relay in self.relays.values():
            relay.server.spawn()
        self.wait_ready()

    def wait_ready(self) -> None:
        """Wait until every stand-in listens and every node's health says SERVING."""
        for host in self.hosts.values():
            host.wait_ready()
        for relay in self.relays.values():
            self.wait_relay(relay)

    def wait_relay(self, relay: Relay) -> None:
        """Wait until the health of all workers of a node says SERVING."""
        relay.server.wait_until(lambda: all(map(is_serving, relay.admins)))

    def server(self, name: str) -> ChildProcess:
        """Return the process of the node or stand-in called `name`."""
        return self.relays[name].server if name in self.relays else self.hosts[name].server

    def kill(self, name: str) -> float:
        """Kill a node or stand-in with SIGKILL, and return the Unix time of the kill."""
        at = self.server(name).kill()
        if name in self.hosts:
            self.hosts[name].ready.unlink(missing_ok=True)
        return at

    def restart(self, name: str) -> None:
        """Start a node or stand-in again with its old ports and files, and wait until it accepts mail."""
        self.server(name).spawn()
        if name in self.relays:
            self.wait_relay(self.relays[name])
        else:
            self.hosts[name].wait_ready()

    def stop(self) -> None:
        """Stop all running processes in an orderly way, beginning with the nodes."""
        self.end_all(signal.SIGTERM)

    def end_all(self, signal_number: int) -> None:
        """Send a signal to all running processes, and wait until they have ended."""
        servers = [self.server(name) for name in (*self.relays, *self.hosts)]
        for server in servers:
            server.send_signal(signal_number)
        for server in servers:
            server.stop()

    def relay_names(self) -> dict[str, str]:
        """Return the display name of each node, by its EHLO name."""
        return {relay.hostname: name for name, relay in self.relays.items()}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


def issue_identity(authority: Authority, folder: Path, name: str, number: int, hostname: str) -> None:
    """Issue the certificate and key of a node's worker `number`, and write them to `folder`."""
    certificate, key = authority.issue(
        name if number == 1 else f"{name}-{number}", hosts=[hostname], at=datetime.now(UTC)
    )
    number_file(folder / "node.crt", number).write_bytes(certificate)
    write_new(number_file(folder / "node.key", number), key, mode=0o600)


def _name_file(name: str) -> str:
    return name.replace(" ", "-").lower()
