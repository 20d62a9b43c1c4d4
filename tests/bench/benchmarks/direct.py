"""Measures direct delivery beside Postfix, and what it costs as a node grows old.

    python3 deploy/run.py bench direct [--cases usual,any,new] [--messages 20000] [--rounds 3] [--workers 1,2]
    python3 deploy/run.py bench direct --mode parts [--cases usual] [--messages 20000] [--rounds 3]
    python3 deploy/run.py bench direct --mode counts [--cases new] [--release COMMIT]
    python3 deploy/run.py bench direct --mode age [--messages 20000] [--rest 600]
    python3 deploy/run.py bench direct --mode soak [--minutes 20] [--rate 40] [--domains 20000]

    case     the mail                                                          the MX hosts
    usual    goes to a long tail of domains, 60 % of it at four operators      offer STARTTLS, 20 to 150 ms away
    any      as `usual`, but both relays keep their default of IPv4 and IPv6   as `usual`
    new      goes to a new domain with every message, which is the worst case  answer at once, without TLS
    distant  goes to a new domain with every message                           offer STARTTLS, 20 to 150 ms away

`compare`, the default, times each relay from its first message until the hosts have the last one. The relays take turns
within each round, and each starts cold. Both may open 20 connections to a destination and 200 in all. For Postfix a
destination is a domain, and for smtpmesh it is all domains of an operator together. Postfix caches TLS sessions and
reuses connections, but does not look for MTA-STS policies. With `--release`, an earlier commit takes part too.
The bench fails unless both relays use the same curve for TLS. The machine of the relays has no IPv6 beyond loopback.

`parts` divides the processor time of one worker and of Postfix between their own code, libraries, OpenSSL and the
kernel. It needs perf and py-spy; `tests/bench/lab/relays/sampling.py` has the method.

`counts` prints the instructions for a message, for which a node runs some minutes under callgrind (Debian's package
valgrind). `age` lets a node rest after its new domains, and then gives it as many again. `soak` gives two nodes with
DKIM, a sender limit and delivery events a new sender with every message, and `--domains` domains in turn. Meanwhile
they are reloaded with other settings and answer commands. It prints their memory, file descriptors and tasks.

The exit status is 1 if a bar is missed. Everything runs in a network namespace of its own. Needs root and Postfix.
"""

import argparse
import asyncio
import itertools
import os
import re
import statistics
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple

import uvloop

from tests.bench.benchmarks import production
from tests.bench.lab.figures import spread, table
from tests.bench.lab.relays import callgrind, ground, own, postfix, sampling
from tests.bench.lab.relays.contender import HOSTNAME, Contender, Place, RelayError
from tests.bench.lab.relays.ground import Ground
from tests.bench.lab.relays.internet import (
    CURVES,
    GROUPS,
    Internet,
    draw_usual_domains,
    list_distant_domains,
    list_new_domains,
)
from tests.bench.lab.relays.mail import HEADER, LINE
from tests.bench.lab.relays.process import PORT, Relay, write_pem

STEP = 1000
WARM_COUNT = 200
COUNTED = 200
"""The messages whose instructions are counted."""
COUNTED_AT_ONCE = 10
"""Under callgrind a node is so slow that more messages at once would make it miss its time limits."""
IDLE_WATCH_S = 30.0
IDLE_SHARE_MAX = 0.01
GROWTH_MIB_MAX = 10.0
NOISE = 1.1
"""The last thousand may cost this multiple of the first, because equal work varies by as much."""
SOAK_POINTS = 30
SOAK_COMMANDS = ("reload", "status", "health", "routes", "queue list", "report", "find r@d1.test", "explain r@d1.test")
NAMED_MS_MIN = 0.03
"""A package or library is named if it takes this much processor time for a message."""
MESSAGE = (HEADER + LINE * 60).replace("\n", "\r\n").encode()
NODE = """\
cluster = {{ ca = "ca.crt", certificate = "node.crt", key = "node.key" }}
gossip = {{ listen = "127.0.0.1:{gossip}", join = {join} }}
mesh = {{ listen = "127.0.0.1:{mesh}" }}
listener = [{{ listen = "127.0.0.1:{port}", allow_networks = ["127.0.0.0/8"] }}]
route = [{{ name = "direct", domains = ["*"], via = ["mx"] }}]
mx = {{ refuse_networks = [], family = "{family}" }}

[queue]
copies = 1
[node]
name = "n{number}"
hostname = "{hostname}"
"""
LIMIT = '[[sender_limit]]\nby = "sender"\nlimits = ["1000 recipients/minute"]\n'
POSTFIX = {
    **postfix.TUNED,
    "relayhost": "",
    "smtp_dns_support_level": "enabled",
    "smtp_connection_cache_destinations": "",
    "default_destination_concurrency_limit": "20",
    "smtp_tls_security_level": "may",
    "smtp_tls_session_cache_database": "btree:$data_directory/smtp_scache",
    "smtp_tls_connection_reuse": "yes",
}
OPENSSL = f"""\
openssl_conf = modules
[modules]
ssl_conf = contexts
[contexts]
system_default = defaults
[defaults]
Groups = {GROUPS}
"""
"""Postfix prefers X25519 by its own settings. A node follows those of OpenSSL, which differ between machines."""
RIVAL = "Postfix"
CASES: dict[str, Callable[[], Iterator[str]]] = {
    "usual": draw_usual_domains,
    "any": draw_usual_domains,
    "new": list_new_domains,
    "distant": list_distant_domains,
}

Bars = dict[str, bool]
"""Whether each bar is met, by its description."""


class Figures(NamedTuple):
    """The result of one run."""

    rate: float
    processor_ms: float
    counts: Counter[str]
    """What the name server and the MX hosts have seen."""

    @property
    def curves(self) -> str:
        """The curves of the TLS handshakes."""
        return " ".join(curve for curve in CURVES.values() if self.counts[curve])


class Usage(NamedTuple):
    """What a node holds at one time."""

    memory_mib: float
    """Without the pages of files, which the kernel takes back when other programs need them."""
    files: int
    tasks: int


SOAK_GROWTH = Usage(memory_mib=2, files=5, tasks=5)
"""What a node may gain in the last two thirds of a soak, because its usage varies by as much."""


def build_node(workers: int = 1, number: int = 0, more: str = "", family: str = "ipv4") -> Contender:
    """Return a node that delivers directly. Later ones join the first, whose folder must be `node0` beside theirs."""

    def prepare(where: Place) -> list[str]:
        folder = where.folder / "n"
        own.init(folder, f"n{number}", *(["--from", str(where.folder.parent / "node0/n")] if number else []))
        ports = {"port": where.port, "gossip": 7946 + number, "mesh": 7846 + number}
        join = '["127.0.0.1:7946"]' if number else "[]"
        settings = NODE.format(number=number, hostname=HOSTNAME, join=join, family=family, **ports)
        (folder / "node.toml").write_text(settings + more)
        if workers > 1:
            own.call("workers", str(workers), "--config", str(folder / "node.toml"))
        return own.run_command(folder)

    return Contender("smtpmesh", str, prepare, listeners=workers)


async def measure(internet: Internet, relay: Relay, domains: Iterator[str], count: int) -> Figures:
    """Time some messages. Raises RelayError."""
    counts = internet.counts.copy()
    spent_s = relay.spent_s()
    began = time.monotonic()
    await internet.send([relay.port], domains, count)
    rate = count / (time.monotonic() - began)
    return Figures(rate, 1000 * (relay.spent_s() - spent_s) / count, internet.counts - counts)


def list_relays(case: str, workers: list[int], arguments: argparse.Namespace) -> list[Contender]:
    """Return the nodes that take part in a case, and then Postfix."""
    family, protocols = ("any", "all") if case == "any" else ("ipv4", "ipv4")
    settings = {**POSTFIX, "inet_protocols": protocols}
    rival = Contender(RIVAL, postfix.missing, lambda where: postfix.prepare(where, settings), yardstick=True)
    return [*own.list_versions(partial(build_node, family=family), workers, arguments.release), rival]


async def warm_up(internet: Internet, relay: Relay) -> None:
    """Let a relay load its code and start its processes, with mail for domains that no case uses."""
    await internet.send([relay.port], (f"w{domain}" for domain in list_new_domains()), WARM_COUNT)


async def compare(internet: Internet, place: Ground, arguments: argparse.Namespace) -> Bars:
    """Print a row for each case and relay. Its last column compares the rates within each round."""
    runs: dict[tuple[str, str], list[Figures]] = defaultdict(list)
    for _ in range(arguments.rounds):
        for case in arguments.cases:
            for contender in list_relays(case, arguments.workers, arguments):
                with Relay(contender, place.disk / "relay") as relay:
                    await warm_up(internet, relay)
                    runs[case, contender.name].append(await measure(internet, relay, CASES[case](), arguments.messages))
    print(show_runs(runs))
    bars = {"all relays use the same curve": have_equal_curves(runs)}
    if "usual" in arguments.cases:
        first = next(figures for (case, _), figures in runs.items() if case == "usual")
        pairs = list(zip(first, runs["usual", RIVAL], strict=True))
        rates = statistics.median(ours.rate / theirs.rate for ours, theirs in pairs)
        times = statistics.median(ours.processor_ms / theirs.processor_ms for ours, theirs in pairs)
        bars["usual mail at Postfix's rate or more"] = rates >= 1
        bars["with less processor time than Postfix"] = times < 1
    return bars


def have_equal_curves(runs: dict[tuple[str, str], list[Figures]]) -> bool:
    """Return True if all runs with TLS have used the same curves. A slower one would decide the comparison."""
    return len({it.curves for figures in runs.values() for it in figures if it.curves}) <= 1


def show_runs(runs: dict[tuple[str, str], list[Figures]]) -> str:
    """Return a table of the runs of each case and relay. The counts are for one message of the last round."""
    counted = ("DNS queries", "connections", "full handshakes", "resumed", "encrypted messages")
    rows = [["case", "relay", "messages/s", "processor ms", *counted, "curve", "times Postfix"]]
    for (case, name), figures in runs.items():
        counts = figures[-1].counts
        row = [case, name, spread([it.rate for it in figures], digits=0), spread([it.processor_ms for it in figures])]
        row += [f"{counts[what] / counts['messages']:.2f}" for what in counted]
        row += [figures[-1].curves]
        ratios = [ours.rate / theirs.rate for ours, theirs in zip(figures, runs[case, RIVAL], strict=True)]
        rows.append([*row, spread(ratios)])
    return table(rows)


async def divide_time(internet: Internet, place: Ground, arguments: argparse.Namespace) -> Bars:
    """Print in which code each relay spends the processor time of a message."""
    if reason := sampling.missing():
        raise RelayError(reason)
    plays = [(case, contender) for case in arguments.cases for contender in list_relays(case, [1], arguments)]
    runs = defaultdict(list)
    for case, contender in plays * arguments.rounds:
        with Relay(contender, place.disk / "relay") as relay:
            await warm_up(internet, relay)
            with sampling.sampling(relay.processes(), place.memory, is_python=not contender.yardstick) as shares:
                figures = await measure(internet, relay, CASES[case](), arguments.messages)
        runs[f"{case}, {contender.name}"].append({code: share * figures.processor_ms for code, share in shares.items()})
    rows = [["processor ms", *sampling.Part, "in all"]]
    for name, rounds in runs.items():
        print(f"{name}: {name_largest(rounds)}\n")
        cells = [spread([add_up(costs_ms, part) for costs_ms in rounds]) for part in sampling.Part]
        rows.append([name, *cells, spread([sum(costs_ms.values()) for costs_ms in rounds])])
    print(table(rows))
    return {}


def add_up(costs_ms: dict[sampling.Code, float], part: sampling.Part) -> float:
    """Return the milliseconds of all code in one part."""
    return sum(cost_ms for code, cost_ms in costs_ms.items() if code.part is part)


def name_largest(rounds: list[dict[sampling.Code, float]]) -> str:
    """Return the packages and libraries that take the most time, each with its mean milliseconds for a message."""
    means_ms: dict[str, float] = defaultdict(float)
    for costs_ms in rounds:
        for code, cost_ms in costs_ms.items():
            means_ms[code.name] += cost_ms / len(rounds)
    names = sorted(means_ms, key=lambda name: -means_ms[name])
    return ", ".join(f"{name} {means_ms[name]:.2f}" for name in names if means_ms[name] >= NAMED_MS_MIN)


async def count_instructions(internet: Internet, place: Ground, arguments: argparse.Namespace) -> Bars:
    """Print the instructions of all threads of a node for a message."""
    loop = asyncio.get_running_loop()

    def send(domains: Iterator[str], count: int) -> None:
        for left in range(count, 0, -COUNTED_AT_ONCE):
            asyncio.run_coroutine_threadsafe(internet.send([PORT], domains, min(left, COUNTED_AT_ONCE)), loop).result()

    for case in arguments.cases:
        for node in list_relays(case, [1], arguments)[:-1]:
            domains = CASES[case]()
            with Relay(callgrind.trace(node), place.disk / "relay", start_s=callgrind.START_S) as relay:
                figures = await asyncio.to_thread(callgrind.measure, relay, partial(send, domains), COUNTED)
            print(f"{case}, {node.name}: {figures}", flush=True)
    return {}


async def age(internet: Internet, place: Ground, arguments: argparse.Namespace) -> Bars:
    """Give a node new domains, let it rest, and give it as many again."""
    domains = list_new_domains()

    async def play(node: Relay) -> list[float]:
        steps = range(max(1, arguments.messages // STEP))
        costs_ms = [(await measure(internet, node, domains, STEP)).processor_ms for _ in steps]
        print("processor ms in each thousand:", *(f"{cost:.1f}" for cost in costs_ms), flush=True)
        return costs_ms

    with Relay(build_node(), place.disk / "node0") as node:
        await internet.send([node.port], domains, WARM_COUNT)
        costs_ms = await play(node)
        memory_mib = node.memory_mb()
        await asyncio.sleep(arguments.rest)
        spent_s = node.spent_s()
        await asyncio.sleep(IDLE_WATCH_S)
        idle_share = (node.spent_s() - spent_s) / IDLE_WATCH_S
        await play(node)
        growth_mib = node.memory_mb() - memory_mib
    return {
        "the last thousand cost no more than the first": costs_ms[-1] <= NOISE * costs_ms[0],
        f"under {IDLE_SHARE_MAX:.0%} of a core at rest ({idle_share:.2%})": idle_share < IDLE_SHARE_MAX,
        f"the next domains add under {GROWTH_MIB_MAX:.0f} MiB ({growth_mib:.1f})": growth_mib < GROWTH_MIB_MAX,
    }


async def soak(internet: Internet, place: Ground, arguments: argparse.Namespace) -> Bars:
    """Print the usage of two nodes at `SOAK_POINTS` times, and return whether it has levelled off."""
    more = (production.DKIM + LIMIT + production.EVENTS).format(files=place.memory, endpoint=production.ENDPOINT_PORT)
    count = round(60 * arguments.minutes * arguments.rate / SOAK_POINTS)
    domains = itertools.cycle(itertools.islice(list_new_domains(), arguments.messages))
    curves: tuple[list[Usage], list[Usage]] = [], []
    with (
        production.serving(place) as endpoint,
        Relay(build_node(number=0, more=more), place.disk / "node0") as one,
        Relay(build_node(number=1, more=more), place.disk / "node1", port=PORT + 1) as two,
    ):
        for point in range(1, SOAK_POINTS + 1):
            sending = internet.send([one.port, two.port], domains, count, arguments.rate)
            await asyncio.gather(sending, asyncio.to_thread(operate, (one, two)[point % 2], point))
            for curve, node in zip(curves, (one, two), strict=True):
                curve.append(Usage(round(node.heap_mb(), 1), node.files_count(), node.tasks_count()))
            print(f"{point * count} messages:", *(curve[-1] for curve in curves), flush=True)
        print(f"{len(endpoint.ids)} events; load of the machine: {os.getloadavg()[0]:.1f}")
    bars = {}
    for name, growth_max in SOAK_GROWTH._asdict().items():
        growth = max(measure_growth([getattr(usage, name) for usage in curve]) for curve in curves)
        bars[f"{name} grows by under {growth_max} in the last two thirds ({growth:.1f})"] = growth < growth_max
    return bars


def operate(node: Relay, point: int) -> None:
    """Change a limit in a node's file, reload it, and ask it what an operator would. Raises RelayError."""
    path = node.folder / "n" / "node.toml"
    path.write_text(re.sub(r"\d+ recipients/minute", f"{1000 + point} recipients/minute", path.read_text()))
    for command in SOAK_COMMANDS:
        own.call(*command.split(), "--config", str(path), codes=(0, 1))


def measure_growth(values: list[float]) -> float:
    """Return by how much the last three values exceed the three at the end of the first third, by their medians."""
    third = len(values) // 3
    return statistics.median(values[-3:]) - statistics.median(values[third - 1 : third + 2])


MODES = {"compare": compare, "parts": divide_time, "counts": count_instructions, "age": age, "soak": soak}


async def open_internet(place: Ground) -> Internet:
    """Start the name server and the MX hosts, and make all programs in these namespaces use them."""
    (place.memory / "resolv.conf").write_text("nameserver 127.0.0.1\n")  # Postfix has no setting for it
    await asyncio.to_thread(
        subprocess.check_call, ["mount", "--bind", place.memory / "resolv.conf", "/etc/resolv.conf"]
    )
    (place.memory / "openssl.cnf").write_text(OPENSSL)
    os.environ["OPENSSL_CONF"] = str(place.memory / "openssl.cnf")
    internet = Internet(MESSAGE)
    await internet.open(write_pem(place.memory / "mx.pem"))
    return internet


async def run(place: Ground, arguments: argparse.Namespace) -> Bars:
    """Play the chosen mode."""
    return await MODES[arguments.mode](await open_internet(place), place, arguments)


def main() -> int:
    """Run the bench, and print which bars are met."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mode", choices=MODES, default="compare")
    parser.add_argument("--cases", type=lambda text: text.split(","), default=list(CASES))
    parser.add_argument("--messages", "--domains", type=int, default=20_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--workers", type=own.parse_workers, default=[1], help="such as 1,2")
    parser.add_argument("--release", metavar="COMMIT", help="run this commit too")
    parser.add_argument("--rest", type=float, default=600, help="seconds")
    parser.add_argument("--minutes", type=float, default=20)
    parser.add_argument("--rate", type=float, default=40, help="messages a second, for both nodes together")
    arguments = parser.parse_args()
    if unknown := set(arguments.cases) - CASES.keys():
        parser.error(f"there is no case {unknown.pop()}")
    ground.enter()
    if reason := postfix.missing():
        sys.exit(reason)
    try:
        with ground.folders() as place:
            bars = uvloop.run(run(place, arguments))
    except RelayError as error:
        sys.exit(str(error))
    for text, is_met in bars.items():
        print("met:   " if is_met else "MISSED:", text)
    return 0 if all(bars.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
