"""Resident memory of one idle process, by what its node is used for.

    python3 deploy/run.py bench relay_memory [--rounds 5]

Most of it is code, and a node imports only what its configuration needs. Pages of files count in full, although all
processes that use them share them. The bar is for the node that `smtpmesh init --smart-host` makes.
"""

import argparse
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Iterator

from tests.bench.benchmarks.relay_mesh import wait_way
from tests.bench.lab.bars import MISSED
from tests.bench.lab.figures import spread, table
from tests.bench.lab.relays import ground, load, own
from tests.bench.lab.relays.chain import chain
from tests.bench.lab.relays.ground import Ground
from tests.bench.lab.relays.process import PORT, SINK_PORT, Relay

IDLE_MIB = 80.0
REST_S = 3.0
MESSAGES = 2000
PATIENCE_S = 60.0
PLAIN = "with a smart host"
DIRECT = '[[route]]\nname = "direct"\ndomains = ["example.com"]\nvia = ["mx"]\n'


def main() -> int:
    """Run it; 1 if the bar was missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    arguments = parser.parse_args()
    ground.enter()
    if reason := load.missing():
        sys.exit(f"nothing to measure with: {reason}")
    found: dict[str, list[float]] = defaultdict(list)
    with ground.folders(None) as place:
        for _ in range(arguments.rounds):
            for name, size_mib in measure(place):
                found[name].append(size_mib)
    print(table([["an idle process", "MiB"], *([name, spread(sizes, digits=1)] for name, sizes in found.items())]))
    met = statistics.median(found[PLAIN]) < IDLE_MIB
    print(f"{PLAIN}, less than {IDLE_MIB:.0f} MiB: {'met' if met else MISSED}")
    return 0 if met else 1


def measure(place: Ground) -> Iterator[tuple[str, float]]:
    """Each kind of node once."""
    with load.sink(SINK_PORT, place.memory) as sink, Relay(own.build(), place.disk / "plain") as relay:
        yield PLAIN, _measure_at_rest(relay)
        load.send(PORT, load.Mix(4096), MESSAGES)
        sink.wait(MESSAGES, PATIENCE_S)
        yield f"the same after {MESSAGES} messages", _measure_at_rest(relay)
    with chain(2, place.disk / "pair", place.memory) as pair:
        wait_way(pair.sink)
        yield "with a peer", _measure_at_rest(pair.relays[0])
    with Relay(own.build(more=DIRECT), place.disk / "direct") as relay:
        yield "with delivery to domains", _measure_at_rest(relay)


def _measure_at_rest(relay: Relay) -> float:
    time.sleep(REST_S)
    return relay.memory_mb()


if __name__ == "__main__":
    sys.exit(main())
