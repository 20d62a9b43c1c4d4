"""Checks the findings against the truth: the production code under lasting faults, in virtual time.

    python3 deploy/run.py bench findings --first 1001 --seeds 300
    python3 deploy/run.py bench findings --seed 17 --only 2
    python3 deploy/run.py bench findings --plant

A seed chooses a small cluster and up to three faults that last for more than a minute. Each broken rule is printed with
its seed. The exit code is then 1, and also if a fault has three findings at once in more than 5 % of the seeds.

`--plant` puts small bugs into the judge, one at a time, and prints the first seed that finds each.
"""

import argparse
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from tests.bench.lab.patches import check_fit
from tests.bench.lab.planted import JUDGE_BUGS, plant
from tests.support.simulation.lasting_faults import Fault, Kind, draw_plan
from tests.support.simulation.truth import HELD_S, check, describe

FINDINGS_MAX, FEW_SHARE_MIN = 2, 0.95


def search(seeds: Iterable[int]) -> bool:
    """Check the seeds, and print the totals. Returns True if they meet the bars."""
    verdicts = []
    for seed in seeds:
        verdicts.append(verdict := check(draw_plan(seed)))
        if verdict.broken:
            print(describe(verdict), flush=True)
        for fault, keys in verdict.most.items():
            if len(keys) > FINDINGS_MAX:
                print(f"seed {seed}: {fault} has {', '.join(sorted(keys))}", flush=True)
    faults = [(fault, verdict) for verdict in verdicts for fault in verdict.plan.faults]
    print("kind                faults  named  slowest (s)  last seen after its end (s)")
    for kind in Kind:
        own = [(fault, verdict) for fault, verdict in faults if fault.kind is kind]
        named = [(it.named_s[fault], it.ended_s[fault]) for fault, it in own if fault in it.named_s]
        slowest, latest = map(max, zip(*named, (0, 0), strict=True))
        print(f"{kind:20}{len(own):6}{len(named):7}{slowest:13}{latest:13}")
    counts = Counter(len(verdict.most[fault]) for fault, verdict in faults)
    share, anywhere = _rate_few([it.most for it in verdicts]), _rate_few([it.most_anywhere for it in verdicts])
    broken = Counter(rule for verdict in verdicts for rule in verdict.broken)
    print(f"{len(verdicts)} seeds, {len(faults)} faults; {sum(it.held for it in verdicts)} messages waited {HELD_S} s")
    print(f"faults by their most findings at one time: {dict(sorted(counts.items()))}")
    print(f"seeds with at most two for each fault: {share:.1%}; with both sides of a partition: {anywhere:.1%}")
    untested = sum(len(verdict.untested) for verdict in verdicts)
    print(f"findings that stayed because a relay sent the recovered host no mail: {untested}")
    print(f"rules broken: {', '.join(f'{rule} in {count} seeds' for rule, count in broken.items()) or 'none'}")
    return not broken and share >= FEW_SHARE_MIN


def _rate_few(seeds: Sequence[Mapping[Fault, set[str]]]) -> float:
    """Return the share of the seeds in which no fault has more than `FINDINGS_MAX` findings."""
    return sum(all(len(keys) <= FINDINGS_MAX for keys in most.values()) for most in seeds) / len(seeds)


def find_planted(name: str, seeds: Iterable[int]) -> bool:
    """Search with one bug put in. Returns True if a seed fails that passes without the bug."""
    for seed in seeds:
        with plant(name):
            broken = check(draw_plan(seed)).broken
        if broken and not check(draw_plan(seed)).broken:
            print(f"{name}: found by seed {seed}: {broken}", flush=True)
            return True
    print(f"{name}: not found", flush=True)
    return False


def main() -> int:
    """Run the bench."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--first", type=int, default=1, help="the first seed")
    parser.add_argument("--seeds", type=int, default=30, help="how many seeds to check")
    parser.add_argument("--seed", type=int, help="run only this seed, and print its findings as they change")
    parser.add_argument("--only", help="with --seed: the numbers of the faults to play, such as 1,3")
    parser.add_argument("--plant", nargs="*", choices=JUDGE_BUGS, help="put these bugs in; all if none is named")
    arguments = parser.parse_args()
    seeds = range(arguments.first, arguments.first + arguments.seeds)
    if arguments.seed is not None:
        only = [int(number) for number in arguments.only.split(",")] if arguments.only else None
        verdict = check(draw_plan(arguments.seed, only), trace=True)
        print(describe(verdict))
        return int(bool(verdict.broken))
    if arguments.plant is not None:
        names = arguments.plant or JUDGE_BUGS
        found = [check_fit(name, JUDGE_BUGS[name]) and find_planted(name, seeds) for name in names]
        return int(not all(found))
    return int(not search(seeds))


if __name__ == "__main__":
    raise SystemExit(main())
