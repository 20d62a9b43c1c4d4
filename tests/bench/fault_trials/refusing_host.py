"""One of several equal smart hosts refuses all mail: the others carry it, and nobody gets a report of failure.

    python3 deploy/run.py bench refusing_host [--hosts 2,3,5] [--stages greeting,MAIL,RCPT,dot] [--seconds 10]

A real relay sends through the hosts. One of them answers every session, sender, recipient or message with 550, with 554
or with 554 5.7.1, from the start. 300 messages come at once, or 20 a second at an even rate. Bars: at least 0.98 of the
mail has been taken by the others `AFTER_S` after the last message came, and none bounced.

`--replies` names other replies; all 72 cells take a quarter of an hour.
"""

import argparse
import asyncio
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import Cluster
from tests.bench.lab.bars import Row, bar, exit_code, show
from tests.bench.lab.figures import percentile
from tests.support.processes.submitting import SESSIONS, connect, holds_within, submit
from tests.support.servers.host import STAGES, Host, Mail, listening

DELIVERED_MIN = 0.98
BURST, RATE = 300, 20.0
AFTER_S = 10.0
LATENCY_S = 0.02
REPLIES = ("550 no", "554 no", "554 5.7.1 access denied")


class RefusingHost(Host):
    """It says the same to everybody at one stage."""

    def __init__(self, stage: str, reply: str) -> None:
        super().__init__()
        self.stage, self.reply, self.refused = stage, reply, 0

    def answer(self, stage: str, mail: Mail) -> str:
        """See `Host`."""
        if stage != self.stage:
            return ""
        self.refused += 1
        return self.reply


@dataclass(frozen=True, slots=True)
class Cell:
    """One trial."""

    hosts: int
    stage: str
    reply: str
    burst: bool

    def __str__(self) -> str:
        return f"{self.hosts} hosts, {self.reply!r} at {self.stage}, {'burst' if self.burst else 'steady'}"


@dataclass(frozen=True, slots=True)
class Found:
    """What became of the mail."""

    sent: int
    delivered: int
    reports: int
    refused: int
    p95_s: float


async def send_evenly(relay: Relay, pairs: Sequence[tuple[str, str]], sent: dict[str, float]) -> None:
    """`RATE` messages a second, each noted when it is offered."""
    began = time.monotonic()
    async with connect(relay) as client:
        for number, (sender, recipient) in enumerate(pairs):
            await asyncio.sleep(max(0.0, began + number / RATE - time.monotonic()))
            sent[sender] = time.monotonic()
            await client.sendmail(sender, recipient, "Subject: x\r\n\r\nhello\r\n")


async def play(cell: Cell, seconds: float) -> Found:
    """A new relay with new hosts."""
    refusing = RefusingHost(cell.stage, cell.reply)
    hosts = [refusing, *(Host() for _ in range(cell.hosts - 1))]
    count = BURST if cell.burst else int(seconds * RATE)
    pairs = [(f"s{number}@example{number % 50}.test", f"r{number}@example.test") for number in range(count)]
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        ports: dict[str, int] = {}
        for number, host in enumerate(hosts):
            host.latency_s = LATENCY_S
            ports[f"h{number}"] = await stack.enter_async_context(listening(host))
        cluster = stack.enter_context(Cluster(folder, relays=("A",), hosts=(), external=ports))
        await asyncio.to_thread(cluster.start)
        relay, sent = cluster.relays["relay A"], dict[str, float]()
        if cell.burst:
            sent = dict.fromkeys((sender for sender, _ in pairs), time.monotonic())
            await submit(relay, pairs, SESSIONS)
        else:
            await send_evenly(relay, pairs, sent)
        await holds_within(lambda: sum(len(host.taken) for host in hosts) >= count, AFTER_S)
        taken = {sender: at for host in hosts for sender, at in host.taken.items() if sender}
        late = time.monotonic()
        return Found(
            count,
            len(taken),
            sum(host.reports for host in hosts),
            refusing.refused,
            percentile([taken.get(sender, late) - at for sender, at in sent.items()], 0.95),
        )


def judge(cell: Cell, found: Found) -> Row:
    """The row of the table."""
    share = found.delivered / found.sent
    told = f"{share:.3f}, {found.reports} bounced, {found.refused} refusals, p95 {found.p95_s:.2f} s"
    wanted = f">= {DELIVERED_MIN}, 0 bounced"
    return bar(str(cell), wanted, told, met=share >= DELIVERED_MIN and not found.reports)


def main() -> int:
    """Run it; 1 if a bar was missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hosts", default="2,3,5")
    parser.add_argument("--stages", default=",".join(STAGES))
    parser.add_argument("--replies", default=",".join(REPLIES))
    parser.add_argument("--seconds", type=float, default=10)
    arguments = parser.parse_args()
    rows: list[Row] = []
    for hosts in map(int, arguments.hosts.split(",")):
        for stage in arguments.stages.split(","):
            for reply in arguments.replies.split(","):
                for burst in (True, False):
                    cell = Cell(hosts, stage, reply, burst)
                    rows.append(judge(cell, asyncio.run(play(cell, arguments.seconds))))
                    print(": ".join((rows[-1][0], rows[-1][2])), file=sys.stderr, flush=True)
    print(show(rows))
    return exit_code(rows)


if __name__ == "__main__":
    sys.exit(main())
