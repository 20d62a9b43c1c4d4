"""Checks on drawn simulated meshes that a busy line is no fault. `tests/laws/busy_lines.py` states the checks.

    python3 deploy/run.py bench busy_lines [--seeds 1-60] [--processes N] [calm] [fault] [idle]

It prints each breach with its mesh, and then a summary. It exits with 1 after a breach, or if fewer than nine in ten
calm meshes carry 0.8 of what their lines leave free. Finished seeds are saved, and the same command continues.
"""

import argparse
import statistics
import sys

from tests.bench.benchmarks.optimum import parse_seeds
from tests.bench.lab.figures import table
from tests.bench.lab.saved_runs import SavedRuns, report_stop
from tests.laws.busy_lines import CHECKS, GOOD_SHARE, MOVED_MAX_S, Verdict, can_check, check, draw_mesh

GOOD_MESHES_MIN = 0.9
FIGURES = {"calm": "share of the free bytes", "fault": "seconds until mail moves", "idle": "change of a line's bytes"}


def summarize(verdicts: dict[str, dict[int, Verdict]]) -> str:
    rows = [["check", "broken", "figure", "least", "median", "most", "seeds"]]
    for name, by_seed in verdicts.items():
        if figures := [verdict.figure for verdict in by_seed.values()]:
            broken = [str(seed) for seed in sorted(by_seed) if by_seed[seed].breaches]
            spread = (f"{figure:.2f}" for figure in (min(figures), statistics.median(figures), max(figures)))
            rows.append([name, f"{len(broken)} of {len(by_seed)}", FIGURES[name], *spread, " ".join(broken)])
    return table(rows)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checks", nargs="*", choices=list(CHECKS), help="by default all")
    parser.add_argument("--seeds", type=parse_seeds, default="1-60", help="one seed, or FIRST-LAST")
    parser.add_argument("--processes", type=int)
    arguments = parser.parse_args()
    verdicts: dict[str, dict[int, Verdict]] = {name: {} for name in arguments.checks or CHECKS}
    runs = [(name, seed) for seed in arguments.seeds for name in verdicts if can_check(name, seed)]
    saved = SavedRuns("busy_lines")
    for (name, seed), verdict in saved.play(check, runs, arguments.processes):
        verdicts[name][seed] = verdict
        if verdict.breaches:
            print(f"{name} {seed}: {'; '.join(verdict.breaches)}\n{draw_mesh(seed)}", flush=True)
    print(summarize(verdicts))
    calm = verdicts.get("calm", {})
    poor = [f"{seed} ({verdict.figure:.2f})" for seed, verdict in sorted(calm.items()) if verdict.figure < GOOD_SHARE]
    good_count = len(calm) - len(poor)
    if calm:
        print(f"{good_count} of {len(calm)} calm meshes carry {GOOD_SHARE}; the others: {', '.join(poor) or 'none'}")
    if faults := verdicts.get("fault"):
        late = [f"{seed} ({it.delay_s:.0f} s)" for seed, it in sorted(faults.items()) if it.delay_s > MOVED_MAX_S]
        print(f"the first message after the failure needs over {MOVED_MAX_S} s: {', '.join(late) or 'never'}")
    if saved.was_stopped:
        return report_stop(sum(map(len, verdicts.values())), len(runs))
    is_broken = any(verdict.breaches for by_seed in verdicts.values() for verdict in by_seed.values())
    return int(is_broken or good_count < GOOD_MESHES_MIN * len(calm))


if __name__ == "__main__":
    sys.exit(main())
