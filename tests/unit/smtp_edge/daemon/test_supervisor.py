"""When a worker that died is started again, and when all end with one."""

import os
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from smtp_edge.config.workers import Worker, list_workers
from smtp_edge.daemon.supervisor import Restarts, Signals, Supervisor, WorkerProcess, build_command, read_starved_s


def test_the_first_time_at_once_then_later_and_later() -> None:
    restarts = Restarts()
    assert [restarts.note_exit(1.0) for _ in range(8)] == [0.0, 1.0, 2.0, 4.0, 8.0, 16.0, 30.0, 30.0]


def test_a_worker_that_ran_long_is_restarted_at_once() -> None:
    restarts = Restarts()
    for _ in range(5):
        restarts.note_exit(1.0)
    assert restarts.note_exit(60.0) == 0.0
    assert restarts.note_exit(59.9) == 1.0


def test_a_worker_is_due_after_its_pause() -> None:
    item = WorkerProcess(Worker(1, 2), started_at=100.0, due_at=None, starts=1)
    assert item.note_end(1, now=101.0)
    assert item.due_at == 101.0
    item.started_at, item.due_at = 101.0, None
    assert item.note_end(-9, now=103.0)
    assert item.due_at == 104.0


def test_only_a_first_start_that_is_refused_means_that_the_configuration_is_wrong() -> None:
    """A file that is broken while all serve must not end those that still do."""
    assert WorkerProcess(Worker(1, 2), starts=1).is_refused(78)
    assert not WorkerProcess(Worker(1, 2), starts=2).is_refused(78)
    assert not WorkerProcess(Worker(1, 2), starts=1).is_refused(1)


def test_a_retiring_worker_is_not_restarted_when_it_is_empty_or_cannot_start() -> None:
    assert not WorkerProcess(Worker(3, 2), due_at=None, starts=1).note_end(0, now=1.0)
    assert not WorkerProcess(Worker(3, 2), due_at=None, starts=1).note_end(78, now=1.0)
    assert WorkerProcess(Worker(3, 2), due_at=None, starts=1).note_end(-9, now=1.0)


def test_a_workers_command_names_this_interpreter_and_the_worker() -> None:
    words = build_command(Path("mx1/node.toml"), Worker(2, 4))
    assert words[0] == sys.executable
    assert words[words.index("smtp_edge.cli") :] == [
        "smtp_edge.cli", "run", "--config", "mx1/node.toml",
        "--worker", "2", "--of", "4", "--supervisor", str(os.getpid()),
    ]  # fmt: skip


# -- with processes ----------------------------------------------------------------------------------------------------


def script(code: str) -> Sequence[str]:
    return [sys.executable, "-c", code]


@pytest.mark.slow
@pytest.mark.parametrize("code", [75, 78])
def test_a_refused_first_start_ends_all_with_the_same_code(code: int) -> None:
    """One refuses, the other would run for ever."""
    sleeps = "import time; time.sleep(600)"
    with Signals() as signals:
        supervisor = Supervisor(
            list_workers(2), lambda worker: script(f"raise SystemExit({code})" if worker.number == 2 else sleeps)
        )
        assert supervisor.run(signals) == code


@pytest.mark.slow
def test_a_dead_worker_is_restarted_until_the_supervisor_stops(tmp_path: Path) -> None:
    """The third life of the worker tells the supervisor to stop, and is told to stop itself."""
    lives = tmp_path / "lives"
    code = (
        f"import os, pathlib, signal, time; lives = pathlib.Path({str(lives)!r})\n"
        "lives.open('a').write('x')\n"
        "if len(lives.read_text()) < 3: os.kill(os.getpid(), signal.SIGKILL)\n"
        f"signal.signal(signal.SIGTERM, lambda *_: (lives.open('a').write('!'), os._exit(0)))\n"
        f"os.kill({os.getpid()}, signal.SIGTERM)\n"
        "time.sleep(600)"
    )
    with Signals() as signals:
        assert Supervisor([Worker()], lambda worker: script(code)).run(signals) == 0
    assert lives.read_text() == "xxx!"


@pytest.mark.slow
def test_a_hang_up_reaches_every_worker(tmp_path: Path) -> None:
    code = (
        "import os, pathlib, signal, sys, time\n"
        f"def heard(*_): (pathlib.Path({str(tmp_path)!r}) / str(os.getpid())).touch()\n"
        "signal.signal(signal.SIGHUP, heard)\n"
        f"(pathlib.Path({str(tmp_path)!r}) / f'ready-{{os.getpid()}}').touch()\n"
        f"folder = pathlib.Path({str(tmp_path)!r})\n"
        f"while len(list(folder.glob('ready-*'))) < 2: time.sleep(0.01)\n"
        "if len(sys.argv) > 1:\n"
        f"    os.kill({os.getpid()}, signal.SIGHUP)\n"
        "    for _ in range(3000):\n"
        "        if len(list(folder.glob('[0-9]*'))) == 2: break\n"
        "        time.sleep(0.01)\n"
        f"    os.kill({os.getpid()}, signal.SIGTERM)\n"
        "time.sleep(600)"
    )
    with Signals() as signals:
        workers = list_workers(2)
        supervisor = Supervisor(workers, lambda worker: [*script(code), *(["leads"] if worker.number == 2 else [])])
        assert supervisor.run(signals) == 0
    assert len(list(tmp_path.glob("[0-9]*"))) == 2


def test_signals_are_put_back_as_they_were() -> None:
    before = [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGCHLD)]
    with Signals() as signals:
        os.kill(os.getpid(), signal.SIGHUP)
        assert signals.wait(5.0) == [signal.SIGHUP]
        assert signals.wait(0.0) == []
    assert [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGCHLD)] == before


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_stop_that_came_early_is_not_lost(number: signal.Signals) -> None:
    with Signals() as signals:
        os.kill(os.getpid(), number)
        assert Supervisor([Worker()], lambda worker: script("import time; time.sleep(600)")).run(signals) == 0


@pytest.mark.slow
def test_a_worker_that_falls_silent_is_killed_and_started_again(tmp_path: Path) -> None:
    """Its first life reports once and hangs; the second one ends the test."""
    code = (
        "import os, pathlib, signal, time\n"
        "from smtp_edge.base.runtime.service_manager import notify\n"
        f"lives = pathlib.Path({str(tmp_path / 'lives')!r}); lives.open('a').write('x')\n"
        "notify('READY=1')\n"
        f"if len(lives.read_text()) >= 2: os.kill({os.getpid()}, signal.SIGTERM)\n"
        "time.sleep(600)"
    )
    with Signals() as signals:
        supervisor = Supervisor([Worker()], lambda _: script(code), silence_max_s=0.5)
        assert supervisor.run(signals) == 0
    assert (tmp_path / "lives").read_text().startswith("xx")


@pytest.mark.slow
def test_a_worker_that_is_silent_during_a_stop_is_killed_without_waiting_for_the_limit() -> None:
    code = (
        "import os, signal, time\n"
        "from smtp_edge.base.runtime.service_manager import notify\n"
        "signal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
        f"notify('READY=1'); os.kill({os.getpid()}, signal.SIGTERM); time.sleep(600)"
    )
    with Signals() as signals, capture_logs() as entries:
        assert Supervisor([Worker()], lambda _: script(code), silence_max_s=0.5).run(signals) == 0
    assert [entry["event"] for entry in entries[-2:]] == ["worker.silent", "supervisor.stopped"]


@pytest.mark.slow
def test_a_worker_that_waits_for_a_processor_is_not_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("smtp_edge.daemon.supervisor.read_starved_s", lambda _: time.monotonic())
    code = (
        "import os, signal, time\n"
        "from smtp_edge.base.runtime.service_manager import notify\n"
        "signal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
        f"notify('READY=1'); os.kill({os.getpid()}, signal.SIGTERM); time.sleep(1.5)"
    )
    with Signals() as signals, capture_logs() as entries:
        assert Supervisor([Worker()], lambda _: script(code), silence_max_s=0.5).run(signals) == 0
    assert "worker.silent" not in [entry["event"] for entry in entries]


@pytest.mark.parametrize(
    ("now", "starved_s", "is_silent"),
    [(114, 7, False), (116, 7, True), (140, 37, False), (146, 37, True), (161, 900, True), (114, 0, False)],
)
def test_waiting_for_a_processor_excuses_silence_for_up_to_a_minute(now: int, starved_s: int, is_silent: bool) -> None:
    item = WorkerProcess(Worker(), heard_at=100, starved_s=7)
    assert item.is_silent(now, starved_s, 15) is is_silent


def test_the_waits_of_all_threads_are_added(tmp_path: Path) -> None:
    for thread, text in {"7": "900 1500000000 3\n", "8": "20 250000000 1\n", "9": ""}.items():
        (tmp_path / "7/task" / thread).mkdir(parents=True)
        (tmp_path / "7/task" / thread / "schedstat").write_text(text)
    assert read_starved_s(7, tmp_path) == 1.75
    assert read_starved_s(6, tmp_path) == 0
