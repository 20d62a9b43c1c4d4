"""Kills a relay at each of its system calls while it handles a few messages, or lets each call to the disk fail once.

    python3 deploy/run.py bench crash [--every 1] [--scenarios files,network,peers] [--errors EIO,ENOSPC,EDQUOT]

Each point is a process of its own and the next start after it (tests/faults): some two seconds, half an hour in all.
What the columns say: points that were hit; faults (a false 250, a loss, a start that fails, damage, what was left
behind): must be none; doubles: messages that arrived twice because nobody could know that they had arrived. The last
table says how often a message stood in each row of tests/faults/crash_points.md when the relay was killed.
"""

import argparse
import asyncio
import itertools
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from tests.bench.lab.figures import table
from tests.faults.fork_server import ForkServer
from tests.faults.pair import Role, SharedFiles, dry_run_pair, kill_one
from tests.faults.promise import count_rows
from tests.faults.strace import Point, find_points
from tests.faults.trial import (
    FILES,
    FIRST_START,
    NETWORK,
    PASSING,
    READS,
    Injection,
    Scenario,
    Trial,
    dry_run,
    fail_at,
    fail_for_good,
    kill_at,
    run_trials,
)

SCENARIOS = {scenario.name: scenario for scenario in (FIRST_START, FILES, NETWORK, PASSING, READS)}
PEERS = "peers"
"""Two relays, each killed while it sends to the other or receives from it."""


def main() -> int:
    """Run it; 1 if anything was wrong."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--every", type=int, default=1, help="only each so-manieth point")
    parser.add_argument("--scenarios", default=",".join((*SCENARIOS, PEERS)))
    parser.add_argument("--errors", default="EIO,ENOSPC,EDQUOT")
    words = parser.parse_args()
    names = words.scenarios.split(",")
    scenarios = [SCENARIOS[name] for name in names if name != PEERS]
    with tempfile.TemporaryDirectory() as folder, ForkServer(Path(folder)) as fork_server:
        return asyncio.run(run(fork_server, scenarios, words.errors.split(","), words.every, peers=PEERS in names))


async def run(fork_server: ForkServer, scenarios: list[Scenario], errors: list[str], every: int, *, peers: bool) -> int:
    """Run all scenarios with all faults."""
    rows = [["scenario", "at each of", "what", "hit", "faults", "doubles", "s"]]
    wrong: list[str] = []
    kills: list[Trial] = []
    for scenario in scenarios:
        with tempfile.TemporaryDirectory() as folder:
            points = list(find_points(await dry_run(fork_server, Path(folder), scenario)))[::every]
        for name, inject in build_injections(scenario, errors).items():
            began = time.monotonic()
            with tempfile.TemporaryDirectory() as folder:
                trials = await run_trials(fork_server, Path(folder), scenario, points, inject)
            wrong += report(rows, scenario.name, points, name, trials, began)
            kills += trials if name == "kill" else []
    for scenario, victim in itertools.product((FILES, NETWORK), Role) if peers else ():
        wrong += await run_pair(fork_server, scenario, victim, every, rows)
    counts, unknown = count_rows(kills)
    wrong += unknown
    seen = [["killed when it was", "messages"], *([row, str(count)] for row, count in counts.items())]
    print(f"\n{table(rows)}\n\n{table(seen)}")
    for line in wrong:
        print(line)
    return 1 if wrong else 0


async def run_pair(
    fork_server: ForkServer, scenario: Scenario, victim: Role, every: int, rows: list[list[str]]
) -> list[str]:
    """Kill one of two relays at each point; returns what was wrong."""
    began = time.monotonic()
    with tempfile.TemporaryDirectory() as folder:
        shared = SharedFiles(Path(folder))
        await shared.make(fork_server)
        points = list(find_points(await dry_run_pair(fork_server, shared.folder / "dry", shared, scenario, victim)))[
            ::every
        ]

        async def inject(fork_server: ForkServer, folder: Path, scenario: Scenario, point: Point) -> Trial:
            return await kill_one(fork_server, folder, shared, scenario, victim, point)

        trials = await run_trials(fork_server, shared.folder, scenario, points, inject)
    return report(rows, f"{victim}, {scenario.name}", points, "kill", trials, began)


def report(
    rows: list[list[str]], scenario: str, points: list[Point], name: str, trials: list[Trial], began: float
) -> list[str]:
    """Add a row, and show it at once; what was wrong."""
    rows.append([scenario, show_points(points), name, *show(trials), f"{time.monotonic() - began:.0f}"])
    print(table([rows[0], rows[-1]]), flush=True)
    return [f"{scenario}, {name}, {trial.point}: {fault}" for trial in trials for fault in trial.faults]


def build_injections(scenario: Scenario, errors: list[str]) -> dict[str, Injection]:
    """The faults to inject at each point of a scenario."""
    injections: dict[str, Injection] = {}
    if scenario is not READS:
        injections["kill"] = kill_at
    if scenario is not NETWORK:
        for error in errors if scenario is not READS else ["EIO"]:
            injections[f"{error} once"] = lambda *where, error=error: fail_at(*where, error)  # type: ignore[misc]
    if scenario is FILES:
        injections["EIO from then on, kill"] = lambda *where: fail_for_good(*where, "EIO")
    return injections


def show_points(points: list[Point]) -> str:
    """How many of which call."""
    counts = Counter(point.call for point in points)
    return ", ".join(f"{count} {call}" for call, count in counts.most_common(3)) + (" ..." if len(counts) > 3 else "")


def show(trials: list[Trial]) -> list[str]:
    """Columns of one row."""
    doubles = Counter(text.partition(": ")[2] for trial in trials for text in trial.doubled)
    return [
        f"{sum(trial.hit for trial in trials)} of {len(trials)}",
        str(sum(len(trial.faults) for trial in trials)),
        "; ".join(f"{count} ({why})" for why, count in doubles.most_common()) or "0",
    ]


if __name__ == "__main__":
    sys.exit(main())
