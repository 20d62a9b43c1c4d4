"""Measures what second copies cost: the rate of a cluster with `copies = 1` and with `copies = "auto"`.

    python3 deploy/run.py bench second_copies [--nodes 3] [--rounds 3] [--messages 2000] [--release]

Twenty clients send messages of 4 KiB to the first node, which stores each of them. The time runs until the next hop has
all. Fewer than three nodes keep one copy in both cases. With `--release`, the last release takes part with one copy.
Needs root and Debian's postfix.
"""

import argparse
import sys
import tempfile
import time
from pathlib import Path

from smtp_edge.tools.demo.cluster import Cluster
from tests.bench.lab.figures import spread, table
from tests.bench.lab.relays import ground, load
from tests.bench.lab.relays.load import Mix, Sink, send, sink
from tests.bench.lab.relays.process import SINK_PORT
from tests.support.processes.releases import RELEASES, from_release, unpack_release

SETTLE_S = 6.0
"""The time in which the nodes find each other and their keepers."""
WARM_UP_COUNT = 300
STALL_S = 30.0
MIX = Mix(4096)


def main() -> int:
    """Play each case once in each round, and print the rates."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--messages", type=int, default=2000)
    parser.add_argument("--release", action="store_true")
    arguments = parser.parse_args()
    ground.enter()
    if reason := load.missing():
        sys.exit(f"nothing to measure with: {reason}")
    cases: dict[str, tuple[str, Path | None]] = {"copies = 1": ("1", None), 'copies = "auto"': ('"auto"', None)}
    if arguments.release:
        cases[RELEASES[-1]] = "1", unpack_release(RELEASES[-1])
    rates: dict[str, list[float]] = {name: [] for name in cases}
    for _ in range(arguments.rounds):
        for name, (copies, release) in cases.items():
            rates[name].append(measure(arguments.nodes, copies, release, arguments.messages))
    rows = [["case", "messages/s", "share of one copy's"]]
    for name, own in rates.items():
        shares = [rate / base for rate, base in zip(own, rates["copies = 1"], strict=True)]
        rows.append([name, spread(own, digits=0), spread(shares)])
    print(table(rows))
    return 0


def measure(nodes_count: int, copies: str, release: Path | None, count: int) -> float:
    """Return the messages a second that a new cluster relays."""
    settings = f"[queue]\ncopies = {copies}\ncut_through = false\n"
    names = [str(number) for number in range(nodes_count)]
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as folder,
        sink(SINK_PORT, Path(folder)) as end,
        Cluster(Path(folder, "c"), relays=names, hosts=(), external={"sink": SINK_PORT}, settings=settings) as cluster,
    ):
        relays = list(cluster.relays.values())
        for relay in relays if release is not None else ():
            relay.server.command = from_release(release, relay.server.command)
        cluster.start()
        time.sleep(SETTLE_S)
        _, port = relays[0].smtp
        pass_on(port, end, WARM_UP_COUNT)
        return count / pass_on(port, end, count)


def pass_on(port: int, end: Sink, count: int) -> float:
    """Send messages, and return the seconds until all have arrived. Exit if some do not."""
    wanted = end.count() + count
    began = time.monotonic()
    send(port, MIX, count)
    if end.wait(wanted, STALL_S) < wanted:
        sys.exit("some messages have not arrived")
    return time.monotonic() - began


if __name__ == "__main__":
    sys.exit(main())
