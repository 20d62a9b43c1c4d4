"""A pytest plugin that records how long each test takes, and lists the quick tests that belong in the slow tier.

Tiers go by CPU time, which hardly depends on the load of the machine. It includes the child processes that have ended.
"""

import os
import time
from collections import Counter
from collections.abc import Generator
from pathlib import Path

import pytest

QUICK_CPU_S_MAX = 0.25
LISTED_MAX = 10


def read_cpu_s() -> float:
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


class Durations:
    """Measures each phase of a test where it runs, and sums up the reports where they are printed."""

    def __init__(self, file: Path | None) -> None:
        self._file = file
        self._phase_began_s = 0.0
        self._wall_s = Counter[str]()
        self._cpu_s = Counter[str]()
        self._too_slow = Counter[str]()

    def pytest_runtest_logstart(self) -> None:
        self._phase_began_s = read_cpu_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        report.cpu_s = read_cpu_s() - self._phase_began_s
        self._phase_began_s += report.cpu_s
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        cpu_s = getattr(report, "cpu_s", 0.0)  # the report of a crashed worker has none
        self._wall_s[report.nodeid] += report.duration
        self._cpu_s[report.nodeid] += cpu_s
        has_tier = "slow" in report.keywords or "quick" in report.keywords
        if report.when == "call" and cpu_s > QUICK_CPU_S_MAX and not has_tier:
            self._too_slow[report.nodeid] = cpu_s

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
        if hasattr(config, "workerinput"):
            return
        if self._too_slow and not config.getoption("--hide-too-slow"):
            terminalreporter.section(f"{len(self._too_slow)} quick tests took more than {QUICK_CPU_S_MAX} s of CPU")
            for test, cpu_s in self._too_slow.most_common(LISTED_MAX):
                terminalreporter.write_line(f"{cpu_s:.2f} s  {test}")
        if self._file is not None:
            rows = [f"{wall_s:.3f}\t{self._cpu_s[test]:.3f}\t{test}\n" for test, wall_s in self._wall_s.most_common()]
            self._file.parent.mkdir(parents=True, exist_ok=True)
            self._file.write_text("wall_s\tcpu_s\ttest\n" + "".join(rows), "utf-8")
