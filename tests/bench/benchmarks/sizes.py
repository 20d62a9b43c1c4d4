"""Looks for steps in the cost of a message, just below and above each size at which the code changes its way.

    python3 deploy/run.py bench sizes [--cases stored,passed,text,html] [--ways smtp,raw,json] [--rounds 5]
    python3 deploy/run.py bench sizes --thresholds 64,100 --release COMMIT

Twenty clients send to one node by SMTP, or by HTTP as raw messages or JSON. A cell has the node's processor time for a
byte in nanoseconds, below and above the threshold, and then the median and range of their ratio within each round.
The first and last rows show the ends of the range of sizes.

    case     the node                                              the mail
    stored   stores all mail; with so little work, steps show most  ASCII text
    passed   passes mail on by cut-through, as it does by default   ASCII text
    text     stores, signs, counts and reports, as in `production`  ASCII text
    html     as `text`, and converts before it signs                HTML in 8 bit

A size is that of the request, or of the mail data of SMTP. ASCII text keeps its size on all ways, but HTML does not.
The exit status is 1 if a ratio of this checkout is above 1.2, or above 1.5 at the known step to a spool file.
Needs root and Postfix's smtp-source and smtp-sink.
"""

import argparse
import json
import statistics
import sys
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from smtp_edge.base.runtime import batched_calls, content_threads
from smtp_edge.base.smtp import views
from smtp_edge.config.settings import QueueSettings
from smtp_edge.core.queue import cut_through
from smtp_edge.core.queue.sql.writing import bulk_rows
from smtp_edge.core.receive.data import writer
from smtp_edge.core.receive.session import session
from smtp_edge.core.send.transaction import mail_data
from smtp_edge.features.http import pacing, parse_budget, request_body, submission
from smtp_edge.sinks.message import new_body
from tests.bench.benchmarks import production
from tests.bench.benchmarks.production import Case, Endpoint
from tests.bench.lab.figures import spread, table
from tests.bench.lab.relays import ground, load, mail, own
from tests.bench.lab.relays.contender import Contender, RelayError
from tests.bench.lab.relays.ground import Ground
from tests.bench.lab.relays.load import KIB, LoadError
from tests.bench.lab.relays.process import SINK_PORT, Relay

THRESHOLDS = {
    "HTTP piece": pacing.PIECE_BYTES,
    "converted piece": views.PIECE_BYTES,
    "small request": request_body.SMALL_BYTES,
    "freed early": cut_through.LARGE_BYTES,
    "spool file": QueueSettings().inline_bytes_max,
    "paused reading": session.PAUSE_BYTES,
    "turn": session.TURN_BYTES,
    "hashed chunk": new_body.CHUNK_BYTES,
    "sent chunk": mail_data.CHUNK_BYTES,
    "converted batch": content_threads.BATCH_BYTES,
    "bulk insert": bulk_rows.SMALL_BYTES,
    "two in a batch": batched_calls.BATCH_BYTES_MAX // 2,
    "batch": batched_calls.BATCH_BYTES_MAX,
    "kept in memory": writer.KEPT_BYTES_MAX,
    "parse budget": parse_budget.BUDGET_BYTES // 2,
}
"""The sizes in bytes at which a message takes another way, with default settings."""
ENDS = (4 * KIB, 4096 * KIB)
MARGIN = 0.04
"""The sizes are this far from their threshold, which leaves room for the header fields that a node adds."""
RATIO_MAX = 1.2
KNOWN_STEPS = {THRESHOLDS["spool file"]: 1.5}
"""The highest ratio at each step that the manual states. A spool file needs a sync of its own."""
RUN_BYTES = 12_000 * KIB
"""A run sends about so much, within `EACH_MAX` messages from each client and at least one."""
EACH_MAX = 10
WAYS = {"smtp": "", "raw": submission.RAW, "json": submission.JSON}
CASES = {
    "stored": production.CASES["stored"],
    "passed": Case((), cut_through=True),
    "text": production.CASES["text"],
    "html": production.HTML,
}

Costs = dict[tuple[str, int], list[float]]
"""The nanoseconds for a byte in each round, by way and size."""


def main() -> int:
    """Run the cases, and print a table for each."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", type=partial(parse_names, CASES), default=["stored"])
    parser.add_argument("--ways", type=partial(parse_names, WAYS), default=list(WAYS))
    parser.add_argument("--thresholds", type=parse_kib, default=sorted({*ENDS, *THRESHOLDS.values()}), help="in KiB")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--release", metavar="COMMIT", help="run this commit too")
    arguments = parser.parse_args()
    ground.enter()
    if reason := load.missing():
        sys.exit(reason)
    try:
        with ground.folders() as place, production.serving(place) as endpoint:
            steps = [step for name in arguments.cases for step in play_case(name, arguments, place, endpoint)]
    except (RelayError, LoadError) as error:
        sys.exit(str(error))
    print("\n".join(f"MISSED: {step}" for step in steps) or "met: no ratio is above its bar")
    return 1 if steps else 0


def parse_names(known: dict[str, object], text: str) -> list[str]:
    """Return the names in a list such as `smtp,raw`. Raises ArgumentTypeError."""
    names = text.split(",")
    if not set(names) <= set(known):
        raise argparse.ArgumentTypeError(f"choose from {', '.join(known)}")
    return names


def parse_kib(text: str) -> list[int]:
    """Return the bytes of each size in a list such as `64,100`. Raises ValueError."""
    return [int(word) * KIB for word in text.split(",")]


def play_case(name: str, arguments: argparse.Namespace, place: Ground, endpoint: Endpoint) -> list[str]:
    """Print the table of a case for each version, and return the steps of this checkout."""
    case = CASES[name]
    build_node = partial(production.build_node, replace(case, media_type=submission.RAW), place)
    steps = []
    for number, node in enumerate(own.list_versions(build_node, [1], arguments.release)):
        costs = measure(node, case, arguments, place, endpoint)
        print(f"{name}, {node.name}\n{show_costs(costs, arguments.ways, arguments.thresholds)}\n", flush=True)
        if number == 0:
            steps = [f"{name}, {step}" for step in find_steps(costs, arguments.ways, arguments.thresholds)]
    return steps


def measure(node: Contender, case: Case, arguments: argparse.Namespace, place: Ground, endpoint: Endpoint) -> Costs:
    """Start a node and play all rounds. The two sides of a threshold follow each other, in changing order."""
    costs: Costs = defaultdict(list)
    endpoint.ids.clear()
    with load.sink(SINK_PORT, place.memory) as sink, Relay(node, place.disk / "relay") as relay:

        def play(way: str, size_bytes: int, count: int) -> float:
            (place.memory / "message").write_bytes(build_request(case, way, size_bytes))
            spent_s = relay.spent_s()
            production.send_through(replace(case, media_type=WAYS[way]), count, "", place, sink, endpoint)
            return 1e9 * (relay.spent_s() - spent_s) / (count * size_bytes)

        for way in arguments.ways:
            play(way, production.HTML.mix.size_bytes, production.WARM_COUNT)
        for number in range(arguments.rounds):
            for threshold in arguments.thresholds:
                count = load.SESSIONS * min(EACH_MAX, max(1, RUN_BYTES // threshold // load.SESSIONS))
                for way in arguments.ways:
                    for size_bytes in sorted(list_sizes(threshold), reverse=number % 2 == 1):
                        costs[way, size_bytes].append(play(way, size_bytes, count))
    return costs


def list_sizes(threshold: int) -> list[int]:
    """Return the sizes below and above a threshold, or the one size of an end of the range."""
    return [threshold] if threshold in ENDS else [round(threshold * (1 - MARGIN)), round(threshold * (1 + MARGIN))]


def build_request(case: Case, way: str, size_bytes: int) -> bytes:
    """Return what the clients send. It has `size_bytes` on the wire, to within a line or a row of HTML."""
    build: Callable[[int], str] = case.build
    if way == "json":
        build = mail.build_json if case.build is mail.build_html else _build_json_text

    def build_wire(body_bytes: int) -> bytes:
        return build(body_bytes).encode().replace(b"\n", b"\r\n")

    wire = build_wire(size_bytes * size_bytes // len(build_wire(size_bytes)))
    return wire.replace(b"\r\n", b"\n") if way == "smtp" else wire  # smtp-source adds the CRs


def _build_json_text(size_bytes: int) -> str:
    return json.dumps({**mail.DRAFT, "text": mail.build_text(size_bytes).removeprefix(mail.HEADER)})


def list_ratios(costs: Costs, way: str, threshold: int) -> list[float]:
    """Return the cost of a byte above a threshold by that below it, for each round."""
    sizes = list_sizes(threshold)
    return [above / below for below, above in zip(costs[way, sizes[0]], costs[way, sizes[-1]], strict=True)]


def find_steps(costs: Costs, ways: Sequence[str], thresholds: Sequence[int]) -> list[str]:
    """Describe each threshold whose median ratio is above its bar."""
    ratios = {(way, size): statistics.median(list_ratios(costs, way, size)) for size in thresholds for way in ways}
    return [
        f"{way}, {size // KIB} KiB: {ratio:.2f}"
        for (way, size), ratio in ratios.items()
        if ratio > KNOWN_STEPS.get(size, RATIO_MAX)
    ]


def show_costs(costs: Costs, ways: Sequence[str], thresholds: Sequence[int]) -> str:
    """Return a table with a row for each threshold."""
    rows = [["KiB", *(title for way in ways for title in (f"{way}, ns", "ratio")), "thresholds"]]
    for threshold in thresholds:
        row = [str(threshold // KIB)]
        for way in ways:
            row.append(" ".join(f"{statistics.median(costs[way, size]):.1f}" for size in list_sizes(threshold)))
            row.append("" if threshold in ENDS else spread(list_ratios(costs, way, threshold)))
        rows.append([*row, ", ".join(name for name, size in THRESHOLDS.items() if size == threshold)])
    return table(rows)


if __name__ == "__main__":
    sys.exit(main())
