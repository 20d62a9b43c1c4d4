"""`dkim` and `user` edit the operator's files, and leave everything else in them as it was."""

import base64
import os
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import dns.zone
import pytest
from click.testing import CliRunner, Result
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.auth.users import read_users, set_user, verify_password
from smtp_edge.base.dns.answer import DnsAnswer, LookupFailed
from smtp_edge.base.dns.client import DnsClient
from smtp_edge.cli import cli
from smtp_edge.setup.dkim import find_record_fault

Run = Callable[..., Result]
NODE = '[node]\nname = "a"\n'
REST = """# our clients
[[listener]]
allow_networks = ["127.0.0.0/8"]
[[listener]]
name = "office"
listen = "127.0.0.1:2526"
allow_networks = ["192.0.2.0/24"]
[[listener]]
name = "inbound"
listen = "127.0.0.1:2527"
relay_domains = ["example.org"]
[[route]]
via = ["out"]
[[smart_host]]
name = "out"
host = "smtp.example.net"  # selector = "mesh"
"""
LOGINS = (
    '[[listener]]\nname = "{0}"\nlisten = "127.0.0.1:{1}"\ntls = "starttls"\ncertificate = "x"\nauth_users = "{0}"\n'
)
KEY = ed25519.Ed25519PrivateKey.from_private_bytes(bytes(32)).public_key()
P = base64.b64encode(KEY.public_bytes_raw()).decode()


@pytest.fixture(scope="module")
def rsa_key() -> rsa.RSAPrivateKey:
    return rsa.generate_private_key(65537, 2048)


@pytest.fixture
def config(tmp_path: Path) -> Path:
    assert CliRunner().invoke(cli, ["init", str(tmp_path / "a"), "--name", "a"]).exit_code == 0
    (tmp_path / "a" / "node.toml").write_text(NODE + REST)
    return tmp_path / "a" / "node.toml"


@pytest.fixture
def run(config: Path, monkeypatch: pytest.MonkeyPatch, rsa_key: rsa.RSAPrivateKey) -> Run:
    """Return a function that runs a command for the node. Keys are not really generated, which would take long."""
    monkeypatch.setattr("smtp_edge.cli.setup.configuration.has_slow_python", lambda: False)
    monkeypatch.setattr("smtp_edge.setup.dkim.generate_private_key", lambda *_: rsa_key)
    monkeypatch.setattr("smtp_edge.features.builtin_sinks.dkim.keys.load_pem_private_key", lambda *_, **__: rsa_key)
    return lambda *words, given=None: CliRunner().invoke(
        cli, [*words, "--config", str(config)], input=given, catch_exceptions=False
    )


def read_sections(path: Path) -> list[dict[str, Any]]:
    return [sink["with"] for sink in tomllib.loads(path.read_text())["sink"]]


def read_zone(text: str) -> dict[str, str]:
    zone = dns.zone.from_text(f"$TTL 60\n{text}", ".", check_origin=False)
    return {str(name): b"".join(record.strings).decode() for name, _, record in zone.iterate_rdatas("TXT")}


@pytest.mark.parametrize(("encoding", "line_end"), [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n")])
def test_dkim_add_keeps_the_file_as_it_was_saved(config: Path, run: Run, encoding: str, line_end: str) -> None:
    before = (NODE + REST).rstrip().replace("\n", line_end).encode(encoding)
    config.write_bytes(before)
    added = run("dkim", "add", "Example.ORG", "bücher.example")
    assert list(read_zone(added.stdout)) == ["mesh._domainkey.example.org", "mesh._domainkey.xn--bcher-kva.example"]
    assert config.read_bytes().startswith(before)
    assert "\n" not in config.read_bytes().decode(encoding).replace(line_end, "")
    assert (run("check-config").exit_code, run("check-config").stderr) == (0, "")
    assert config.with_name("dkim-mesh.pem").stat().st_mode & 0o777 == 0o600


def test_dkim_add_extends_its_section_and_replaces_the_key_of_the_shared_file(config: Path, run: Run) -> None:
    config.write_text(f'include = "cluster.toml"\n{NODE}')
    (shared := config.with_name("cluster.toml")).write_text(REST)
    first = run("dkim", "add", "a.test")
    assert run("dkim", "add", "a.test").stdout == first.stdout
    run("dkim", "add", "b.test")
    both = {"domain": ["a.test", "b.test"], "mail": "own"}
    assert read_sections(shared) == [both | {"selector": "mesh", "key": "dkim-mesh.pem"}]
    assert "also signs for b.test" in run("dkim", "add", "a.test", "--selector", "new").stderr
    assert not config.with_name("dkim-new.pem").exists()
    assert "smtpmesh apply" in run("dkim", "add", "a.test", "b.test", "--selector", "new").stderr
    assert read_sections(shared) == [both | {"selector": "new", "key": "dkim-new.pem"}]
    assert shared.read_text().startswith(REST)
    assert run("check-config").exit_code == 0


@pytest.mark.parametrize(
    "words", [["a b"], ['a.test"'], ["a.test", "--selector", "../x"], ["a.test", "--selector", ""]]
)
def test_dkim_add_refuses_an_invalid_dns_name(config: Path, run: Run, words: list[str]) -> None:
    assert "not a valid DNS name" in run("dkim", "add", *words).stderr
    assert config.read_text() == NODE + REST


def test_dkim_add_does_not_damage_a_list_of_sinks(config: Path, run: Run) -> None:
    config.write_text(text := "sink = []\n" + NODE + REST)
    assert "write the sinks as [[sink]] sections" in run("dkim", "add", "a.test").stderr
    assert config.read_text() == text


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
def test_a_system_service_reads_new_files_by_its_group(config: Path, run: Run) -> None:
    config.write_text(NODE + REST + LOGINS.format("users", 587))
    os.chown(config, 0, 4321)
    config.chmod(0o640)
    umask = os.umask(0o077)
    try:
        run("dkim", "add", "a.test")
        run("user", "add", "shop", given="secret\n")
    finally:
        os.umask(umask)
    for found in (config.with_name(name).stat() for name in ("node.toml", "dkim-mesh.pem", "users")):
        assert (found.st_uid, found.st_gid, found.st_mode & 0o777) == (0, 4321, 0o640)


def test_dkim_check_compares_each_domain(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def lookup(_client: DnsClient, name: str, _kind: str) -> DnsAnswer:
        if name not in zone:
            raise LookupFailed("DNS: timeout")
        return DnsAnswer(name, name, (zone[name],))

    monkeypatch.setattr(DnsClient, "lookup", lookup)
    assert "no mail is signed" in run("dkim", "check").stderr
    zone = read_zone(run("dkim", "add", "a.test", "b.test").stdout)
    assert run("dkim", "check").exit_code == 0
    del zone["mesh._domainkey.a.test"]
    assert run("dkim", "check").exit_code == 75
    zone["mesh._domainkey.b.test"] = f"p={P}"
    checked = run("dkim", "check")
    assert (checked.exit_code, "mesh._domainkey.b.test has another key" in checked.stdout) == (1, True)


@pytest.mark.parametrize(
    ("records", "fault"),
    [
        ([f"v=DKIM1; h=sha1 : sha256; s=email; k = ed25519; p={P[:9]} {P[9:]};"], ""),
        ([], "has no TXT record"),
        ([f"k=ed25519; p={P}"] * 2, "has 2 TXT records, and receivers may use any of them"),
        (["v=spf1 -all"], "has a TXT record that is no DKIM key"),
        (["v=DKIM1; p="], "has an empty p=, which revokes the key"),
        ([f'k=ed25519; p={P[:9]}" "{P[9:]}'], "has a key that is cut short, or has stray characters such as quotes"),
        ([f"p={P}"], "has the right key, but needs k=ed25519"),
        ([f"k=ed25519; h=sha1; p={P}"], "has the right key, but needs h=sha256"),
    ],
)
def test_the_fault_of_a_record_is_named(records: list[str], fault: str) -> None:
    assert find_record_fault(records, KEY) == fault


def test_an_rsa_key_may_be_published_in_either_encoding(rsa_key: rsa.RSAPrivateKey) -> None:
    bare = rsa_key.public_key().public_bytes(Encoding.DER, PublicFormat.PKCS1)
    assert find_record_fault([f"p={base64.b64encode(bare).decode()}"], rsa_key.public_key()) == ""


@pytest.mark.slow
@given(st.text() | st.binary().map(lambda raw: f"p={base64.b64encode(raw).decode()}"))
def test_garbage_is_never_the_right_record(record: str) -> None:
    assert find_record_fault([record], KEY)


@pytest.mark.parametrize(
    ("rules", "warned"),
    [
        (["listener=smtp,sendmail"], True),
        (["listener!=office"], True),
        (["listener!=inbound"], False),
        (["listener=smtp", "listener=off*"], False),
        (["size=<1M"], False),
    ],
)
def test_a_rule_that_leaves_out_a_listener_is_reported(config: Path, run: Run, rules: list[str], warned: bool) -> None:
    settings = f'with = {{ domain = "a.test", selector = "s", key = "{config}" }}\n'
    config.write_text(NODE + REST + "".join(f'[[sink]]\nuse = "dkim"\nrule = "{rule}"\n{settings}' for rule in rules))
    warnings = run("check-config").stderr
    assert (warnings.count("is not signed"), "from the listener office" in warnings) == (warned, warned)


@pytest.mark.parametrize(
    "settings", ["domain = [], selector = 's'", "domain = 5, selector = 's'", "domain = 'a', selector = 5"]
)
@pytest.mark.parametrize("command", [["check-config"], ["dkim", "check"], ["dkim", "add", "a.test"]])
def test_a_value_of_another_type_is_named(config: Path, run: Run, settings: str, command: list[str]) -> None:
    config.write_text(f'{NODE}{REST}[[sink]]\nuse = "dkim"\nwith = {{ {settings}, key = "k" }}\n')
    result = run(*command)
    words = ": must be " if "check-config" in command and "5" in settings else "is not a valid DNS name"
    assert (result.exit_code, words in result.stderr) == (78, True)


@pytest.mark.slow
def test_users_are_added_changed_and_removed(config: Path, run: Run) -> None:
    assert "no listener has a users file" in run("user", "list").stderr
    config.write_text(NODE + REST + LOGINS.format("users", 587))
    (users := config.with_name("users")).write_bytes(comment := b"# f\xfcr den Laden\r\nlocked:!")
    for name, password in (("shop", b"old\n"), ("ann", "x\r\n".encode("utf-16")), ("shop", b"\xef\xbb\xbfnew\r\n")):
        assert run("user", "add", name, given=password).exit_code == 0
    assert run("user", "list").stdout == "ann\nshop\n"
    assert verify_password("new", read_users(users)["shop"].hashed)
    assert verify_password("x", read_users(users)["ann"].hashed)
    assert [run("user", "remove", name).exit_code for name in ("shop", "shop", "ann")] == [0, 1, 0]
    assert users.read_bytes() == comment + b"\r\n"


def test_one_of_several_users_files_must_be_chosen(config: Path, run: Run) -> None:
    config.write_text(NODE + REST + LOGINS.format("staff", 587) + LOGINS.format("apps", 588))
    assert "--listener: staff, apps" in run("user", "add", "shop", given="x\n").stderr
    assert run("user", "add", "shop", "--listener", "apps", given="x\n").exit_code == 0
    assert (config.with_name("apps").exists(), config.with_name("staff").exists()) == (True, False)


@pytest.mark.parametrize("name", ["", "a:b", "a\nb", " a", "#a", "a" * 256])
def test_a_name_cannot_change_the_form_of_the_file(name: str) -> None:
    with pytest.raises(ValueError, match="name"):
        set_user("", name, "scrypt$14$8$1$AAAA$AAAA")


def test_the_file_of_another_program_is_not_changed() -> None:
    with pytest.raises(ValueError, match="/etc/shadow"):
        set_user("root:*:19000:0:99999:7:::\n", "root", None)
