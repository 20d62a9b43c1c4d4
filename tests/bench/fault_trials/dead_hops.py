"""What next hops that are down cost a relay, each with a message that waits for it.

    python3 deploy/run.py bench dead_hops [--kind hosts|domains] [--counts 10,100,1000,10000] [--rest 10]

`hosts` are smart hosts with a route each, `domains` get their mail directly. All are a port of this program on which
nobody listens, and one more host works. Waiting mail is tried the more rarely the older it is (`--settle`). Where other
programs would disturb the elapsed time, processor time counts. Bars: at rest less than 5 % of a core, a 250 for the
working host at most 1.5 times as late as with 10 dead ones, `check-config` and the start in proportion to the number or
better, and a second for `smtpmesh health`.
"""

import argparse
import asyncio
import contextlib
import os
import resource
import socket
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import Cluster
from tests.bench.lab.bars import Row, bar, exit_code, show
from tests.bench.lab.figures import percentile
from tests.support.processes.submitting import connect, submit
from tests.support.servers.every_name import DIRECT, name_server
from tests.support.servers.host import Host, listening

REST_MAX, LATER_MAX, HEALTH_MAX_S = 0.05, 1.5, 1.0
PROBES = 60
TICKS_PER_S = os.sysconf("SC_CLK_TCK")
HOST = """
[[smart_host]]
name = "dead{number}"
host = "127.0.0.1"
port = {port}
tls = "none"

[[route]]
name = "dead{number}"
domains = ["dead{number}.test"]
via = ["dead{number}"]
"""
OLD_MAIL = "[queue]\nretry_first_s = 3600\n"
"""Young mail for thousands of domains is due all the time, which is no rest: it gets the pauses of old mail."""


@dataclass(frozen=True, slots=True)
class Cost:
    """Seconds, or a share of a core."""

    check_s: float
    start_s: float
    rest: float
    reply_s: float
    health_s: float
    """Of the relay, to answer `smtpmesh health`."""


def used_s(pid: int) -> float:
    """Processor time of a process."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS_PER_S


def check(relay: Relay) -> float:
    """Processor time of `check-config`."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    command = [sys.executable, "-m", "smtp_edge.cli", "check-config", "--config", str(relay.config)]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def ask_health(relay: Relay, pid: int) -> float:
    """Processor time of the relay."""
    before = used_s(pid)
    command = [sys.executable, "-m", "smtp_edge.cli", "health", "--config", str(relay.config)]
    found = subprocess.run(command, check=False, capture_output=True, text=True)  # it warns of the dead hosts
    if found.returncode > 2:
        raise SystemExit(found.stderr)
    return used_s(pid) - before


async def time_replies(relay: Relay) -> list[float]:
    """How long a client waits for each 250 to a message for the working host."""
    found = []
    async with connect(relay) as client:
        for number in range(PROBES):
            began = time.monotonic()
            await client.sendmail(f"s{number}@a.test", f"r{number}@live.test", "Subject: x\r\n\r\nhello\r\n")
            found.append(time.monotonic() - began)
            await asyncio.sleep(0.05)
    return found


async def measure(kind: str, count: int, port: int, settle_s: float, rest_s: float) -> Cost:
    """With so many dead hops."""
    async with listening(Host()) as live, name_server() as names, contextlib.AsyncExitStack() as stack:
        sections = "".join(HOST.format(number=number, port=port) for number in range(count))
        if kind == "domains":
            sections = DIRECT.format(names=names, port=port) + OLD_MAIL
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = Cluster(folder, relays=("A",), hosts=(), external={"live": live}, settings=sections)
        stack.enter_context(cluster)
        relay = cluster.relays["relay A"]
        check_s = await asyncio.to_thread(check, relay)
        await asyncio.to_thread(cluster.start)
        assert relay.server.process is not None
        pid = relay.server.process.pid
        start_s = used_s(pid)
        await submit(relay, [(f"s{number}@a.test", f"r@dead{number}.test") for number in range(count)])
        await asyncio.sleep(settle_s)
        before, began = used_s(pid), time.monotonic()
        await asyncio.sleep(rest_s)
        rest = (used_s(pid) - before) / (time.monotonic() - began)
        replies = await time_replies(relay)
        health_s = await asyncio.to_thread(ask_health, relay, pid)
    return Cost(check_s, start_s, rest, percentile(replies, 0.5), health_s)


def compare(kind: str, count: int, cost: Cost, first: Cost, fewest: int) -> list[Row]:
    """The bars for one number."""
    factor, name = count / fewest, f"{count} dead {kind}"
    rest = bar(f"{name}: processor time at rest", f"< {REST_MAX}", f"{cost.rest:.3f}", met=cost.rest < REST_MAX)
    later = cost.reply_s / first.reply_s
    reply = f"{1000 * cost.reply_s:.0f} ms, {later:.2f} times"
    rows = [rest, bar(f"{name}: time to a 250", f"<= {LATER_MAX} times", reply, met=later <= LATER_MAX)]
    for what, here, there in (("check-config", cost.check_s, first.check_s), ("start", cost.start_s, first.start_s)):
        text = f"{here:.1f} s"
        rows.append(bar(f"{name}: {what}", f"<= {factor:.0f} times", text, met=here <= factor * there))
    met = cost.health_s <= HEALTH_MAX_S
    return [*rows, bar(f"{name}: health", f"<= {HEALTH_MAX_S:.0f} s", f"{cost.health_s:.2f} s", met=met)]


def main() -> int:
    """Run it; 1 if a bar was missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kind", choices=("hosts", "domains"), default="hosts")
    parser.add_argument("--counts", default="10,100,1000")
    parser.add_argument("--settle", type=float, default=90, help="seconds from the last message to the rest")
    parser.add_argument("--rest", type=float, default=10)
    arguments = parser.parse_args()
    counts = [int(word) for word in arguments.counts.split(",")]
    rows: list[Row] = []
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))  # taken, and never listened on: connections are refused
        port, first = nobody.getsockname()[1], None
        for count in counts:
            cost = asyncio.run(measure(arguments.kind, count, port, arguments.settle, arguments.rest))
            first = first or cost
            print(f"{count}: {cost}", file=sys.stderr)
            rows += compare(arguments.kind, count, cost, first, counts[0])
    print(show(rows))
    return exit_code(rows)


if __name__ == "__main__":
    sys.exit(main())
