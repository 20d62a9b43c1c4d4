"""Checks the fixture `smtp_cluster` against a single node, against the simulator, and against the forecasts.

    python3 deploy/run.py bench fixture [start] [faults] [forecasts] [survivors]

start       the time until a cluster of two nodes is ready, in a first test and in later ones, beside `smtpmesh run`
faults      ten faults of a provider under two messages a second: who takes the mail, and the longest delay
forecasts   what `what-if` and `simulate --from-live` expect of a spare with a limit, and what then arrives
survivors   the same for `what-if`, when a node dies too

The exit code is 1 if a row misses its bar.
"""

import argparse
import contextlib
import json
import statistics
import sys
import tempfile
import time
import warnings
from itertools import product
from pathlib import Path

from smtp_edge.simulation import read_mesh
from smtp_edge.testing import LeftOutWarning, SmtpCluster
from smtp_edge.testing.fixture.launcher import Launcher
from smtp_edge.testing.fixture.values import DEFAULT_FILE, Request
from smtp_edge.testing.ports import find_port
from smtp_edge.tools.demo.cluster import Cluster
from tests.bench.lab.figures import spread
from tests.support.processes.provider_faults import FAULTS, send

OUTAGE_S = 40
LOAD_MPS = 3


def open_cluster(launcher, nodes=2, settings=""):
    return SmtpCluster(launcher, Request(DEFAULT_FILE, nodes, (), settings, {}, ()))


def measure_s(work, *arguments):
    began = time.monotonic()
    work(*arguments)
    return time.monotonic() - began


def offer(cluster, rate_mps, duration_s):
    """Send mail evenly to all nodes in turn. The subject of each message is the time of its submission."""
    nodes = list(cluster.nodes.values())
    began = time.time()
    for number in range(rate_mps * duration_s):
        send(nodes[number % len(nodes)].address, subject=time.time())
        time.sleep(max(0, began + (number + 1) / rate_mps - time.time()))


def compare_starts(_):
    single, first, later = [], [], []
    for _ in range(5):
        with (
            tempfile.TemporaryDirectory() as folder,
            Cluster(Path(folder), relays="A", hosts=(), external={"a": find_port(set())}) as one,
        ):
            single.append(measure_s(one.start))
        with contextlib.closing(Launcher()) as launcher:
            first.append(measure_s(open_cluster, launcher))
            later += [measure_s(open_cluster, launcher) for _ in range(4)]
    is_met = statistics.median(first) <= 2 * statistics.median(single)
    yield is_met, f"one node {spread(single)} s; two in the first test {spread(first)} s, later {spread(later)} s"


def compare_faults(launcher):
    for name, (method, arguments, _) in FAULTS.items():
        cluster = open_cluster(launcher)
        getattr(cluster.provider("main"), method)(*arguments)
        offer(cluster, 2, 5)
        arrived = [cluster.wait_for(timeout_s=120) for _ in range(10)]
        real = sorted({mail.provider for mail in arrived})
        real_s = max(mail.at - float(mail.subject) for mail in arrived)
        with read_mesh(DEFAULT_FILE) as mesh:
            getattr(mesh, method)("main", *arguments)
            for number in range(10):
                mesh.send(f"mx{number % 2 + 1}", "ann@example.org", sender="shop@example.org", at=number / 2)
            mesh.run_until(lambda: mesh.delivered == 10, 120)
            simulated = [host for host, share in mesh.shares().items() if share]
            simulated_s = mesh.delay_s(100)
        shorter_s, longer_s = sorted((real_s, simulated_s))
        is_met = real == simulated and longer_s <= max(shorter_s + 3, 2 * shorter_s)
        yield is_met, f"main {name}: real {real} {real_s:.1f} s, simulated {simulated} {simulated_s:.1f} s"


def compare_forecasts(launcher):
    for limit, nodes in product(("60/minute", "30/day"), (2, 5)):
        cluster = open_cluster(launcher, nodes, f'smart_host = [{{ name = "second", limits = ["{limit}"] }}]')
        offer(cluster, LOAD_MPS, 6)
        run = cluster.node().run
        options = [f"--load={LOAD_MPS}", "--json"]
        answer = json.loads(run("what-if", "--down=main", f"--for={OUTAGE_S}s", *options).stdout)
        expected = answer["classes"][0]["then"]["delivered_mps"] * OUTAGE_S
        (cluster.folder / "loss.toml").write_text('event = [{ at = 0, do = "kill", what = "main" }]')
        options += ["--from-live=unix:admin.sock", "--scenario=../loss.toml", f"--duration={OUTAGE_S}"]
        simulated = json.loads(run("simulate", *options).stdout)["delivered"]
        cluster.provider("main").kill()
        offer(cluster, LOAD_MPS, OUTAGE_S)
        real = len(cluster.provider("second").mail)
        is_met = max(abs(expected - real), abs(simulated - real)) <= 0.15 * real
        yield is_met, f"{limit}, {nodes} nodes: what-if {expected:.0f}, simulate {simulated}, arrived {real}"


def compare_survivors(launcher):
    for limit, nodes in product(("60/minute", "30/day"), (2, 5)):
        cluster = open_cluster(launcher, nodes, f'smart_host = [{{ name = "second", limits = ["{limit}"] }}]')
        offer(cluster, LOAD_MPS, 6)
        words = ["what-if", "--down=main", "--down=mx2", f"--for={OUTAGE_S}s", f"--load={LOAD_MPS}", "--json"]
        expected = json.loads(cluster.node().run(*words).stdout)["classes"][0]["then"]["delivered_mps"] * OUTAGE_S
        cluster.nodes.pop("mx2").kill()
        cluster.provider("main").kill()
        offer(cluster, LOAD_MPS, OUTAGE_S)
        real = len(cluster.provider("second").mail)
        text = f"{limit}, one of {nodes} nodes dead: what-if {expected:.0f}, arrived {real}"
        yield abs(expected - real) <= 0.15 * real, text


PARTS = {
    "start": compare_starts,
    "faults": compare_faults,
    "forecasts": compare_forecasts,
    "survivors": compare_survivors,
}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", default=list(PARTS))
    warnings.simplefilter("ignore", LeftOutWarning)
    missed = 0
    with contextlib.closing(Launcher()) as launcher:
        for part in parser.parse_args().parts:
            for is_met, text in PARTS[part](launcher):
                missed += not is_met
                print("met   " if is_met else "MISSED", text, flush=True)
    sys.exit(bool(missed))


if __name__ == "__main__":
    main()
