"""The delay of other mail while a host defers the messages of one sender or recipient.

    python3 deploy/run.py bench deferred [--waiting 100,1000] [--stages MAIL,RCPT,dot] [--rounds 5] [--seconds 5]

A relay sends through one smart host, which needs 50 ms for each message. The host defers some messages with 451, with
and without an enhanced status: at MAIL or after the dot those of one sender, at RCPT those to one recipient. While so
many of them wait in the relay's queue, other mail comes at an even rate. Its delay is the time from its submission
until the host has taken it. A second relay with a host of its own has the same mail, but none that is deferred. Each
round measures one relay after the other, beginning with another one each time. Bar: the median of the rounds' 95th
percentiles is at most 1.2 times that of the second relay.

`--waiting 10,100,1000,10000` takes four minutes for each stage and reply.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import aiosmtplib

from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import Cluster
from tests.bench.lab.bars import Row, bar, exit_code, show
from tests.bench.lab.figures import percentile, spread
from tests.support.processes.submitting import SESSIONS, connect, holds_within, submit
from tests.support.servers.host import DOT, MAIL, RCPT, Host, Mail, listening

BAR = 1.2
LATENCY_S = 0.05
LATE = "late@demo.test"
"""The sender or recipient whose mail is deferred."""
ARRIVAL_S = 30.0
"""Mail that has not arrived so long after the last was sent counts as this late."""
DEFERRED_S = 120.0
"""How long the host may take to defer each message once."""


class PartialHost(Host):
    """A smart host that defers the mail of `LATE`."""

    latency_s = LATENCY_S

    def __init__(self, stage: str, reply: str) -> None:
        super().__init__()
        self.stage, self.reply = stage, reply
        self.deferred = 0
        """Attempts."""
        self.met: set[str] = set()
        """The other side of each deferred message: its recipient, at RCPT its sender. At MAIL there is none yet."""

    def answer(self, stage: str, mail: Mail) -> str:
        """See `Host`."""
        if stage != self.stage or LATE not in (mail.recipients[-1:] if stage == RCPT else [mail.sender]):
            return ""
        self.deferred += 1
        self.met |= {mail.sender} if stage == RCPT else {*mail.recipients} or {str(self.deferred)}
        return self.reply


@dataclass(frozen=True, slots=True)
class OtherMail:
    """What is measured, in each round at each relay."""

    rounds: int
    seconds: float
    rate: float


async def measure(relay: Relay, host: PartialHost, name: str, seconds: float, rate: float) -> list[float]:
    """The delays of other mail, sent at an even rate."""
    sent: dict[str, float] = {}
    clients = [connect(relay) for _ in range(SESSIONS)]
    free: asyncio.Queue[aiosmtplib.SMTP] = asyncio.Queue()
    for client in clients:
        await client.connect()
        free.put_nowait(client)

    async def send(sender: str, number: int) -> None:
        client = await free.get()
        await client.sendmail(sender, f"friend{number}@example{number}.test", "Subject: x\r\n\r\nhello\r\n")
        free.put_nowait(client)

    began, tasks = time.monotonic(), []
    for number in range(int(seconds * rate)):
        await asyncio.sleep(max(0.0, began + number / rate - time.monotonic()))
        sender = f"{name}{number}@other{number}.test"
        sent[sender] = time.monotonic()
        tasks.append(asyncio.create_task(send(sender, number)))
    await asyncio.gather(*tasks)
    await holds_within(lambda: sent.keys() <= host.taken.keys(), ARRIVAL_S)
    for client in clients:
        client.close()
    return [host.taken.get(sender, at + ARRIVAL_S) - at for sender, at in sent.items()]


@contextlib.asynccontextmanager
async def relaying(folder: Path, host: PartialHost) -> AsyncIterator[Relay]:
    """A relay that sends all mail to the host."""
    async with listening(host) as port:
        with Cluster(folder, relays=("A",), hosts=(), external={"h": port}) as cluster:
            await asyncio.to_thread(cluster.start)
            yield cluster.relays["relay A"]


async def compare(both: Sequence[tuple[Relay, PartialHost]], mark: str, mail: OtherMail) -> tuple[str, bool]:
    """Measure the relay with deferred mail and the one without in turns; the figures, and whether they meet the bar."""
    tails: tuple[list[float], list[float]] = [], []
    middles: tuple[list[float], list[float]] = [], []
    for number in range(mail.rounds):
        for which in (0, 1) if number % 2 else (1, 0):
            delays = await measure(*both[which], f"{mark}x{number}x", mail.seconds, mail.rate)
            tails[which].append(1000 * percentile(delays, 0.95))
            middles[which].append(1000 * percentile(delays, 0.5))
    found, without = map(statistics.median, tails)
    text = f"{found / without:.2f}: {spread(tails[1], digits=0)} -> {spread(tails[0], 'ms', 0)}"
    return f"{text}, median {spread(middles[1], digits=0)} -> {spread(middles[0], 'ms', 0)}", found <= BAR * without


async def run(stage: str, reply: str, waiting: Sequence[int], mail: OtherMail) -> list[Row]:
    """One kind of refusal, with each number of deferred messages."""
    host, other = PartialHost(stage, reply), PartialHost(stage, reply)
    rows: list[Row] = []
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        async with relaying(folder / "with", host) as relay, relaying(folder / "without", other) as undisturbed:
            both = ((relay, host), (undisturbed, other))
            await asyncio.gather(*(measure(*one, "first", 3, mail.rate) for one in both))
            total = 0
            for count in waiting:
                pairs = [(LATE, f"r{n}@example.test") for n in range(total, count)]
                if stage == RCPT:
                    pairs = [(f"s{n}@example.test", LATE) for n in range(total, count)]
                await submit(relay, pairs)
                await holds_within(lambda wanted=count: len(host.met) >= wanted, DEFERRED_S)  # type: ignore[misc]
                total, refused = count, host.deferred
                told, met = await compare(both, f"with{count}", mail)
                text = f"{stage}, {reply!r}, {min(count, len(host.met))} deferred"
                print(f"{text}: {told}, {host.deferred - refused} retries", file=sys.stderr)
                rows.append(bar(text, f"<= {BAR}", told, met=met))
    return rows


def main() -> int:
    """Run it; 1 if a bar was missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--waiting", default="100,1000")
    parser.add_argument("--stages", default=f"{MAIL},{RCPT},{DOT}")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=5)
    parser.add_argument("--rate", type=float, default=20)
    parser.add_argument("--replies", default="451 later,451 4.7.1 later")
    arguments = parser.parse_args()
    waiting = [int(word) for word in arguments.waiting.split(",")]
    mail = OtherMail(arguments.rounds, arguments.seconds, arguments.rate)
    rows: list[Row] = []
    for stage in arguments.stages.split(","):
        for reply in arguments.replies.split(","):
            rows += asyncio.run(run(stage, reply, waiting, mail))
    print(show(rows))
    return exit_code(rows)


if __name__ == "__main__":
    sys.exit(main())
