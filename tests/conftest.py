"""Settings for all tests: which tier a test is in, and what happens when it needs a program that is missing.

A test is `slow` if it starts a process, needs another program, or takes more than 0.25 s of processor time. Tests in
`SLOW_FOLDERS` and tests marked `peer` are slow without saying so; others carry `@pytest.mark.slow`. The few
exceptions, such as the real cluster in `smoke`, are marked `quick`.
"""

import asyncio
import gc
import glob
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Generator, Iterator
from pathlib import Path

import pytest
import structlog
import xdist
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from tests import steady_loop
from tests.durations import Durations
from tests.long_form import FULL

# A failed assertion in a support module shows its values, as one in a test module does.
pytest.register_assert_rewrite("tests.e2e", "tests.support", "tests.unit")
# No deadline, which a busy machine would miss. The examples are the same in each run unless you ask for new ones.
settings.register_profile("explore", settings(), deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile(
    "repeat", settings.get_profile("explore"), derandomize=True, database=None, max_examples=100 if FULL else 50
)
settings.load_profile("repeat")
# Where `rich` is installed, each traceback would show all variables and take up to a second.
structlog.dev.ConsoleRenderer.get_active().exception_formatter = structlog.dev.plain_traceback
# Without cached bytecode, each run rewrites the assertions of all tests, and each node compiles the whole source.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

TESTS = Path(__file__).resolve().parent
SLOW_FOLDERS = (TESTS / "e2e", TESTS / "faults")
UNIT = TESTS / "unit"
PEERS = TESTS.parent / ".venv" / "peers"
"""Where `deploy/run.py test --slow` unpacks the packages that it cannot install: `PACKAGE/usr/...`."""
SERVER_COMMANDS = ":".join(["/usr/sbin:/sbin:/usr/lib/dovecot", *sorted(glob.glob("/usr/lib/postgresql/*/bin"))])
"""Debian keeps the commands of servers here, outside the PATH of ordinary users."""

os.environ["PATH"] = ":".join([*map(str, PEERS.glob("node/usr/bin")), os.environ.get("PATH", "")])
if NODE := shutil.which("node"):
    os.environ["PLAYWRIGHT_NODEJS_PATH"] = NODE  # instead of the Node.js in its wheel


def is_in_slow_folder(item: pytest.Item) -> bool:
    return any(item.path.is_relative_to(folder) for folder in SLOW_FOLDERS)


def find_command(name: str) -> str | None:
    """Return the path of another program, or None if it is not installed."""
    unpacked = [str(folder) for folder in sorted(PEERS.glob("*/usr/*bin"))]
    return shutil.which(name, path=":".join([os.environ.get("PATH", ""), SERVER_COMMANDS, *unpacked]))


@pytest.fixture
def folder(request: pytest.FixtureRequest) -> Iterator[Path]:
    """Provide a folder that is kept if the test fails. Its name is short: a socket's path has at most 107 bytes."""
    yield from _provide_folder(request)


@pytest.fixture(scope="module")
def module_folder(request: pytest.FixtureRequest) -> Iterator[Path]:
    """Provide a `folder` that the tests of a module share."""
    yield from _provide_folder(request)


def _provide_folder(request: pytest.FixtureRequest) -> Iterator[Path]:
    """Servers that change users can reach this folder, unlike `tmp_path`, whose parent each pytest run closes."""
    path = Path(tempfile.mkdtemp(prefix="sm-"))
    path.chmod(0o755)
    failed_before = request.session.testsfailed
    yield path
    if request.session.testsfailed == failed_before:
        shutil.rmtree(path, ignore_errors=True)
    else:
        print(f"kept: {path}")


@pytest.fixture(scope="module", autouse=True)
def collect_garbage() -> Iterator[None]:
    """Make the warnings about a module's leaks appear in that module, and not whenever the collector happens to run.

    What is left of earlier modules is frozen, so that a collection takes milliseconds.
    """
    gc.collect()
    gc.freeze()
    yield
    gc.collect()


@pytest.fixture
def steady_monotonic(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make `time.monotonic` follow the event loop's clock. Not for code that compares its readings with a thread's."""
    monkeypatch.setattr("time.monotonic", steady_loop.monotonic)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--durations-file", type=Path, help="write the wall time and CPU time of each test to this file")
    parser.addoption("--skipped-file", type=Path, help="list the skipped tests in this file instead of the terminal")
    parser.addoption("--hide-too-slow", action="store_true", help="do not list quick tests that are too slow")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Durations(config.getoption("--durations-file")))
    _hide_literals(config)


def _hide_literals(config: pytest.Config) -> None:
    """Keep Hypothesis from drawing the literals of the source as examples, except in the long form or another profile.

    Finding them takes each process several seconds, and the examples would depend on which modules are imported.
    Hypothesis has no setting for this.
    """
    if not FULL and not config.getoption("--hypothesis-profile"):
        providers._get_local_constants = lambda: providers._local_constants


def pytest_collection() -> None:
    """Pause the garbage collector, which would scan the growing heap of modules again and again and free nothing."""
    gc.disable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Let every second worker of pytest-xdist import the unit tests from last to first.

    In a fresh checkout, compiling the tests is half of the collection. From the middle on, each worker now finds the
    bytecode that another has written.
    """
    report = yield
    odd = xdist.get_xdist_worker_id(collector.session)[-1] in "13579"
    if odd and isinstance(collector, pytest.Directory) and collector.path.is_relative_to(UNIT):
        report.result.reverse()
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(session: pytest.Session, items: list[pytest.Item]) -> None:
    """Sort the unit tests by file, because all workers of pytest-xdist must list the tests in the same order."""
    if xdist.is_xdist_worker(session):
        items.sort(key=lambda item: item.path.parts if item.nodeid.startswith("tests/unit/") else ())


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark a test as slow if it is in a slow folder, needs another program or the whole machine, or is for releases."""
    marks = {mark.name for mark in item.iter_markers()}
    if is_in_slow_folder(item) or marks & {"peer", "alone", "release"}:
        item.add_marker("slow")
    if "alone" in marks and item.path.is_relative_to(UNIT):
        raise pytest.UsageError(f"{item.nodeid} would never run: a test marked `alone` belongs in tests/e2e")


def pytest_collection_finish() -> None:
    """Resume the garbage collector, and exempt the tests and their modules, which stay to the end."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(10_000)
    gc.enable()


def pytest_asyncio_loop_factories(item: pytest.Item) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Choose the event loop of an asynchronous test. Tests of real processes use the real clock."""
    return {"real": steady_loop.TidyLoop} if is_in_slow_folder(item) else {"steady": steady_loop.SteadyLoop}


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip a test marked `peer("command")` when the command is missing."""
    for mark in item.iter_markers("peer"):
        for command in mark.args:
            if find_command(command) is None:
                pytest.skip(f"needs {command}")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """List the skipped tests with their reasons, or in a file that pytest can read as its arguments."""
    if hasattr(config, "workerinput"):
        return
    skipped = terminalreporter.stats.get("skipped", [])
    file = config.getoption("--skipped-file")
    if file is not None:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("".join(sorted(f"{report.nodeid}\n" for report in skipped)), "utf-8")
        if skipped:
            terminalreporter.write_line(f"{file} lists the skipped tests, which need root or what this machine lacks.")
    elif skipped:
        terminalreporter.section("not tested here")
        for report in skipped:
            reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else str(report.longrepr)
            terminalreporter.write_line(f"{report.nodeid}: {reason.removeprefix('Skipped: ')}")
