"""Puts each known bug of custody or of the findings into the code, and shows that a seed or a test then fails.

    python3 deploy/run.py bench planted
    python3 deploy/run.py bench planted copying_off both_give_up

It takes about three minutes. The exit code is 1 if a bug goes unnoticed, or if its patch no longer fits the code.
`bench custody --plant NAME` and `bench findings --plant NAME` search for another seed that finds a bug.
"""

import argparse
import contextlib
import io
import multiprocessing

import pytest

from tests.bench.lab.patches import check_fit
from tests.bench.lab.planted import BUGS, FAILING_TESTS, JUDGE_BUGS, plant
from tests.support.simulation.lasting_faults import draw_plan
from tests.support.simulation.planted_seeds import FOUND_BY, JUDGE_FOUND_BY
from tests.support.simulation.random_mesh import plan_experiment
from tests.support.simulation.truth import check


def try_bug(name: str) -> str:
    """Return what fails with a bug, or an empty string if nothing does."""
    with plant(name):
        if name in JUDGE_FOUND_BY:
            seed, rule = JUDGE_FOUND_BY[name]
            return f"seed {seed}: {rule}" if rule in check(draw_plan(seed)).broken else ""
        if name in FOUND_BY:
            seed, _ = FOUND_BY[name]
            trial = plan_experiment(seed).run()
            return trial.broken and f"seed {seed}: {trial.reason.splitlines()[0]}"
        with contextlib.redirect_stdout(io.StringIO()):
            # The package `tests.support` is already imported, so pytest cannot rewrite its assertions.
            code = pytest.main(["-x", "--assert=plain", "-p", "no:cacheprovider", FAILING_TESTS[name]])
        return FAILING_TESTS[name] if code == pytest.ExitCode.TESTS_FAILED else ""


def main() -> int:
    """Run the bench."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", help="the bugs; all if none is named")
    parser.add_argument("--processes", type=int, default=1)
    arguments = parser.parse_args()
    bugs = BUGS | JUDGE_BUGS
    names = arguments.names or list(bugs)
    if unknown := [name for name in names if name not in bugs]:
        parser.error(f"there is no bug {unknown[0]}; choose from {', '.join(bugs)}")
    fitting = [name for name in names if check_fit(name, bugs[name])]
    noticed = 0
    with multiprocessing.get_context("fork").Pool(arguments.processes, maxtasksperchild=1) as pool:
        for name, failure in zip(fitting, pool.imap(try_bug, fitting), strict=True):
            print(f"{name}: {failure or 'NOT NOTICED'}", flush=True)
            noticed += bool(failure)
    print(f"{noticed} of {len(names)} bugs fail a seed or a test")
    return int(noticed < len(names))


if __name__ == "__main__":
    raise SystemExit(main())
