"""The PostgreSQL server with the queue of two relays is killed under load, and its synchronous standby promoted.

    python3 deploy/run.py bench database_failover [--failovers 10] [--rate 50] [--seed N]

After each failover the killed server is built again, as the standby of the other one. All mail is stored. No message
that was answered with 250 may be missing in the end, and no client may be refused. The pause is the longest time
without a 250, without the time that the promotion took.
"""

from __future__ import annotations

import argparse
import contextlib
import random
import sys
import tempfile
import time
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

from smtp_edge.tools.demo.cluster import Cluster, HostPlan, find_port
from smtp_edge.tools.demo.ledger import Ledger
from smtp_edge.tools.demo.submit import Submitter
from tests.bench.lab.bars import bar, exit_code, show
from tests.bench.lab.figures import spread
from tests.e2e.postgresql import postgresql
from tests.e2e.scene import account, admin_calls, drain, events, wait_members

PAUSE_MAX_S = 0.5
"""Beyond the promotion."""
DRAIN_S = 600.0
SETTINGS = """
[queue]
store = "postgresql://mesh@127.0.0.1:{first},127.0.0.1:{second}/postgres"
store_password_file = "{password}"
cut_through = false
"""


@dataclass(slots=True)
class Story:
    """What was seen. Times are Unix seconds."""

    failovers: list[tuple[float, float]] = field(default_factory=list)
    """When the primary was killed, and when the standby had been promoted."""
    refused: list[str] = field(default_factory=list)
    """Replies to clients other than 250."""
    deaths: int = 0
    """Times that a relay declared the other one dead."""
    accepted_at: list[float] = field(default_factory=list)

    def pauses(self) -> list[float]:
        """The longest time without a 250 around each failover, without the promotion."""
        gaps = list(pairwise(sorted(self.accepted_at)))
        return [
            max(after - before for before, after in gaps if after > at and before < until + 1) - (until - at)
            for at, until in self.failovers
        ]


def run(words: argparse.Namespace, folder: Path) -> tuple[Story, Ledger]:
    """Send, kill, promote, drain, and draw up the account."""
    rng, story, ports = random.Random(words.seed), Story(), (find_port(set()), find_port(set()))
    with contextlib.ExitStack() as servers:
        primary = servers.enter_context(postgresql(port=ports[0]))
        standby = servers.enter_context(postgresql(primary, ports[1]))
        primary.demand_standby()
        settings = SETTINGS.format(first=ports[0], second=ports[1], password=primary.password_file)
        with Cluster(folder, relays=("A", "B"), hosts=(HostPlan("K"),), settings=settings) as cluster:
            cluster.start()
            calls = admin_calls(cluster)
            wait_members(cluster, calls, 60.0)
            load = Submitter(cluster.submission_targets(), rate_mps=words.rate)
            load.start()
            for number in range(words.failovers):
                time.sleep(rng.uniform(1.0, 3.0))
                at = time.time()
                primary.kill()
                standby.query("SELECT pg_promote()")
                story.failovers.append((at, time.time()))
                print(f"failover {number + 1}: promoted after {time.time() - at:.2f} s", flush=True)
                time.sleep(2.0)
                port, primary = primary.port, standby
                standby = servers.enter_context(postgresql(primary, port))
                primary.demand_standby()
            drain(cluster, calls, load, DRAIN_S)
            calls.close()
            logs = [relay.server.log for relay in cluster.relays.values()]
            replies = [line["reply"] for log in logs for line in events(log, "transaction")]
            story.refused = [reply for reply in replies if not reply.startswith("250")]
            for line in (line for log in logs for line in events(log, "queue.put_failed")):
                print(f"refused: {line['reason']}")
            story.deaths = sum(len(events(log, "queue.relay_dead")) for log in logs)
            story.accepted_at = [item.accepted_at for item in load.submissions() if item.accepted_at is not None]
            return story, account(cluster, load)


def main() -> int:
    """Run it; 1 if a bar was missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--failovers", type=int, default=10)
    parser.add_argument("--rate", type=float, default=50.0, help="messages a second")
    parser.add_argument("--seed", type=int, default=random.randrange(2**32))
    words = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="smtpmesh-bench-") as folder:
        story, ledger = run(words, Path(folder) / "cluster")
    longest_s = max(story.pauses())
    rows = [
        bar("lost", "0", str(len(ledger.lost)), met=not ledger.lost),
        bar("clients refused", "0", str(len(story.refused)), met=not story.refused),
        bar("doubled without a reason", "0", str(ledger.doubled_in_mesh), met=not ledger.doubled_in_mesh),
        bar("pause beyond the promotion", f"< {PAUSE_MAX_S} s", f"{longest_s:.2f} s", met=longest_s < PAUSE_MAX_S),
        bar("relays declared dead", "0", str(story.deaths), met=not story.deaths),
    ]
    print(show(rows))
    promotions = spread([until - at for at, until in story.failovers], "s")
    print(f"{len(story.failovers)} failovers, promoted after {promotions}; pauses {spread(story.pauses(), 's')}")
    print(f"{ledger.accepted} messages answered with 250, {len(ledger.doubled)} arrived twice; --seed {words.seed}")
    return exit_code(rows)


if __name__ == "__main__":
    sys.exit(main())
