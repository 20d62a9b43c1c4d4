"""Plays the runs of a long bench side by side and saves each result, so that a stopped bench loses nothing.

A result is valid for one state of the source, because the simulator is deterministic. The results are kept below
`build/runs`, which can be deleted.
"""

import hashlib
import pickle
import shutil
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from contextlib import contextmanager
from pathlib import Path

from deploy.tasks.shell import INTERRUPTED
from deploy.version import ROOT
from tests.bench.lab.runs import hush
from tests.support.processes.releases import PACKAGES

FOLDER = ROOT / "build" / "runs"
STATES_MAX = 8
"""The results of so many states of the source are kept, those that were used last."""
BENCH_SOURCES = ("tests/bench", "tests/laws", "tests/support", "deploy/requirements.lock")
JUDGING = ("tests/bench/release_checks/scorecard_losses.toml", "tests/bench/release_checks/scorecards")
"""Paths that affect only how results are judged."""
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class SavedRuns:
    """The results of the bench `name`, for the product in the folder `root` and the benches of this checkout."""

    def __init__(self, name: str, root: Path = ROOT) -> None:
        self._name = name
        self._folder = FOLDER / compute_digest(root)
        self._folder.mkdir(parents=True, exist_ok=True)
        self._folder.touch()
        for old in sorted(FOLDER.iterdir(), key=lambda folder: folder.stat().st_mtime)[:-STATES_MAX]:
            shutil.rmtree(old, ignore_errors=True)
        self.was_stopped = False

    def read(self, runs: Sequence[tuple]) -> dict:
        """Return the saved results among some runs, in their order. A run is a tuple of plain arguments."""
        return {run: pickle.loads(path.read_bytes()) for run in runs if (path := self._locate(run)).exists()}

    def play(self, function: Callable, runs: Sequence[tuple], jobs: int | None = None) -> Iterator[tuple]:
        """Yield each run with the result of `function(*run)`: the saved ones first, and the others as they end.

        A signal ends the iteration early, and sets `was_stopped`.
        """
        saved = self.read(runs)
        if saved:
            print(f"{len(saved)} of {len(runs)} runs are saved for this source", file=sys.stderr, flush=True)
        yield from saved.items()
        pool = ProcessPoolExecutor(jobs, initializer=_prepare_worker)
        try:
            with raise_on_signals():
                started = {pool.submit(function, *run): run for run in runs if run not in saved}
                for future in as_completed(started):
                    self._save(started[future], future.result())
                    yield started[future], future.result()
        except KeyboardInterrupt:
            self.was_stopped = True
        finally:
            pool.kill_workers()

    def _locate(self, run: tuple) -> Path:
        return self._folder / f"{self._name}-{hashlib.sha256(repr(run).encode()).hexdigest()[:32]}"

    def _save(self, run: tuple, result: object) -> None:
        path = self._locate(run)
        partial = path.with_suffix(".partial")
        partial.write_bytes(pickle.dumps(result))
        partial.replace(path)


def report_stop(done: int, total: int) -> int:
    """Say that a summary is incomplete, and return the exit code of a stopped bench."""
    print(f"Stopped after {done} of {total} runs. The same command continues.", flush=True)
    return INTERRUPTED


def compute_digest(root: Path) -> str:
    """Return a digest of all that a result depends on: Python, the product in `root`, and the benches' code."""
    digest = hashlib.sha256(sys.version.encode())
    for base, names in ((root, PACKAGES), (ROOT, BENCH_SOURCES)):
        for path in (path for name in names for path in _list_files(base / name)):
            name = path.relative_to(base).as_posix()
            if not name.startswith(JUDGING) and path.suffix != ".md":
                digest.update(f"{name}\0{hashlib.sha256(path.read_bytes()).hexdigest()}".encode())
    return digest.hexdigest()[:16]


@contextmanager
def raise_on_signals() -> Iterator[None]:
    """During the block, let each of `STOP_SIGNALS` raise KeyboardInterrupt, unless it is ignored, as under nohup."""
    before = {number: signal.getsignal(number) for number in STOP_SIGNALS}
    handled = [number for number in STOP_SIGNALS if before[number] is not signal.SIG_IGN]

    def stop(_number: int, _frame: object) -> None:
        for number in handled:  # `timeout` signals the process and then its group
            signal.signal(number, signal.SIG_IGN)
        raise KeyboardInterrupt

    for number in handled:
        signal.signal(number, stop)
    try:
        yield
    finally:
        for number in handled:
            if signal.getsignal(number) is stop:
                signal.signal(number, before[number])


def _list_files(path: Path) -> list[Path]:
    if path.is_file():
        return [path]
    return sorted(item for item in path.rglob("*") if item.is_file() and "__pycache__" not in item.parts)


def _prepare_worker() -> None:
    """Silence a worker, and leave Ctrl-C to its parent."""
    hush()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
