"""`check-config` with a cluster.toml in a repository, which has neither keys nor secrets."""

import json

import pytest
from click.testing import CliRunner

from smtp_edge.cli import cli

FILE = """listener = [{ listen = ":25", allow_networks = ["${UNSET_NETWORKS}"] }]
smart_host = [
  { name = "main", provider = "ses", region = "eu-west-1", user = "${UNSET_USER}", password_file = "ses.password" },
  { name = "second", host = "smtp.b.example", port = "${UNSET_PORT}", cost = 10 },
]
route = [{ via = ["main", "second"] }]
sink = [
  { use = "transport", with = { tables = "regexp:/absent/partners" } },
  { use = "dkim", with = { domain = "example.org", selector = "mesh", key = "/absent/dkim.pem" } },
  { use = "shop.sinks:Own" },
]
"""


def check(folder, text, *options, name="cluster.toml"):
    (folder / name).write_text(text)
    return CliRunner().invoke(cli, ["check-config", "--config", str(folder / name), *options])


def test_what_only_the_servers_have_is_listed_as_unchecked(tmp_path):
    result = check(tmp_path, FILE)
    assert result.exit_code == 0, result.output
    for text in ("${UNSET_PORT} is not set", "ses.password is a secret", "partners is not here", "Own is a plug-in"):
        assert text in result.stdout
    assert len(json.loads(check(tmp_path, FILE, "--json").stdout)["unchecked"]) == 8


@pytest.mark.parametrize(
    ("right", "wrong", "key"),
    [
        ('region = "eu-west-1", ', "", "smart_host[0].region"),
        ("cost", "cots", "smart_host[1].cots"),
        ('"second"]', '"third"]', "route[0].via"),
        ("selector", "selectr", "sink[1].with.selectr"),
        ('"transport"', '"transprot"', "sink[0]"),
        ("route =", "gossip = {}\nroute =", "gossip"),
        ("route =", "node = { workers = 2 }\nroute =", "node"),
    ],
)
def test_a_mistake_is_named_with_its_line(tmp_path, right, wrong, key):
    result = check(tmp_path, FILE.replace(right, wrong))
    assert result.exit_code == 78
    assert f"cluster.toml: {key}: " in result.stderr
    assert "(line " in result.stderr


def test_the_copy_of_a_table_beside_the_file_is_checked(tmp_path):
    (tmp_path / "partners").write_text("/(/ smtp:\n")
    assert f"{tmp_path}/partners" in check(tmp_path, FILE).stderr


def test_a_node_toml_is_never_taken_for_a_shared_file(tmp_path):
    assert check(tmp_path, 'route = [{ via = ["mx"] }]', name="node.toml").exit_code == 78


def test_a_cluster_toml_that_names_a_node_is_checked_as_that_node(tmp_path):
    assert "node.crt" in check(tmp_path, 'node.name = "mx1"\nroute = [{ via = ["mx"] }]').stderr
