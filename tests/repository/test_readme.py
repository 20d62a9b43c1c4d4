"""Every command of the README, run in order as a reader would."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from smtp_edge.tools.demo.cluster import find_port
from tests.long_form import FULL

ROOT = Path(__file__).resolve().parents[2]
README = (ROOT / "README.md").read_text("utf-8")
BLOCKS = re.findall(r"^```sh\n(.*?)^```", README, re.DOTALL | re.MULTILINE)
SMART_HOST = "127.0.0.1:8025"
"""The README's smart host. The tests put a port of their own in its place."""
COMMANDS = [line.split("  #")[0].strip() for block in BLOCKS for line in block.splitlines() if line.strip()]
REROUTE_MAX_S = 1.0
SHARES = {"smart host A": 1 / 7, "smart host B": 2 / 7, "smart host C": 4 / 7}
SHARE_OFF_MAX = 0.12


@pytest.fixture
def desk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder from which the commands work as they stand."""
    monkeypatch.setenv("PATH", str(Path(sys.prefix, "bin")), prepend=os.pathsep)
    (tmp_path / ".venv").symlink_to(Path(sys.prefix))
    (tmp_path / "deploy").symlink_to(ROOT / "deploy")
    return tmp_path


def run(command: str, desk: Path, *, timeout_s: float = 180) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        shlex.split(command), cwd=desk, capture_output=True, text=True, timeout=timeout_s, check=False
    )


@contextmanager
def background(command: str, desk: Path, output: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command that ends with `&`, with its redirection, and stop it afterwards."""
    with output.open("w") as file:
        job = subprocess.Popen(["sh", "-c", f"exec {command.removesuffix('&')}"], cwd=desk, stdout=file)
    try:
        yield job
    finally:
        job.terminate()
        job.wait(30)


def succeed(command: str, desk: Path) -> str:
    done = run(command, desk)
    assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"
    return done.stdout


def test_the_readme_names_the_two_commands_first() -> None:
    assert [command.split()[2] for command in COMMANDS[:2]] == ["demo", "test"]


@pytest.mark.slow
def test_the_commands_lead_to_a_sent_message_and_a_routing_table(desk: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if FULL:  # the short form uses the installation of the tests, because pip fetches every library
        monkeypatch.setenv("PATH", install(COMMANDS[2], desk))
    smart_host = f"127.0.0.1:{find_port(set())}"
    host, init, start, status, send, routes = (command.replace(SMART_HOST, smart_host) for command in COMMANDS[3:])
    assert smart_host in host
    assert smart_host in init
    with background(host, desk, desk / "received"):
        succeed(init, desk)
        with background(start, desk, desk / "output") as node:
            succeed(status, desk)
            assert "relayed to smart host 127.0.0.1" in succeed(send, desk)
            table = succeed(routes, desk)
            assert json.loads(succeed(f"{routes} --json", desk))
        assert node.returncode == 0
    assert "To: ann@example.org" in (desk / "received").read_text()
    assert describe_table(table) == describe_table(README)
    assert "`smtpmesh init mx2 --from mx1`" in README
    succeed("smtpmesh init mx2 --from mx1", desk)


def install(command: str, desk: Path) -> str:
    """Run the line with pip in a clone of the checkout, and return the PATH that it leaves to the reader."""
    succeed(f"git clone --quiet {ROOT} clone", desk)
    script = f'cd clone && {command} >&2 && test "$(command -v smtpmesh)" -ef build/venv/bin/smtpmesh && echo "$PATH"'
    return subprocess.check_output(["bash", "-c", script], cwd=desk, text=True).strip()


def describe_table(text: str) -> tuple[list[str], list[str]]:
    """Return the headings of the routing table in a text, and the cells of its first row that are not measurements."""
    headings, row = text[text.index("next hop  ") :].splitlines()[:2]
    return headings.split(), row.split()[:4]


@pytest.mark.alone
def test_the_demo_loses_nothing_and_shares_by_capacity(desk: Path) -> None:
    command = next(command for command in COMMANDS if command.endswith(" demo"))
    done = run(f"{command} --json", desk, timeout_s=240)
    assert done.returncode == 0, done.stderr
    ledger = json.loads(done.stdout)
    assert ledger["balanced"] is True
    assert (ledger["lost"], ledger["changed"], ledger["doubled_in_mesh"]) == ([], [], 0)
    assert ledger["submitted"] == ledger["accepted"] == ledger["delivered"]
    assert all(double["reason"] for double in ledger["doubled"])
    assert (ledger["reroutes"][0]["last_use_s"] or 0.0) <= REROUTE_MAX_S
    assert ledger["burst_share"] is not None
    shares = {host: item["share"] for host, item in ledger["hosts"].items()}
    assert shares == {host: pytest.approx(share, abs=SHARE_OFF_MAX) for host, share in SHARES.items()}


@pytest.mark.slow
def test_the_other_developer_commands_exist() -> None:
    shown = subprocess.run(
        [sys.executable, ROOT / "deploy" / "run.py"], capture_output=True, text=True, env=dict(os.environ), check=False
    )
    assert shown.returncode == 2
    for verb in ("demo", "test", "lint", "protos", "bench"):
        assert f"deploy/run.py {verb}" in shown.stdout
