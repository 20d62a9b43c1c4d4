"""Random search for lost, stuck and doubled mail: the production code under overlapping faults, in virtual time.

    python3 deploy/run.py bench custody --minutes 15 --processes 2
    python3 deploy/run.py bench custody --seed 17 --only 2,5 --logs
    python3 deploy/run.py bench custody --plant --minutes 10

A seed chooses the cluster (2 to 5 relays, with or without second copies), the mail and 6 to 14 faults. A failure is
printed with its seed, a shrunk schedule and the command that replays it. The exit code is then 1. The seeds from
`--first 100000` on also draw tiers and shares. Those from 90000 to 99999 all have short lifetimes, small batches or
large messages, which only some of the others have. From `--first 1000000` on, hosts, peers and disks also hang.
From `--first 2000000` on, machines have unequal numbers of workers, and one or two faults are left unhealed.
From `--first 3000000` on, hosts also have rates and object to some mail, and caught mail is sent again.
From `--first 4000000` on, `copies` is "auto", clusters shrink and grow again, and partitions repeat.
In each range, seeds with a 7 as their fifth digit from the right, such as 70000 or 4070000, also draw reserves.

`--plant` puts known bugs back, one at a time, and prints after how many seeds the search finds each.
"""

import argparse
import asyncio
import contextlib
import itertools
import multiprocessing
import time
from collections import Counter
from collections.abc import Generator
from concurrent.futures import ProcessPoolExecutor
from typing import Any

import structlog

from smtp_edge.simulation.faults.audit import Tally
from smtp_edge.simulation.gossip.world import BEGIN_S
from smtp_edge.simulation.mesh.running import WARM_UP_S
from smtp_edge.simulation.search import Trial, describe_failure
from tests.bench.lab.patches import check_fit
from tests.bench.lab.planted import BUGS, plant
from tests.support.simulation.random_mesh import COMMAND, plan_experiment

BATCH = 4
"""Seeds for each process between two looks at the clock."""


def try_seed(seed: int) -> tuple[int, Trial]:
    """Run one seed."""
    return seed, plan_experiment(seed).run()


def search(first: int, seeds: int | None, minutes: float, processes: int) -> Generator[tuple[int, Trial]]:
    """Run seeds in order, until their number or the time is used up."""
    numbers = itertools.islice(itertools.count(first), seeds)
    until = time.monotonic() + 60 * minutes
    with ProcessPoolExecutor(processes, multiprocessing.get_context("fork")) as pool:
        while time.monotonic() < until and (batch := list(itertools.islice(numbers, BATCH * processes))):
            yield from pool.map(try_seed, batch)


def report(seed: int, trial: Trial, *, shrink: bool) -> None:
    """Print a failure."""
    trial = plan_experiment(seed).shrink(trial) if shrink else trial
    print(describe_failure(seed, trial, f"{COMMAND} --seed {seed}"), flush=True)


def run_search(arguments: argparse.Namespace) -> bool:
    """Search, and print the totals. Returns True if no invariant was broken."""
    totals, kinds, broken, excused = Counter[str](), Counter[str](), Counter[str](), Tally()
    for seed, trial in search(arguments.first, arguments.seeds, arguments.minutes, arguments.processes):
        totals.update(seeds=1, accepted=trial.accepted, doubled=trial.doubled, takeovers=trial.takeovers)
        excused += trial.excused
        kinds.update(fault.kind for fault in trial.faults)
        if trial.broken:
            broken[trial.broken] += 1
            report(seed, trial, shrink=broken.total() <= arguments.shrink)
    print(f"{totals['seeds']} seeds, {kinds.total()} faults: {', '.join(f'{n} {k}' for k, n in sorted(kinds.items()))}")
    print(f"{totals['accepted']} messages accepted, {totals['takeovers']} takeovers")
    print(excused)
    print(f"invariants broken: {', '.join(f'{count} {name}' for name, count in broken.items()) or 'none'}")
    return not broken


def find_planted(name: str, arguments: argparse.Namespace) -> bool:
    """Search with one bug put back. Returns True if a seed fails that passes without the bug."""
    with plant(name):
        trials = search(arguments.first, arguments.seeds, arguments.minutes, arguments.processes)
        first = next(trials)  # the workers are forked now, and keep the bug
    for tried, (seed, trial) in enumerate(itertools.chain([first], trials), start=1):
        if not trial.broken:
            continue
        if (without := plan_experiment(seed).run()).broken:
            report(seed, without, shrink=False)
        else:
            print(f"{name}: found after {tried} seeds; seed {seed}: {trial.reason}", flush=True)
            trials.close()
            return True
    print(f"{name}: not found in {tried} seeds", flush=True)
    return False


def replay(seed: int, only: list[int] | None, *, logs: bool) -> bool:
    """Run one seed, with the logs of all relays if they are wanted. Returns True if no invariant was broken."""
    if logs:
        structlog.configure(processors=[structlog.processors.format_exc_info, _render])
    trial = plan_experiment(seed, logs=logs).run(only)
    if trial.broken:
        report(seed, trial, shrink=only is None and not logs)
    else:
        print(f"seed {seed}: {len(trial.faults)} faults, {trial.accepted} messages, no invariant broken")
    return not trial.broken


def _render(_logger: object, _method: str, event: Any) -> str:
    loop = asyncio.get_running_loop()
    if getattr(loop, "ended", False):
        raise structlog.DropEvent
    fields = " ".join(f"{key}={value}" for key, value in event.items() if key != "event")
    return f"{loop.time() - BEGIN_S - WARM_UP_S:8.3f} {getattr(loop, 'name', '-')} {event['event']} {fields}"


def main() -> int:
    """Run the bench."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=1.0, help="how long to search")
    parser.add_argument("--processes", type=int, default=1)
    parser.add_argument("--first", type=int, default=1, help="the first seed of the search")
    parser.add_argument("--seeds", type=int, help="stop after so many seeds")
    parser.add_argument("--shrink", type=int, default=5, help="shrink the schedules of so many failures")
    parser.add_argument("--seed", type=int, help="run only this seed")
    parser.add_argument("--only", help="with --seed: the numbers of the faults to play, such as 2,5")
    parser.add_argument("--logs", action="store_true", help="with --seed: print the logs of all relays")
    parser.add_argument("--plant", nargs="*", choices=BUGS, help="put these bugs back; all if none is named")
    arguments = parser.parse_args()
    if arguments.seed is not None:
        only = [int(number) for number in arguments.only.split(",")] if arguments.only else None
        with plant(arguments.plant[0]) if arguments.plant else contextlib.nullcontext():
            return int(not replay(arguments.seed, only, logs=arguments.logs))
    if arguments.plant is not None:
        found = [check_fit(name, BUGS[name]) and find_planted(name, arguments) for name in arguments.plant or BUGS]
        return int(not all(found))
    return int(not run_search(arguments))


if __name__ == "__main__":
    raise SystemExit(main())
