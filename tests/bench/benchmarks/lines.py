"""Compares the bytes that nodes deliver over narrow lines with the most that any routing could deliver.

    python3 deploy/run.py bench lines [--seeds 1-9] [--nodes real|simulated|both] [--commit COMMIT] [--show]

Each seed is a mesh of 3 or 4 nodes, with 2 or 3 paths from a branch to one or two providers. Each line has 1 to 20
Mbit/s. The branch gets a backlog of small, large or mixed mail that lasts 25 s at the maximum flow, and two light
messages a second from another sender. With an even seed, the widest path has at most 0.7 of the flow, so the mail must
be split. With an odd seed it has 0.7 to 0.95, so a narrow path must do no harm. There are no second copies.

    share      the backlog's bytes a second at the providers, divided by the maximum flow; it is measured from second 5
               until 80 % have arrived, or until second 40
    one path   what the widest path carries alone, and so the most for a relay with one fixed next hop
    done       when the whole backlog had arrived; at second 40 the lines become quick
    light      the longest delay of the light mail, and how much of it took less than 5 s
    twice      the bytes that were carried without need, as a part of all mail; gossip and commands make up to 3 %
    starved    the largest part of the time for which a node waited for a CPU; above 30 %, use a quieter machine

The command exits with 1 if a bar is missed. Real nodes need root, `ip` and `tc`, and a minute for each seed.
"""

import argparse
import shutil
import statistics
import sys
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import NamedTuple

from tests.bench.benchmarks.optimum import parse_seeds
from tests.bench.lab import bars
from tests.bench.lab.figures import table
from tests.bench.lab.lines.plans import MBIT, SHAPED_S, Observation, draw_plan
from tests.bench.lab.lines.real import play_real
from tests.bench.lab.lines.simulated import play_simulated
from tests.bench.lab.runs import hush
from tests.bench.release_checks.scorecard import unpack
from tests.support.processes.namespaces import unavailable

KINDS = ("real", "simulated")
MEDIAN_MIN = 0.85
WORST_MIN = 0.7
PUNCTUAL_S = 5.0
PUNCTUAL_SHARE_MIN = 0.95
TWICE_SHARE_MAX = 0.1
DIFFERENCE_MAX = 0.15
AGREEING_SHARE_MIN = 8 / 9
"""In this part of the seeds, the simulator's share must be within `DIFFERENCE_MAX` of that of the real nodes."""
HEADINGS = ("seed", "nodes", "layout", "mail", "Mbit/s", "share", "one path", "done", "light", "twice", "starved")


class Result(NamedTuple):
    seed: int
    kind: str
    seen: Observation
    share: float
    twice_share: float


def play(seed: int, kind: str, release: Path | None = None) -> Result:
    plan = draw_plan(seed)
    seen = play_real(plan, release) if kind == "real" else play_simulated(plan, seed)
    return Result(seed, kind, seen, seen.compute_share(plan), seen.compute_twice_share(plan))


def build_row(result: Result) -> list[str]:
    plan = draw_plan(result.seed)
    seen = result.seen
    return [
        str(result.seed),
        result.kind,
        plan.layout,
        plan.mix,
        f"{plan.flow_bytes_per_s * 8 / MBIT:.1f}",
        f"{result.share:.2f}",
        f"{plan.one_path_share:.2f}",
        f"{seen.done_s:.0f} s" if seen.done_s < SHAPED_S else "late",
        f"{max(seen.light_delays_s):.1f} s, {_compute_punctual_share(seen.light_delays_s):.0%}",
        f"{result.twice_share:.0%}",
        f"{seen.starved_share:.0%}",
    ]


def describe_lines(result: Result) -> str:
    """Return the bandwidth of each line, with what it has carried forwards and backwards."""
    plan = draw_plan(result.seed)
    carried = result.seen.carried_bytes
    lines = (
        f"{'-'.join(way)} {rate / MBIT:g} Mbit/s: {carried[way] / 1e6:.1f} and {carried[way[::-1]] / 1e6:.1f} MB"
        for way, rate in plan.lines.items()
    )
    return f"{result.seed} {result.kind}: {'; '.join(lines)}; {dict(plan.hosts)}"


def judge(kind: str, results: Sequence[Result]) -> list[bars.Row]:
    """Return the bars for the results of one kind of nodes."""
    median = statistics.median(result.share for result in results)
    worst = min(result.share for result in results)
    punctual = _compute_punctual_share([delay_s for result in results for delay_s in result.seen.light_delays_s])
    twice = max(result.twice_share for result in results)
    harmed = sum(result.seen.lost + result.seen.doubled for result in results)
    return [
        bars.bar(f"{kind}: median share", f"{MEDIAN_MIN}", f"{median:.2f}", met=median >= MEDIAN_MIN),
        bars.bar(f"{kind}: worst share", f"{WORST_MIN}", f"{worst:.2f}", met=worst >= WORST_MIN),
        bars.bar(
            f"{kind}: light mail in time",
            f"{PUNCTUAL_SHARE_MIN:.0%}",
            f"{punctual:.0%}",
            met=punctual >= PUNCTUAL_SHARE_MIN,
        ),
        bars.bar(f"{kind}: most carried twice", f"{TWICE_SHARE_MAX:.0%}", f"{twice:.0%}", met=twice <= TWICE_SHARE_MAX),
        bars.bar(f"{kind}: lost or doubled", "0", str(harmed), met=not harmed),
    ]


def judge_agreement(results: Sequence[Result]) -> bars.Row:
    shares = {(result.seed, result.kind): result.share for result in results}
    seeds = {result.seed for result in results}
    count = sum(abs(shares[seed, "real"] - shares[seed, "simulated"]) <= DIFFERENCE_MAX for seed in seeds)
    is_met = count / len(seeds) >= AGREEING_SHARE_MIN
    return bars.bar(f"simulator within {DIFFERENCE_MAX}", "8 in 9", f"{count} in {len(seeds)}", met=is_met)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=parse_seeds, default="1-9", help="one seed, or FIRST-LAST")
    parser.add_argument("--nodes", choices=(*KINDS, "both"), default="real", help="`both` also compares the two")
    parser.add_argument("--commit", help="take the real nodes from this commit")
    parser.add_argument("--processes", type=int, default=3, help="how many seeds run side by side")
    parser.add_argument("--show", action="store_true", help="also print the lines, and what each has carried")
    arguments = parser.parse_args()
    kinds = [kind for kind in KINDS if arguments.nodes in (kind, "both")]
    if "real" in kinds and (reason := unavailable() if shutil.which("tc") else "needs tc (iproute2)"):
        parser.error(f"a run with real nodes {reason}")
    release = unpack(arguments.commit) if arguments.commit else None
    results: list[Result] = []
    rows = []
    with ProcessPoolExecutor(arguments.processes, initializer=hush) as pool:
        for kind in kinds:  # one after the other, so that simulations take no CPU from real nodes
            played = [future.result() for future in [pool.submit(play, it, kind, release) for it in arguments.seeds]]
            rows += judge(kind, played)
            results += played
    if arguments.nodes == "both":
        rows.append(judge_agreement(results))
    results.sort(key=lambda result: result.seed)
    if arguments.show:
        print("\n".join(map(describe_lines, results)), end="\n\n")
    print(f"{table([HEADINGS, *map(build_row, results)])}\n\n{bars.show(rows)}")
    return bars.exit_code(rows)


def _compute_punctual_share(delays_s: Sequence[float]) -> float:
    return sum(delay_s < PUNCTUAL_S for delay_s in delays_s) / len(delays_s)


if __name__ == "__main__":
    sys.exit(main())
