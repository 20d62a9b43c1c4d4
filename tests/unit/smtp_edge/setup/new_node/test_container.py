"""A node is set up from environment variables alone, or by `init` with a smart host's login."""

import json
import os
from datetime import UTC, datetime
from pathlib import Path

import pytest
from click.testing import CliRunner

from smtp_edge.auth.users import read_users
from smtp_edge.cli.setup.configuration import check_config
from smtp_edge.cli.setup.provision import init
from smtp_edge.config.load import load_configuration
from smtp_edge.config.settings import Settings
from smtp_edge.config.workers import ONLY_WORKER
from smtp_edge.core.send.credential_files import Login
from smtp_edge.daemon.machine_node import MachineNode
from smtp_edge.setup.file_watcher import FileWatcher
from smtp_edge.setup.new_node.container import find_misspelt, write_configuration
from smtp_edge.setup.new_node.node_plan import ProvisionError
from smtp_edge.testing.ports import find_port
from tests.support.servers.certificates import issue
from tests.waiting import until


def configure(folder: Path, **variables: str) -> Settings:
    environment = {f"SMTPMESH_{name}": value for name, value in {"SMART_HOSTS": "a.example", **variables}.items()}
    write_configuration(folder / "container" / "node.toml", environment, at=datetime.now(UTC))
    return load_configuration(folder / "container" / "node.toml")[0]


def test_nobody_may_relay_by_default(tmp_path: Path) -> None:
    (listener,) = configure(tmp_path, NETWORKS="").listener
    assert (listener.allow_networks, listener.relay_domains, listener.auth_users) == ((), (), None)


def test_each_smart_host_gets_its_login_and_verified_tls(tmp_path: Path) -> None:
    (tmp_path / "second").write_text("two\n")
    first, second = configure(
        tmp_path,
        SMART_HOSTS="[a.example]:587, b.example:465",
        SMART_HOST_USER='o"ne${X}',
        SMART_HOST_PASSWORD="pass word",
        SMART_HOST_USER_2="two",
        SMART_HOST_PASSWORD_2_FILE=f"{tmp_path}/second",
    ).smart_host
    assert (first.host, first.port, first.tls, first.user) == ("a.example", 587, "starttls", 'o"ne${X}')
    assert (first.password_file.read_text(), first.password_file.stat().st_mode & 0o777) == ("pass word", 0o600)
    assert (second.tls, second.user, second.password_file) == ("implicit", "two", tmp_path / "second")


def test_a_later_start_keeps_the_key_and_forgets_old_settings(tmp_path: Path) -> None:
    before = configure(tmp_path, NETWORKS="10.0.0.0/8 [::1]/128", SMART_HOST_USER="u", SMART_HOST_PASSWORD="p")
    key = before.cluster.key.read_bytes()
    after = configure(tmp_path, SMART_HOSTS="mx")
    assert list(map(str, before.listener[0].allow_networks)) == ["10.0.0.0/8", "::1/128"]
    assert (after.cluster.key.read_bytes(), after.listener[0].allow_networks, after.route[0].via) == (key, (), ("mx",))
    assert not before.smart_host[0].password_file.exists()


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"NETWORKS": "10.0.0.1/8"}, "SMTPMESH_NETWORKS: .* did you mean 10.0.0.0/8"),
        ({"RELAY_DOMAINS": "*"}, "SMTPMESH_RELAY_DOMAINS: .* open relay"),
        ({"SMART_HOST_USER": "u"}, "must be set together"),
        ({"SMART_HOST_TLS": "yes"}, "SMTPMESH_SMART_HOST_TLS: must be one of"),
        ({"SMART_HOSTS": "a:99999"}, "SMTPMESH_SMART_HOSTS: "),
        ({"USERS": "u:p"}, "needs SMTPMESH_TLS_CERTIFICATE"),
        ({"SENDERS": ","}, "names no sender"),
        ({"HOSTNAME_FILE": "/no/such/file"}, "SMTPMESH_HOSTNAME_FILE: /no/such/file: No such file"),
    ],
)
def test_a_mistake_names_its_variable(tmp_path: Path, variables: dict[str, str], message: str) -> None:
    with pytest.raises(ProvisionError, match=message):
        configure(tmp_path, **variables)


@pytest.mark.slow
async def test_a_running_node_follows_the_files_of_its_variables(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def write(**values: str) -> None:
        for name, value in values.items():
            (folder / name).write_text(value)
            monkeypatch.setenv(f"SMTPMESH_{name}_FILE", str(folder / name))

    async def notice() -> None:
        for _ in range(2):
            await FileWatcher(node.list_watched, node.problems).check()

    monkeypatch.setenv("SMTPMESH_DATA_DIR", str(folder))
    monkeypatch.setenv("SMTPMESH_TLS_CERTIFICATE", str(issue("relay").write(folder / "tls.pem")))
    write(SMART_HOSTS=f"127.0.0.1:{find_port(set())}", LISTEN="127.0.0.1:0", NETWORKS="10.0.0.0/8", USERS="ann:1")
    write(SMART_HOST_USER="old", SMART_HOST_PASSWORD="first")
    config = folder / "container" / "node.toml"
    write_configuration(config, os.environ, at=datetime.now(UTC))
    node = MachineNode(load_configuration(config)[0], config, ONLY_WORKER).node
    await node.store.open()
    await node.start()
    try:
        write(SMART_HOST_USER="newer", SMART_HOST_PASSWORD="second", NETWORKS="10.0.0.11/8")
        await notice()
        assert node.outbound.files.find_login("127.0.0.1", folder / "SMART_HOST_PASSWORD") == Login("newer", "second")
        assert "SMTPMESH_NETWORKS: " in (await node.reloader.reload("sue")).mistakes[0]
        assert load_configuration(config)[0].listener == node.settings.listener
        write(NETWORKS="192.0.2.0/24", USERS="robert:2")
        await notice()
        await until(lambda: str(*node.settings.listener[0].allow_networks) == "192.0.2.0/24")
        assert list(read_users(node.settings.listener[0].auth_users)) == ["robert"]
    finally:
        await node.stop()


def test_check_config_shows_no_id_of_a_key_that_it_throws_away(tmp_path: Path) -> None:
    variables = {"CONFIG": f"{tmp_path}/missing.toml", "DATA_DIR": str(tmp_path), "SMART_HOSTS": "127.0.0.1:2600"}
    runner = CliRunner(env={f"SMTPMESH_{name}": value for name, value in variables.items()})
    assert runner.invoke(check_config).stdout == "The SMTPMESH_ variables have no mistakes.\n"
    assert json.loads(runner.invoke(check_config, ["--json"]).stdout)["nodes"] == []


def test_a_misspelt_variable_is_pointed_out() -> None:
    names = ["SMTPMESH_SENDER", "SMTPMESH_SERVICE_HOST", "SMTPMESH_SMART_HOST_PASSWORD_2_FILE"]
    assert list(find_misspelt(dict.fromkeys(names, "x"))) == [
        "SMTPMESH_SENDER is ignored; did you mean SMTPMESH_SENDERS?"
    ]


def test_init_asks_for_the_password_and_keeps_it_out_of_node_toml(tmp_path: Path) -> None:
    words = [f"{tmp_path}/n", "--smart-host", "a.example:587", "--smart-host-user", "sue"]
    assert CliRunner().invoke(init, [*words, "--smart-host-tls", "none"]).exit_code == 2
    assert CliRunner().invoke(init, words, input="s3cret\n").exit_code == 0
    (host,) = load_configuration(tmp_path / "n" / "node.toml")[0].smart_host
    assert (host.user, host.tls, host.password_file.read_text()) == ("sue", "starttls", "s3cret")
    assert "s3cret" not in (tmp_path / "n" / "node.toml").read_text()


def test_each_preset_needs_a_login_of_its_own(tmp_path):
    variables = {"SMART_HOSTS": "", "PROVIDERS": "ses:eu-west-1, sendgrid", "BOUNCES_FROM": "app@example.org"}
    variables |= {"SMART_HOST_USER": "ann", "SMART_HOST_PASSWORD": "one"}
    with pytest.raises(ProvisionError, match="SMTPMESH_SMART_HOST_PASSWORD_2 must be set for sendgrid"):
        configure(tmp_path, **variables)
    settings = configure(tmp_path, **variables, SMART_HOST_PASSWORD_2="two")
    logins = [(host.provider, host.user, host.password_file.read_text()) for host in settings.smart_host]
    assert logins == [("ses", "ann", "one"), ("sendgrid", "apikey", "two")]
    assert settings.dsn.author == "app@example.org"


def test_variables_set_up_canaries_as_init_does(tmp_path: Path) -> None:
    mailbox = {"CANARY": "test@example.net", "CANARY_IMAP": "imap.example.net"}
    canary = configure(tmp_path, **mailbox, CANARY_PASSWORD="secret", BOUNCES_FROM="app@example.org").canary
    assert (canary.from_, canary.imap, canary.idle_interval_s) == ("app@example.org", "imaps://imap.example.net", 3600)
    assert canary.password_file.read_text() == "secret"
    with pytest.raises(ProvisionError, match="SMTPMESH_CANARY_PASSWORD must be set together"):
        configure(tmp_path, **mailbox)


LOGIN = {"SMART_HOST_USER": "u", "SMART_HOST_PASSWORD": "p"}


@pytest.mark.parametrize("second_user", [{}, {"SMART_HOST_USER_2": "v"}])
@pytest.mark.parametrize(
    "hosts", ["smtp.a.example smtp.b.example", "a.example b.example", "one.co.uk two.co.uk", "192.0.2.1 193.0.2.1"]
)
def test_a_password_is_not_given_to_another_provider(tmp_path: Path, hosts: str, second_user: dict[str, str]) -> None:
    with pytest.raises(ProvisionError, match="SMTPMESH_SMART_HOST_PASSWORD_2 must be set"):
        configure(tmp_path, SMART_HOSTS=hosts, **LOGIN, **second_user)
    options = [word for host in hosts.split() for word in ("--smart-host", host)]
    result = CliRunner().invoke(init, [str(tmp_path / "mx1"), *options, "--smart-host-user", "u"], input="p\n")
    assert "--smart-host-user once for each host" in result.stderr


@pytest.mark.parametrize("hosts", ["smtp1.a.example SMTP2.a.example.", "192.0.2.1:587 192.0.2.1:2587"])
def test_the_servers_of_one_provider_share_a_password(tmp_path: Path, hosts: str) -> None:
    settings = configure(tmp_path, SMART_HOSTS=hosts, **LOGIN)
    assert [host.password_file.read_text() for host in settings.smart_host] == ["p", "p"]


def test_a_second_host_may_have_no_login(tmp_path: Path) -> None:
    _, second = configure(tmp_path, SMART_HOSTS="a.example b.example", SMART_HOST_USER_2="", **LOGIN).smart_host
    assert (second.user, second.password_file) == ("", None)


def test_init_takes_only_the_first_password_from_the_environment(tmp_path: Path) -> None:
    options = [
        "--smart-host",
        "a.example",
        "--smart-host-user",
        "a",
        "--smart-host",
        "b.example",
        "--smart-host-user",
        "b",
    ]
    environment = {"SMTPMESH_SMART_HOST_PASSWORD": "one"}
    CliRunner().invoke(init, [str(tmp_path / "mx1"), *options], input="two\n", env=environment)
    hosts = load_configuration(tmp_path / "mx1/node.toml")[0].smart_host
    assert [host.password_file.read_text() for host in hosts] == ["one", "two"]
