"""Sends generated odd sessions of a trusted device to a real Postfix and to a node, and compares what arrives.

    python3 deploy/run.py bench odd_sessions [--count 2000] [--seed 1]

It needs root and Postfix. The exit code is 1 if the two differ in a way that odd_sessions.md does not list.
"""

import argparse
import tempfile
from collections import Counter
from pathlib import Path

from tests.support.processes.odd_sessions import compare
from tests.support.servers.postfix import missing


def main() -> None:
    """Run the comparison, and print each fault and the counts."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=2000)
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    if reason := missing():
        raise SystemExit(reason)
    with tempfile.TemporaryDirectory(prefix="sm-") as name:
        Path(name).chmod(0o755)
        outcomes = compare(Path(name), arguments.seed, arguments.count)
    counts: Counter[str] = Counter()
    for outcome in outcomes:
        session, theirs, ours = outcome
        if outcome.is_fault:
            print(f"{session}\n   Postfix: {theirs}\n   node:    {ours}")
            counts["FAULTS"] += 1
        elif outcome.differences:
            counts[f"listed: {session.odd[0].row}"] += 1
        else:
            counts["delivered alike" if theirs else "delivered by neither"] += 1
    for label, count in sorted(counts.items()):
        print(f"{count:6}  {label}")
    raise SystemExit(bool(counts["FAULTS"]))


if __name__ == "__main__":
    main()
