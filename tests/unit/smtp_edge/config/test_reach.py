"""`reached_by` in the shared file becomes `elsewhere` at the nodes that it does not name."""

import pytest

from router.binding import LOCAL
from smtp_edge.config.digests import digest_sections
from smtp_edge.config.files.reach import SECTIONS
from smtp_edge.config.load import ConfigurationError, load_configuration
from smtp_edge.config.routes import build_exits

SHARED = """
[[listener]]
allow_networks = ["192.0.2.0/24"]
[[smart_host]]
name = "up"
host = "smtp.example.net"
user = "${RELAY_USER}"
password_file = "up.password"
cost = 3
reached_by = PATTERNS
[[smart_host]]
name = "store"
host = "192.0.2.25"
[[route]]
name = "inwards"
domains = ["example.org"]
via = ["store", "up"]
[[route]]
via = ["mx"]
[[domain]]
name = "example.net"
[mx]
reached_by = PATTERNS
[events]
url = "https://app.example.org/events"
secret_file = "events.secret"
reached_by = PATTERNS
[notify]
urls_file = "notify.urls"
reached_by = PATTERNS
[canary]
to = "canary@example.org"
from = "app@example.org"
imap = "imaps://imap.example.org"
password_file = "canary.password"
reached_by = PATTERNS
"""


@pytest.fixture
def load(tmp_path, monkeypatch):
    monkeypatch.setenv("RELAY_USER", "relay")

    def load(name, own="", patterns='["gw*", "hq"]'):
        (tmp_path / "cluster.toml").write_text(SHARED.replace("PATTERNS", patterns))
        (tmp_path / "node.toml").write_text(f'include = "cluster.toml"\n[node]\nname = "{name}"\n{own}')
        return load_configuration(tmp_path / "node.toml", files=False)[0]

    return load


def list_elsewhere(settings):
    hosts = [host.name for host in settings.smart_host if host.elsewhere and host.name in ("up", "store")]
    return [*hosts, *(kind for kind in SECTIONS if getattr(settings, kind).elsewhere)]


@pytest.mark.parametrize("name", ["gw1", "hq"])
def test_a_named_node_reaches_everything(load, name):
    assert list_elsewhere(load(name)) == []


@pytest.mark.parametrize("name", ["b1", "hq2"])
def test_another_node_reaches_only_what_has_no_key(load, name):
    settings = load(name)
    assert list_elsewhere(settings) == ["up", *SECTIONS]
    assert not {"host:up", "mx:example.net"} & {exit_.hop.id for exit_ in build_exits(settings)}


def test_another_node_keeps_the_terms_of_a_host_and_needs_nothing_of_its_login(load, monkeypatch):
    monkeypatch.delenv("RELAY_USER")
    settings = load("b1")
    assert (settings.smart_host[0].cost, settings.smart_host[0].user) == (3, "")
    assert "up.password" not in [file.name for file in settings.sources.list_used_files()]


def test_variables_are_expanded_in_the_name_and_the_patterns(load, monkeypatch):
    monkeypatch.setenv("POD", "gw7")
    monkeypatch.setenv("OUTER", "gw*")
    assert list_elsewhere(load("${POD}", patterns='["${OUTER}"]')) == []


def test_the_node_file_overrides_the_key(load):
    own = '[mx]\nelsewhere = false\n[[smart_host]]\nname = "up"\nelsewhere = false\n'
    assert list_elsewhere(load("b1", own)) == ["events", "notify", "canary"]
    assert list_elsewhere(load("gw1", own.replace("false", "true"))) == ["up", "mx"]


@pytest.mark.parametrize("patterns", ['"gw*"', '["gw1, gw2"]', "[1]", '[""]'])
@pytest.mark.parametrize("name", ["gw1", "b1"])
def test_every_node_refuses_an_invalid_list(load, name, patterns):
    with pytest.raises(ConfigurationError) as caught:
        load(name, patterns=patterns)
    assert sum("reached_by" in problem.key for problem in caught.value.problems) == 1 + len(SECTIONS)


def test_the_sections_count_as_equal_at_all_nodes(load):
    inner, outer = (set(digest_sections(load(name), direct=True)) for name in ("b1", "gw1"))
    assert inner < outer


@pytest.mark.parametrize(
    ("url", "is_sought"),
    [("https://app.example.org/in", True), ("http://localhost/in", False), ("http://[::1]/", False)],
)
def test_a_webhook_is_sought_at_other_nodes_unless_it_is_on_loopback(load, url, is_sought):
    own = '[[smart_host]]\nname = "app"\nsink = "hook"\n'
    own += f'[[sink]]\nname = "hook"\nuse = "webhook"\nwith = {{ url = "{url}" }}\n'
    (address,) = [exit_.terms.address for exit_ in build_exits(load("gw1", own)) if exit_.hop.name == "app"]
    assert (address != LOCAL) == is_sought
    assert "example" not in address
