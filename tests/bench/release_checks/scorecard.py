"""Compares how mail fares in this tree and in earlier releases, in simulated clusters.

    python3 deploy/run.py bench scorecard [--beside COMMIT ...] [--drawn FIRST-LAST] [--all] [ROW ...]

The rows are the scenarios of `bench rules`, and set-ups as users have them, named LAYOUT/PRESET/DAY/NODES. A ROW may be
a pattern such as '*/m365/hang/*'. Each is played with three seeds. Delays are in seconds, from a client's submission
until a provider has the message, and the throughput is in messages a second.

Chosen rows miss what nobody has thought of, so the rows drawn/NUMBER are set-ups that `tests/laws/drawing.py` draws.
They are compared only with the last of the releases. Give `--drawn` new numbers to search further.

The command prints the figures that have changed beyond the spread of the seeds. It exits with 1 if one has become worse
and is not listed with its reason in `scorecard_losses.toml`.

The figures of the last releases are committed in `scorecards`. Two of their rows are replayed, and if these differ, as
after a new Python, all are. A new or changed row is replayed too, and `--store` adds it to the files. If the earlier
simulator cannot play it, its present figures are stored instead.

Finished rows are saved. After a signal the bench compares those, and the same command continues.
"""

import argparse
import json
import random
import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path

import msgspec

from deploy.version import ROOT, git
from tests.bench.benchmarks.optimum import parse_seeds
from tests.bench.lab import scorecard_rows
from tests.bench.lab.figures import spread, table
from tests.bench.lab.saved_runs import SavedRuns, compute_digest, raise_on_signals, report_stop
from tests.bench.lab.scorecard_changes import Loss, find_change, find_reason, parse_losses
from tests.bench.lab.scorecard_files import Figures, StoredRow, read_card, write_card
from tests.support.processes.releases import RELEASES, from_release, unpack_release

SEEDS = (1, 2, 3)
DRAWN_NUMBERS = "1-40"
LOSSES = Path(__file__).with_name("scorecard_losses.toml")
UNLISTED = "WORSE"
CHECKED_COUNT = 2
"""So many stored rows of a release are replayed."""

Card = dict[str, Figures | None]
"""The figures of each row, or None if the row cannot be played."""


class Player:
    """Plays rows with the source in a folder. After a signal, it only returns the rows that were finished."""

    def __init__(self) -> None:
        self.was_stopped = False

    def play(self, root: Path, rows: Sequence[str]) -> Card:
        runs = [(row, seed) for row in rows for seed in SEEDS]
        saved = SavedRuns(scorecard_rows.BENCH, root)
        if not self.was_stopped and len(saved.read(runs)) < len(runs):
            self._call(root, runs)
        results = saved.read(runs)
        finished = [row for row in rows if all((row, seed) in results for seed in SEEDS)]
        if len(finished) < len(rows) and not self.was_stopped:
            sys.exit(f"{len(rows) - len(finished)} rows were not finished: a run has failed, or the source has changed")
        return {row: join_seeds([results[row, seed] for seed in SEEDS]) for row in finished}

    def _call(self, root: Path, runs: Sequence[tuple[str, int]]) -> None:
        command = from_release(root, [sys.executable, scorecard_rows.__file__, str(root)])
        with subprocess.Popen(command, stdin=subprocess.PIPE, text=True) as process:
            try:
                with raise_on_signals():
                    process.communicate(json.dumps(runs))
            except KeyboardInterrupt:
                self.was_stopped = True
                process.terminate()
                process.wait()


def join_seeds(by_seed: Sequence[dict[str, float] | None]) -> Figures | None:
    return by_seed[0] and {figure: [round(each[figure], 3) for each in by_seed] for figure in by_seed[0]}


def recall(player: Player, root: Path, stored: dict[str, StoredRow], digests: dict[str, str]) -> Card:
    """Return the figures of an unpacked commit for the rows of `digests`, and play only those that are not stored."""
    valid = {row: stored[row].figures for row in digests if row in stored and stored[row].digest == digests[row]}
    sample = random.Random(compute_digest(ROOT)).sample(sorted(valid), min(CHECKED_COUNT, len(valid)))
    replayed = player.play(root, sample)
    if differing := [row for row, figures in replayed.items() if figures not in (None, valid[row])]:
        print(f"The stored figures of {differing[0]} are not those of {root.name[:8]} any more, so all are replayed.")
        return {row: figures or valid.get(row) for row, figures in player.play(root, list(digests)).items()}
    card = valid | player.play(root, [row for row in digests if row not in valid])
    return {row: card[row] for row in digests if row in card}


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
    for row in old:
        figures = new[row]
        earlier = old[row]
        if earlier is None or figures is None:
            yield [row, "all", "-", "-", f"{UNLISTED}: there are no figures to compare; a new row needs --store"]
            continue
        for figure, values in figures.items():
            verdict = find_change(figure, earlier[figure], values)
            if verdict == "worse":
                reason = find_reason(losses, release, row, figure, values)
                verdict = f"worse: {reason}" if reason else UNLISTED
            if verdict or shows_all:
                yield [row, figure, spread(earlier[figure]), spread(values), verdict]


def store(release: str, card: Card, digests: dict[str, str]) -> None:
    """Add some rows to the file of the release with this number."""
    rows = {row: StoredRow(digests[row], figures) for row, figures in card.items() if figures}
    write_card(release, read_card(release) | rows)


def name_drawn(numbers: Iterable[int]) -> list[str]:
    return [f"{scorecard_rows.DRAWN}{number}" for number in numbers]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", default=["*"], metavar="ROW", help="by default all")
    parser.add_argument("--beside", action="append", metavar="COMMIT", help="by default the last two releases")
    parser.add_argument("--commit", help="judge this commit instead of the files of the checkout")
    parser.add_argument("--drawn", type=parse_seeds, default=DRAWN_NUMBERS, help="the numbers of the drawn set-ups")
    parser.add_argument("--all", action="store_true", help="also print the figures that have not changed")
    parser.add_argument("--store", action="store_true", help="add the replayed rows to the files of the releases")
    parser.add_argument("--store-as", metavar="NUMBER", help="store the judged figures for a release with this number")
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
    player = Player()
    new = player.play(unpack(arguments.commit) if arguments.commit else ROOT, rows)
    digests = scorecard_rows.compute_row_digests(new)
    if arguments.store_as:
        store(arguments.store_as, new, digests)
    unlisted = 0
    for commit, root in roots.items():
        is_last = commit == next(reversed(roots))
        release = read_release(root)
        is_release = root.name.startswith(RELEASES)
        compared = {row: digest for row, digest in digests.items() if is_last or row in chosen}
        old = recall(player, root, read_card(release) if is_release else {}, compared)
        if arguments.store and is_release:
            old = {row: figures or new[row] for row, figures in old.items()}
            store(release, old, digests)
        lines = list(compare(old, new, release, losses, shows_all=arguments.all))
        count = sum(line[-1].startswith(UNLISTED) for line in lines)
        unlisted += count
        if lines:
            print(table([["row", "figure", f"{commit} ({release})", "now", "verdict"], *lines]))
        print(f"Beside {commit}, {count} figures of {len(old)} rows are worse without a reason.\n", flush=True)
    if player.was_stopped:
        return report_stop(len(new) * len(SEEDS), len(rows) * len(SEEDS))
    return int(unlisted > 0)


if __name__ == "__main__":
    sys.exit(main())
