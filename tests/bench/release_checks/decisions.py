"""Records all routing of some simulated clusters, and compares the record with that of another commit.

    python3 deploy/run.py bench decisions               the working tree against the last commit
    python3 deploy/run.py bench decisions main~3 --only tiers direct

A change that only restructures the router or the scheduler must leave the record identical. A change of behaviour
belongs in a commit of its own, and the first lines that differ show where it takes effect.

A record has one line for each answer of the router, each attempt and probe with its result, and each advertisement.
From time to time it also has what the admin service shows: the routes, an explanation, a forecast and the graph. The
clusters are those of `lab/recorded_clusters.py`, and some seeds of `bench custody`, which add random faults.

With --routing-only, what the admin service shows may differ, and so may the advertised conditions, which it shows.

The records stay in `build/decisions`. The exit code is 1 if one of them differs.
"""

import argparse
import asyncio
import contextlib
import hashlib
import itertools
import os
import re
import subprocess
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from unittest import mock

from gossip.transport.local_member import Gossip
from smtp_edge.admin.calls import routes
from smtp_edge.admin.client.answers import CallError
from smtp_edge.simulation import Mesh
from smtp_edge.simulation.smtp.client import ModelledClient
from smtp_edge.sinks.api import Route
from smtp_edge.sinks.engine.mesh_router import MeshRouter
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.bench.lab.recorded_clusters import CLUSTERS, DURATION_S, LONGER_S
from tests.support.processes.releases import unpack_release
from tests.support.simulation.random_mesh import TIERS_FROM, plan_experiment

ROOT = Path(__file__).resolve().parents[3]
RECORDS = ROOT / "build" / "decisions"
FAULT_SEEDS = range(TIERS_FROM, TIERS_FROM + 12)
NAMES = (*CLUSTERS, *(f"faults_{seed}" for seed in FAULT_SEEDS))
LOOK_COUNT = 18
"""The number of rounds of admin calls in a run."""
SHOWN = "shown at "
"""Begins each line with the answer to an admin call."""
SHOWN_CHARACTERS_MAX = 600
CONDITION = re.compile(r", condition='[\w-]*', refusing_for=\([^)]*\)")


def write_record(name: str, path: Path) -> None:
    """Run one cluster with the source that this process has imported."""
    lines: list[str] = []
    with _recording(lines):
        if name in CLUSTERS:
            with CLUSTERS[name]() as mesh:
                for _ in range(LOOK_COUNT):
                    mesh.run(LONGER_S.get(name, DURATION_S) / LOOK_COUNT)
                    _ask_admin_services(mesh, lines)
            lines.append(f"arrived {mesh.ledger.arrived}; bounced {mesh.ledger.bounced}; queued {mesh.queued}")
        else:
            trial = plan_experiment(int(name.removeprefix("faults_"))).run()
            lines.append(f"accepted {trial.accepted}; doubled {trial.doubled}; broken {trial.broken}")
    path.write_text("\n".join(lines) + "\n")


@contextlib.contextmanager
def _recording(lines: list[str]) -> Iterator[None]:
    """Add a line for each call of the methods through which routing takes effect."""

    def note(text: str) -> None:
        lines.append(f"{asyncio.get_running_loop().time():.6f} {text}")

    def choose(self, delivery, *arguments, original=MeshRouter.choose):
        answer, count = original(self, delivery, *arguments)
        said = answer.hops[0].hop if isinstance(answer, Route) else answer.reason
        note(f"choose {delivery.queue_id} of {delivery.class_id} after {len(delivery.trace)} relays: {count} {said}")
        return answer, count

    async def attempt(self, target, job, original=ModelledClient.attempt):
        note(f"attempt {job.queue_id} at {target.hop.id}, with {job.transfer}")
        result = await original(self, target, job)
        note(f"result {job.queue_id} at {target.hop.id}: {result.kind} {result.reply} {result.reason}")
        return result

    async def probe(self, target, original=ModelledClient.probe):
        result = await original(self, target)
        note(f"probe {target.hop.id}: {result.kind}")
        return result

    def publish_links(self, links, original=Gossip.publish_links):
        note(f"advertise {links}")
        original(self, links)

    def publish_load(self, load, original=Gossip.publish_load):
        note(f"advertise {load}")
        original(self, load)

    with (
        mock.patch.multiple(MeshRouter, choose=choose),
        mock.patch.multiple(ModelledClient, attempt=attempt, probe=probe),
        mock.patch.multiple(Gossip, publish_links=publish_links, publish_load=publish_load),
    ):
        yield


def _ask_admin_services(mesh: Mesh, lines: list[str]) -> None:
    calls = (
        (routes.get_routes, pb.GetRoutesRequest(domains_max=4)),
        (routes.explain, pb.ExplainRequest(address="ann@c0.example", sender="ann@client.test")),
        (routes.explain, pb.ExplainRequest(address="ann@c0.example", trace=list(mesh.relays)[-1:])),
        (routes.what_if, pb.WhatIfRequest(down=list(mesh.relays)[-1:])),
        (routes.get_graph, pb.GetGraphRequest()),
    )

    async def ask(node) -> None:
        for handler, request in calls:
            try:
                answer = " ".join(str(await handler.function(node, request)).split())
            except CallError as error:
                answer = str(error)
            lines.append(f"{SHOWN}{mesh.now:.1f} s by {node.settings.node.name}: {answer}")

    for relay in list(mesh.relays.values())[:2]:
        if relay.alive:
            relay.order(ask)


def record_all(source: Path, folder: Path, names: Sequence[str], processes: int) -> None:
    """Record the clusters with the product's packages in `source`, each in a process of its own."""
    folder.mkdir(parents=True, exist_ok=True)
    path = os.pathsep.join(map(str, (source, source / "proto", ROOT)))
    environment = {**os.environ, "PYTHONPATH": path, "PYTHONSAFEPATH": "1", "PYTHONHASHSEED": "0"}

    def record(name: str) -> None:
        words = [
            sys.executable,
            "-m",
            "tests.bench.release_checks.decisions",
            "--write",
            str(folder / name),
            "--only",
            name,
        ]
        subprocess.run(words, env=environment, check=True)

    with ThreadPoolExecutor(processes) as pool:
        list(pool.map(record, names))


def read_record(path: Path, *, routing_only: bool) -> list[str]:
    lines = path.read_text().splitlines()
    return [CONDITION.sub("", line) for line in lines if not line.startswith(SHOWN)] if routing_only else lines


def describe_difference(before: Sequence[str], after: Sequence[str]) -> str:
    """Return the first line in which two records differ, or an empty string if they are identical."""
    pairs = itertools.zip_longest(before, after, fillvalue="")
    for number, (old, new) in enumerate(pairs, 1):
        if old != new:
            equal_count = len(list(itertools.takewhile(bool, map(str.__eq__, old, new, strict=False))))
            start = max(0, equal_count - SHOWN_CHARACTERS_MAX // 2)
            shown = slice(start, start + SHOWN_CHARACTERS_MAX)
            return f"differs from line {number}\n  - {old[shown]}\n  + {new[shown]}"
    return ""


def _hash_clusters() -> str:
    """Return a hash of the files that define the record, so that a stored record is not reused after they change."""
    files = [
        Path(__file__),
        *sorted(ROOT.glob("tests/bench/lab/*.py")),
        *sorted(ROOT.glob("tests/support/simulation/*.py")),
    ]
    return hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()[:8]


def main() -> int:
    """Compare the records, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commit", nargs="?", default="HEAD", help="the commit to compare the working tree with")
    parser.add_argument("--only", nargs="+", choices=NAMES, default=NAMES, metavar="CLUSTER", help=", ".join(NAMES))
    parser.add_argument("--routing-only", action="store_true", help="ignore the answers to admin calls")
    parser.add_argument("--processes", type=int, default=os.cpu_count())
    parser.add_argument("--write", type=Path, metavar="FILE", help="only write the record of one cluster")
    arguments = parser.parse_args()
    if arguments.write:
        write_record(arguments.only[0], arguments.write)
        return 0

    words = ["git", "-C", ROOT, "rev-parse", "--short", "--verify", "--quiet", f"{arguments.commit}^{{commit}}"]
    commit = subprocess.run(words, capture_output=True, text=True, check=False).stdout.strip()
    if not commit or (source := unpack_release(commit)) is None:
        parser.error(f"this checkout has no commit {arguments.commit}")
    before = RECORDS / f"{commit}-{_hash_clusters()}"
    after = RECORDS / "working-tree"
    record_all(source, before, [name for name in arguments.only if not (before / name).exists()], arguments.processes)
    record_all(ROOT, after, arguments.only, arguments.processes)

    read = partial(read_record, routing_only=arguments.routing_only)
    differences = {name: describe_difference(read(before / name), read(after / name)) for name in arguments.only}
    for name, difference in differences.items():
        if difference:
            print(f"{name} {difference}")
    line_count = sum(len(read(after / name)) for name in arguments.only)
    equal_count = sum(not difference for difference in differences.values())
    print(f"{equal_count} of {len(differences)} records are identical to those of {commit} ({line_count} lines)")
    return int(equal_count < len(differences))


if __name__ == "__main__":
    sys.exit(main())
