"""Shows what each rule of the router is good for, by running a small simulated cluster with and without it.

    python3 deploy/run.py bench rules [--seeds 1-5] [RULE ...]

`lab/rule_removals.py` lists the rules, and `lab/rule_scenarios.py` has their clusters. A figure is the median of the
seeds, with its range. Delays are in seconds, from a client's 250 until a host has the message. The cost is that of a
delivered message, with 100 for a backup host. The command exits with 1 if a rule gains less than 5 %. Such a rule needs
a better scenario, or should be deleted. It also exits with 1 if a patch no longer fits the code, or if the table of
results in `rules.md` differs from the list.
"""

import argparse
import re
import statistics
import sys
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from tests.bench.benchmarks.optimum import parse_seeds
from tests.bench.lab.figures import spread, table
from tests.bench.lab.patches import apply_patches, check_fit
from tests.bench.lab.rule_figures import measure
from tests.bench.lab.rule_removals import REMOVALS
from tests.bench.lab.runs import hush

RESULTS = Path(__file__).with_suffix(".md")
GAIN_MIN = 1.05


def compare(rule: str, seed: int) -> tuple[float, float]:
    """Return a rule's figure with the rule and without it."""
    removal = REMOVALS[rule]
    with_rule = measure(removal.scenario, seed)[removal.figure]
    with apply_patches([removal.patch]):
        return with_rule, measure(removal.scenario, seed)[removal.figure]


def check_results() -> bool:
    """Return whether `rules.md` lists each rule with its scenario, and print the rows that differ."""
    rows = re.findall(r"^\| ([^|]+) \| [^|]+ \| `(\w+)`: ([a-z ]+) \|", RESULTS.read_text(), re.MULTILINE)
    differing = set(rows) ^ {(rule, removal.scenario.__name__, removal.figure) for rule, removal in REMOVALS.items()}
    for row in sorted(differing):
        print(f"only in {RESULTS.name if row in rows else 'rule_removals.py'}: {', '.join(row)}")
    return not differing


def _show(values: Sequence[float]) -> str:
    """Return a median with its range, with the decimals that its size calls for."""
    median = statistics.median(values)
    return spread(values, digits=0 if median >= 10 or not median else 1 if median >= 1 else 3)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rules", nargs="*", metavar="RULE", help="by default all")
    parser.add_argument("--seeds", type=parse_seeds, default="1-5", help="one seed, or FIRST-LAST")
    arguments = parser.parse_args()
    if unknown := set(arguments.rules) - REMOVALS.keys():
        parser.error(f"there is no rule {unknown.pop()!r}; there are: {', '.join(REMOVALS)}")
    rules = arguments.rules or list(REMOVALS)
    fitting = [rule for rule in rules if check_fit(rule, [REMOVALS[rule].patch])]
    is_current = check_results() and fitting == rules
    rows = [["rule", "scenario", "figure", "with the rule", "without"]]
    unproven = []
    with ProcessPoolExecutor(initializer=hush) as pool:
        runs = {rule: [pool.submit(compare, rule, seed) for seed in arguments.seeds] for rule in fitting}
        for rule, futures in runs.items():
            with_rule, without = zip(*(future.result() for future in futures), strict=True)
            removal = REMOVALS[rule]
            rows.append([rule, removal.scenario.__name__, removal.figure, _show(with_rule), _show(without)])
            if statistics.median(without) <= GAIN_MIN * statistics.median(with_rule):
                unproven.append(rule)
    print(table(rows))
    print(f"{len(runs) - len(unproven)} of {len(runs)} rules gain at least 5 %.", *unproven, sep="\nno gain: ")
    return int(bool(unproven) or not is_current)


if __name__ == "__main__":
    sys.exit(main())
