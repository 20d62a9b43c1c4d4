"""`smtpmesh renew` and `revoke`: files that a node takes, and nothing changed when something is wrong."""

import os
import shutil
import stat
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from gossip.pki.identity import Authority, Identity, IdentityError
from gossip.pki.revocation_files import load_revocations
from smtp_edge.config.load import load_configuration
from smtp_edge.setup.new_node import certificates
from tests.unit.smtp_edge.cli.setup.new_nodes import run

NOW = datetime.now(UTC)
FREE_ADDRESS = f"127.78.{os.getpid() // 250 % 250}.{os.getpid() % 250 + 1}"
"""A loopback address of this process alone, so that the usual ports are free on it."""


def identity(folder: Path) -> Identity:
    return Identity.load(folder / "ca.crt", folder / "node.crt", folder / "node.key")


@pytest.fixture
def first(tmp_path: Path) -> Path:
    assert run("init", tmp_path / "relay-a", "--cluster", "east", "--address", FREE_ADDRESS).exit_code == 0
    return tmp_path / "relay-a"


@pytest.fixture
def second(first: Path) -> Path:
    folder = first.parent / "relay-b"
    assert run("init", folder, "--from", first, "--address", FREE_ADDRESS).exit_code == 0
    return folder


def contents(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


# -- renew -------------------------------------------------------------------------------------------------------------


def test_renew_changes_the_certificate_and_nothing_else(first: Path, second: Path) -> None:
    before, node_id = contents(second), identity(second).node_id
    result = run("renew", second, "--from", first, "--days", "9")
    assert result.exit_code == 0, result.output
    until = f"{datetime.now(UTC) + timedelta(days=9):%Y-%m-%d}"
    assert result.stdout.splitlines() == [
        f"{second}/node.crt: node {node_id}, valid until {until}",
        "A running node uses it within seconds; no reload is needed.",
    ]
    after = contents(second)
    assert {name for name in before | after if before.get(name) != after.get(name)} == {"node.crt"}
    assert identity(second).node_id == node_id
    assert stat.S_IMODE((second / "node.crt").stat().st_mode) == 0o644


def test_renew_takes_the_certificate_that_the_configuration_names(first: Path, second: Path) -> None:
    (second / "node.crt").rename(second / "mine.crt")
    config = second / "node.toml"
    config.write_text(config.read_text().replace("node.crt", "mine.crt"))
    assert run("renew", second, "--from", first).stdout.startswith(f"{second}/mine.crt: node ")
    assert not (second / "node.crt").exists()


@pytest.fixture
def state(first: Path, second: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Make `first` this machine's system service, and `second` a copy of another machine's. Return the state folder."""
    folder = first.parent / "state"
    folder.mkdir()
    for name in ("node.crt", "node.key"):
        shutil.move(first / name, folder)
    for config in (first / "node.toml", second / "node.toml"):
        text = config.read_text()
        config.write_text(text.replace('"node.crt', f'"{folder}/node.crt').replace('"node.key', f'"{folder}/node.key'))
    monkeypatch.setattr(certificates, "CONFIGURATION", first)
    monkeypatch.setattr(certificates, "STATE", folder)
    return folder


def test_a_copy_of_a_system_node_never_changes_this_machines_files(first: Path, second: Path, state: Path) -> None:
    before = contents(state)
    assert run("renew", second, "--from", first).stdout.startswith(f"{second}/node.crt: node ")
    assert run("workers", "2", "--config", second / "node.toml", "--from", first).exit_code == 0
    assert (second / "node-2.key").exists()
    (second / "node.crt").unlink()
    assert f"{second}/node.crt: No such file" in run("renew", second, "--from", first).stderr
    assert contents(state) == before


def test_a_system_node_is_renewed_in_its_state_folder(first: Path, state: Path) -> None:
    assert run("renew", first, "--from", first).stdout.startswith(f"{state}/node.crt: node ")


def test_the_only_node_of_a_machine_may_use_the_state_folder(first: Path, second: Path, state: Path) -> None:
    (first / "node.toml").unlink()
    assert run("renew", second, "--from", first).stdout.startswith(f"{state}/node.crt: node ")


def new_authority(folder: Path) -> Authority:
    """Another authority of the same cluster, in a folder beside the nodes'."""
    folder.mkdir()
    authority = Authority.create("east", at=NOW)
    authority.save(folder / "ca.crt", folder / "ca.key")
    return authority


def test_an_authority_is_exchanged_for_another_step_by_step(first: Path, second: Path) -> None:
    new = new_authority(first.parent / "ca2")
    both = (first / "ca.crt").read_bytes() + new.certificate_pem
    for folder in (first, second, first.parent / "ca2"):
        (folder / "ca.crt").write_bytes(both)
    ids = [identity(folder).node_id for folder in (first, second)]
    assert run("renew", second, "--from", first.parent / "ca2").exit_code == 0
    assert identity(first).member(identity(second).certificate_der, at=datetime.now(UTC)).node_id == ids[1]
    assert run("renew", first, "--from", first.parent / "ca2").exit_code == 0
    for folder in (first, second):
        (folder / "ca.crt").write_bytes(new.certificate_pem)
    assert [identity(folder).node_id for folder in (first, second)] == ids


def test_a_node_made_during_a_rotation_gets_the_whole_bundle(first: Path) -> None:
    bundle = (first / "ca.crt").read_bytes() + Authority.create("east", at=NOW).certificate_pem
    (first / "ca.crt").write_bytes(bundle)
    folder = first.parent / "relay-c"
    assert run("init", folder, "--from", first, "--address", FREE_ADDRESS).exit_code == 0
    assert (folder / "ca.crt").read_bytes() == bundle


def test_a_certificate_that_its_own_node_would_not_take_is_not_written(first: Path, second: Path) -> None:
    new = new_authority(first.parent / "ca2")
    (first.parent / "ca2" / "ca.crt").write_bytes(new.certificate_pem + (first / "ca.crt").read_bytes())
    before = contents(second)
    result = run("renew", second, "--from", first.parent / "ca2")
    assert result.exit_code == 1
    assert result.stderr == (
        f"smtpmesh: {second}/ca.crt does not know the authority in {first.parent}/ca2; "
        "add its certificate there, on every node, before renewing\n"
    )
    assert contents(second) == before


def test_a_stranger_is_not_renewed(first: Path, tmp_path: Path) -> None:
    stranger = tmp_path / "stranger"
    assert run("init", stranger, "--cluster", "east", "--address", FREE_ADDRESS).exit_code == 0
    before = contents(stranger)
    result = run("renew", stranger, "--from", first)
    assert result.exit_code == 1
    assert result.stderr == (
        f"smtpmesh: {stranger}/node.crt is not renewed: the certificate was not issued by this cluster's authority\n"
    )
    assert contents(stranger) == before


@pytest.mark.parametrize(
    ("name", "content", "words"),
    [
        ("node.crt", None, "node.crt: No such file or directory"),
        ("node.crt", "garbage", "node.crt: it is not a PEM certificate"),
        ("ca.crt", "garbage", "ca.crt is not a PEM certificate"),
    ],
)
def test_renew_names_the_file_at_fault(first: Path, second: Path, name: str, content: str | None, words: str) -> None:
    (second / name).unlink() if content is None else (second / name).write_text(content)
    result = run("renew", second, "--from", first)
    assert result.exit_code == 1
    assert words in result.stderr


def test_both_want_the_authoritys_key(first: Path, second: Path) -> None:
    for words in (["renew", first], ["revoke", identity(first).node_id]):
        result = run(*words, "--from", second)
        assert result.exit_code == 1
        assert result.stderr.startswith(f"smtpmesh: there is no {second}/ca.key; name the folder")


# -- revoke ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("named_by", ["node id", "certificate"])
def test_revoke_writes_what_the_other_nodes_take(
    first: Path, second: Path, named_by: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder, node_id = first / "revocations", identity(second).node_id
    folder.mkdir()
    monkeypatch.chdir(folder)
    node = node_id if named_by == "node id" else second / "node.crt"
    result = run("revoke", node, "--from", first, "--reason", "stolen disk")
    assert result.exit_code == 0, result.output
    assert result.stdout.startswith(f"{node_id}.revoked revokes the node {node_id} of the cluster east.")
    assert [path.name for path in folder.iterdir()] == [f"{node_id}.revoked"]
    assert load_configuration(first / "node.toml")[0].cluster.revocations_folder == folder
    ((body, signature),) = load_revocations(folder, identity(first))
    found = identity(first).check_revocation(body, signature)
    assert (found.node_id, found.reason) == (node_id, "stolen disk")


def test_revoke_overwrites_nothing(first: Path, tmp_path: Path) -> None:
    file = tmp_path / "x.revoked"
    file.write_text("precious")
    result = run("revoke", "0" * 32, "--from", first, "-o", file)
    assert result.exit_code == 1
    assert result.stderr == f"smtpmesh: {file} exists; name another with -o\n"
    assert file.read_text() == "precious"


@pytest.mark.parametrize(
    ("node", "reason", "output", "words"),
    [
        ("nobody", "", "x.revoked", "nobody is neither a node id (32 hexadecimal digits, see `smtpmesh nodes`) nor"),
        ("0" * 32, "two\nlines", "x.revoked", "one line of at most 200 printable characters"),
        ("0" * 32, "", "x.txt", "x.txt would not be read: the name must end in .revoked"),
        ("0" * 32, "", "absent/x.revoked", "absent/x.revoked: No such file or directory"),
    ],
)
def test_an_invalid_revocation_is_refused_with_an_explanation(
    first: Path, tmp_path: Path, node: str, reason: str, output: str, words: str
) -> None:
    result = run("revoke", node, "--from", first, "--reason", reason, "-o", tmp_path / output)
    assert result.exit_code == 1
    assert words in result.stderr
    assert not (tmp_path / output).exists()


def test_a_strangers_certificate_is_not_revoked(first: Path, tmp_path: Path) -> None:
    stranger = tmp_path / "stranger.crt"
    stranger.write_bytes(Authority.create("east", at=NOW).issue("x", at=NOW)[0])
    result = run("revoke", stranger, "--from", first, "-o", tmp_path / "x.revoked")
    assert result.exit_code == 1
    assert (
        result.stderr
        == f"smtpmesh: {stranger} is not revoked: the certificate was not issued by this cluster's authority\n"
    )


# -- check-config ------------------------------------------------------------------------------------------------------


def test_check_config_names_a_revocation_that_cannot_be_used(first: Path) -> None:
    (first / "revocations").mkdir()
    (first / "revocations" / "x.revoked").write_text("garbage")
    result = run("check-config", "--config", first / "node.toml")
    assert result.exit_code == 78
    assert result.stderr == (
        f"smtpmesh: {first}/node.toml: cluster.revocations: {first}/revocations/x.revoked: "
        "this is no file of `smtpmesh revoke` (line 11)\n"
    )


def test_a_folder_that_is_named_must_be_there(first: Path) -> None:
    config = first / "node.toml"
    config.write_text(config.read_text().replace('key = "node.key"', 'key = "node.key"\nrevocations = "gone"'))
    result = run("check-config", "--config", config)
    assert result.exit_code == 78
    assert result.stderr == (
        f"smtpmesh: {config}: cluster.revocations: {first}/gone is not a folder; create it, or remove the key"
        " (line 15)\n"
    )


def test_a_client_gets_a_certificate_and_nothing_else(first: Path) -> None:
    robot = first.parent / "robot"
    assert run("client-certificate", robot, "--from", first).exit_code == 0
    before = contents(robot)
    assert sorted(before) == ["ca.crt", "node.crt", "node.key"]
    assert "exists" in run("client-certificate", robot, "--from", first).stderr
    assert "--name" in run("client-certificate", first.parent / "a b", "--from", first).stderr
    assert contents(robot) == before


@pytest.mark.parametrize("is_renewed", [False, True])
def test_a_programs_certificate_is_only_for_the_admin_service(first: Path, is_renewed: bool) -> None:
    robot = first.parent / "robot"
    assert run("client-certificate", robot, "--from", first).exit_code == 0
    if is_renewed:
        assert run("renew", robot, "--from", first).exit_code == 0
    shown = Identity.load_caller(robot / "ca.crt", robot / "node.crt", robot / "node.key").certificate_der
    assert identity(first).caller(shown, at=datetime.now(UTC)).name == "robot"
    with pytest.raises(IdentityError, match="only for the admin service"):
        identity(first).member(shown, at=datetime.now(UTC))
    with pytest.raises(IdentityError, match="is a program's certificate"):
        identity(robot)
