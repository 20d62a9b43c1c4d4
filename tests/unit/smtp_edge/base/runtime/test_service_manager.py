"""ChildReports of a process to the program that runs it, over real sockets."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from smtp_edge.base.runtime.service_manager import ChildReports, compute_pause_s, notify


@pytest.mark.slow
def test_a_child_reports_and_the_kernel_says_who_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    reports = ChildReports()
    monkeypatch.setenv("NOTIFY_SOCKET", reports.address)
    notify("READY=1", "STATUS=serves")
    code = "from smtp_edge.base.runtime.service_manager import notify; notify('WATCHDOG=1')"
    child = subprocess.Popen([sys.executable, "-c", code])
    assert child.wait(30) == 0
    assert list(reports.read()) == [(os.getpid(), ["READY=1", "STATUS=serves"]), (child.pid, ["WATCHDOG=1"])]
    assert list(reports.read()) == []
    reports.close()
    notify("READY=1")  # nobody listens any more


def test_systemd_is_reached_by_the_path_of_its_socket(monkeypatch: pytest.MonkeyPatch, folder: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(folder / "notify"))
        monkeypatch.setenv("NOTIFY_SOCKET", str(folder / "notify"))
        notify("READY=1")
        assert manager.recv(100) == b"READY=1"


@pytest.mark.parametrize(("given", "pause_s"), [("", 10.0), ("0", 10.0), ("6000000", 3.0), ("60000000", 10.0)])
def test_a_node_reports_twice_in_the_time_that_the_watchdog_allows(given: str, pause_s: float) -> None:
    assert compute_pause_s(given) == pause_s
