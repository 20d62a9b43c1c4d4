"""Every call to the disk fails once: the client hears 4yz, nothing is lost, nothing is doubled, and when the disk is
well again the relay is, too, by itself. A few of every kind here; each one with each error with `SMTPMESH_E2E_FULL=1`.
"""

from pathlib import Path

import pytest

from tests.faults.fork_server import ForkServer
from tests.faults.strace import Call, Point, choose, find_points, find_sqlite_sync, read_calls
from tests.faults.trial import (
    FILES,
    FIRST_START,
    NETWORK,
    READS,
    Scenario,
    Trial,
    dry_run,
    fail_at,
    fail_for_good,
    run_trials,
    submit_until_accepted,
)
from tests.faults.world import MESSAGES, Process, SmartHost
from tests.long_form import FULL

pytestmark = pytest.mark.peer("strace")
GROWING = frozenset({"openat", "write", "pwrite64", "mkdir", "rename", "fdatasync", "fsync"})
"""Calls that can meet a full disk or a quota."""
CASES = [
    (FIRST_START, "EIO", 2),
    (FILES, "EIO", 5),
    (FILES, "ENOSPC", 2),
    (FILES, "EDQUOT", 2),
    (FILES, "EROFS", 1),
    (READS, "EIO", 2),
]


async def find_wanted(fork_server: ForkServer, folder: Path, scenario: Scenario, error: str) -> dict[Point, Call]:
    dry = folder / "dry"
    dry.mkdir()
    points = find_points(await dry_run(fork_server, dry, scenario))
    return {point: call for point, call in points.items() if error == "EIO" or point.call in GROWING}


def faults(trials: list[Trial]) -> list[str]:
    return [f"{trial.point}: {fault}" for trial in trials for fault in trial.faults]


@pytest.mark.parametrize(("scenario", "error", "count"), CASES, ids=lambda value: getattr(value, "name", str(value)))
async def test_a_call_that_fails_once_costs_a_4yz_at_most(
    fork_server: ForkServer, tmp_path: Path, scenario: Scenario, error: str, count: int
) -> None:
    points = await find_wanted(fork_server, tmp_path, scenario, error)
    chosen = list(points) if FULL else choose(points, count)
    trials = await run_trials(fork_server, tmp_path, scenario, chosen, lambda *where: fail_at(*where, error))
    assert faults(trials) == []
    assert [trial.doubled for trial in trials if trial.doubled] == []
    assert {refusal[:1] for trial in trials for refusal in trial.refusals} <= {"4"}
    assert sum(trial.hit for trial in trials) >= len(trials) * 0.9 - 1, "a call more or less from run to run"


@pytest.mark.parametrize(("call", "count"), [("SQLite's sync", 3), ("fsync", 1), ("pwrite64", 1)])
async def test_a_permanent_disk_failure_and_a_kill_lose_no_mail(
    fork_server: ForkServer, tmp_path: Path, call: str, count: int
) -> None:
    """What a failed sync left in the log may come back with the next start: then its file must be there as well."""
    scenario = FILES if FULL else Scenario("spooled", FILES.calls, MESSAGES[1:2])
    wanted = await find_wanted(fork_server, tmp_path, scenario, "EIO")
    if call == "SQLite's sync":
        points = [point for point in wanted if point.call == find_sqlite_sync() and "queue.db" in wanted[point].subject]
    else:
        points = [point for point in wanted if point.call == call]
    assert points
    chosen = points if FULL else points[:count]
    trials = await run_trials(fork_server, tmp_path, scenario, chosen, lambda *where: fail_for_good(*where, "EIO"))
    assert faults(trials) == []


async def test_a_failed_sync_is_not_trusted_when_repeated(fork_server: ForkServer, tmp_path: Path) -> None:
    """Between a failed sync and the next promise: all that counts is copied, the copy is synced, the log is cut."""
    both = Scenario("both", (*FILES.calls, *NETWORK.calls), MESSAGES[:1])
    points = await find_wanted(fork_server, tmp_path, both, "EIO")
    log_sync = (find_sqlite_sync(), "queue.db-wal")
    first_sync = next(point for point, call in points.items() if (call.name, call.subject) == log_sync)
    host = SmartHost()
    await host.start()
    tracer = both.tracer(tmp_path, first_sync, "EIO")
    refusals: list[str] = []
    relay = await Process.start(fork_server, tmp_path / "queue", host, names="a", errors=tmp_path / "errors")
    await relay.ask("stop")
    await relay.wait()
    relay = await Process.start(
        fork_server, tmp_path / "queue", host, names="b", tracer=tracer, errors=tmp_path / "errors"
    )
    try:
        await submit_until_accepted(relay, MESSAGES[0], {}, refusals)
        await relay.ask("stop")
        await relay.wait()
    finally:
        relay.kill()
        host.close()
    calls = read_calls(tmp_path / "log")
    failed = next(number for number, call in enumerate(calls) if call.injected)
    promised = next(number for number, call in enumerate(calls) if "250 2.0.0 Ok: queued" in call.text)
    between = [(call.name, call.subject) for call in calls[failed:promised]]
    assert refusals
    assert calls[failed].subject == "queue.db-wal"
    cut = between.index(("ftruncate", "queue.db-wal"))
    assert ("pwrite64", "queue.db-wal") not in between[1:cut]
    assert ("pwrite64", "queue.db-wal") in between[cut:]
    assert log_sync in between[cut:]
