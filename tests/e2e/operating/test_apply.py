"""`smtpmesh apply` changes running nodes under load: one through a real sshd, and one on the same machine."""

import getpass
import os
import shlex
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from smtp_edge.testing.ports import find_port
from smtp_edge.tools.demo.cluster import Cluster, HostPlan
from smtp_edge.tools.demo.submit import Submitter
from tests.conftest import find_command
from tests.support.processes.forked import run_command
from tests.support.processes.scene import account, admin_calls, drain, events, wait_members, wait_until

SERVER = """ListenAddress 127.0.0.1:{port}
HostKey {folder}/host
AuthorizedKeysFile {folder}/user.pub
PidFile none
StrictModes no
PermitUserRC no
PasswordAuthentication no
"""
CLIENT = """Host stranger
    UserKnownHostsFile {folder}/no_hosts
Host *
    HostName 127.0.0.1
    Port {port}
    User {user}
    IdentityFile {folder}/user
    IdentityAgent none
    UserKnownHostsFile {folder}/known_hosts
    GlobalKnownHostsFile /dev/null
    StrictHostKeyChecking no
"""


def write_program(path: Path, words: list[str]) -> Path:
    path.write_text(f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n')
    path.chmod(0o755)
    return path


@pytest.fixture
def sshd(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Run an sshd on loopback, and make `apply` reach it under any name. Its key is unknown for the name `stranger`."""
    port = find_port(set())
    for name in ("host", "user"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / name], check=True)
    (folder / "known_hosts").write_text(f"[127.0.0.1]:{port} {(folder / 'host.pub').read_text()}")
    (folder / "sshd_config").write_text(SERVER.format(folder=folder, port=port))
    (folder / "ssh_config").write_text(CLIENT.format(folder=folder, port=port, user=getpass.getuser()))
    if os.geteuid() == 0:
        Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)  # root's sshd needs this empty folder
    program = write_program(folder / "smtpmesh", [sys.executable, "-m", "smtp_edge.cli"])
    monkeypatch.setenv("SMTPMESH_SSH", f"ssh -F {folder}/ssh_config")
    monkeypatch.setenv("SMTPMESH_REMOTE_PROGRAM", str(program))
    monkeypatch.delenv("SUDO_USER", raising=False)
    log = folder / "sshd.log"
    with subprocess.Popen([str(find_command("sshd")), "-D", "-f", folder / "sshd_config", "-E", log]) as server:
        try:
            wait_until(lambda: log.exists() and "listening" in log.read_text(), 60, "sshd listens")
            yield
        finally:
            server.kill()


@pytest.mark.release
@pytest.mark.peer("sshd")
@pytest.mark.usefixtures("sshd")
def test_all_nodes_change_or_none(folder: Path) -> None:
    with Cluster(folder / "nodes", hosts=[HostPlan("A", 500)]) as cluster:
        a, b, c = cluster.relays.values()
        for relay in (a, b, c):
            relay.config.write_text(relay.config.read_text() + "[dns]\ncheck_dkim = false\n")
            assert run_command("split-config", "--config", relay.config).returncode == 0
        cluster.start()
        wait_members(cluster, calls := admin_calls(cluster))
        submitter = Submitter({relay.name: relay.smtp for relay in (a, b, c)}, rate_mps=10, thread_count=3)
        submitter.start()

        def apply(*words: str | Path) -> subprocess.CompletedProcess[str]:
            return run_command("apply", "--config", a.config, *words, timeout_s=200)

        def list_signing() -> list[bool]:
            return ["dkim-mesh.pem" in (relay.folder / "cluster.toml").read_text() for relay in (a, b, c)]

        assert run_command("dkim", "add", "demo.test", "--config", a.config).returncode == 0
        done = apply(f"stranger:{b.folder}", c.folder)
        assert (done.returncode, "Host key verification failed" in done.stderr) == (75, True), done
        assert (list_signing(), (b.folder / "dkim-mesh.pem").exists()) == ([True, False, True], False)
        wait_until(lambda: "out of date" in run_command("health", "--config", b.config).stdout, 60, "a warning at b")
        done = apply(f"mx2:{b.folder}")
        assert (done.returncode, done.stdout.count("has reloaded"), list_signing()) == (0, 3, [True] * 3), done
        assert "out of date" not in run_command("health", "--config", a.config).stdout

        with socket.create_server(("127.0.0.1", 0)) as taken, (a.folder / "cluster.toml").open("a") as shared:
            shared.write(f'[[listener]]\nname = "more"\nlisten = "127.0.0.1:{taken.getsockname()[1]}"\n')
            shared.flush()
            done = apply()
        assert (done.returncode, "no node was changed" in done.stderr) == (1, True), done
        assert "more" not in (b.folder / "cluster.toml").read_text()
        assert events(b.folder / "log.json", "node.reload_refused")

        done = apply("--undo")
        assert (done.returncode, list_signing()) == (0, [False] * 3), done
        drain(cluster, calls, submitter)
        assert submitter.counts().accepted == submitter.counts().submitted
        assert not account(cluster, submitter).lost
