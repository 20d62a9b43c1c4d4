"""Compares the queue, reloads, access and limits with their models, on more histories than CI can afford.

    python3 deploy/run.py bench models
    python3 deploy/run.py bench models --factor 100 --seed 7 queue limits

A failure is shrunk and printed with its steps, and the exit code is then 1. The same seed and factor replay it.
"""

import argparse
import os
import secrets
import subprocess
import sys
from pathlib import Path

from tests.models.histories import FACTOR_VARIABLE, SHRINK_VARIABLE

FOLDER = Path(__file__).parents[2] / "models"


def main() -> int:
    """Run the bench."""
    known = sorted(path.stem.removeprefix("test_") for path in FOLDER.glob("test_*.py"))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", default=known, help=f"some of {', '.join(known)}; all if none is named")
    parser.add_argument("--factor", type=int, default=10, help="how many times as many histories as in CI")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**6), help="by default a new one")
    parser.add_argument("--no-shrink", action="store_true", help="print a failure at once")
    arguments = parser.parse_args()
    print(f"seed {arguments.seed}, factor {arguments.factor}", flush=True)
    files = [str(FOLDER / f"test_{name}.py") for name in arguments.names]
    options = ["--tb=short", "--show-capture=no", "--hypothesis-profile=explore", f"--hypothesis-seed={arguments.seed}"]
    variables = {FACTOR_VARIABLE: str(arguments.factor), SHRINK_VARIABLE: "" if arguments.no_shrink else "1"}
    return subprocess.call([sys.executable, "-m", "pytest", *options, *files], env=os.environ | variables)


if __name__ == "__main__":
    raise SystemExit(main())
