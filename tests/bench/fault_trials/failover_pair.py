"""The same failures in the simulator and in real processes on loopback, beside each other.

    python3 deploy/run.py bench failover_pair [--only TEXT] [--rounds 5]

Three relays share three smart hosts that take 4, 8 and 16 messages a second; the simulator reads the relays' own
`node.toml` files. Clients offer 14 a second and go to the next relay when one is dead. The figures are of the mail
submitted from the failure until `END_S`: how much arrived in that time, and how late; and how long any relay went on
using the next hop that died first, by its log. Each is the median of the rounds, in which the simulator has a new seed.

A real process needs a moment to start, and three need three: the simulator's hosts come back when the real ones did.
"""

from __future__ import annotations

import argparse
import itertools
import statistics
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path

from smtp_edge.simulation import Mesh
from smtp_edge.tools.demo.cluster import Cluster, HostPlan
from smtp_edge.tools.demo.submit import Submitter
from tests.bench.lab.figures import spread, table
from tests.e2e.scene import account, admin_calls, drain, events, wait_members

RATES = {"A": 4.0, "B": 8.0, "C": 16.0}
RELAYS = ("A", "B", "C")
OFFERED_MPS = 14.0
FAIL_S, END_S = 8.0, 18.0
"""Since the clients began."""
LOOPBACK_S = 0.001
"""One direction, with the work of the process at its end."""
DRAIN_S = 90.0
COLUMNS = {"delivered_mps": "mail/s", "median_s": "median s", "late_s": "95 % s", "reroute_s": "left s", "lost": "lost"}
TOLERANCE = 0.1


@dataclass(frozen=True, slots=True)
class Step:
    """`what` as the demo's cluster calls it: `smart host A`, `relay A`."""

    at: float
    do: str
    what: str


def dies(what: str, at: float = FAIL_S, for_s: float = 0.0) -> list[Step]:
    """kill -9, and perhaps a restart."""
    return [Step(at, "kill", what), *([Step(at + for_s, "restart", what)] if for_s else [])]


FAILURES: dict[str, list[Step]] = {
    "the fastest host dies": dies("smart host C"),
    "it dies for three seconds": dies("smart host C", for_s=3),
    "the two fastest hosts die": [*dies("smart host C"), *dies("smart host B")],
    "all hosts die for three seconds": [step for name in RATES for step in dies(f"smart host {name}", for_s=3)],
    "a relay dies": dies("relay A"),
    "a relay dies for four seconds": dies("relay A", for_s=4),
    "two relays die": [*dies("relay A"), *dies("relay B")],
    "a relay and the fastest host die": [*dies("relay A"), *dies("smart host C")],
    "a host dies, and a relay after it": [*dies("smart host B"), *dies("relay B", FAIL_S + 3)],
    "a host dies again and again": [step for turn in range(3) for step in dies("smart host C", FAIL_S + 3 * turn, 1.5)],
}


@dataclass(frozen=True, slots=True)
class Figures:
    """Of one run."""

    delivered_mps: float
    median_s: float
    late_s: float
    """95 % arrived within this time."""
    reroute_s: float | None
    lost: int


def simulate(files: Sequence[Path], steps: Sequence[Step], seed: int) -> Figures:
    """In virtual time."""
    with Mesh(seed=seed) as mesh:
        for letter, rate_mps in RATES.items():
            mesh.host(letter.lower(), rate_mps)
        names = {f"relay {letter}": mesh.node(file) for letter, file in zip(RELAYS, files, strict=True)}
        names |= {f"smart host {letter}": letter.lower() for letter in RATES}
        relays = [names[f"relay {letter}"] for letter in RELAYS]
        for index, relay in enumerate(relays):
            others = [*relays[index + 1 :], *relays[:index]]
            turn_s = index / OFFERED_MPS  # real clients go to one relay after the other
            mesh.load(relay, OFFERED_MPS / len(relays), since=turn_s, until=END_S, even=True, fallback=others)
        for here, there in itertools.product(relays, names.values()):
            if here != there:
                mesh.way(here, there, latency_s=LOOPBACK_S)
        for step in steps:
            (mesh.kill if step.do == "kill" else mesh.restart)(names[step.what], at=step.at)
        mesh.run(END_S)
        delivered = mesh.throughput_mps(FAIL_S, END_S)
        first = [item for item in mesh.rerouted if item.hop == names[steps[0].what] and item.failed_at < FAIL_S + 1]
        reroute_s = max((item.after_s for item in first), default=None)
        mesh.run_until(lambda: mesh.queued == 0, DRAIN_S)
        median_s, late_s = (mesh.delay_s(percent, FAIL_S, END_S) for percent in (50, 95))
        return Figures(delivered, median_s, late_s, reroute_s, mesh.lost)


def run_processes(folder: Path, steps: Sequence[Step]) -> tuple[Figures, list[Path], list[Step]]:
    """In real time; with the relays' configuration files, and the steps at the moments when they had their effect."""
    hosts = [HostPlan(letter, rate_mps, workers=1) for letter, rate_mps in RATES.items()]
    with Cluster(folder, relays=RELAYS, hosts=hosts) as cluster:
        cluster.start()
        calls = admin_calls(cluster)
        wait_members(cluster, calls, 60.0)
        submitter = Submitter(cluster.submission_targets(), rate_mps=OFFERED_MPS)
        submitter.start()
        began, began_at = time.monotonic(), time.time()
        first = steps[0].what
        survivors = [name for name in cluster.relays if Step(FAIL_S, "kill", name) not in steps]
        hop = cluster.plans[first].hop if first in cluster.hosts else f"peer:{cluster.relays[first].folder.name}"
        killed_at = 0.0
        happened = []
        for step in sorted(steps, key=lambda item: item.at):
            time.sleep(max(0.0, began + step.at - time.monotonic()))
            done_at = getattr(cluster, step.do)(step.what)
            killed_at = killed_at or done_at
            happened.append(replace(step, at=time.monotonic() - began))
        time.sleep(max(0.0, began + END_S - time.monotonic()))
        for name in {step.what for step in steps}:
            if not cluster.server(name).alive:
                cluster.restart(name)
                happened.append(Step(time.monotonic() - began, "restart", name))
        drain(cluster, calls, submitter, DRAIN_S)
        calls.close()
        arrived = {arrival.message_id: arrival.at for arrival in reversed(cluster.arrivals())}
        since, until = began_at + FAIL_S, began_at + END_S
        delays = sorted(
            arrived[item.message_id] - item.submitted_at
            for item in submitter.submissions()
            if since <= item.submitted_at < until and item.message_id in arrived
        )
        seen = [at - killed_at for name in survivors if (at := find_down(cluster.logs()[name], hop, killed_at))]
        figures = Figures(
            sum(since <= at < until for at in arrived.values()) / (until - since),
            delays[len(delays) // 2],
            delays[int(0.95 * len(delays))],
            max(seen) if len(seen) == len(survivors) else None,
            len(account(cluster, submitter).lost),
        )
        return figures, [relay.config for relay in cluster.relays.values()], happened


def find_down(log: Path, hop: str, since: float) -> float | None:
    """When a relay first found the hop down, in Unix seconds."""
    lines = [line for line in events(log, "route.change") if (line["next_hop"], line["after"]) == (hop, "down")]
    times = (datetime.fromisoformat(line["timestamp"]).timestamp() for line in lines)
    return next((at for at in times if at >= since), None)


def play(steps: Sequence[Step], seed: int) -> tuple[Figures, Figures]:
    """Simulated and real."""
    with tempfile.TemporaryDirectory(prefix="smtpmesh-bench-") as folder:
        real, files, happened = run_processes(Path(folder) / "cluster", steps)
        return simulate(files, happened, seed), real


def compare(name: str, pairs: Sequence[tuple[Figures, Figures]]) -> str:
    """The table of one failure."""
    rows = [[name, "simulated", "real processes", "within a tenth"]]
    for field, title in COLUMNS.items():
        values = [(getattr(simulated, field), getattr(real, field)) for simulated, real in pairs]
        if complete := [pair for pair in values if None not in pair]:
            simulated, real = zip(*complete, strict=True)
            near = abs(statistics.median(simulated) - statistics.median(real)) <= TOLERANCE * statistics.median(real)
            rows.append([title, spread(simulated), spread(real), "yes" if near else "no"])
    return table(rows)


def main() -> None:
    """Run it."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", help="failures with this text in their names")
    parser.add_argument("--rounds", type=int, default=5)
    arguments = parser.parse_args()
    for name, steps in FAILURES.items():
        if arguments.only in name:
            print(compare(name, [play(steps, seed) for seed in range(1, arguments.rounds + 1)]), end="\n\n", flush=True)


if __name__ == "__main__":
    main()
