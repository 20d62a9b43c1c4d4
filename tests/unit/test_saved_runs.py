"""A long bench continues where it was stopped, and trusts committed figures only for the same set-up."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.bench.lab import saved_runs, scorecard_rows
from tests.bench.lab.saved_runs import SavedRuns
from tests.bench.lab.scorecard_files import StoredRow, read_card
from tests.bench.release_checks import scorecard
from tests.support.processes.releases import RELEASES, unpack_release
from tests.waiting import LIMIT_S

pytestmark = pytest.mark.slow


@pytest.fixture
def source(tmp_path, monkeypatch):
    monkeypatch.setattr(saved_runs, "FOLDER", tmp_path / "runs")
    (tmp_path / "router").mkdir()
    (tmp_path / "router" / "engine.py").write_text("one")
    return tmp_path


def test_a_bench_continues_where_it_has_ended_until_the_source_changes(source):
    runs = [(3, 2), (4, 2)]
    assert dict(SavedRuns("some", source).play(pow, runs[:1], jobs=1)) == {(3, 2): 9}
    assert dict(SavedRuns("some", source).play(max, runs, jobs=1)) == {(3, 2): 9, (4, 2): 4}
    (source / "router" / "engine.py").write_text("two")
    assert SavedRuns("some", source).read(runs) == {}


def test_a_signal_ends_a_bench_with_the_results_that_it_has(source):
    script = f"""
import os, signal, time
from pathlib import Path
from tests.bench.lab import saved_runs
saved_runs.FOLDER = Path({str(source / "runs")!r})
saved = saved_runs.SavedRuns("naps", Path({str(source)!r}))
signal.signal(signal.SIGALRM, lambda *_: os.kill(os.getpid(), signal.SIGTERM))
for run, _ in saved.play(time.sleep, [(0,), (3600,)], jobs=1):
    signal.alarm(1)
print(saved.was_stopped, saved.read([(0,), (3600,)]))
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=LIMIT_S, check=True)
    assert done.stdout == "True {(0,): None}\n"


class Player:
    """Remembers the rows that it is asked for, and gives each the same figures."""

    def __init__(self, delay):
        self.figures = {"delay": [delay]}
        self.played = set()

    def play(self, _root, rows):
        self.played.update(rows)
        return dict.fromkeys(rows, self.figures)


@pytest.mark.parametrize(("delay", "count"), [(1, 4), (2, 10)])
def test_of_the_stored_rows_only_two_are_replayed_unless_they_differ(delay, count):
    stored = {str(number): StoredRow("same", {"delay": [1]}) for number in range(9)}
    digests = dict.fromkeys(stored, "same") | {"8": "changed", "new": "same"}
    player = Player(delay)
    assert scorecard.recall(player, Path("release"), stored, digests) == dict.fromkeys(digests, player.figures)
    assert len(player.played) == count
    assert {"8", "new"} <= player.played


def test_the_last_release_has_figures_for_every_row_as_it_is_today():
    if (root := unpack_release(RELEASES[-1])) is None:
        pytest.skip("this checkout does not have the last release")
    rows = [*scorecard_rows.list_rows(), *scorecard.name_drawn(range(1, 41))]
    stored = {row: item.digest for row, item in read_card(scorecard.read_release(root)).items()}
    assert scorecard_rows.compute_row_digests(rows).items() <= stored.items(), "run `bench scorecard --store`"
