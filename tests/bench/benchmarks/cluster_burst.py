"""Measures how fast real relays at two sites deliver a burst, and how long password resets take meanwhile. Needs root.

    python3 deploy/run.py bench cluster_burst [--rounds 3] [--seconds 30] [--alone] [--earlier PATH]

The sites are 80 ms apart. Each relay has a provider of its own, which is 20 ms away, requires STARTTLS and AUTH, and
works on a fixed number of messages at once. Further messages wait inside the provider.

    site west   relay a, 15 messages a second    relay b, 8 messages a second
    site east   relay c, 31 messages a second    relay d, 13 messages a second (only with --earlier)

Relay a gets as much mail at once as all providers take in 30 s. Postfix cannot pass mail on to a less busy relay, so
three tuned Postfix relays get the burst by turns. The optimum is the time that the providers need if none is ever idle.

During the burst, other senders submit a password reset each second: by a route with `priority = "high"` and by the
route of the burst, both at relay a and at the other relays in turn. Their delay ends when a provider has accepted them.

With --earlier, Postfix is left out. Instead none, one or both of the relays at each site run the checkout at PATH.
The command exits with 1 if a message arrived twice, or is missing after 45 s in which nothing has arrived.
"""

import argparse
import asyncio
import contextlib
import functools
import itertools
import json
import random
import socket
import sys
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.bench.benchmarks.providers import CLIENTS, CONNECTIONS_DEFAULT, Connect, build_postfix, submit
from tests.bench.lab.figures import percentile, spread, table
from tests.bench.lab.relays import ground, own, postfix
from tests.bench.lab.relays.contender import Contender, Place, RelayError
from tests.bench.lab.relays.process import PORT, SINK_PORT, START_S, Relay, write_pem
from tests.bench.lab.relays.provider import Provider
from tests.bench.lab.wire import TUN, delaying_wire
from tests.support.processes.namespaces import Names, call_inside, ip
from tests.support.processes.releases import from_release
from tests.support.servers.certificates import server_context

SITES = {"a": 1, "b": 1, "c": 2, "d": 2}
WORKERS = {"a": 6, "b": 3, "c": 12, "d": 5}
"""The number of messages on which the provider of each relay works at once."""
SITES_ROUND_TRIP_S, PROVIDER_ROUND_TRIP_S = 0.08, 0.02
RELAY_ADDRESS, PROVIDER_ADDRESS, UPLINK_ADDRESS = "10.78.0.{}", "10.78.{}.1", "10.78.{}.2"
"""The addresses of a site: at its end of the wire, and at both ends of the undelayed link to its providers."""
GOSSIP_PORT, MESH_PORT = 7946, 7925
"""These ports, `PORT` and `SINK_PORT` are those of relay a. Each further relay has the next ones."""
POSTFIX_CONNECTIONS = 20
"""Enough to keep every provider busy. More would only make mail wait inside the providers."""
RESETS = {
    "high, at a": ("urgent", True),
    "high, elsewhere": ("urgent", False),
    "normal, at a": ("accounts", True),
    "normal, elsewhere": ("accounts", False),
}
"""For each kind of password reset, its sender and whether it goes to the relay that has the burst."""
SETTLE_S, STRANDED_S, POLL_S = 3.0, 45.0, 0.1
NODE = """\
[node]
name = "{name}"
hostname = "{name}.example.org"
[queue]
copies = 1
[gossip]
listen = "{address}:{gossip_port}"
join = {join}
[mesh]
listen = "{address}:{mesh_port}"
[[listener]]
listen = "127.0.0.1:{port}"
allow_networks = ["127.0.0.0/8"]
[[route]]
name = "urgent"
senders = ["urgent@example.org"]
priority = "high"
via = {via}
[[route]]
name = "default"
via = {via}
[[smart_host]]
name = "provider-{name}"
host = "{provider_address}"
port = {provider_port}
tls = "encrypted"
user = "relay"
password_file = "password"
"""
OTHER_HOST = '[[smart_host]]\nname = "provider-{}"\nelsewhere = true\n'


@dataclass(frozen=True, slots=True)
class Arrangement:
    """The relays of a run, and the program that they run."""

    title: str
    relays: str = "abc"
    earlier: str = ""
    """The relays that run the other checkout."""
    checkout: Path = own.ROOT
    is_postfix: bool = False


@dataclass(frozen=True, slots=True)
class Run:
    """The figures of one arrangement in one round."""

    taken_s: float
    share: float
    """The optimum divided by the time taken, or 0 if mail is missing."""
    resets_p95_s: Mapping[str, float]
    missing: int
    doubled: int


def list_arrangements(checkout: Path | None, *, with_postfix: bool) -> list[Arrangement]:
    """Return the arrangements that are compared. The last one is the yardstick."""
    if checkout is None:
        return [Arrangement("smtpmesh"), *[Arrangement("postfix-tuned", is_postfix=True)] * with_postfix]
    earlier = {"all current": "", "half, a is current": "bc", "half, a is earlier": "ad", "all earlier": "abcd"}
    return [Arrangement(title, "abcd", relays, checkout) for title, relays in earlier.items()]


async def measure(arrangement: Arrangement, seconds: int, seed: int, folder: Path) -> Run:
    """Start the providers and the relays, submit the burst and the password resets, and wait for their arrival."""
    tls, providers = server_context(folder / "provider.pem"), []
    async with contextlib.AsyncExitStack() as stack:
        spaces = await stack.enter_async_context(_open_sites())
        for name in arrangement.relays:
            address, rng = PROVIDER_ADDRESS.format(SITES[name]), random.Random(f"{seed} {name}")
            # A reply of 5 s among the last messages would decide the result, whichever relay has sent the message.
            providers.append(Provider(address, PROVIDER_ROUND_TRIP_S, tls, rng, WORKERS[name], slow_share=0))
            await stack.enter_async_context(providers[-1].serving(_port(SINK_PORT, name)))
        connects = await stack.enter_async_context(_run_relays(arrangement, spaces, folder))
        capacity_mps = sum(provider.limit_mps(CONNECTIONS_DEFAULT) for provider in providers)
        began, count = time.monotonic(), round(seconds * capacity_mps)
        entries = connects if arrangement.is_postfix else connects[:1]
        async with asyncio.TaskGroup() as clients:
            for turn, connect in enumerate(entries):
                due = dict.fromkeys(range(turn, count, len(entries)), began)
                clients.create_task(submit(connect, due, "news", CLIENTS // len(entries)))
            resets: dict[str, dict[int, float]] = {kind: {} for kind in RESETS}
            for step, (second, (kind, (sender, is_at_a))) in enumerate(
                itertools.product(range(seconds), RESETS.items())
            ):
                number, at = count + step, began + (step + 1) / len(RESETS)
                connect = connects[0 if is_at_a else 1 + second % (len(connects) - 1)]
                resets[kind][number] = at
                clients.create_task(_submit_reset(connect, number, at, sender))
        total = count + seconds * len(RESETS)
        arrived = await _wait_for_mail(providers, total)
        ended = time.monotonic()
    taken_s, missing = max(arrived.values(), default=ended) - began, total - len(arrived)
    numbers = [name for provider in providers for _, name in provider.arrivals if name.isdigit()]
    delays_s = {kind: [arrived.get(number, ended) - at for number, at in due.items()] for kind, due in resets.items()}
    return Run(
        taken_s=taken_s,
        share=0.0 if missing else total / capacity_mps / taken_s,
        resets_p95_s={kind: percentile(found, 0.95) for kind, found in delays_s.items()},
        missing=missing,
        doubled=len(numbers) - len(set(numbers)),
    )


def describe(runs: Mapping[str, Sequence[Run]]) -> str:
    """Return the tables of the burst and of the resets: medians, with the smallest and the largest value."""
    *_, (yardstick, theirs) = runs.items()
    burst = [["relays", "all out, s", "share of the optimum", f"times {yardstick}", "missing", "doubled"]]
    resets = [["p95 of resets, s", *RESETS]]
    for title, found in runs.items():
        ratios = [other.taken_s / run.taken_s for run, other in zip(found, theirs, strict=True)]
        figures = spread([run.taken_s for run in found], digits=1), spread([run.share for run in found]), spread(ratios)
        burst.append([title, *figures, str(sum(run.missing for run in found)), str(sum(run.doubled for run in found))])
        resets.append([title, *(spread([run.resets_p95_s[kind] for run in found]) for kind in RESETS)])
    return f"{table(burst)}\n\n{table(resets)}"


def main() -> int:
    """Run the arrangements in turn, print the tables, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3, choices=range(1, 100), metavar="N")
    parser.add_argument(
        "--seconds", type=int, default=30, choices=range(1, 61), metavar="N", help="of work in the burst"
    )
    parser.add_argument("--alone", action="store_true", help="leave Postfix out")
    parser.add_argument("--earlier", type=Path, metavar="PATH", help="the checkout of an earlier release")
    arguments = parser.parse_args()
    checkout = arguments.earlier and arguments.earlier.resolve()
    if checkout and not (checkout / "smtp_edge").is_dir():
        parser.error(f"{checkout} is not a checkout of smtpmesh")
    if not TUN.exists():
        sys.exit(f"the delay between the sites needs {TUN}")
    ground.enter()
    if left_out := "--alone" if arguments.alone else postfix.missing():
        print(f"Postfix is left out: {left_out}")
    arrangements = list_arrangements(checkout, with_postfix=not left_out)
    runs: dict[str, list[Run]] = {arrangement.title: [] for arrangement in arrangements}
    with ground.folders() as folders:
        write_pem(folders.disk / "provider.pem")
        for seed, arrangement in itertools.product(range(arguments.rounds), arrangements):
            runs[arrangement.title].append(asyncio.run(measure(arrangement, arguments.seconds, seed, folders.disk)))
    print(describe(runs))
    return int(any(run.missing or run.doubled for found in runs.values() for run in found))


@contextlib.asynccontextmanager
async def _open_sites() -> AsyncIterator[dict[int, str]]:
    """Yield the network namespace of each site. The providers stay in the namespace of this process."""
    with Names() as names, contextlib.ExitStack() as stack:
        spaces = {site: names.add(str(site)) for site in set(SITES.values())}
        for site, space in spaces.items():
            device = f"site{site}"
            ip("link", "add", device, "up", "type", "veth", "peer", "name", "uplink", "netns", space)
            stack.callback(ip, "link", "del", device)
            ip("addr", "add", f"{PROVIDER_ADDRESS.format(site)}/24", "dev", device)
            ip("-n", space, "addr", "add", f"{UPLINK_ADDRESS.format(site)}/24", "dev", "uplink")
            ip("-n", space, "link", "set", "uplink", "up")
        with delaying_wire(
            {space: RELAY_ADDRESS.format(site) for site, space in spaces.items()}, SITES_ROUND_TRIP_S / 2
        ):
            yield spaces


@contextlib.asynccontextmanager
async def _run_relays(
    arrangement: Arrangement, spaces: Mapping[int, str], folder: Path
) -> AsyncIterator[list[Connect]]:
    """Start the relays, and yield a function for each one that connects to it. Raises RelayError."""
    connects: list[Connect] = []
    async with contextlib.AsyncExitStack() as stack:
        for name in arrangement.relays:
            space, port = spaces[SITES[name]], _port(PORT, name)
            if arrangement.is_postfix:
                contender = build_postfix(POSTFIX_CONNECTIONS, PROVIDER_ADDRESS.format(SITES[name]))
            else:
                contender = Contender(name, lambda: "", functools.partial(_prepare_node, name, arrangement))
            inside, sink = ["nsenter", f"--net=/run/netns/{space}"], _port(SINK_PORT, name)
            relay = await asyncio.to_thread(
                Relay, contender, folder / name, port=port, sink=sink, tracer=inside, near=False
            )
            stack.push_async_callback(asyncio.to_thread, relay.stop)
            relay.start()
            connects.append(functools.partial(_connect, space, port))
        await _wait_until_ready(connects, None if arrangement.is_postfix else folder / "a" / "n" / "node.toml")
        await asyncio.sleep(SETTLE_S)
        yield connects


def _prepare_node(name: str, arrangement: Arrangement, place: Place) -> list[str]:
    folder, is_first = place.folder / "n", name == "a"
    own.init(folder, name, *([] if is_first else ["--from", str(place.folder.parent / "a" / "n")]))
    (folder / "password").touch(mode=0o600)
    (folder / "password").write_text("secret\n")
    text = NODE.format(
        name=name,
        address=RELAY_ADDRESS.format(SITES[name]),
        gossip_port=_port(GOSSIP_PORT, name),
        join=json.dumps([] if is_first else [f"{RELAY_ADDRESS.format(SITES['a'])}:{GOSSIP_PORT}"]),
        mesh_port=_port(MESH_PORT, name),
        port=place.port,
        via=json.dumps([f"provider-{relay}" for relay in arrangement.relays]),
        provider_address=PROVIDER_ADDRESS.format(SITES[name]),
        provider_port=place.sink,
    )
    (folder / "node.toml").write_text(text + "".join(OTHER_HOST.format(it) for it in arrangement.relays if it != name))
    command = own.run_command(folder)
    return from_release(arrangement.checkout, command) if name in arrangement.earlier else command


async def _connect(space: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    connection = await asyncio.to_thread(call_inside, space, lambda: socket.create_connection(("127.0.0.1", port), 10))
    return await asyncio.open_connection(sock=connection)


async def _submit_reset(connect: Connect, number: int, at: float, sender: str) -> None:
    """Submit one message on a connection that is opened at the monotonic time `at`."""
    await asyncio.sleep(at - time.monotonic())
    await submit(connect, {number: at}, sender, clients=1)


async def _wait_until_ready(connects: Sequence[Connect], configuration: Path | None) -> None:
    """Wait until all relays greet clients, and the node with `configuration` sees all others. Raises RelayError."""
    deadline = time.monotonic() + START_S
    while time.monotonic() < deadline:
        with contextlib.suppress(ConnectionRefusedError):
            await asyncio.gather(*(submit(connect, {}, clients=1) for connect in connects))
            if configuration is None:
                return
            listed = await asyncio.to_thread(own.call, "nodes", "--json", "--config", str(configuration))
            if sum(node["state"] == "up" for node in json.loads(listed)["nodes"]) == len(connects) - 1:
                return
        await asyncio.sleep(POLL_S)
    raise RelayError(f"the relays were not ready after {START_S:g} s")


async def _wait_for_mail(providers: Sequence[Provider], total: int) -> dict[int, float]:
    """Return the arrivals when all messages are there, or when none has come for `STRANDED_S`."""
    began = time.monotonic()
    while len(arrived := _find_arrivals(providers)) < total:
        if time.monotonic() > max([began, *arrived.values()]) + STRANDED_S:
            break
        await asyncio.sleep(POLL_S)
    return arrived


def _find_arrivals(providers: Sequence[Provider]) -> dict[int, float]:
    """Return the time at which each message first arrived. Bounces, whose recipients are not numbers, are left out."""
    latest_first = sorted((arrival for provider in providers for arrival in provider.arrivals), reverse=True)
    return {int(recipient): at for at, recipient in latest_first if recipient.isdigit()}


def _port(first: int, relay: str) -> int:
    return first + list(SITES).index(relay)


if __name__ == "__main__":
    sys.exit(main())
