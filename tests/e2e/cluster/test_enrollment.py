"""From nothing to a cluster by the commands that an operator types: each machine is a loopback address."""

import json
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from gossip.pki.identity import certificate_der
from smtp_edge.setup.new_node.certificates import load_authority
from tests.e2e.support.machines import Machines
from tests.support.processes.scene import wait_until


@pytest.fixture
def machines(folder: Path) -> Iterator[Machines]:
    found = Machines(folder)
    yield found
    found.close()


@pytest.fixture
def first(machines: Machines) -> str:
    done = machines.run("init", "mx1", "--cluster", "east", "--address", machines.address(1))
    assert done.returncode == 0, done.stderr
    return "mx1"


def test_three_machines_become_a_cluster_by_invitation(machines: Machines, first: str) -> None:
    machines.serve(first)
    inviting, token = machines.invite("mx*", "--many", "2")
    for number in (2, 3):
        words = ("--name", f"mx{number}", "--address", machines.address(number))
        joined = machines.run("join", token, f"mx{number}", *words)
        assert joined.returncode == 0, joined.stderr
        assert f"smtpmesh run --config mx{number}/node.toml" in joined.stdout
        machines.serve(f"mx{number}")
    assert inviting.wait(30) == 0
    for name in ("mx1", "mx2", "mx3"):
        wait_until(lambda name=name: machines.members(name) == ["mx1", "mx2", "mx3"], 60, f"{name} sees all")

    left = machines.run("node", "leave", "--config", "mx3/node.toml")
    assert (left.returncode, left.stderr) == (0, "")
    assert "The node is empty. Stop it now" in left.stdout
    machines.processes.pop().terminate()
    for name in ("mx1", "mx2"):
        wait_until(lambda name=name: machines.states(name).get("mx3") == "left", 60, f"{name} knows that mx3 has left")
        assert machines.members(name) == ["mx1", "mx2"]
        health = machines.run("health", "--config", f"{name}/node.toml")
        assert "mx3" not in health.stdout, "who has left is not missed"


def test_nodes_with_a_shared_file_get_everything_and_report_what_differs(machines: Machines) -> None:
    def write(name: str, text: str) -> None:
        (machines.folder / name).write_text(text)

    def list_differences() -> list[str]:
        found = json.loads(machines.run("health", "--json", "--config", "mx2/node.toml").stdout)
        return [it["text"] for it in found["findings"] if it["cause"] == "configuration-differs"]

    write("password", "right")
    login = ("--smart-host", "127.0.0.1:1", "--smart-host-user", "relay", "--smart-host-password-file", "password")
    assert machines.run("init", "mx1", "--shared", "--address", machines.address(1), *login).returncode == 0
    _, token = machines.invite("--many", "2")
    joined = machines.run("join", token, "mx3", "--name", "mx3", "--address", machines.address(3))
    assert "copy smart-host.password from another node" in joined.stdout
    _, token = machines.invite("--listen", f"{machines.address(1)}:7901")
    assert machines.run("join", token, "mx2", "--name", "mx2", "--address", machines.address(2)).returncode == 0
    for name in ("mx1", "mx2"):
        machines.serve(name)
    wait_until(lambda: machines.members("mx2") == ["mx1", "mx2"], 60, "the nodes meet")
    assert list_differences() == []

    write("mx2/cluster.toml", (machines.folder / "mx1/cluster.toml").read_text() + "[dns]\ntimeout_s = 1\n")
    assert machines.run("reload", "--config", "mx2/node.toml").returncode == 0
    differs = ["the section dns of cluster.toml on mx2 differs from that on the other nodes"]
    wait_until(lambda: list_differences() == differs, 60, "the reload is advertised")
    write("mx1/cluster.version", "1\n")
    wait_until(lambda: "mx2 is out of date" in str(list_differences()), 60, "the changed file is advertised")


def test_certificates_renew_themselves_but_not_those_of_a_replaced_machine(machines: Machines, first: str) -> None:
    def make_due(file: str) -> bytes:
        path, authority = machines.folder / file, load_authority(machines.folder / first)
        path.write_bytes(
            authority.renew(certificate_der(path.read_bytes()), at=datetime.now(UTC) - timedelta(days=700))
        )
        return path.read_bytes()

    def join(folder: str, number: int, *words: str) -> None:
        inviting, token = machines.invite("mx2", *words)
        assert machines.run("join", token, folder, "--address", machines.address(number)).returncode == 0
        said = inviting.communicate(timeout=60)[0]
        assert inviting.returncode == 0, said

    due = make_due("mx1/node.crt")
    serving = machines.start("authority", "--config", "mx1/node.toml")
    assert serving.stdout is not None
    assert "Members renew their certificates" in serving.stdout.readline()
    machines.serve(first)
    wait_until(lambda: (machines.folder / "mx1/node.crt").read_bytes() != due, 60, "the first node has renewed")

    join("old", 2)
    machines.serve("old")
    wait_until(lambda: machines.members(first) == ["mx1", "mx2"], 60, "mx2 is a member")
    machines.processes.pop().kill()
    wait_until(lambda: machines.states(first)["mx2"] == "unreachable", 60, "mx2 is missed")
    join("new", 3, "--replace")
    assert machines.states(first) == {"mx1": "this node"}

    due_old, due_new = make_due("old/node.crt"), make_due("new/node.crt")
    machines.serve("old")
    machines.serve("new")
    wait_until(lambda: (machines.folder / "new/node.crt").read_bytes() != due_new, 60, "the new mx2 has renewed")
    log = machines.folder / "old.log"
    wait_until(lambda: "another machine has replaced this mx2" in log.read_text(), 60, "the old mx2 is refused")
    assert (machines.folder / "old/node.crt").read_bytes() == due_old


def test_a_used_token_says_what_to_do_and_writes_nothing(machines: Machines, first: str) -> None:
    inviting, token = machines.invite()
    assert machines.run("join", token, "mx2", "--name", "mx2").returncode == 0
    assert inviting.wait(30) == 0
    again = machines.run("join", token, "mx3", "--name", "mx3")
    assert again.returncode == 1
    assert "the invitation was used, or its `smtpmesh invite` has ended; make a new one" in again.stderr
    assert not (machines.folder / "mx3").exists()


def test_an_invitation_that_nobody_takes_ends(machines: Machines, first: str) -> None:
    inviting, token = machines.invite("--valid", "1s")
    assert inviting.wait(30) == 75
    late = machines.run("join", token, "mx2")
    assert late.returncode == 1
    assert "the invitation ended at" in late.stderr
    assert "make a new one with `smtpmesh invite`" in late.stderr


def test_a_folder_in_use_does_not_use_up_the_invitation(machines: Machines, first: str) -> None:
    inviting, token = machines.invite()
    refused = machines.run("join", token, "mx1")
    assert refused.returncode == 1
    assert "exists; choose another folder" in refused.stderr
    assert machines.run("join", token, "mx2", "--name", "mx2").returncode == 0
    assert inviting.wait(30) == 0
