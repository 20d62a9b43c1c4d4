"""A new node is never more open than the node that it copies, and its operator is told what was not copied."""

import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner

from smtp_edge.cli import cli
from smtp_edge.config.load import load_configuration
from smtp_edge.config.settings import ListenerSettings, Settings
from smtp_edge.config.values.section import list_keys
from smtp_edge.setup.enrollment.cluster_part import read_inheritance
from smtp_edge.setup.enrollment.inheritance import LISTENER_KEYS, RESTRICTING_KEYS, plan_inheritance
from smtp_edge.setup.enrollment.join import inherit
from smtp_edge.setup.new_node.new_configuration import build_configuration, build_exits
from smtp_edge.setup.new_node.node_plan import NodePlan, ProvisionError
from smtp_edge.setup.new_node.provision import PORTS

EXITS = '[[smart_host]]\nname = "out"\nhost = "h"\n[[route]]\nvia = ["out"]\n'
OFFICE = '[[listener]]\nname = "office"\nallow_networks = ["192.0.2.0/24"]\n'


def load(plan: NodePlan) -> tuple[Settings, list[str]]:
    """Write the node.toml of a new node, and return its settings and warnings."""
    (plan.folder / "node.toml").write_text(build_configuration(plan, PORTS, []), "utf-8")
    return load_configuration(plan.folder / "node.toml", files=False)


def copy(folder: Path, text: str) -> tuple[Settings, str]:
    """Return the settings of a node that copies the configuration `text`, and what its operator is told."""
    plan = inherit(NodePlan(folder, "b", "mesh", "198.51.100.2"), plan_inheritance(tomllib.loads(text)))
    return load(plan)[0], " ".join(plan.notes)


@pytest.mark.parametrize(
    ("restriction", "named"),
    [
        ("auth_required = true", "auth_required"),
        ("tls_required = true", "tls_required"),
        ('tls = "implicit"', "implicit TLS"),
        ('proxy_networks = ["192.0.2.9"]', "proxy_networks"),
        ('[[sink]]\nuse = "ratelimit"', "the sink ratelimit"),
        ('[[sink]]\nuse = "own:Filter"', "the sink own:Filter"),
    ],
)
def test_a_restriction_that_cannot_be_copied_closes_the_listener(tmp_path: Path, restriction: str, named: str) -> None:
    settings, told = copy(tmp_path, f"{EXITS}{OFFICE}{restriction}")
    assert settings.listener[0].allow_networks == ()
    assert f"also has {named}." in told
    assert "add 192.0.2.0/24 to allow_networks" in told


@pytest.mark.parametrize("listener", ["", '[[listener]]\nrelay_domains = ["example.org"]'])
def test_a_node_without_clients_passes_none_on(tmp_path: Path, listener: str) -> None:
    assert copy(tmp_path, EXITS + listener)[0].listener[0].allow_networks == ()


def test_clients_come_with_their_access_rules_and_limits(tmp_path: Path) -> None:
    settings, told = copy(
        tmp_path,
        f"""
        access = [
            {{ action = "permit", user = ["ann"] }},
            {{ action = "permit", listener = ["inbound"] }},
            {{ action = "reject", listener = ["inbound", "office"], client = ["192.0.2.7"] }},
        ]
        limits.messages_per_minute = 10
        {EXITS}{OFFICE}size_bytes_max = 2000
        [[listener]]
        name = "inbound"
        [[sink]]
        use = "dkim"
        """,
    )
    (listener,), (rule,) = settings.listener, settings.access
    assert (str(*listener.allow_networks), listener.size_bytes_max) == ("192.0.2.0/24", 2000)
    assert (rule.action, rule.listener, settings.limits.messages_per_minute) == ("reject", (listener.name,), 10)
    assert told == "Not copied: listener[inbound], access[0], access[1], sink[dkim]."


def test_machine_specific_settings_are_listed_and_not_copied(tmp_path: Path) -> None:
    settings, told = copy(
        tmp_path,
        """
        node = { name = "a", tags = ["eu"] }
        smart_host = [{ name = "out", host = "h", source = ["192.0.2.1"], helo = "a.example.org" }]
        mx = { helo = "a.example.org", port = 26 }
        route = [{ name = "ann", users = ["ann"], via = ["out"] }, { via = ["out"] }]
        """,
    )
    assert (settings.smart_host[0].source, settings.smart_host[0].helo, settings.mx.helo) == ((), "", "")
    assert settings.mx.port == 26
    assert told == "Not copied: route[ann], smart_host[out].source, smart_host[out].helo, mx.helo, node.tags."


def test_the_listed_keys_exist() -> None:
    assert {*LISTENER_KEYS, *RESTRICTING_KEYS} <= set(list_keys(ListenerSettings))


def test_a_file_with_a_misspelt_key_is_not_copied(tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_text(f'node.name = "a"\n{EXITS}{OFFICE}auth_require = true')
    with pytest.raises(ProvisionError, match="did you mean auth_required"):
        read_inheritance(tmp_path / "node.toml")


def test_a_first_node_on_a_network_address_works_without_a_warning(tmp_path: Path) -> None:
    exits = build_exits(["smtp.example.net:465", "mx", "[::1]:26", f"{'a' * 60}.example"])
    settings, warnings = load(NodePlan(tmp_path, "a", "mesh", "192.0.2.11", exits=exits))
    assert warnings == []
    assert [host.tls for host in settings.smart_host] == ["implicit", *["opportunistic"] * 3]
    assert list(map(str, settings.listener[0].allow_networks)) == ["127.0.0.0/8", "::1/128", "192.0.2.11/32"]


@pytest.mark.parametrize("host", ["a,b", "192.0.2.300:25", "unix:/run/x", "h:0"])
def test_init_refuses_a_smart_host_that_cannot_be_dialled(host: str) -> None:
    with pytest.raises(ProvisionError, match="--smart-host"):
        build_exits([host])


def inherit_from(folder: Path, text: str) -> NodePlan:
    """Return the plan of a node that copies a node.toml with `text`."""
    (folder / "old.toml").write_text(f'node.name = "a"\n{text}')
    inheritance = read_inheritance(folder / "old.toml")[0]
    return inherit(NodePlan(folder, "b", "mesh", "198.51.100.2"), inheritance)


def test_variables_and_escapes_are_copied_as_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"LOGIN": "s3cret", "PORT": "2587", "ORIGIN": "a.example"}.items():
        monkeypatch.setenv(name, value)
    plan = inherit_from(
        tmp_path,
        '[[smart_host]]\nname = "out"\nhost = "h"\nport = "${PORT:-25}"\ntls = "starttls"\nuser = "${LOGIN}"\n'
        'password_file = "p"\n[[route]]\nvia = ["out"]\n'
        f'{OFFICE}origin_domain = "${{ORIGIN}}"\n[[access]]\nsender = ["x@y.example"]\naction = "reject"\n'
        'text = "no $${x}"\n',
    )
    text = build_configuration(plan, PORTS, [])
    assert [value for value in ("s3cret", "2587", "a.example") if value in text] == []
    assert plan.notes == ("node.toml needs these environment variables: LOGIN, ORIGIN.",)
    settings = load(plan)[0]
    assert (settings.smart_host[0].port, settings.access[0].text) == (2587, "no ${x}")


def test_restrictions_in_variables_are_recognised(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"NETS": "192.0.2.0/24,10.0.0.0/8", "WHERE": "smtp", "TLS": "implicit"}.items():
        monkeypatch.setenv(name, value)
    rule = '[[access]]\nlistener = ["${WHERE}"]\nsender = ["x@y.example"]\naction = "reject"\n'
    text = f'{EXITS}{rule}[[listener]]\nallow_networks = ["${{NETS}}"]\n'
    plan = inherit_from(tmp_path, text)
    assert plan.clients == ("192.0.2.0/24", "10.0.0.0/8")
    assert len(load(plan)[0].access) == 1
    assert inherit_from(tmp_path, text + 'tls = "${TLS}"').clients == ()


def test_an_unset_variable_is_named_if_the_file_cannot_be_checked_without_it(tmp_path: Path) -> None:
    with pytest.raises(ProvisionError, match="NO_SUCH_NETS} is not set"):
        inherit_from(tmp_path, EXITS + '[[listener]]\nallow_networks = ["${NO_SUCH_NETS}"]')


@pytest.mark.parametrize(
    ("admin", "peers"), [("", "none"), *((f'admin.peers = "{it}"\n', it) for it in ("none", "read", "change"))]
)
def test_a_new_node_allows_other_nodes_what_the_existing_one_allows(tmp_path: Path, admin: str, peers: str) -> None:
    assert load(inherit_from(tmp_path, admin + EXITS))[0].admin.peers == peers


@pytest.mark.parametrize("has_key", [True, False])
def test_a_new_node_shows_mail_to_others_only_if_its_parent_does(tmp_path, has_key):
    CliRunner().invoke(cli, ["init", str(tmp_path / "a")])
    parent = tmp_path / "a" / "node.toml"
    if not has_key:
        parent.write_text(parent.read_text().replace("peers_read_mail = true", ""))
    CliRunner().invoke(cli, ["init", str(tmp_path / "b"), "--from", str(tmp_path / "a")])
    assert ("peers_read_mail = true" in (tmp_path / "b" / "node.toml").read_text()) is has_key
