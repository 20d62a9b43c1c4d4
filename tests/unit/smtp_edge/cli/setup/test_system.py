"""`init --system`, `join` and `check-config` on a machine that is not as the operator thinks."""

from __future__ import annotations

import os
import pwd
import re
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from smtp_edge.cli import cli
from smtp_edge.setup.new_node import provision, system_service
from tests.long_form import for_release

LOGIN = ("--smart-host", "smtp.example.net:587", "--smart-host-user", "relay")
ABSENT = "192.0.2.99"


@pytest.fixture(autouse=True)
def etc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The configuration folder of a machine without systemd, whose service runs as the user of the tests."""
    for name, folder in (("CONFIGURATION", "etc"), ("STATE", "var"), ("SYSTEMD", "absent")):
        monkeypatch.setattr(system_service, name, tmp_path / folder)
    monkeypatch.setattr(system_service, "find_owner", lambda: system_service.Owner(os.geteuid(), os.getegid()))
    return tmp_path / "etc"


@pytest.fixture
def other_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """Another mail server, on a port that stands for 25."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        monkeypatch.setattr(provision, "SMTP_PORT", server.getsockname()[1])
        yield server


def run(*words: str) -> Result:
    return CliRunner().invoke(cli, [*words, "--name", "mx1"], input="secret\n")


@pytest.mark.parametrize("again", [("init", "--system", *LOGIN), ("join", "smi1-unread")])
def test_a_second_setup_fails_early_because_the_node_exists(etc: Path, again: tuple[str, ...]) -> None:
    assert run("init", "--system", *LOGIN).exit_code == 0
    result = run(*again)
    assert (result.exit_code, result.stdout) == (1, "")
    assert result.stderr == (
        f"smtpmesh: this machine already has a node, in {etc}; nothing was changed."
        " To replace it, see `smtpmesh docs install#start-over`\n"
    )


@pytest.mark.parametrize("command", [("init", "--system", *LOGIN), ("join", "smi1-unread")])
def test_service_is_not_started_at_an_address_that_the_machine_lacks(etc: Path, command: tuple[str, ...]) -> None:
    result = run(*command, "--address", ABSENT)
    assert (result.exit_code, result.stdout, etc.exists()) == (1, "", False)
    assert f"--address {ABSENT}: this machine does not have that address" in result.stderr


def test_service_that_starts_later_may_get_its_address_later() -> None:
    assert run("init", "--system", "--address", ABSENT).exit_code == 0


@pytest.mark.parametrize(("options", "file"), [((), "node.toml"), (("--shared",), "cluster.toml")])
def test_init_warns_that_another_server_has_the_port(
    etc: Path, other_server: socket.socket, options: tuple[str, ...], file: str
) -> None:
    result = run("init", "--system", *options, *LOGIN)
    assert f"Warning: another program listens on 127.0.0.1:{other_server.getsockname()[1]}," in result.stdout
    assert f"`listen` in {etc / file}" in result.stdout


def test_init_does_not_warn_of_a_free_port(other_server: socket.socket) -> None:
    other_server.close()
    result = run("init", "--system", *LOGIN)
    assert (result.exit_code, "Warning" in result.output) == (0, False)


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can read more than the node's user")
@pytest.mark.parametrize("file", ["node.toml", *for_release("cluster.toml", "smart-host.password")])
@pytest.mark.parametrize("options", [(), ("--json",)])
def test_a_file_that_the_service_cannot_read_is_a_mistake(
    monkeypatch: pytest.MonkeyPatch, file: str, options: tuple[str, ...]
) -> None:
    user = pwd.getpwnam("nobody")
    monkeypatch.setattr(system_service, "find_owner", lambda: system_service.Owner(user.pw_uid, user.pw_gid))
    with tempfile.TemporaryDirectory(dir="/tmp") as name:  # only root may enter pytest's folders
        Path(name).chmod(0o755)
        monkeypatch.setattr(system_service, "CONFIGURATION", etc := Path(name, "etc"))
        monkeypatch.setattr(system_service, "STATE", Path(name, "var"))
        assert run("init", "--system", "--shared", *LOGIN).exit_code == 0
        os.chown(etc / file, 0, 0)  # as an editor does that replaces the file
        result = CliRunner().invoke(cli, ["check-config", "--config", str(etc / "node.toml"), *options])
    assert re.findall(r"the node's user nobody cannot read (\S+):", result.output) == [str(etc / file)]
    assert result.exit_code == 78


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can read more than the node's user")
def test_a_queue_that_the_service_cannot_write_to_is_a_mistake(monkeypatch: pytest.MonkeyPatch) -> None:
    user = pwd.getpwnam("nobody")
    monkeypatch.setattr(system_service, "find_owner", lambda: system_service.Owner(user.pw_uid, user.pw_gid))
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        Path(name).chmod(0o755)
        monkeypatch.setattr(system_service, "CONFIGURATION", etc := Path(name, "etc"))
        monkeypatch.setattr(system_service, "STATE", Path(name, "var"))
        assert run("init", "--system", "--shared", *LOGIN).exit_code == 0
        Path(name, "var", "queue").mkdir(mode=0o700)  # as a restore by root leaves it
        result = CliRunner().invoke(cli, ["check-config", "--config", str(etc / "node.toml")])
    assert (result.exit_code, f"cannot write to {name}/var/queue" in result.stderr) == (78, True)


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can read more than the node's user")
def test_the_closed_folder_behind_a_link_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    user = pwd.getpwnam("nobody")
    monkeypatch.setattr(system_service, "find_owner", lambda: system_service.Owner(user.pw_uid, user.pw_gid))
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        Path(name).chmod(0o755)
        monkeypatch.setattr(system_service, "CONFIGURATION", etc := Path(name, "etc"))
        monkeypatch.setattr(system_service, "STATE", Path(name, "var"))
        assert run("init", "--system", "--shared", *LOGIN).exit_code == 0
        Path(name, "live").mkdir(mode=0o755)
        Path(name, "archive").mkdir(mode=0o700)
        (etc / "smart-host.password").rename(Path(name, "archive", "1"))
        Path(name, "live", "password").symlink_to("../archive/1")
        (etc / "smart-host.password").symlink_to(Path(name, "live", "password"))
        result = CliRunner().invoke(cli, ["check-config", "--config", str(etc / "node.toml")])
    assert f"may not enter {name}/archive;" in result.stderr
