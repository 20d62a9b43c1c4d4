"""Compares how mail fares in this tree and in earlier releases, in simulated clusters.

    python3 deploy/run.py bench scorecard [--beside COMMIT ...] [--drawn FIRST-LAST] [--all] [ROW ...]

The rows are the scenarios of `bench rules`, and set-ups as users have them, named LAYOUT/PRESET/DAY/NODES. A ROW may be
a pattern such as '*/m365/hang/*'. Each is played with three seeds. Delays are in seconds, from a client's submission
until a provider has the message, and the throughput is in messages a second.

Chosen rows miss what nobody has thought of, so the rows drawn/NUMBER are set-ups that `tests/laws/drawing.py` draws.
They are compared only with the last of the releases. Give `--drawn` new numbers to search further.

The command prints the figures that have changed beyond the spread of the seeds. It exits with 1 if one has become worse
and is not listed with its reason in `scorecard_losses.toml`. A row that an earlier simulator cannot play is compared
with its figures in `scorecard_first.json`, which `--store` writes when the row is new. The figures of a commit are kept
below `.venv`, so a second run takes half as long.
"""

import argparse
import hashlib
import json
import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path

import msgspec

from deploy.version import ROOT, git
from tests.bench.benchmarks.optimum import parse_seeds
from tests.bench.lab import rule_figures, rule_scenarios, scorecard_rows
from tests.bench.lab.figures import spread, table
from tests.bench.lab.scorecard_changes import Loss, find_change, find_reason, parse_losses
from tests.laws import drawing, playing, setups
from tests.support.processes.releases import PACKAGES, RELEASES, from_release, unpack_release

SEEDS = (1, 2, 3)
DRAWN_NUMBERS = "1-40"
FIRST_FIGURES = Path(__file__).with_name("scorecard_first.json")
LOSSES = Path(__file__).with_name("scorecard_losses.toml")
ROW_SOURCES = (rule_figures, rule_scenarios, scorecard_rows, drawing, playing, setups)
UNLISTED = "WORSE"

Card = dict[str, dict[str, list[float]] | None]
"""For each row, the values of each figure by seed, or None if the row cannot be played."""


def play(root: Path, rows: Sequence[str]) -> Card:
    """Play some rows with the source in a folder."""
    command = from_release(root, [sys.executable, scorecard_rows.__file__])
    runs = json.dumps([(row, seed) for row in rows for seed in SEEDS])
    results = iter(json.loads(subprocess.check_output(command, input=runs, text=True)))
    card: Card = {}
    for row in rows:
        by_seed = [next(results) for _ in SEEDS]
        card[row] = by_seed[0] and {figure: [round(each[figure], 3) for each in by_seed] for figure in by_seed[0]}
    return card


def locate_figures(root: Path) -> Path:
    """Return the file for the figures of an unpacked commit. Commits with the same source and rows share it."""
    source = git(ROOT, "ls-tree", root.name, *PACKAGES).encode()
    rows = b"".join(Path(module.__file__).read_bytes() for module in ROW_SOURCES)
    return root.with_name(f"scorecard-{hashlib.sha256(source + rows).hexdigest()[:16]}.json")


def play_commit(root: Path, rows: Sequence[str]) -> Card:
    """Return the figures of an unpacked commit, and play only the rows whose figures are not kept yet."""
    kept = locate_figures(root)
    card = json.loads(kept.read_text()) if kept.exists() else {}
    card |= play(root, [row for row in rows if row not in card])
    kept.write_text(json.dumps(card))
    return {row: card[row] for row in rows}


def unpack(commit: str) -> Path:
    """Return the folder with the source of a commit. Exit if this checkout does not have it."""
    try:
        root = unpack_release(git(ROOT, "rev-parse", "--verify", "--quiet", f"{commit}^{{commit}}"))
    except subprocess.CalledProcessError:
        root = None
    return root or sys.exit(f"this checkout does not have the commit {commit}")


def read_release(root: Path) -> str:
    return (root / "smtp_edge" / "RELEASE").read_text().strip()


def compare(old: Card, new: Card, release: str, losses: Sequence[Loss], *, shows_all: bool) -> Iterator[list[str]]:
    """Yield a line of the table for each figure that has changed since the release with this number."""
    first = json.loads(FIRST_FIGURES.read_text())
    for row in old:
        figures = new[row]
        earlier = old[row] or first.get(row)
        if earlier is None or figures is None:
            yield [row, "all", "-", "-", f"{UNLISTED}: there are no figures to compare; a new row needs --store"]
            continue
        for figure, values in figures.items():
            verdict = find_change(figure, earlier[figure], values)
            if verdict == "worse":
                reason = find_reason(losses, release, row, figure, values)
                verdict = f"worse: {reason}" if reason else UNLISTED
            if verdict or shows_all:
                yield [row, figure, spread(earlier[figure]) + ("" if old[row] else " stored"), spread(values), verdict]


def store(old: Card, new: Card) -> None:
    """Keep the figures of the rows that an earlier simulator cannot play, unless some are kept already."""
    first = {row: new[row] for row in old if new[row] and not old[row]} | json.loads(FIRST_FIGURES.read_text())
    lines = [f"{json.dumps(row)}: {json.dumps(first[row])}" for row in sorted(first)]
    FIRST_FIGURES.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def name_drawn(numbers: Iterable[int]) -> list[str]:
    return [f"{scorecard_rows.DRAWN}{number}" for number in numbers]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", default=["*"], metavar="ROW", help="by default all")
    parser.add_argument("--beside", action="append", metavar="COMMIT", help="by default the last two releases")
    parser.add_argument("--commit", help="judge this commit instead of the files of the checkout")
    parser.add_argument("--drawn", type=parse_seeds, default=DRAWN_NUMBERS, help="the numbers of the drawn set-ups")
    parser.add_argument("--all", action="store_true", help="also print the figures that have not changed")
    parser.add_argument("--store", action="store_true", help="keep the figures of new rows")
    arguments = parser.parse_args()
    chosen = list(scorecard_rows.list_rows())
    known = chosen + name_drawn(arguments.drawn)
    if unknown := [pattern for pattern in arguments.rows if not any(fnmatchcase(row, pattern) for row in known)]:
        parser.error(f"there is no row {unknown[0]!r}; there are: {', '.join(known)}")
    rows = [row for row in known if any(fnmatchcase(row, pattern) for pattern in arguments.rows)]
    try:
        losses = parse_losses(
            LOSSES.read_text("utf-8-sig"), chosen + name_drawn(parse_seeds(DRAWN_NUMBERS)), read_release(ROOT)
        )
    except (ValueError, msgspec.DecodeError) as error:
        parser.error(f"{LOSSES.name}: {error}")
    roots = {commit: unpack(commit) for commit in arguments.beside or RELEASES[-2:]}
    new = play_commit(unpack(arguments.commit), rows) if arguments.commit else play(ROOT, rows)
    unlisted = 0
    for commit, root in roots.items():
        is_last = commit == next(reversed(roots))
        old = play_commit(root, [row for row in rows if is_last or row in chosen])
        if arguments.store:
            store(old, new)
        release = read_release(root)
        lines = list(compare(old, new, release, losses, shows_all=arguments.all))
        count = sum(line[-1].startswith(UNLISTED) for line in lines)
        unlisted += count
        if lines:
            print(table([["row", "figure", f"{commit} ({release})", "now", "verdict"], *lines]))
        print(f"Beside {commit}, {count} figures of {len(old)} rows are worse without a reason.\n", flush=True)
    return int(unlisted > 0)


if __name__ == "__main__":
    sys.exit(main())
