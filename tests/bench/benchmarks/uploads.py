"""Lets 200 clients post 25 MB each at once, of which half hang up, and measures memory and the delay of small mail.

    python3 deploy/run.py bench uploads [--clients 200] [--size-bytes 25000000] [--ways raw,json] [--release COMMIT]

The message has an attachment, and the clients take the ways by turns. Those that hang up do so after one to ten tenths
of their request. Meanwhile a further client sends messages of 4 KiB, each on a new connection, by SMTP and by HTTP.
The node stores all mail. At the end, it reports what is still taken of its budgets, and its files without a name are
counted. The exit status is 1 if this checkout has kept anything.

Needs root, Postfix's smtp-sink, and one and a half times the size of all requests on the disk.
"""

import argparse
import contextlib
import http.client
import json
import os
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.bench.benchmarks import production, sizes
from tests.bench.lab.figures import percentile, table
from tests.bench.lab.relays import budgets, ground, load, mail, own
from tests.bench.lab.relays.contender import Contender, Place, RelayError
from tests.bench.lab.relays.ground import Ground
from tests.bench.lab.relays.load import KIB, LoadError
from tests.bench.lab.relays.process import SINK_PORT, Relay

BUILDERS = {"raw": mail.build_attachment, "json": mail.build_json_attachment}
ANSWER_S = 1200.0
SETTLE_S = 30.0
"""The longest wait for a node to finish the requests of clients that have hung up."""


class Figures(NamedTuple):
    """The result of one run."""

    duration_s: float
    processor_s: float
    idle_mb: float
    peak_mb: float
    small_s: dict[str, list[float]]
    """The time until each small message was accepted, by its way."""
    kept: dict[str, int]
    """What the node has not given back."""


def main() -> int:
    """Run each version once, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clients", type=int, default=200)
    parser.add_argument("--size-bytes", type=int, default=25_000_000)
    parser.add_argument("--ways", type=partial(sizes.parse_names, BUILDERS), default=list(BUILDERS))
    parser.add_argument("--release", metavar="COMMIT", help="run this commit too")
    arguments = parser.parse_args()
    ground.enter()
    if reason := load.missing():
        sys.exit(reason)
    try:
        with ground.folders() as place:
            nodes = own.list_versions(partial(build_node, place), [1], arguments.release)
            results = {node.name: measure(node, arguments, place) for node in nodes}
    except (RelayError, LoadError) as error:
        sys.exit(str(error))
    print(show_results(results))
    return int(any(results[nodes[0].name].kept.values()))


def build_node(place: Ground, workers: int) -> Contender:
    """Return a node that has an HTTP listener, and reports its budgets."""
    node = production.build_node(production.Case((), media_type=sizes.WAYS["raw"]), place, workers)

    def prepare(where: Place) -> list[str]:
        return [sys.executable, "-P", budgets.__file__, *node.prepare(where)[len(own.COMMAND) :]]

    return replace(node, prepare=prepare)


def measure(node: Contender, arguments: argparse.Namespace, place: Ground) -> Figures:
    """Start a node, and play all uploads. Raises LoadError."""
    requests = [(BUILDERS[way](arguments.size_bytes).encode(), sizes.WAYS[way]) for way in arguments.ways]
    small_s: dict[str, list[float]] = {way: [] for way in SMALL_WAYS}
    with load.sink(SINK_PORT, place.memory) as sink, Relay(node, place.disk / "relay") as relay:
        for time_small in SMALL_WAYS.values():
            time_small()
        idle_mb = relay.memory_mb()
        spent_s = relay.spent_s()
        began = time.monotonic()
        with ThreadPoolExecutor(arguments.clients) as pool:
            uploads = []
            for number in range(arguments.clients // 2):
                turn, way = divmod(number, len(requests))
                uploads.append(pool.submit(upload, *requests[way]))
                uploads.append(pool.submit(upload, *requests[way], hang_up_share=(turn % 10 + 1) / 10))
            while wait(uploads, production.SMALL_PAUSE_S).not_done:
                for name, time_small in SMALL_WAYS.items():
                    small_s[name].append(time_small())
        accepted = sum(it.result() for it in uploads) + sum(len(times) + 1 for times in small_s.values())
        if (arrived := sink.wait(accepted, production.STALL_S)) < accepted:
            raise LoadError(f"{arrived} of {accepted} messages arrived")
        duration_s = time.monotonic() - began
        return Figures(duration_s, relay.spent_s() - spent_s, idle_mb, relay.peak_mb(), small_s, find_kept(relay))


def upload(body: bytes, media_type: str, hang_up_share: float = 0.0) -> bool:
    """Post a request, or hang up after a share of it. Return True if it was accepted. Raises LoadError."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", production.HTTP_PORT, timeout=ANSWER_S)) as client:
        sent = memoryview(body)[: round(len(body) * (hang_up_share or 1))]
        client.request("POST", "/v1/messages", sent, {"Content-Type": media_type, "Content-Length": str(len(body))})
        if hang_up_share:
            return False
        response = client.getresponse()
        if response.status != 202:
            raise LoadError(response.read().decode())
        return True


def time_small_request() -> float:
    """Connect and post a message of 4 KiB. Return the seconds until the node has accepted it."""
    body = mail.build_json(4 * KIB).encode()
    began = time.monotonic()
    upload(body, sizes.WAYS["json"])
    return time.monotonic() - began


SMALL_WAYS: dict[str, Callable[[], float]] = {"SMTP": production.time_small_message, "HTTP": time_small_request}


def find_kept(relay: Relay) -> dict[str, int]:
    """Wait until a node has given back everything, for at most `SETTLE_S`. Return what it has kept."""
    deadline = time.monotonic() + SETTLE_S
    while True:
        os.kill(relay.pid, budgets.SIGNAL)
        time.sleep(2)
        report = relay.folder / budgets.REPORT
        kept: dict[str, int] = json.loads(report.read_text()) if report.exists() else {"missing reports": 1}
        files = [os.path.realpath(path) for path in Path(f"/proc/{relay.pid}/fd").iterdir()]
        kept["files"] = sum(name.startswith(str(relay.folder)) and name.endswith("(deleted)") for name in files)
        if not any(kept.values()) or time.monotonic() > deadline:
            return kept


def show_delays(times_s: list[float]) -> str:
    """Return the median and the 99th percentile in milliseconds."""
    return ", ".join(f"{1000 * percentile(times_s, share):.0f}" for share in (0.5, 0.99)) if times_s else "-"


def show_results(results: dict[str, Figures]) -> str:
    """Return a table with a row for each version."""
    delays = [f"small {way} ms: median, p99" for way in SMALL_WAYS]
    rows = [["node", "seconds", "processor s", "idle MiB", "peak MiB", *delays, "kept at the end"]]
    for name, it in results.items():
        row = [name, *(f"{value:.0f}" for value in (it.duration_s, it.processor_s, it.idle_mb, it.peak_mb))]
        row += map(show_delays, it.small_s.values())
        rows.append([*row, ", ".join(f"{count} {what}" for what, count in it.kept.items())])
    return table(rows)


if __name__ == "__main__":
    sys.exit(main())
