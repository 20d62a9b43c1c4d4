"""Three relays with their queues in PostgreSQL, under load, while the network breaks and heals.

    python3 deploy/run.py bench database_partitions [--rounds 3] [--seconds 8] [--rate 30]

Each round cuts the relays from each other, then the primary from its synchronous standby, then both. All mail is
stored, and that of relay A leaves only through the others. Nothing may be lost or doubled, and no relay be declared
dead: all of them reach the database. (`bench takeover --faults cut-off` cuts a relay from that.) While the standby is
away no client may hear 250.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
import tempfile
import time
from pathlib import Path

from smtp_edge.tools.demo.cluster import Cluster, HostPlan, find_port
from smtp_edge.tools.demo.cuttable_links import CuttableLinks, link_relays
from smtp_edge.tools.demo.submit import Submitter
from tests.bench.lab.bars import Row, bar, exit_code, show
from tests.bench.lab.doubles import tell_doubles
from tests.e2e.postgresql import PostgreSQL, postgresql
from tests.e2e.scene import account, admin_calls, cut_off, drain, events, wait_members, wait_until

SETTINGS = '[queue]\nstore = "{url}"\nstore_password_file = "{password}"\ncut_through = false\n'
LIMIT_S, DRAIN_S = 60.0, 600.0


def replicate_by(link: CuttableLinks, primary: PostgreSQL, standby: PostgreSQL) -> None:
    """The standby is a synchronous one, behind this link."""
    port = find_port(set())
    link.add(port, primary.port)
    where = f"host=127.0.0.1 port={port} user=mesh password={primary.password}"
    standby.query(f"ALTER SYSTEM SET primary_conninfo = '{where}'")
    standby.query("ALTER SYSTEM SET wal_retrieve_retry_interval = '200ms'")
    standby.query("SELECT pg_reload_conf()")
    sender = "SELECT sender_port FROM pg_stat_wal_receiver"
    wait_until(lambda: standby.query(sender) == [(str(port),)], LIMIT_S, "the standby uses the link")
    primary.demand_standby()


def count_accepted(load: Submitter, since: float) -> int:
    """Messages that were submitted after this time, and have been answered with 250."""
    return sum(item.submitted_at > since and item.accepted_at is not None for item in load.submissions())


def partition(links: list[CuttableLinks], load: Submitter, seconds: float) -> int:
    """Cut them for a while, and wait until mail is accepted again; how much was accepted meanwhile."""
    for link in links:
        link.cut()
    began = time.time()
    time.sleep(seconds)
    accepted, healed = count_accepted(load, began), time.time()
    for link in links:
        link.heal()
    wait_until(lambda: count_accepted(load, healed), LIMIT_S, "mail is accepted again")
    return accepted


def run(folder: Path, *, rounds: int, seconds: float, rate: float) -> list[Row]:
    """All of it."""
    with contextlib.ExitStack() as stack:
        mesh, replication = (stack.enter_context(contextlib.closing(CuttableLinks())) for _ in range(2))
        primary = stack.enter_context(postgresql())
        replicate_by(replication, primary, stack.enter_context(postgresql(primary)))
        settings = SETTINGS.format(url=primary.url(), password=primary.password_file)
        cluster = stack.enter_context(Cluster(folder, hosts=(HostPlan("K"),), settings=settings))
        link_relays(cluster, mesh)
        cut_off(cluster, "relay A")
        cluster.start()
        calls = stack.enter_context(contextlib.closing(admin_calls(cluster)))
        load = Submitter(cluster.submission_targets(), rate_mps=rate)
        load.start()
        stack.callback(load.stop)
        apart = unreplicated = 0
        for _ in range(rounds):
            wait_members(cluster, calls, LIMIT_S)
            apart += partition([mesh], load, seconds)
            wait_members(cluster, calls, LIMIT_S)
            unreplicated += partition([replication], load, seconds)
            unreplicated += partition([mesh, replication], load, seconds)
        drain(cluster, calls, load, DRAIN_S)
        ledger = account(cluster, load)
        print(tell_doubles(cluster, ledger))
        deaths = sum(len(events(log, "queue.relay_dead")) for log in cluster.logs().values())
    return [
        bar("lost", "0", f"{len(ledger.lost)} of {ledger.accepted}", met=not ledger.lost),
        bar("doubled without a reason", "0", str(ledger.doubled_in_mesh), met=not ledger.doubled_in_mesh),
        bar("accepted while the relays were apart", "> 0", str(apart), met=apart > 0),
        bar("accepted without the standby", "0", str(unreplicated), met=not unreplicated),
        bar("relays declared dead", "0", str(deaths), met=not deaths),
    ]


def main() -> int:
    """Run it; 1 if a bar was missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=8.0, help="that each partition lasts")
    parser.add_argument("--rate", type=float, default=30.0, help="messages a second")
    words = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="smtpmesh-bench-") as folder:
        rows = run(Path(folder) / "cluster", **vars(words))
    print(show(rows))
    return exit_code(rows)


if __name__ == "__main__":
    sys.exit(main())
