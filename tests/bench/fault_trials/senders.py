"""One user floods three real relays against a limit of 1,000 recipients a day, while another user sends single mails.

    python3 deploy/run.py bench senders [--recipients N] [--frozen]

It prints how many recipients left, and how long the other user waited for each reply. With --frozen, one relay is
suspended before the flood. With --memory, it only counts 100,000 senders in one process.
"""

from __future__ import annotations

import argparse
import asyncio
import signal
import smtplib
import statistics
import tempfile
import time
import tracemalloc
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from smtp_edge.features.senders.ledger import Demand, Ledger
from smtp_edge.testing.cluster import Relay
from tests.bench.fault_trials.deferred import until
from tests.e2e.limited_senders import LIMIT, Provider, call, log_in, three_relays

OFFERED, SESSIONS, BYSTANDER_MESSAGES = 4500, 5, 100
MESSAGE = "Subject: x\r\n\r\nx\r\n"


def flood(relay: Relay, messages: int, recipients: int) -> Counter[int]:
    """Send as alice, and count the reply codes."""
    codes = Counter[int]()
    with log_in(relay, "alice") as client:
        for number in range(messages):
            try:
                client.sendmail(f"a{number}@alice.test", [f"r{n}@example.net" for n in range(recipients)], MESSAGE)
                codes[250] += 1
            except smtplib.SMTPDataError as error:
                codes[error.smtp_code] += 1
    return codes


def stand_by(relay: Relay) -> str:
    """Send as bob, and describe the times until the replies."""
    times = []
    with log_in(relay, "bob") as client:
        for _ in range(BYSTANDER_MESSAGES):
            began = time.monotonic()
            client.sendmail("bob@bob.test", ["r@example.net"], MESSAGE)
            times.append(1000 * (time.monotonic() - began))
    return f"median {statistics.median(times):.1f} ms, longest {max(times):.0f} ms"


async def run(folder: Path, recipients: int, *, frozen: bool) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(20))
    host = Provider()
    async with three_relays(folder, host, LIMIT) as cluster:
        relays = list(cluster.relays.values())
        print("other mail before the flood:", await asyncio.to_thread(stand_by, relays[0]))
        process = relays[-1].server.process
        assert process is not None
        if frozen:
            process.send_signal(signal.SIGSTOP)
            relays.pop()
        each = OFFERED // (recipients * SESSIONS * len(relays))
        floods = [asyncio.to_thread(flood, relay, each, recipients) for relay in relays * SESSIONS]
        waited, *codes = await asyncio.gather(asyncio.to_thread(stand_by, relays[0]), *floods)
        process.send_signal(signal.SIGCONT)
        listed = await call(relays[0], "ListSenders")
        used = next(use.used for use in listed.uses if use.name == "user:alice")
        await until(lambda: host.recipients["alice.test"] >= used, 60)
        print("other mail during the flood:", waited)
        print(
            "replies:", dict(sum(codes, Counter())), "held:", dict(listed.above_limit), "left:", dict(host.recipients)
        )


def measure_memory() -> None:
    ledger, wall = Ledger("run"), time.time()
    tracemalloc.start()
    for number in range(100_000):
        ledger.take([Demand(("sender recipients/day", f"user{number}@example.org"), 1, 1000)], 0.0, wall)
    print(f"100,000 senders: {tracemalloc.get_traced_memory()[0] / 2**20:.0f} MiB")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--recipients", type=int, default=1, help="of each message")
    parser.add_argument("--frozen", action="store_true")
    parser.add_argument("--memory", action="store_true")
    arguments = parser.parse_args()
    if arguments.memory:
        measure_memory()
        return
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(run(Path(folder), arguments.recipients, frozen=arguments.frozen))


if __name__ == "__main__":
    main()
