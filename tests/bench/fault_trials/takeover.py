"""Relays with one PostgreSQL database: one is killed, frozen or cut off from it, and others deliver its mail.

    python3 deploy/run.py bench takeover [--waiting 5000] [--kills 20] [--between 1.25] [--rate 50]
        [--faults killed,frozen,cut-off] [--clocks] [--snapshot] [--seed N] [--folder FOLDER]

First so many messages wait at a relay when it fails: how long until all of them have another owner? Then relays fail
under load, a random one each time, and come back; half of the times the smart host is down, so that mail waits. In the
end each message that was answered with 250 has arrived. A second copy is explained if its relay, or the smart host,
failed within two seconds of the first.

With `--clocks` the clock of relay B is an hour fast and that of relay C an hour slow (Debian's package faketime). With
`--snapshot` a client of the database reads in one transaction from the start to the end, so that no row can be removed.
With `--folder` logs and ledgers stay there.
"""

import argparse
import random
import signal
import sys
import time
from collections import defaultdict
from pathlib import Path

import psycopg

from smtp_edge.testing.cluster import Relay
from smtp_edge.testing.ports import find_port
from smtp_edge.testing.process import ChildProcess
from smtp_edge.tools.demo.cluster import Cluster, HostPlan
from smtp_edge.tools.demo.cuttable_links import CuttableLinks
from smtp_edge.tools.demo.ledger import Kill, Ledger
from smtp_edge.tools.demo.submit import Submitter
from tests.bench.lab.bars import Row, bar, exit_code, show
from tests.bench.lab.doubles import open_place, tell_doubles
from tests.bench.lab.figures import spread
from tests.support.processes import forked
from tests.support.processes.scene import account, admin_calls, drain, wait_members, wait_until
from tests.support.servers.postgresql import PostgreSQL, postgresql

BARS_S = {"killed": 1.0, "frozen": 5.0, "cut-off": 5.0}
"""Until all mail has a new owner."""
HOST = "smart host K"
CLOCKS = {"relay B": 3600, "relay C": -3600}
FAKETIME = ("env", "LD_PRELOAD=/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1", "FAKETIME_DONT_FAKE_MONOTONIC=1")
RUN = "import threading, time; time.sleep = threading.Event().wait; from smtp_edge.cli import main; main()"
"""Under libfaketime 0.9.10 Python's own sleep fails with EINVAL."""
LIMIT_S, DRAIN_S = 60.0, 600.0
LOOK_S = 0.01


class Scene:
    """Three relays, a smart host, and the database, which each relay reaches by a link of its own."""

    def __init__(self, server: PostgreSQL, folder: Path, *, clocks: bool = False, snapshot: bool = False) -> None:
        settings = f'[queue]\nstore = "{server.url()}"\nstore_password_file = "{server.password_file}"\n'
        self.cluster = Cluster(folder, hosts=(HostPlan("K"),), settings=settings)
        self._links: dict[str, CuttableLinks] = {}
        for relay in self.cluster.relays.values():
            link, port = CuttableLinks(), find_port(set())
            link.add(port, server.port)
            self._links[relay.name] = link
            relay.config.write_text(relay.config.read_text().replace(f":{server.port}/", f":{port}/"))
        for name, seconds in CLOCKS.items() if clocks else ():
            process = self.cluster.relays[name].server
            process.command = [*FAKETIME, f"FAKETIME={seconds:+d}", sys.executable, "-c", RUN, *process.command[3:]]
        self._database = psycopg.connect(server.url(), password=server.password, autocommit=True)
        self._reader = psycopg.connect(server.url(), password=server.password)
        if snapshot:
            self._reader.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
            self._reader.execute("SELECT 1")

    def fail(self, relay: Relay, fault: str) -> float:
        """Let it fail; when, in Unix seconds."""
        if fault == "killed":
            relay.server.kill()
        elif fault == "frozen":
            _signal(relay, signal.SIGSTOP)
        else:
            self._links[relay.name].cut()
        return time.time()

    def mend(self, relay: Relay, fault: str) -> None:
        """The reverse."""
        if fault == "killed":
            relay.server.spawn()
            self.cluster.wait_relay(relay)
        elif fault == "frozen":
            _signal(relay, signal.SIGCONT)
        else:
            self._links[relay.name].heal()

    def count(self, relay: Relay) -> int:
        """Undelivered messages that are this relay's."""
        name = relay.name.replace(" ", "-").lower()
        row = self._database.execute(f'SELECT count(*) FROM "{name}".entry WHERE finished_at IS NULL').fetchone()
        assert row is not None
        return int(row[0])

    def take_over(self, relay: Relay, fault: str) -> float:
        """Let a relay fail, and bring it back when others have all its mail; how long that took."""
        at, began = self.fail(relay, fault), time.monotonic()
        while self.count(relay):
            if time.monotonic() - began > LIMIT_S:
                raise SystemExit(
                    f"{relay.name}, {fault}: {self.count(relay)} messages still wait after {LIMIT_S:.0f} s"
                )
            time.sleep(LOOK_S)
        took_s = time.monotonic() - began
        self.mend(relay, fault)
        self.cluster.kills.append(Kill(relay.name, at, time.time()))
        return took_s

    def close(self) -> None:
        """End the links."""
        self._database.close()
        self._reader.close()
        for link in self._links.values():
            link.close()


def _signal(relay: Relay, number: signal.Signals) -> None:
    assert relay.server.process is not None
    relay.server.process.send_signal(number)


def fill(scene: Scene, relay: Relay, count: int, prefix: str) -> Submitter:
    """Let so many messages wait at a relay: the smart host is down."""
    submitter = Submitter({relay.name: relay.smtp}, rate_mps=10_000, count_max=count, prefix=prefix)
    submitter.start()
    submitter.join()
    wait_until(lambda: scene.count(relay) >= count / 2, LIMIT_S, "the mail is stored")
    return submitter


def run(words: argparse.Namespace, server: PostgreSQL, folder: Path) -> tuple[list[Row], Ledger]:
    """All of it."""
    rng, faults, rows = random.Random(words.seed), words.faults.split(","), list[Row]()
    scene = Scene(server, folder, clocks=words.clocks, snapshot=words.snapshot)
    began = time.monotonic()
    with scene.cluster as cluster:
        cluster.start()
        calls = admin_calls(cluster)
        wait_members(cluster, calls, LIMIT_S)
        relays, submitters = list(cluster.relays.values()), []
        for number, fault in enumerate(faults if words.waiting else ()):
            cluster.kill(HOST)
            submitters.append(fill(scene, relays[0], words.waiting, f"w{number}"))
            waiting = scene.count(relays[0])
            took_s = scene.take_over(relays[0], fault)
            text = f"{fault}: {waiting} waiting messages have a new owner"
            rows.append(bar(text, f"< {BARS_S[fault]:.0f} s", f"{took_s:.2f} s", met=took_s < BARS_S[fault]))
            print(*rows[-1], sep="  ", flush=True)
            cluster.restart(HOST)
            drain(cluster, calls, submitters[-1], DRAIN_S)
        load = Submitter(cluster.submission_targets(), rate_mps=words.rate)
        load.start()
        took = defaultdict[str, list[float]](list)
        for _ in range(words.kills):
            relay, fault, waits = rng.choice(relays), rng.choice(faults), rng.random() < 0.5
            if waits:
                cluster.kill(HOST)
            time.sleep(words.between * rng.uniform(0.4, 1.6))
            took[fault].append(scene.take_over(relay, fault))
            if waits:
                cluster.restart(HOST)
            print(f"{relay.name} {fault}: {took[fault][-1]:.2f} s", flush=True)
        drain(cluster, calls, load, DRAIN_S)
        calls.close()
        ledger = account(cluster, *submitters, load)
        print(tell_doubles(cluster, ledger))
    scene.close()
    if words.snapshot:
        print(f"the snapshot was held for {(time.monotonic() - began) / 60:.1f} minutes")
    for fault, times in took.items():
        print(f"under load, {len(times)} times {fault}: the mail had a new owner after {spread(times, 's')}")
    return rows, ledger


def main() -> int:
    """Run it; 1 if a bar was missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--waiting", type=int, default=5000)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--between", type=float, default=1.25, help="seconds between two failures")
    parser.add_argument("--rate", type=float, default=50.0, help="messages a second")
    parser.add_argument("--faults", default=",".join(BARS_S))
    parser.add_argument("--clocks", action="store_true")
    parser.add_argument("--snapshot", action="store_true")
    parser.add_argument("--folder", type=Path)
    parser.add_argument("--seed", type=int, default=random.randrange(2**32))
    words = parser.parse_args()
    own = [name for name in sys.modules if name.startswith("tests.")]  # each fork imports the benchmark again
    forked.preload("smtp_edge.features.postgres.store", *own)
    ChildProcess.spawn = forked.spawn
    with postgresql() as server, open_place(words.folder) as folder:
        rows, ledger = run(words, server, Path(folder) / "cluster")
    unexplained = ledger.doubled_in_mesh
    rows.append(bar("lost", "0", str(len(ledger.lost)), met=not ledger.lost))
    rows.append(bar("doubled without a reason", "0", str(unexplained), met=not unexplained))
    print(show(rows))
    print(f"{ledger.accepted} messages answered with 250, {len(ledger.doubled)} arrived twice; --seed {words.seed}")
    return exit_code(rows)


if __name__ == "__main__":
    sys.exit(main())
