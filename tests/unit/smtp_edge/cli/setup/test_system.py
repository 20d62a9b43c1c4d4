"""`init --system`, `join` and `check-config` on a machine that is not as the operator thinks."""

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
from tests.unit.smtp_edge.cli.setup import new_nodes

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
    result = run("init", "--system", *LOGIN, "--bounces-from", "app@example.org")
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


@pytest.mark.parametrize("options", [(), ("--shared",)])
def test_a_new_service_takes_mail_from_loopback_and_the_allowed_networks(etc: Path, options: tuple[str, ...]) -> None:
    run("init", "--system", *options, "--address", ABSENT, "--allow", "198.51.100.0/24", "--allow", "2001:db8::7")
    (listener,) = new_nodes.settings(etc).listener
    assert list(map(str, listener.allow_networks[:4])) == [
        "127.0.0.0/8",
        "::1/128",
        "198.51.100.0/24",
        "2001:db8::7/128",
    ]
    assert listener.when_drained == "refuse"


@pytest.mark.parametrize(
    ("network", "reason"),
    [
        ("0.0.0.0/0", "would make an open relay"),
        ("10.0.0.0/8, ::/0", "would make an open relay"),
        ("static:all", "is not a network"),
        ("", "is not a network"),
        ("10.0.0.1/8", "did you mean 10.0.0.0/8?"),
        ("10.0.0.0/8", "cannot reach 127.0.0.1"),
    ],
)
def test_allow_refuses_a_network_before_anything_is_asked(etc: Path, network: str, reason: str) -> None:
    result = run("init", "--system", *LOGIN, "--allow", network)
    assert reason in result.stderr
    assert (result.stdout, etc.exists()) == ("", False)


@pytest.mark.parametrize("options", [(), ("--shared",)])
@pytest.mark.parametrize("is_free", [True, False])
def test_loopback_is_left_to_a_server_that_has_it(
    etc: Path, other_server: socket.socket, monkeypatch: pytest.MonkeyPatch, options: tuple[str, ...], is_free: bool
) -> None:
    monkeypatch.setattr(provision, "is_missing", lambda _address: False)
    if is_free:
        other_server.close()
    result = run("init", "--system", *options, "--address", ABSENT)
    assert new_nodes.settings(etc).listener[0].loopback is is_free
    assert ("local programs must send to" in result.stdout) is not is_free
    assert ("does not listen on 127.0.0.1" in new_nodes.check(etc).output) is not is_free


def test_a_node_does_not_listen_in_the_place_of_its_smart_host(tmp_path: Path) -> None:
    run("init", str(tmp_path / "mx1"), "--address", ABSENT, "--smart-host", "localhost:2525")
    assert not new_nodes.settings(tmp_path / "mx1").listener[0].loopback


def test_invite_says_how_a_node_on_loopback_gets_an_address(tmp_path: Path) -> None:
    relay = tmp_path / "relay"
    run("init", str(relay))
    result = new_nodes.run("invite", "--config", relay / "node.toml", "--listen", "127.0.0.1:0", "--valid", "0.01s")
    assert f"smtpmesh init --system --move {relay} --address" in result.stderr


@pytest.mark.parametrize("listeners", ['[[listener]]\nname = "apps"\nlisten = ":2587"\n', ""])
def test_the_override_of_a_listener_that_is_gone_makes_no_listener(
    etc: Path, other_server: socket.socket, monkeypatch: pytest.MonkeyPatch, listeners: str
) -> None:
    monkeypatch.setattr(provision, "is_missing", lambda _address: False)
    run("init", "--system", "--shared", "--address", ABSENT)
    assert "is ignored" not in new_nodes.check(etc).output
    (etc / "cluster.toml").write_text(f'{listeners}[[route]]\nvia = ["mx"]\n')
    assert [listener.name for listener in new_nodes.settings(etc).listener] == (["apps"] if listeners else [])
    assert "the [[listener]] smtp in node.toml is ignored" in new_nodes.check(etc).output
    with (etc / "node.toml").open("a") as file:
        file.write('[[listener]]\nname = "own"\nlisten = ":2588"\nloopback = false\ntls = "wrong"\n')
    assert re.search(r"node.toml\S* .*listener\[1\].tls", new_nodes.check(etc).output)
