"""`health` advises more workers only where they would help."""

import os
from pathlib import Path

import pytest

from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.daemon import core_watch
from smtp_edge.daemon.core_watch import CoreWatch, Usage, read_usage


def list_causes(minutes: list[float], idle: float = 3, cores: float = 4, workers: int = 1) -> list[Cause]:
    """Return the findings after the process has used so many cores in each minute."""
    problems = Problems()
    watch = CoreWatch(workers, problems)
    usage = Usage(0, 0, 0, cores)
    watch.record(usage)
    for used in minutes:
        for _ in range(2):
            usage = Usage(usage.now + 30, usage.process_s + 30 * used, usage.idle_s + 30 * idle, cores)
            watch.record(usage)
    return [finding.cause for finding in problems.current()]


def test_five_full_minutes_beside_idle_cores_bring_the_advice() -> None:
    assert list_causes([0.95] * 5) == [Cause.CORE_FULL]
    assert list_causes([1.3] * 5, idle=0.6, cores=2) == [Cause.CORE_FULL]


@pytest.mark.parametrize("minutes", [[1] * 4, [0.8] * 9, [1] * 4 + [0.5] + [1] * 4, [1] * 9 + [0.1]])
def test_a_process_that_does_not_stay_full_gets_no_advice(minutes: list[float]) -> None:
    assert list_causes(minutes) == []


def test_there_is_no_advice_without_a_core_for_another_worker() -> None:
    assert list_causes([1] * 9, idle=0.2) == []
    assert list_causes([1] * 9, cores=1) == []
    assert list_causes([1] * 9, workers=4) == []


@pytest.mark.parametrize(("quota", "cores"), [("max 100000", 2), ("150000 100000", 1.5)])
def test_only_the_cores_that_the_process_may_use_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, quota: str, cores: float
) -> None:
    (tmp_path / "stat").write_text("cpu 9 9 9 9000 9\ncpu0 1 1 1 100 20\ncpu1 1 1 1 700 7\ncpu2 1 1 1 300 80\nintr 5\n")
    (tmp_path / "cpu.max").write_text(quota)
    monkeypatch.setattr(core_watch, "STAT", tmp_path / "stat")
    monkeypatch.setattr(core_watch, "QUOTA", tmp_path / "cpu.max")
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 2})
    usage = read_usage()
    assert (usage.idle_s * os.sysconf("SC_CLK_TCK"), usage.cores) == (500, cores)
