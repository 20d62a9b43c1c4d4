"""Measures smtpmesh and a tuned Postfix before three providers with realistic delays. Needs root.

    python3 deploy/run.py bench providers [--cases burst:20,burst:50,steady:50,queues:50] [--rounds 3]

The providers are 20, 80 and 150 ms away, require STARTTLS and AUTH, and reply 0.17 to 0.73 s after the final dot (one
message in 200 after 5 s). A case is a load and the connections that a relay may open to each provider:

    burst    all mail is submitted at once: 100 messages for each connection that one provider allows
    steady   60 messages a second arrive at random times, for 30 seconds
    queues   a burst of 600, and each provider works on only 4 messages at once

With 50 connections smtpmesh has its default settings. The relays take turns, and each starts cold. The rate counts from
the moment at which 30 % of the mail has arrived until 90 % has. The limit is the rate at one round trip a message
on all connections, or that of the providers' workers. Delays count from the moment at which a client wanted to submit.
The start is the rate of the first 10 s, as a share of the later rate. After a burst, smtpmesh is killed and started
again, and gets the same burst: that is the row `smtpmesh, restarted`.
The command exits with 1 if a message was lost or arrived twice.
"""

import argparse
import asyncio
import contextlib
import itertools
import random
import statistics
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.bench.lab.figures import percentile, spread, table
from tests.bench.lab.relays import ground, own, postfix
from tests.bench.lab.relays.contender import HOSTNAME, Contender, Place
from tests.bench.lab.relays.process import PORT, SINK_PORT, Relay, write_pem
from tests.bench.lab.relays.provider import Provider
from tests.support.servers.certificates import server_context

ROUND_TRIPS_S = {"127.0.0.11": 0.02, "127.0.0.12": 0.08, "127.0.0.13": 0.15}
POOL = "providers.example.org"
"""The name of all three providers. Postfix spreads mail over the addresses of a name, but not over a list of hosts."""
CASES = "burst:20,burst:50,steady:50,queues:50"
CONNECTIONS_DEFAULT = 50
BURST_PER_CONNECTION, STEADY_MPS, STEADY_S, QUEUES_COUNT, QUEUES_WORKERS = 100, 60, 30, 600, 4
CLIENTS = 20
SETTLE_S, START_S, PATIENCE_S = 2.0, 10.0, 180.0
BODY = b"Subject: a benchmark\r\n\r\n" + (b"x" * 78 + b"\r\n") * 50 + b".\r\n"
NODE = """\
[node]
name = "n"
hostname = "{hostname}"
[[listener]]
listen = "127.0.0.1:{port}"
allow_networks = ["127.0.0.0/8"]
[[route]]
name = "default"
domains = ["*"]
via = ["p0", "p1", "p2"]
"""
SMART_HOST = """\
[[smart_host]]
name = "p{number}"
host = "{address}"
port = {port}
tls = "encrypted"
user = "relay"
password_file = "password"
{limit}
"""

Connect = Callable[[], Awaitable[tuple[asyncio.StreamReader, asyncio.StreamWriter]]]


@dataclass(frozen=True)
class Run:
    """The figures of one relay in one round of a case."""

    rate_mps: float
    start_mps: float
    limit_mps: float
    total_s: float
    p95_s: float
    wait_s: float
    """The median time that a message waited inside a provider."""
    logins: int
    faults: int
    """The number of messages that did not arrive, or arrived again."""


def build_smtpmesh(connections: int) -> Contender:
    """Return smtpmesh with three smart hosts, and no other setting than the limit on connections."""

    def prepare(place: Place) -> list[str]:
        folder = place.folder / "n"
        own.init(folder, "n")
        (folder / "password").touch(mode=0o600)
        (folder / "password").write_text("secret\n")
        limit = "" if connections == CONNECTIONS_DEFAULT else f"connections_max = {connections}"
        hosts = (
            SMART_HOST.format(number=number, address=address, port=place.sink, limit=limit)
            for number, address in enumerate(ROUND_TRIPS_S)
        )
        (folder / "node.toml").write_text(NODE.format(hostname=HOSTNAME, port=place.port) + "".join(hosts))
        return own.run_command(folder)

    return Contender("smtpmesh", lambda: "", prepare)


def build_postfix(connections: int, relayhost: str = POOL) -> Contender:
    """Return Postfix with this many connections in all, which it keeps open under TLS and opens quickly."""
    parameters = {
        **postfix.TUNED,
        "relayhost": f"[{relayhost}]:{{sink}}",
        "default_destination_concurrency_limit": str(connections),
        "default_process_limit": str(max(200, connections)),
        "smtp_connection_cache_destinations": "static:all",
        "smtp_connection_cache_time_limit": "30s",
        "connection_cache_ttl_limit": "30s",
        "smtp_tls_security_level": "encrypt",
        "smtp_tls_connection_reuse": "yes",
        "smtp_tls_session_cache_database": "btree:$data_directory/sessions",
        "smtp_sasl_auth_enable": "yes",
        "smtp_sasl_password_maps": "static:relay:secret",
        "smtp_sasl_security_options": "noanonymous",
    }
    return Contender("postfix-tuned", postfix.missing, lambda place: postfix.prepare(place, parameters))


def plan_times(load: str, connections: int, seed: int) -> list[float]:
    """Return the seconds after the start at which each message is submitted."""
    if load != "steady":
        return [0.0] * (QUEUES_COUNT if load == "queues" else BURST_PER_CONNECTION * connections)
    rng = random.Random(seed)
    return list(itertools.accumulate(rng.expovariate(STEADY_MPS) for _ in range(STEADY_MPS * STEADY_S)))


async def submit(connect: Connect, due: Mapping[int, float], sender: str = "app", clients: int = CLIENTS) -> None:
    """Submit a message for each item of `due`: the number that is its recipient, and its earliest monotonic time."""
    waiting = iter(due.items())

    async def run_client() -> None:
        reader, writer = await connect()

        async def say(data: bytes, replies: int = 1) -> None:
            writer.write(data)
            for _ in range(replies):
                while (line := await reader.readuntil(b"\n"))[3:4] == b"-":
                    pass
                if line[:1] not in b"23":
                    raise ConnectionError(f"the relay answered {line!r}")

        with contextlib.closing(writer):
            await say(b"")
            await say(b"EHLO client.example.net\r\n")
            for number, at in waiting:
                await asyncio.sleep(at - time.monotonic())
                await say(f"MAIL FROM:<{sender}@example.org>\r\nRCPT TO:<{number}@example.net>\r\nDATA\r\n".encode(), 3)
                await say(BODY)

    await asyncio.gather(*(run_client() for _ in range(clients)))


async def measure(contender: Contender, load: str, connections: int, seed: int, folder: Path) -> dict[str, Run]:
    """Start one relay and send it the mail of one case. Return the figures by the name of their row."""
    relay, runs = Relay(contender, folder / contender.name), {}
    restarts = load == "burst" and contender.name == "smtpmesh"
    try:
        runs[contender.name] = await run_load(relay, load, connections, seed, folder)
        if restarts:
            relay.kill()
            runs[f"{contender.name}, restarted"] = await run_load(relay, load, connections, seed, folder)
    finally:
        await asyncio.to_thread(relay.stop)
    return runs


async def run_load(relay: Relay, load: str, connections: int, seed: int, folder: Path) -> Run:
    """Start the providers and the relay, send the mail of one case, and wait until it has arrived."""
    tls, workers = server_context(folder / "provider.pem"), QUEUES_WORKERS if load == "queues" else 0
    providers = [
        Provider(address, round_trip_s, tls, random.Random(f"{seed} {address}"), workers)
        for address, round_trip_s in ROUND_TRIPS_S.items()
    ]
    async with contextlib.AsyncExitStack() as stack:
        for provider in providers:
            await stack.enter_async_context(provider.serving(SINK_PORT))
        await asyncio.to_thread(relay.start)
        await asyncio.sleep(SETTLE_S)
        began = time.monotonic()
        due = [began + after_s for after_s in plan_times(load, connections, seed)]
        await submit(lambda: asyncio.open_connection("127.0.0.1", PORT), dict(enumerate(due)))
        while sum(len(item.arrivals) for item in providers) < len(due) and time.monotonic() < began + PATIENCE_S:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        await asyncio.sleep(SETTLE_S)  # a relay that is killed before it has stored the last replies sends again
    return evaluate(providers, due, connections)


def evaluate(providers: Sequence[Provider], due: Sequence[float], connections: int) -> Run:
    """Compute the figures of a run from what the providers have recorded."""
    arrivals = sorted(arrival for provider in providers for arrival in provider.arrivals)
    if len(arrivals) < len(due) / 2:
        sys.exit(f"only {len(arrivals)} of {len(due)} messages arrived; Postfix needs libsasl2-modules to log in")
    first, last = int(0.3 * len(arrivals)), int(0.9 * len(arrivals))
    distinct = len({name for _, name in arrivals})
    return Run(
        rate_mps=(last - first) / (arrivals[last][0] - arrivals[first][0]),
        start_mps=sum(at < due[0] + START_S for at, _ in arrivals) / START_S,
        limit_mps=sum(provider.limit_mps(connections) for provider in providers),
        total_s=arrivals[-1][0] - due[0],
        p95_s=percentile([at - due[int(name)] for at, name in arrivals], 0.95),
        wait_s=statistics.median(wait_s for provider in providers for wait_s in provider.waits_s),
        logins=sum(provider.commands["AUTH"] for provider in providers),
        faults=(len(due) - distinct) + (len(arrivals) - distinct),
    )


def describe(case: str, name: str, runs: Sequence[Run]) -> list[str]:
    """Return a row of the table: medians, with the smallest and the largest value."""
    return [
        case,
        name,
        spread([run.rate_mps for run in runs], digits=0),
        f"{runs[0].limit_mps:.0f}",
        spread([run.start_mps / run.rate_mps for run in runs]),
        spread([run.total_s for run in runs], digits=1),
        spread([run.p95_s for run in runs]),
        spread([run.wait_s for run in runs]),
        spread([run.logins for run in runs], digits=0),
        str(sum(run.faults for run in runs)),
    ]


def parse_cases(text: str) -> list[tuple[str, int]]:
    """Parse a list such as `burst:20,steady:50`. Raises ArgumentTypeError."""
    cases = [word.partition(":")[::2] for word in text.split(",")]
    if not all(load in ("burst", "steady", "queues") and count.isdigit() and int(count) for load, count in cases):
        raise argparse.ArgumentTypeError(f"expected a list like {CASES}")
    return [(load, int(count)) for load, count in cases]


def main() -> int:
    """Run the cases, print a table, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", type=parse_cases, default=CASES, help="LOAD:CONNECTIONS, separated by commas")
    parser.add_argument("--rounds", type=int, default=3, choices=range(1, 100), metavar="N")
    parser.add_argument("--alone", action="store_true", help="leave Postfix out")
    arguments = parser.parse_args()
    ground.enter()
    left_out = "--alone" if arguments.alone else postfix.missing()
    if left_out:
        print(f"Postfix is left out: {left_out}")
    rows = [["case", "relay", "messages/s", "limit", "start", "all out, s", "p95, s", "waited, s", "logins", "faults"]]
    with ground.folders() as folders:
        write_pem(folders.disk / "provider.pem")
        hosts = folders.disk / "hosts"
        hosts.write_text("127.0.0.1 localhost\n" + "".join(f"{address} {POOL}\n" for address in ROUND_TRIPS_S))
        subprocess.run(["mount", "--bind", hosts, "/etc/hosts"], check=True)  # only in this command's mount namespace
        for load, connections in arguments.cases:
            rivals = [] if left_out else [build_postfix(connections * len(ROUND_TRIPS_S))]
            contenders = [build_smtpmesh(connections), *rivals]
            runs: dict[str, list[Run]] = {}
            for seed, contender in itertools.product(range(arguments.rounds), contenders):
                for name, run in asyncio.run(measure(contender, load, connections, seed, folders.disk)).items():
                    runs.setdefault(name, []).append(run)
            rows += [describe(f"{load}:{connections}", name, found) for name, found in runs.items()]
    print(table(rows))
    return int(any(row[-1] != "0" for row in rows[1:]))


if __name__ == "__main__":
    sys.exit(main())
