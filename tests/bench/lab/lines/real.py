"""Plays a plan of `bench lines` with real nodes, each on a machine of a `ShapedNetwork`."""

import json
import math
import re
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from gossip.pki.identity import Authority, certificate_der, node_id_of, write_new
from smtp_edge.testing.process import ChildProcess
from tests.bench.lab.lines import ends, plans
from tests.bench.lab.lines.network import QUICK_BITS_PER_S, ShapedNetwork
from tests.bench.lab.lines.plans import BRANCH, INTERNET, LinePlan, Observation, Progress
from tests.bench.lab.testbed import build_command
from tests.support.processes.cluster import LabError

FIRST_PORT = 25
"""The port of the first provider. Further ones follow."""
POLL_S = 0.5
START_MAX_S = 180
GOSSIP_S = 5
"""The time in which the nodes learn of each other's links."""
DRAIN_S = 90
BACKLOG_CLIENTS = 4
FIRST_COUNT = 5
"""So many small messages show that the mesh works."""
ISSUES_MAX = 1000
NODE = """
[node]
name = "{name}"
hostname = "{name}.example.org"
data_dir = "data"
[cluster]
ca = "ca.crt"
certificate = "node.crt"
key = "node.key"
[queue]
copies = 1
[gossip]
listen = "{address}:7946"
join = {join}
[mesh]
listen = "{address}:7925"
forward_calls = true
no_direct_link = {unlinked}
[admin]
listen = "unix:admin.sock"
[[listener]]
listen = "127.0.0.1:{port}"
allow_networks = ["127.0.0.0/8"]
[[route]]
name = "default"
via = {hosts}
"""
HOST = '[[smart_host]]\nname = "{name}"\nhost = "{address}"\nport = {port}\nreached_by = {gateways}\n'


class Arrival(NamedTuple):
    """A message that a provider has got. Its name is its kind and a number, and its times are Unix times."""

    name: str
    address: str
    pieces: list[tuple[float, int]]


class Site:
    """The processes of one run. `stack` ends them."""

    def __init__(self, plan: LinePlan, stack: ExitStack) -> None:
        self._plan = plan
        self._stack = stack
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="sm-lines-")))
        self.network = stack.enter_context(ShapedNetwork(plan.directions))
        self._nodes: list[ChildProcess] = []

    def start(self, release: Path | None) -> None:
        """Start the providers and the nodes, and wait until mail passes. Raises LabError."""
        ports = list(range(FIRST_PORT, FIRST_PORT + len(self._plan.hosts)))
        self._start_end(INTERNET, "provider", self.network.host(INTERNET), ports)
        authority = Authority.create("lines", at=datetime.now(UTC))
        for name in self._plan.nodes:
            self._write_identity(name, authority)
            self._write_configuration(name)
            self._nodes.append(self._spawn(name, name, build_command(self._folder / name, release, "run")))
        if not wait_for(lambda: all(map(self._sees_neighbours, self._nodes)), START_MAX_S):
            logs = "\n".join(node.tail(3) for node in self._nodes)
            raise LabError(f"the nodes do not find each other:\n{logs}")
        time.sleep(GOSSIP_S)
        self.submit("first", [plans.LIGHT_BYTES] * FIRST_COUNT, plans.LIGHT_SENDER, gap_s=0.3)
        if not wait_for(lambda: self.count_arrivals("first") >= FIRST_COUNT, START_MAX_S):
            raise LabError("no mail arrives")

    def submit(self, kind: str, sizes: Sequence[int], sender: str, *, gap_s: float = 0, clients: int = 1) -> None:
        """Let clients submit messages of these sizes to the branch, without waiting for them."""
        numbered = list(enumerate(sizes))
        for first in range(clients):
            self._start_end(BRANCH, "client", sender, kind, numbered[first::clients], gap_s)

    def read_submitted(self, kind: str) -> dict[str, float]:
        """Return when each accepted message of a kind was submitted."""
        return dict(map(json.loads, self._read_lines("client", kind)))

    def read_arrivals(self, kind: str) -> list[Arrival]:
        return [Arrival(*json.loads(line)) for line in self._read_lines("provider", kind)]

    def count_arrivals(self, kind: str) -> int:
        return len(self._read_lines("provider", kind))

    def read_cpu_waits_s(self) -> list[float]:
        """Return for how long each node has waited for a CPU."""
        files = [Path(f"/proc/{node.process.pid}/schedstat") for node in self._nodes if node.process is not None]
        return [int(file.read_text().split()[1]) / 1e9 for file in files]

    def _read_lines(self, role: str, kind: str) -> list[str]:
        *complete, _ = (self._folder / f"{role}.log").read_text().split("\n")
        return [line for line in complete if line.startswith(f'["{kind}_')]

    def _sees_neighbours(self, node: ChildProcess) -> bool:
        log = node.log.read_text()
        neighbours = (other for other in self._plan.nodes if (node.name, other) in self._plan.directions)
        return all(re.search(rf"next_hop=peer:{other} .*after=up", log) for other in neighbours)

    def _write_identity(self, name: str, authority: Authority) -> None:
        """Give a node an id that has the node's place in the order of the plan."""
        folder = self._folder / name
        folder.mkdir()
        (folder / "ca.crt").write_bytes(authority.certificate_pem)
        for _ in range(ISSUES_MAX):
            certificate, key = authority.issue(name, at=datetime.now(UTC))
            first_byte = int(node_id_of(certificate_der(certificate))[:2], 16)
            if first_byte * len(self._plan.nodes) // 256 == self._plan.nodes.index(name):
                (folder / "node.crt").write_bytes(certificate)
                write_new(folder / "node.key", key, mode=0o600)
                return
        raise LabError(f"no id fits {name}")

    def _write_configuration(self, name: str) -> None:
        plan = self._plan
        host = self.network.host
        text = NODE.format(
            name=name,
            address=host(name),
            join=[f"{host(other)}:7946" for other in plan.nodes if (name, other) in plan.directions],
            unlinked=plan.list_unlinked(name),
            port=ends.CLIENT_PORT,
            hosts=list(plan.hosts),
        )
        for port, (provider, gateways) in enumerate(plan.hosts.items(), FIRST_PORT):
            text += HOST.format(name=provider, address=host(INTERNET), port=port, gateways=gateways)
        (self._folder / name / "node.toml").write_text(text)

    def _start_end(self, machine: str, role: str, *arguments: object) -> None:
        self._spawn(machine, role, [sys.executable, "-S", "-P", ends.__file__, role, json.dumps(arguments)])

    def _spawn(self, machine: str, name: str, command: Sequence[str]) -> ChildProcess:
        child = ChildProcess(name, [*self.network.inside(machine), *command], self._folder / f"{name}.log")
        child.spawn()
        self._stack.callback(child.kill)
        return child


def play_real(plan: LinePlan, release: Path | None = None) -> Observation:
    """Play a plan with the nodes of this tree, or with those of an unpacked release. Raises LabError."""
    with ExitStack() as stack:
        site = Site(plan, stack)
        site.start(release)
        carried_before = {way: site.network.count_carried(way) for way in plan.directions}
        waits_before_s = site.read_cpu_waits_s()
        site.submit("backlog", plan.sizes, plans.BACKLOG_SENDER, clients=BACKLOG_CLIENTS)
        site.submit("light", [plans.LIGHT_BYTES] * plans.LIGHT_COUNT, plans.LIGHT_SENDER, gap_s=plans.LIGHT_GAP_S)
        if not wait_for(lambda: bool(site.read_submitted("backlog")), plans.SHAPED_S):
            raise LabError("the branch takes no mail")
        began = min(site.read_submitted("backlog").values())
        total = len(plan.sizes) + plans.LIGHT_COUNT

        def is_done() -> bool:
            return site.count_arrivals("backlog") + site.count_arrivals("light") >= total

        wait_for(is_done, began + plans.SHAPED_S - time.time())
        waited_s = max(after - before for after, before in zip(site.read_cpu_waits_s(), waits_before_s, strict=True))
        starved_share = waited_s / (time.time() - began)
        for way in plan.directions:
            site.network.shape(way, QUICK_BITS_PER_S)
        wait_for(is_done, DRAIN_S)
        time.sleep(2)  # for duplicates
        backlog = site.read_arrivals("backlog")
        arrivals = backlog + site.read_arrivals("light")
        first = {arrival.name: arrival for arrival in reversed(arrivals)}
        arrived_at = {name: arrival.pieces[-1][0] for name, arrival in first.items()}
        pieces = (piece for name in {arrival.name for arrival in backlog} for piece in first[name].pieces)
        relayed = (arrival for arrival in arrivals if arrival.address != site.network.host(BRANCH))
        return Observation(
            progress=[Progress(at - began, size_bytes) for at, size_bytes in pieces],
            light_delays_s=[arrived_at.get(name, math.inf) - at for name, at in site.read_submitted("light").items()],
            carried_bytes={way: site.network.count_carried(way) - before for way, before in carried_before.items()},
            gateway_bytes=sum(size_bytes for arrival in relayed for _, size_bytes in arrival.pieces),
            lost=total - len(first),
            doubled=len(arrivals) - len(first),
            starved_share=starved_share,
        )


def wait_for(condition: Callable[[], bool], limit_s: float) -> bool:
    """Return True as soon as a condition holds, or False after `limit_s`."""
    end = time.monotonic() + limit_s
    while not condition():
        if time.monotonic() > end:
            return False
        time.sleep(POLL_S)
    return True
