"""`smtpmesh import postfix` with copies: what it prints and writes, and its exit codes."""

import json
import os
import stat
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from smtp_edge.cli import cli
from smtp_edge.cli.setup import import_postfix
from smtp_edge.tools.postfix_import import service_access
from smtp_edge.tools.postfix_import.reading.defaults import STANDARD_SERVICES

MAIN = """\
compatibility_level = 3.6
myhostname = relay.example.org
mydestination =
mynetworks = 127.0.0.0/8
relayhost = [smtp.example.net]:587
smtp_tls_security_level = secure
smtp_sasl_auth_enable = yes
smtp_sasl_password_maps = static:ann:s3cret
"""


@pytest.fixture
def copies(tmp_path: Path) -> Path:
    (tmp_path / "postfix").mkdir()
    (tmp_path / "postfix/main.cf").write_text(MAIN)
    (tmp_path / "postfix/master.cf").write_text(STANDARD_SERVICES)
    return tmp_path / "postfix"


def smtpmesh(*words: object) -> Result:
    return CliRunner().invoke(cli, list(map(str, words)), catch_exceptions=False)


def test_a_whole_import_passes_check_config_and_keeps_the_password_private(copies: Path, tmp_path: Path) -> None:
    done = smtpmesh("import", "postfix", copies, "--to", tmp_path / "node")
    assert (done.exit_code, "s3cret" in done.output) == (0, False)
    assert smtpmesh("check-config", "--config", tmp_path / "node/node.toml").exit_code == 0
    (file,) = [path for path in (tmp_path / "node").iterdir() if b"s3cret" in path.read_bytes()]
    assert stat.S_IMODE(file.stat().st_mode) == 0o600


def test_an_import_asks_for_second_copies_unless_the_node_has_its_own_number(copies: Path, tmp_path: Path) -> None:
    config = tmp_path / "node/node.toml"
    smtpmesh("import", "postfix", copies, "--to", config.parent)
    assert tomllib.loads(config.read_text())["queue"]["copies"] == "auto"
    config.write_text(config.read_text().replace('copies = "auto"', "copies = 1"))
    smtpmesh("import", "postfix", copies, "--to", config.parent, "--replace")
    assert tomllib.loads(config.read_text())["queue"]["copies"] == 1


def test_a_trial_writes_nothing_and_a_difference_gives_exit_code_1(copies: Path, tmp_path: Path) -> None:
    (copies / "main.cf").write_text(MAIN + "soft_bounce = yes\n")
    before = set(tmp_path.rglob("*"))
    done = smtpmesh("import", "postfix", copies, "--json")
    assert (done.exit_code, list(json.loads(done.stdout)["not_taken"])) == (1, ["soft_bounce"])
    assert set(tmp_path.rglob("*")) == before


def test_a_result_that_cannot_start_says_why(copies: Path) -> None:
    (copies / "main.cf").write_text(
        MAIN + "smtpd_tls_security_level = encrypt\nsmtpd_tls_cert_file = /etc/postfix/a.pem"
    )
    done = smtpmesh("import", "postfix", copies)
    assert done.exit_code == 1
    assert "check-config refuses the result:\n  listener[0].certificate: /etc/postfix/a.pem" in done.output


def test_an_existing_node_is_replaced_only_on_request_and_keeps_its_identity(copies: Path, tmp_path: Path) -> None:
    node = tmp_path / "node"
    smtpmesh("init", node, "--name", "first")
    before = {path.name: path.read_bytes() for path in node.iterdir()}
    refused = smtpmesh("import", "postfix", copies, "--to", node)
    assert (refused.exit_code, "--replace" in refused.output) == (1, True)
    assert {path.name: path.read_bytes() for path in node.iterdir()} == before

    for _ in range(2):
        assert smtpmesh("import", "postfix", copies, "--to", node, "--replace").exit_code == 0
    assert (node / "node.toml.before-import").read_bytes() == before["node.toml"]
    assert (node / "node.key").read_bytes() == before["node.key"]
    settings = tomllib.loads((node / "node.toml").read_text())
    assert (settings["node"]["name"], settings["smart_host"][0]["host"]) == ("first", "smtp.example.net")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another group")
def test_the_group_of_a_system_service_can_read_the_new_files(copies: Path, tmp_path: Path) -> None:
    node = tmp_path / "node"
    smtpmesh("init", node)
    os.chown(node / "node.toml", 0, 4711)
    (node / "node.toml").chmod(0o640)
    smtpmesh("import", "postfix", copies, "--to", node, "--replace")
    files = [(node / name).stat() for name in ("node.toml", "smtp.example.net.password")]
    assert [(file.st_gid, stat.S_IMODE(file.st_mode)) for file in files] == [(4711, 0o640)] * 2


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can try the rights of another user")
def test_a_file_that_the_system_service_cannot_read_is_named(
    copies: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service_access, "CONFIGURATION", tmp_path / "node")
    monkeypatch.setattr(service_access, "ACCOUNT", "nobody")
    (copies / "virtual").write_text("a@example.org b@example.org\n")
    (copies / "virtual").chmod(0o600)
    (copies / "main.cf").write_text(MAIN + "virtual_alias_maps = hash:/etc/postfix/virtual, regexp:{{/etc/ a@b.test}}")
    done = smtpmesh("import", "postfix", copies, "--to", tmp_path / "node", "--json")
    assert (done.exit_code, list(json.loads(done.stdout)["not_taken"])) == (1, [str(copies / "virtual")])


@pytest.mark.parametrize(
    "lines",
    [
        "transport_maps = inline:{ann@example.org=smtp:[store.example.org]}",
        "content_filter = smtp:[127.0.0.1]:10024",
        "smtpd_authorized_xclient_hosts = 127.0.0.1\nsmtpd_authorized_xforward_hosts = 127.0.0.1",
    ],
)
def test_check_config_finds_nothing_unused_in_the_result(copies: Path, lines: str) -> None:
    (copies / "main.cf").write_text(f"{MAIN}inet_interfaces = loopback-only\nsmtp_sasl_auth_enable = no\n{lines}")
    result = json.loads(smtpmesh("import", "postfix", copies, "--json").stdout)
    assert (result["problems"], result["warnings"]) == ([], [])


@pytest.mark.parametrize(
    ("content", "cause"),
    [(b"oops\n", "line 1"), (b"a = \xe4\n", "not UTF-8"), (b"message_size_limit = 10M\n", "must be a number")],
)
def test_a_configuration_that_cannot_be_read_gives_exit_code_78(copies: Path, content: bytes, cause: str) -> None:
    (copies / "main.cf").write_bytes(content)
    done = smtpmesh("import", "postfix", copies, "--to", copies / "node")
    assert (done.exit_code, cause in done.output, (copies / "node").exists()) == (78, True, False)


@pytest.fixture
def without_root_alias(copies: Path) -> Path:
    (copies / "main.cf").write_text(MAIN + "mydestination = localhost\nmyorigin = localhost\n")
    (copies / "aliases").write_text("postmaster: root\n")
    (copies / "passwd").write_text("root:x:0:0::/root:/bin/sh\ndaemon:x:1:1::/:/bin/false\n")
    return copies


def test_the_address_for_root_is_an_option(without_root_alias: Path, tmp_path: Path) -> None:
    command = "import", "postfix", without_root_alias
    done = smtpmesh(*command)
    assert (done.exit_code, "`--root-alias you@example.org`" in " ".join(done.output.split())) == (1, True)
    for wrong in ("ann", "|cat@a.test", "a@a.test\nann: b@b.test"):
        assert smtpmesh(*command, "--root-alias", wrong).exit_code == 2
    assert smtpmesh(*command, "--root-alias", "ops@a.test", "--to", tmp_path / "node").exit_code == 0
    assert (tmp_path / "node/system.aliases").read_text().startswith("root: ops@a.test\ndaemon: root@localhost\n")


@pytest.mark.parametrize(("typed", "code"), [("ops\nops@a.test\n", 0), ("\n", 1)])
def test_a_terminal_is_asked_for_the_address_for_root(
    without_root_alias: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, typed: str, code: int
) -> None:
    monkeypatch.setattr(import_postfix, "_is_interactive", lambda: True)
    words = ["import", "postfix", str(without_root_alias), "--to", str(tmp_path / "node")]
    assert CliRunner().invoke(cli, words, input=typed, catch_exceptions=False).exit_code == code
    assert ("ops@a.test" in (tmp_path / "node/system.aliases").read_text()) == (code == 0)


def test_an_import_that_drops_the_shared_file_says_so_once(copies: Path, tmp_path: Path) -> None:
    node = tmp_path / "node"
    smtpmesh("init", node, "--shared")
    said = [smtpmesh("import", "postfix", copies, "--to", node, "--replace").output for _ in range(2)]
    assert [f"no longer includes {node}/cluster.toml" in output for output in said] == [True, False]
    (node / "cluster.toml").rename(node / "cluster.old")
    assert smtpmesh("split-config", "--config", node / "node.toml").exit_code == 0


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can try the rights of another user")
def test_the_system_service_gets_a_copy_of_the_key_that_the_package_made(
    copies: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service_access, "CONFIGURATION", tmp_path / "node")
    monkeypatch.setattr(service_access, "ACCOUNT", "nobody")
    monkeypatch.setattr(service_access, "PACKAGE_KEYS", [str(key := copies / "key")])
    key.write_text("the key")
    key.chmod(0o600)
    tls = f"smtpd_tls_security_level = may\nsmtpd_tls_cert_file = /dev/null\nsmtpd_tls_key_file = {key}"
    (copies / "main.cf").write_text(MAIN + tls)
    done = smtpmesh("import", "postfix", copies, "--to", tmp_path / "node", "--json")
    assert (json.loads(done.stdout)["not_taken"], (tmp_path / "node/self-signed.key").read_text()) == ({}, "the key")
