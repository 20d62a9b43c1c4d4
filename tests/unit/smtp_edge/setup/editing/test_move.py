"""`init --system --move` gives a service that can use all of its paths, or changes nothing."""

import itertools
import os
import pwd
import re
import shutil
import socket
import subprocess
import tempfile
import typing
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner, Result
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from smtp_edge.cli import cli
from smtp_edge.config.setting_paths import list_setting_paths
from smtp_edge.config.settings import NodeSettings, Settings, SinkSettings
from smtp_edge.config.values.section import Section, list_keys
from smtp_edge.core.queue.folder.layout import DirectoryLock
from smtp_edge.setup.editing import move, service_paths
from smtp_edge.setup.editing.move import _check_as_service
from smtp_edge.setup.new_node import system_service
from smtp_edge.testing.ports import find_port
from tests.unit.smtp_edge.cli.setup import new_nodes

LOGIN = ("--smart-host", "smtp.example.net:587", "--smart-host-user", "relay")
ABSENT = "192.0.2.99"
AS_ROOT = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
LISTEN = re.compile(r'(?m)^(listen = "[\d.]*):\d+')
OAUTH = '[[oauth]]\nname = "login"\ncommand = {}'


def sink(use: str, settings: str) -> str:
    return f'[[sink]]\nuse = "{use}"\nwith = {{ {settings} }}'


@pytest.fixture
def tmp_path() -> Iterator[Path]:
    """A folder that every user may enter, unlike those of pytest."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.fixture(autouse=True)
def etc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The configuration folder of a machine that hides only `home`, and whose service runs as the tests' user."""
    for name, folder in (("CONFIGURATION", "etc"), ("STATE", "var"), ("SYSTEMD", "absent")):
        monkeypatch.setattr(system_service, name, tmp_path / folder)
    monkeypatch.setattr(system_service, "find_owner", lambda: system_service.Owner(os.geteuid(), os.getegid()))
    monkeypatch.setattr(service_paths, "HIDDEN_FOLDERS", (str(tmp_path / "home"),))
    monkeypatch.setattr(move, "_check_as_service", lambda *_: None)
    monkeypatch.setattr(os, "sync", lambda: None)
    return tmp_path / "etc"


@pytest.fixture
def relay(tmp_path: Path, request: pytest.FixtureRequest) -> Path:
    """The folder of a node on loopback as 0.8.0 wrote it, with a file in its queue."""
    folder = tmp_path / "relay"
    options = [*getattr(request, "param", ["--shared"]), *LOGIN]
    assert CliRunner().invoke(cli, ["init", str(folder), *options], input="secret\n").exit_code == 0
    for file in folder.glob("*.toml"):
        file.write_text(re.sub(r"(?m)^(loopback|when_drained) .*\n", "", file.read_text()))
    for file in folder.glob("*.toml"):  # other tests may take the usual ports at any time
        file.write_text(LISTEN.sub(lambda key: f"{key[1]}:{find_port(set())}", file.read_text()))
    (folder / "data/queue").mkdir(parents=True)
    (folder / "data/queue/queue.db").write_text("mail")
    return folder


@pytest.mark.parametrize("relay", [(), ("--shared",)], ids=["one file", "shared"], indirect=True)
def test_a_moved_node_keeps_its_secrets_port_and_queue(etc: Path, relay: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(move, "check_machine", lambda _address: None)
    port = new_nodes.settings(relay).listener[0].listen.partition(":")[2]
    result = new_nodes.run("init", "--system", "--move", relay, "--address", ABSENT, "--allow", "10.0.0.0/8")
    assert result.exit_code == 0, result.output
    moved = new_nodes.settings(etc)
    (listener,) = moved.listener
    assert (listener.listen, listener.loopback, listener.when_drained) == (f"{ABSENT}:{port}", True, "refuse")
    assert "10.0.0.0/8" in map(str, listener.allow_networks)
    assert (etc / "smart-host.password").read_text() == "secret"
    assert (etc / "ca.key").stat().st_mode & 0o777 == 0o600
    assert moved.cluster.key.read_bytes() == (relay / "node.key").read_bytes()
    assert (moved.node.data_dir / "queue/queue.db").read_text() == "mail"
    assert not (relay / "node.toml").exists(), "the old node would send the same mail"


def test_a_moved_node_keeps_the_keys_of_its_workers(etc: Path, relay: Path) -> None:
    assert new_nodes.run("workers", "2", "--config", relay / "node.toml").exit_code == 0
    result = new_nodes.run("init", "--system", "--move", relay)
    assert result.exit_code == 0, result.output
    assert new_nodes.settings(etc).cluster.key.with_name("node-2.key").exists()


def test_a_running_node_is_not_moved(etc: Path, relay: Path) -> None:
    lock = DirectoryLock(relay / "data/queue")
    lock.acquire("run")
    result = new_nodes.run("init", "--system", "--move", relay)
    lock.release()
    assert f"stop it with `kill {os.getpid()}`" in result.stderr
    assert not etc.exists()


def test_a_node_is_not_moved_onto_a_taken_port(etc: Path, relay: Path) -> None:
    old_port = new_nodes.settings(relay).listener[0].listen.partition(":")[2]
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        for file in relay.glob("*.toml"):
            file.write_text(file.read_text().replace(f':{old_port}"', f':{port}"'))
        assert f"cannot listen on 127.0.0.1:{port}" in new_nodes.run("init", "--system", "--move", relay).stderr
    assert (relay / "node.toml").exists()


def move_node(relay: Path, section: str = "") -> Result:
    with (relay / "cluster.toml").open("a") as file:
        file.write(f"\n{section}\n" if section else "")
    return new_nodes.run("init", "--system", "--move", relay)


def assert_refused(result: Result, relay: Path, said: str) -> None:
    assert (result.exit_code, said in result.stderr) == (1, True), result.output
    assert (relay / "node.toml").exists()
    assert not system_service.CONFIGURATION.exists()
    assert not system_service.STATE.exists()


def give_away(folder: Path, user: str = "nobody") -> None:
    for path in (folder, *folder.rglob("*")):
        os.lchown(path, pwd.getpwnam(user).pw_uid, pwd.getpwnam(user).pw_gid)


@pytest.mark.parametrize("place", ["relay", "home"])
@pytest.mark.parametrize(
    ("section", "key"),
    [
        (sink("archive", 'folder = "PLACE"'), "sink[0].with.folder"),
        (sink("maildir", 'root = "PLACE/new"'), "sink[0].with.root"),
        (sink("exec", 'command = ["PLACE/filter"]'), "sink[0].with.command"),
        (sink("exec", 'command = ["/bin/sh", "-c", "cat > PLACE/last"]'), "sink[0].with.command"),
        (sink("sql", 'url = "sqlite+aiosqlite:///PLACE/mail.db"'), "sink[0].with.url"),
        (sink("milter", 'address = "unix:PLACE/socket"'), "sink[0].with.address"),
        (sink("own:Sink", 'places = { first = ["PLACE/a"] }'), "sink[0].with.places.first[0]"),
        (OAUTH.format('["PLACE/token"]'), "oauth[0].command"),
        (OAUTH.format('["/bin/cat", "--file=PLACE/token"]'), "oauth[0].command"),
        ('[[smart_host]]\nname = "store"\nsocket = "PLACE/lmtp"', "smart_host[1].socket"),
        ('[mta_sts]\nca = "PLACE/ca.pem"', "mta_sts.ca"),
    ],
)
def test_a_path_that_the_service_cannot_see_is_refused(relay: Path, place: str, section: str, key: str) -> None:
    folder = relay.parent / place / "kept"
    folder.mkdir(parents=True)
    assert_refused(move_node(relay, section.replace("PLACE", str(folder))), relay, f"{key}: the service could not")


@pytest.mark.parametrize(
    ("section", "said"),
    [
        (OAUTH.format('["./token"]'), "could not find the program token"),
        (OAUTH.format('["absent-program"]'), "could not find the program absent-program"),
        (OAUTH.format('["cat", "smart-host.password"]'), "could not find smart-host.password"),
        (sink("archive", 'folder = "TOP/var/archive"'), "it must exist"),
        (OAUTH.format('["TOP/script"]'), "which the first line of"),
        ('[[smart_host]]\nname = "store"\nsocket = "lmtp"', "no file that can be copied"),
    ],
)
def test_what_works_only_in_the_users_surroundings_is_refused(relay: Path, section: str, said: str) -> None:
    (relay.parent / "script").write_text(f"#!{relay.parent}/home/venv/bin/python\n")
    (relay.parent / "script").chmod(0o755)
    assert_refused(move_node(relay, section.replace("TOP", str(relay.parent))), relay, said)


@pytest.mark.parametrize(
    "section",
    [
        OAUTH.format('["cat", "-v", "/dev/null"]'),
        sink("own:Sink", 'stage = "data", path = "/hooks/mail", delimiter = "/", url = "https://a.example/tmp/x"'),
        sink("milter", 'address = "unix:/run/absent.sock"'),
    ],
)
def test_text_that_is_no_path_and_a_program_of_the_system_are_no_obstacle(relay: Path, section: str) -> None:
    result = move_node(relay, section)
    assert result.exit_code == 0, result.output


@pytest.mark.parametrize("is_allowed", [False, True])
def test_the_unit_must_let_the_service_write_to_a_sinks_folder(
    relay: Path, monkeypatch: pytest.MonkeyPatch, is_allowed: bool
) -> None:
    archive = relay.with_name("archive")
    archive.mkdir()
    shown = f"ReadWritePaths=-/var/mail/vhosts {archive if is_allowed else ''}\nProtectSystem=strict\n"
    monkeypatch.setattr(system_service, "SYSTEMD", relay.parent)
    monkeypatch.setattr(subprocess, "run", lambda *_, **__: SimpleNamespace(stdout=shown, returncode=0))
    result = move_node(relay, sink("archive", f'folder = "{archive}"'))
    assert (result.exit_code, f"add `ReadWritePaths={archive}`" in result.stderr) == (
        int(not is_allowed),
        not is_allowed,
    )


@AS_ROOT
def test_the_service_must_own_all_of_a_sinks_folder(relay: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    user = pwd.getpwnam("nobody")
    monkeypatch.setattr(system_service, "find_owner", lambda: system_service.Owner(user.pw_uid, user.pw_gid))
    archive = relay.with_name("archive")
    archive.mkdir()
    give_away(archive)
    (archive / "2027").mkdir()
    assert_refused(move_node(relay, sink("archive", f'folder = "{archive}"')), relay, f"chown -R smtpmesh: {archive}")
    give_away(archive)
    assert move_node(relay).exit_code == 0
    assert (system_service.STATE / "queue/queue.db").owner() == "nobody"


@pytest.mark.slow
def test_a_sink_that_the_services_program_lacks_is_refused(relay: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(move, "_check_as_service", _check_as_service)
    assert_refused(move_node(relay, sink("only_in_the_users_python:Sink", "")), relay, "only_in_the_users_python")


def test_a_file_of_any_setting_is_taken_along(etc: Path, relay: Path) -> None:
    (relay / "pki").mkdir()
    (relay / "ca.crt").rename(relay / "pki/ca.crt")
    (relay / "pki/revocations").mkdir()
    (relay / "pki/revocations/a.revoked").write_text("revoked")
    (relay / "node.toml").write_text((relay / "node.toml").read_text().replace('"ca.crt"', '"pki/ca.crt"'))
    assert "Delete it" in move_node(relay).stdout
    assert (etc / "pki/revocations/a.revoked").read_text() == "revoked"
    assert new_nodes.settings(etc).cluster.ca.is_file()


def test_a_folder_with_the_only_copy_of_a_file_is_not_to_be_deleted(relay: Path) -> None:
    (relay / "archive/2027").mkdir(parents=True)
    (relay / "archive/2027/a.eml").write_text("mail")
    said = move_node(relay).stdout
    assert "because no setting names them: archive." in said
    assert "Delete" not in said


@pytest.mark.parametrize("link", ["data/link", "data/queue/lock", "data", "ca.key", "node.key", "cluster.toml"])
def test_a_link_out_of_the_folder_is_refused(relay: Path, link: str) -> None:
    outside = relay.with_name("outside")
    if (relay / link).exists():
        (relay / link).rename(outside)
    else:
        outside.write_text("untouched")
    before = outside.stat()
    (relay / link).symlink_to(outside)
    assert_refused(new_nodes.run("init", "--system", "--move", relay), relay, f"{relay / link} leads to {outside}")
    assert outside.stat().st_mtime_ns == before.st_mtime_ns


@pytest.mark.parametrize("link", ["secrets", "secrets/password"])
def test_a_link_to_a_file_that_a_setting_names_stays_a_link(etc: Path, relay: Path, link: str) -> None:
    outside = relay.with_name("secrets")
    outside.mkdir()
    (relay / "smart-host.password").rename(outside / "password")
    (relay / link).parent.mkdir(exist_ok=True)
    (relay / link).symlink_to(relay.parent / link)
    (relay / "data/inner").symlink_to(relay / "data/queue")
    shared = relay / "cluster.toml"
    shared.write_text(shared.read_text().replace("smart-host.password", "secrets/password"))
    assert move_node(relay).exit_code == 0
    assert (etc / "secrets/password").readlink() == outside / "password"
    assert (system_service.STATE / "inner").resolve() == system_service.STATE / "queue"


@AS_ROOT
def test_root_copies_nothing_that_the_folders_owner_cannot_read(relay: Path) -> None:
    give_away(relay)
    secret = relay.with_name("secret")
    secret.touch(mode=0o600)
    (relay / "data/hard-link").hardlink_to(secret)
    assert_refused(move_node(relay), relay, "the rights of the owner")
    (relay / "data/hard-link").unlink()
    assert move_node(relay).exit_code == 0


def test_lost_and_found_is_no_obstacle_and_stays(etc: Path, relay: Path) -> None:
    folders = [place / "lost+found" for place in (etc, system_service.STATE, relay / "data")]
    for folder in folders:
        folder.mkdir(parents=True)
    with_socket = (relay / "cluster.toml").read_text() + '[[smart_host]]\nname = "store"\nsocket = "lmtp"\n'
    shutil.copy(relay / "cluster.toml", relay.with_name("kept"))
    (relay / "cluster.toml").write_text(with_socket)
    assert move_node(relay).exit_code == 1
    assert sorted(relay.parent.glob("[ev]*/*")) == folders[:2]
    relay.with_name("kept").rename(relay / "cluster.toml")
    assert move_node(relay).exit_code == 0


def test_a_queue_that_is_in_the_way_is_kept(relay: Path) -> None:
    (system_service.STATE / "queue").mkdir(parents=True)
    assert "is not empty" in move_node(relay).stderr
    assert (system_service.STATE / "queue").exists()


def test_a_node_is_not_moved_a_second_time(etc: Path, relay: Path) -> None:
    assert move_node(relay).exit_code == 0
    shutil.rmtree(etc)
    assert "has been moved before" in move_node(relay).stderr


@pytest.mark.slow
def test_a_move_that_is_killed_at_any_step_can_be_repeated(
    etc: Path, relay: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The folders are photographed before each change, as a kill would leave them."""
    top = relay.parent
    names = ("relay", "etc", "var")
    numbers = itertools.count()

    def photograph_before(function):
        def call(*arguments, **options):
            photo = top / "photos" / str(next(numbers))
            script = f"mkdir -p {photo} && cd {top} && cp -a {' '.join(names)} {photo}"
            subprocess.run(["sh", "-c", script], capture_output=True, check=False)
            return function(*arguments, **options)

        return call

    with monkeypatch.context() as patch:
        for name in ("mkdir", "rename", "replace", "utime", "lchown", "chmod"):
            patch.setattr(os, name, photograph_before(getattr(os, name)))
        patch.setattr(system_service, "start_service", photograph_before(lambda: False))
        assert move_node(relay).exit_code == 0
    photos = list(top.glob("photos/*"))
    assert len(photos) > 20
    for photo in photos:
        assert len(list(photo.glob("*/node.toml"))) <= 1, "two nodes would send the same mail"
        for name in names:
            shutil.rmtree(top / name)
            if (photo / name).exists():
                (photo / name).rename(top / name)
        result = move_node(relay)
        assert result.exit_code == 0, result.output
        assert (new_nodes.settings(etc).node.data_dir / "queue/queue.db").read_text() == "mail"
        assert not (relay / "node.toml").exists()


def test_a_finished_move_is_not_repeated_with_other_options(etc: Path, relay: Path) -> None:
    def move(network: str) -> Result:
        return new_nodes.run("init", "--system", "--move", relay, "--address", "127.0.0.2", "--allow", network)

    assert [move("127.0.8.0/24").exit_code for _ in range(2)] == [0, 0]
    result = move("127.0.9.0/24")
    assert (result.exit_code, "with other options" in result.stderr) == (1, True)


def list_path_keys(kind: type[Section], place: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    for field in list_keys(kind).values():
        for part in (field.type, *typing.get_args(field.type)):
            if part is Path:
                yield (*place, field.name)
            elif isinstance(part, type) and issubclass(part, Section):
                yield from list_path_keys(part, (*place, field.name))


@pytest.mark.parametrize("key", list(list_path_keys(Settings)), ids=".".join)
def test_every_setting_of_the_type_path_is_found(key: tuple[str, str]) -> None:
    field = next(field for field in list_keys(Settings).values() if field.name == key[0])
    kind = next(part for part in (field.type, *typing.get_args(field.type)) if isinstance(part, type))
    required = {item.name: "x" for item in list_keys(kind).values() if item.required}
    section = kind(**required | {key[1]: Path("/somewhere")})
    value = (section,) if typing.get_origin(field.type) is tuple else section
    settings = replace(Settings(node=NodeSettings(name="a")), **{key[0]: value})
    assert Path("/somewhere") in [item.path for item in list_setting_paths(settings)]


@given(st.text("a/.:=- '?"), st.sampled_from(["", "unix:", "sqlite:///", "--to=", "run -x ", "pg://h/d?root="]))
def test_a_path_is_found_in_any_text_of_a_plug_in(other: str, before: str) -> None:
    plug_in = SinkSettings(use="own:Sink", with_={"other": other, "place": f"{before}/home/ann/x"})
    found = list_setting_paths(Settings(node=NodeSettings(name="a"), sink=(plug_in,)))
    assert Path("/home/ann/x") in [item.path for item in found if item.key == "sink[0].with.place"]
