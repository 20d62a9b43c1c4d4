"""The upgrade script of docs/upgrade.md, as printed: nothing is lost, and nothing arrives twice."""

import os
import re
import shlex
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest

from smtp_edge.tools.demo.cluster import Cluster
from smtp_edge.tools.demo.submit import Submitter
from tests.long_form import FULL
from tests.support.processes.operator_commands import stop
from tests.support.processes.releases import RELEASES, from_release, unpack_release
from tests.support.processes.scene import admin_calls, wait_empty, wait_members, wait_until
from tests.support.servers.keeper import Keeper

ROOT = Path(__file__).resolve().parents[3]
PAGE = (ROOT / "docs" / "upgrade.md").read_text("utf-8")
ANSWER_AFTER_S = (0, 2, 15)
"""Of each smart host, after the final dot."""
STUBS = {
    "ssh": 'export NODE=$1; shift; exec sh -c "$*"',
    "python3": "exit 0",
    "systemctl": '[ "$1" != try-restart ] || exit 0\n'
    'touch "$DESK/$NODE.$1"; while [ -e "$DESK/$NODE.$1" ]; do sleep 0.1; done',
    "smtpmesh": f'cd "$DESK/$NODE" && exec {shlex.quote(sys.executable)} -m smtp_edge.cli "$@"',
}
"""The machines of the script are folders here, and this test is their service manager."""


def read_script() -> str:
    (script,) = [text for text in re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL) if "systemctl start" in text]
    assert len(script.splitlines()) <= 6
    return str(script)


def write_stubs(folder: Path, stubs: dict[str, str]) -> None:
    folder.mkdir(parents=True)
    for name, text in stubs.items():
        (folder / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / name).chmod(0o755)


@pytest.mark.parametrize("failing", ["python3", "systemctl", "smtpmesh"])
def test_the_script_adds_the_packages_and_a_failure_ends_only_its_loop(tmp_path: Path, failing: str) -> None:
    stubs = {"ssh": STUBS["ssh"], "python3": 'echo "$NODE" "$@"', "systemctl": "", "smtpmesh": ""}
    stubs[failing] += '\n[ "$NODE" != mx2 ]'
    write_stubs(tmp_path / "bin", stubs)
    script = read_script().replace('add=""', 'add="--add /srv/my-sink"')
    environment = os.environ | {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}"}
    output = subprocess.check_output(["sh", "-c", f'{script}echo "the shell has $?"'], env=environment, text=True)
    assert output.splitlines() == [
        "mx1 smtpmesh/deploy/install.py --add /srv/my-sink",
        "mx2 smtpmesh/deploy/install.py --add /srv/my-sink",
        "the shell has 1",
    ]


def test_a_rolling_upgrade_loses_nothing_and_doubles_nothing(folder: Path) -> None:
    release = RELEASES[-1]
    letters = "ABCDE" if FULL else "ABC"
    if (old := unpack_release(release)) is None:
        pytest.skip(f"this checkout does not have the commit {release}")
    with ExitStack() as stack:
        hosts = [stack.enter_context(Keeper(answer_after_s=seconds)) for seconds in ANSWER_AFTER_S]
        external = {f"k{number}": host.port for number, host in enumerate(hosts)}
        cluster = stack.enter_context(Cluster(folder / "c", relays=letters, hosts=(), external=external))
        relays = {f"mx{number}": relay for number, relay in enumerate(cluster.relays.values(), 1)}
        current = {name: [*relay.server.command] for name, relay in relays.items()}
        for relay in relays.values():
            relay.server.command = from_release(old, relay.server.command)
        desk = folder / "desk"
        write_stubs(desk / "bin", STUBS)
        for name, relay in relays.items():
            (desk / name).symlink_to(relay.folder)
        cluster.start()
        wait_members(cluster, admin_calls(cluster))
        clients = Submitter(cluster.submission_targets(), rate_mps=5, thread_count=6)
        clients.start()
        wait_until(lambda: clients.counts().accepted >= 20, 30, "mail flows")
        environment = os.environ | {
            "DESK": str(desk),
            "PATH": f"{desk}/bin:{os.environ['PATH']}",
            "PYTHONPATH": f"{ROOT}:{ROOT}/proto",
        }
        nodes = " ".join(relays)
        script = re.sub(r"for node in .*;", f"for node in {nodes};", read_script())
        running = subprocess.Popen(["sh", "-c", script], env=environment)
        while running.poll() is None:
            for name, relay in relays.items():
                if (order := desk / f"{name}.stop").exists():
                    stop(relay)
                    order.unlink()
                if (order := desk / f"{name}.start").exists():
                    relay.server.command = current[name]
                    relay.server.spawn()
                    order.unlink()
            try:
                running.wait(0.1)
            except subprocess.TimeoutExpired:
                continue
        clients.stop()
        assert running.returncode == 0
        wait_empty(admin_calls(cluster), cluster.relays, 120)
        submitted = [item.message_id for item in clients.submissions()]
        arrived = Counter(
            match[1].decode() for host in hosts for item in host.messages if (match := ID.search(item.data)) is not None
        )
        counts = clients.counts()
        print(f"{counts}, arrived {len(arrived)}, twice {[name for name, count in arrived.items() if count > 1]}")
        assert counts.accepted == counts.submitted
        assert counts.doubts == 0
        assert arrived == Counter(submitted)


ID = re.compile(rb"^Message-ID: <([\w-]+)@", re.MULTILINE)
