"""Real relays, each in a network namespace of its own, with the means to break and mend them.

This process moves into one more namespace, from which it plays clients and smart host. It also forwards the
connections to each relay's mesh port, so that it can lose replies, and those to the database and to the endpoint
for delivery events.
"""

import argparse
import asyncio
import contextlib
import json
import math
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from gossip.pki.identity import Authority
from smtp_edge.config.worker_files import number_file
from smtp_edge.config.workers import list_workers
from smtp_edge.simulation.faults.history import FaultHistory, Trouble
from smtp_edge.testing.admin_calls import AdminCalls
from smtp_edge.testing.cluster import issue_identity
from smtp_edge.testing.log_reader import LogReader
from smtp_edge.testing.process import SOURCE_ROOT, ChildProcess
from tests.bench.lab.traffic import Exit, Ledger
from tests.support.processes.account import descendants, is_alive
from tests.support.processes.cluster import LabError
from tests.support.processes.namespaces import Halves, call_inside, unavailable
from tests.support.processes.releases import from_release

OUTSIDE, DATABASE = "outside", "database"
"""The members of the network that are not relays."""
SMTP_PORT, GOSSIP_PORT, MESH_PORT, FORWARDED_PORT, DATABASE_PORT = 2525, 7946, 2600, 2700, 5432
"""Further workers use the ports that follow those of gossip, of the mesh, and of its forwarder."""
POLL_S = 0.25
START_MAX_S, COMMAND_MAX_S = 120.0, 300.0
IN_DOUBT_HOLD_S = 5
CONFIGURATION = """\
[node]
name = "{name}"
hostname = "{name}.chaos.test"
data_dir = "data"
workers = {workers}

[cluster]
ca = "ca.crt"
certificate = "node.crt"
key = "node.key"

[gossip]
listen = "{host}:{GOSSIP_PORT}"
join = {join}

[mesh]
listen = "{host}:{MESH_PORT}"
advertise = "{host}:{FORWARDED_PORT}"

[[listener]]
listen = "{host}:{SMTP_PORT}"
allow_networks = ["{outside}/32"]

[[route]]
name = "gate"
domains = ["gate.test"]
via = ["gate"]

[[route]]
name = "default"
domains = ["*"]
via = ["everywhere"]

[[smart_host]]
name = "everywhere"
{exit}

[[smart_host]]
name = "gate"
{gate}

[admin]
listen = "unix:{folder}/admin.sock"

[log]
format = "json"

{sections}
[queue]
retry_first_s = 2
in_doubt_hold_s = {IN_DOUBT_HOLD_S}
"""


@dataclass(slots=True)
class Relay:
    """One relay: its files, its process, and the faults that it is under."""

    name: str
    folder: Path
    release: Path | None
    """The root of the earlier release that it runs, or None for this checkout."""
    server: ChildProcess
    common: str
    """Its configuration up to the keys in `queue`."""
    queue: dict[str, object]
    nodes: list[str]
    """The names of its workers."""
    busy: bool = False
    """A fault has control of its process."""
    replies_to_lose: int = 0
    log: LogReader = field(init=False)
    _lines: list[dict[str, Any]] = field(default_factory=list)
    _started: int = 0
    """The number of lines that its log had at its last start."""

    def __post_init__(self) -> None:
        self.log = LogReader(self.name, self.server.log)
        self.configure()

    def configure(self, **queue: object) -> None:
        """Write node.toml, with these keys of `[queue]` changed."""
        self.queue |= queue
        keys = "".join(f"{key} = {json.dumps(value)}\n" for key, value in self.queue.items())
        (self.folder / "node.toml").write_text(self.common + keys)

    def has_keeper(self) -> bool:
        """Return True if its log says that other relays have a copy of all its mail."""
        keepers: dict[str, str] = {}
        for line in self._read_log()[self._started :]:
            event, node = line.get("event"), line.get("node", "")
            if event == "copies.whole":
                keepers[node] = line["keeper"]
            elif event == "queue.open" or (event == "copies.no_keeper" and line["relay"] == keepers.get(node)):
                keepers.pop(node, None)
        return all(keepers.get(node) for node in self.nodes)

    def spawn(self) -> None:
        """Start its process."""
        self._started = len(self._read_log())
        self.server.spawn()

    def list_events(self, event: str) -> list[dict[str, Any]]:
        """Return the lines of its log that have this event, each with its Unix time in `at`."""
        lines = (line for line in self._read_log() if line.get("event") == event)
        return [line | {"at": _parse_time(line["timestamp"])} for line in lines]

    def list_lost_spans(self) -> list[tuple[float, float]]:
        """Return the spans of Unix time of which it has reported that the database lost their commits."""
        lines = self.list_events("queue.database_lost_commits")
        return [(_parse_time(line["since"]), _parse_time(line["until"])) for line in lines]

    def _read_log(self) -> list[dict[str, Any]]:
        self._lines += self.log.read()
        return self._lines

    def list_bugs(self) -> list[str]:
        """Return the event of each line in its log that reports an exception in its own code."""
        events = (str(line.get("event")) for line in self._read_log())
        return [event for event in events if event.endswith(".bug") or event == "task.failed"]

    def list_processes(self) -> list[int]:
        """Return the id of its process, followed by those of its workers."""
        return descendants(self.server.process.pid) if self.server.process and self.server.alive else []

    def end(self, *, orderly: bool = False) -> None:
        """End all its processes, and wait until they are gone."""
        processes = self.list_processes()
        if orderly:
            self.server.stop()
        send_signal(filter(is_alive, processes), signal.SIGKILL)
        deadline = time.monotonic() + COMMAND_MAX_S
        while (self.server.alive or any(map(is_alive, processes))) and time.monotonic() < deadline:
            time.sleep(POLL_S / 5)

    async def run(self, *words: str | Path) -> subprocess.CompletedProcess[str]:
        """Run a command of `smtpmesh` as its operator would."""
        return await asyncio.to_thread(
            subprocess.run,
            build_command(self.folder, self.release, *words),
            cwd=SOURCE_ROOT,
            capture_output=True,
            text=True,
            timeout=COMMAND_MAX_S,
        )


class Testbed:
    """The relays and their network. The first relay is the only one with the exit `gate`."""

    def __init__(
        self,
        folder: Path,
        net: Halves,
        releases: dict[str, Path | None],
        queue: dict[str, object],
        *,
        workers: int = 1,
        sections: str = "",
    ) -> None:
        """Write the files of each relay in `releases`. All get the keys `queue` in `[queue]`, and `sections`."""
        self.folder, self.net, self._workers, self._sections = folder, net, list_workers(workers), sections
        self.history = FaultHistory(time.time)
        """The faults that were played. The testbed records cuts; whoever plays another fault records it."""
        self._blocked: Counter[tuple[str, str]] = Counter()
        self._servers: list[asyncio.Server] = []
        authority = Authority.create("chaos", at=datetime.now(UTC))
        self.relays = {name: self._add(name, authority, releases, queue) for name in releases}
        sockets = {
            worker.name_of(name): f"unix:{number_file(folder / name / 'admin.sock', worker.number)}"
            for name in releases
            for worker in self._workers
        }
        self.nodes, self.calls = list(sockets), AdminCalls(sockets)

    def _add(
        self, name: str, authority: Authority, releases: dict[str, Path | None], queue: dict[str, object]
    ) -> Relay:
        folder, outside = self.folder / name, self.net.host(OUTSIDE)
        (folder / "data").mkdir(mode=0o700, parents=True)
        for worker in self._workers:
            issue_identity(authority, folder, name, worker.number, f"{name}.chaos.test")
        (folder / "ca.crt").write_bytes(authority.certificate_pem)
        exit_keys = f'host = "{outside}"\nport = {SMTP_PORT}\ntls = "none"'
        common = CONFIGURATION.format(
            name=name,
            folder=folder,
            workers=len(self._workers),
            sections=self._sections,
            host=self.net.host(name),
            outside=outside,
            join=json.dumps([f"{self.net.host(other)}:{GOSSIP_PORT}" for other in releases if other != name]),
            exit=exit_keys,
            gate=exit_keys if name == next(iter(releases)) else "elsewhere = true",
            IN_DOUBT_HOLD_S=IN_DOUBT_HOLD_S,
            SMTP_PORT=SMTP_PORT,
            GOSSIP_PORT=GOSSIP_PORT,
            MESH_PORT=MESH_PORT,
            FORWARDED_PORT=FORWARDED_PORT,
        )
        command = [*self.net.inside(name), *build_command(folder, releases[name], "run")]
        server = ChildProcess(name, command, folder / "log.json")
        nodes = [worker.name_of(name) for worker in self._workers]
        return Relay(name, folder, releases[name], server, common, {"retry_max_s": 10, "copies": 1} | queue, nodes)

    async def start(self, ledger: Ledger, defer_s: float = math.inf) -> Exit:
        """Start the smart host and the relays, wait until they form a mesh, and return the smart host."""
        host = Exit(ledger, {self.net.host(name): name for name in self.relays}, defer_s)
        self._servers.append(await asyncio.start_server(host.serve, self.net.host(OUTSIDE), SMTP_PORT, limit=2**20))
        for name, relay in self.relays.items():
            for ahead in range(len(relay.nodes)):
                await self.forward(name, FORWARDED_PORT + ahead, (self.net.host(name), MESH_PORT + ahead))
            relay.spawn()
        if not await wait_for(lambda: {self.calls.members(it) for it in self.nodes} == {len(self.nodes)}, START_MAX_S):
            raise LabError("the relays form no mesh")
        return host

    def close(self) -> None:
        """Kill the relays, and stop the smart host and the forwarders."""
        for relay in self.relays.values():
            relay.end()
        for server in self._servers:
            server.close()
        self.calls.close()

    def call(self, relay: Relay, method: str) -> bool:
        """Call the admin service of each worker of a relay, and return True if all have answered. This blocks."""
        return None not in [self.calls.call(node, method) for node in relay.nodes]

    def list_bugs(self) -> Counter[str]:
        """Count the lines in the logs that report an exception in a relay's own code, by relay and event."""
        return Counter(f"{name} {event}" for name, relay in self.relays.items() for event in relay.list_bugs())

    @contextlib.contextmanager
    def cut(self, pairs: Sequence[tuple[str, str]]) -> Iterator[None]:
        """Drop all packets from the first to the second member of each pair. Cuts may overlap."""
        for pair in pairs:
            self._blocked[pair] += 1
            self.net.block(*pair)
        ends = {end for pair in pairs for end in (pair, pair[::-1])}  # TCP needs both directions
        spells = [self.history.add(Trouble.CUT, *end, math.inf) for end in sorted(ends)]
        try:
            yield
        finally:
            for spell in spells:
                spell.ended = time.time()
            for pair in pairs:
                self._blocked[pair] -= 1
                if not self._blocked[pair]:
                    self.net.unblock(*pair)

    async def forward(self, member: str, port: int, target: tuple[str, int], *, loopback: bool = False) -> None:
        """Listen at a member's address, where its cuts apply, or on its loopback. Forward connections to `target`."""
        host, source = ("127.0.0.1", None) if loopback else (self.net.host(member), self.relays.get(member))

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.suppress(OSError, asyncio.CancelledError), contextlib.closing(writer):
                replies, requests = await asyncio.open_connection(*target)
                await asyncio.gather(_pump(reader, requests, None), _pump(replies, writer, source))

        listener = call_inside(self.net.space(member), lambda: socket.create_server((host, port)))
        self._servers.append(await asyncio.start_server(serve, sock=listener))


def run_in_folder(bench: str, options: argparse.Namespace, run: Callable[[Path, argparse.Namespace], bool]) -> int:
    """Run a benchmark in a new folder, which is kept if `run` returns False or with `--keep`. Return the exit code."""
    if reason := unavailable():
        sys.exit(f"bench {bench} {reason}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that processes and namespaces are removed
    folder = Path(tempfile.mkdtemp(prefix=f"smtpmesh-{bench}-"))
    print(f"--seed {options.seed} in {folder}", flush=True)
    passed = run(folder, options)
    if passed and not options.keep:
        shutil.rmtree(folder)
    else:
        print(f"kept: {folder}")
    return int(not passed)


def build_command(folder: Path, release: Path | None, *words: str | Path) -> list[str]:
    """Return the command line of `smtpmesh` for the relay in this folder."""
    command = [sys.executable, "-m", "smtp_edge.cli", *map(str, words), "--config", str(folder / "node.toml")]
    return from_release(release, command) if release else command


def send_signal(processes: Iterable[int], number: signal.Signals) -> None:
    """Send a signal to those of the processes that still exist."""
    for process in processes:
        with contextlib.suppress(ProcessLookupError):
            os.kill(process, number)


async def wait_for(condition: Callable[[], object], limit_s: float) -> bool:
    """Poll a condition, which may block, until it holds. Return False if the limit comes first."""
    deadline = time.monotonic() + limit_s
    while not await asyncio.to_thread(condition):
        if time.monotonic() > deadline:
            return False
        await asyncio.sleep(POLL_S)
    return True


def _parse_time(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


async def _pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, source: Relay | None) -> None:
    """Copy bytes until the connection ends. If `source` is to lose a reply, end the connection in its place."""
    with contextlib.suppress(OSError), contextlib.closing(writer):
        while chunk := await reader.read(2**16):
            if source is not None and source.replies_to_lose:
                source.replies_to_lose -= 1
                return
            writer.write(chunk)
            await writer.drain()
