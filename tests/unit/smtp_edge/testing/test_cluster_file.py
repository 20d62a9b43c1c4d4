"""What a test uses of a team's configuration, and that it never uses anything outside."""

import contextlib
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.cli import cli
from smtp_edge.config.files.toml_text import build_toml, format_value
from smtp_edge.config.load import ConfigurationError
from smtp_edge.config.settings import Settings
from smtp_edge.config.values.section import list_keys
from smtp_edge.config.values.table_names import TYPES
from smtp_edge.simulation import Mesh, read_mesh
from smtp_edge.sinks.engine.loading import BUILT_IN
from smtp_edge.testing import LeftOutWarning
from smtp_edge.testing.allowed import KEPT, REPLACED, TABLE_TYPES
from smtp_edge.testing.cluster_file import list_section_keys, read_cluster_file
from smtp_edge.testing.fixture.bypass import list_bypassed
from smtp_edge.testing.fixture.values import DEFAULT_FILE

EVERYTHING = Path(__file__).with_name("everything.toml")


def read(settings="", path=DEFAULT_FILE, nodes=1, **arguments):
    return read_cluster_file(path, nodes, Path("/own"), settings=settings, **arguments)


def test_nothing_outside_is_left_of_a_file_with_every_feature():
    assert {sink["use"] for sink in tomllib.loads(EVERYTHING.read_text())["sink"]} > BUILT_IN.keys()
    file = read(path=EVERYTHING)
    assert "outside" not in build_toml(file.shared).lower()
    assert "192.0.2." not in build_toml(file.shared)
    kept = " ".join(sink.use for sink in file.load("mx1").sink)
    assert kept == "aliases archive disclaimer etrn header_checks lists ratelimit srs transport xclient dkim"
    assert set(file.left_out) > {"store in [queue]", "[events]", "[[sink]] exec", "[[sink]] recipients (it sets ask)"}


@pytest.mark.parametrize(("nodes", "reached_by", "doubts"), [({"gw": [], "b": []}, {"second": ["gw*"]}, 0), (2, {}, 1)])
def test_reached_by_applies_if_it_names_a_node_of_the_test(nodes, reached_by, doubts):
    file = read('smart_host = [{ name = "second", reached_by = ["gw*"] }]', nodes=nodes)
    assert (file.reached_by, len(file.doubts)) == (reached_by, doubts)


def test_somebody_has_decided_about_every_key():
    listed = {kind: {*KEPT.get(kind, ()), *REPLACED.get(kind, ())} for kind in KEPT | REPLACED}
    assert list_keys(Settings).keys() - listed == {"console", "events", "feedback_webhook", "metrics", "mta_sts"}
    assert {f"{kind}.{key}" for kind, keys in listed.items() for key in keys ^ list_section_keys(kind)} == {
        "listener.proxy_networks",
        "node.workers",
        "outbound.tls_ciphers",
        "queue.store",
        "queue.store_password_file",
    }


def test_a_key_that_is_not_listed_is_left_out_and_named(monkeypatch):
    monkeypatch.setitem(KEPT, "queue", KEPT["queue"] - {"copies"})
    file = read("queue = { copies = 2, retry_first_s = 1 }")
    assert (file.shared["queue"], file.left_out) == ({"retry_first_s": 1}, ["copies in [queue]"])


def test_a_stand_in_has_the_limits_of_its_preset():
    graph = read(path=EVERYTHING).load("mx1").smart_host[1]
    assert (graph.host, graph.protocol, graph.tls, graph.user) == ("127.0.0.1", "smtp", "starttls", "test")
    assert list(map(str, graph.limits)) == ["30/minute", "10000 recipients/day"]
    assert (graph.size_bytes_max, graph.connections_max, graph.shares_connections) == (2_900_000, 4, True)


@pytest.mark.parametrize("form", ["TABLE", "!TABLE", "proxy:TABLE", "unionmap:{static:a,TABLE}", "${NAME}", "FILE"])
def test_a_table_on_a_server_is_left_out_however_it_is_named(tmp_path, monkeypatch, form):
    (tmp_path / "outer").write_text(f"example.org, {tmp_path}/outer\n!{tmp_path}/inner\n")
    item = form.replace("FILE", f"{tmp_path}/outer")
    for kind in set(TYPES) - set(TABLE_TYPES):
        table = f"{kind}:{DEFAULT_FILE}"
        (tmp_path / "inner").write_text(table, "utf-16")
        monkeypatch.setenv("NAME", table)
        items = format_value([item.replace("TABLE", table)])
        file = read(f"""
            sink = [{{ use = "aliases", with = {{ domains = {items} }} }}]
            access = [{{ action = "reject", sender = {items} }}]
            listener = [{{ relay_domains = {items} }}]
        """)
        assert f"{kind}:" not in build_toml(file.shared)
        assert [text.partition("(")[2] for text in file.left_out] == [f"its {kind} table is outside the test)"] * 3


def test_a_table_beside_the_file_is_used_and_a_missing_one_is_named(tmp_path):
    path = tmp_path / "cluster.toml"
    path.write_text(DEFAULT_FILE.read_text() + '[[sink]]\nuse = "aliases"\nwith = { tables = "hash:virtual" }\n')
    assert read(path=path).left_out == [f"[[sink]] aliases ({tmp_path}/virtual cannot be read)"]
    (tmp_path / "virtual").touch()
    assert read(path=path).load("mx1").sink[0].with_ == {"tables": f"hash:{tmp_path}/virtual"}


@pytest.mark.parametrize("copies", [["partners"], ["maps/partners", "partners"]])
def test_a_table_with_the_path_of_the_servers_is_found_beside_the_file(tmp_path, copies):
    path = tmp_path / "cluster.toml"
    path.write_text(DEFAULT_FILE.read_text())
    (tmp_path / "maps").mkdir()
    for name in copies:
        (tmp_path / name).touch()
    settings = 'sink = [{ use = "transport", with = { tables = ["hash:/absent/maps/partners"] } }]'
    assert read(settings, path).load("mx1").sink[0].with_ == {"tables": [f"hash:{tmp_path}/{copies[0]}"]}
    (doubt,) = read(settings.replace('"]', '", "hash:/other/maps/partners"]'), path).doubts
    assert "/absent/maps/partners cannot be read" in doubt


@pytest.mark.parametrize(
    ("settings", "count"),
    [
        ('events = { url = "https://a.example" }', 0),
        ('sink = [{ use = "milter" }, { use = "own:Counter" }]', 0),
        ('sink = [{ use = "milter" }]\nroute = [{ headers = ["X-Bulk: yes"] }]', 1),
        ('sink = [{ use = "own:Router" }, { use = "own:Derived" }, { use = "absent:Sink" }]', 3),
        ('sink = [{ use = "aliases", with = { tables = "ldap:a.cf" } }]', 1),
        ('sink = [{ use = "own:Sender" }, { use = "own:Envelope" }]', 2),
        ('sink = [{ use = "own:Stamp" }, { use = "own:Indirect" }]', 0),
        ('sink = [{ use = "own:Stamp" }]\nroute = [{ senders = ["a.example"] }]', 0),
        ('sink = [{ use = "own:Indirect" }, { use = "milter" }]\nroute = [{ senders = ["a.example"] }]', 2),
        ('smart_host = [{ name = "second", elsewhere = true }]', 1),
    ],
)
def test_only_an_omission_that_may_route_mail_raises_a_doubt(tmp_path, settings, count):
    (tmp_path / "own.py").write_text(
        "class Counter(Sink):\n  async def outcome(self): ...\n"
        "class Router(Sink):\n  async def route(self): ...\n"
        "class Sender(Sink):\n  async def data(self, message): message.set_sender('a@a.example')\n"
        "class Envelope(Sink):\n  async def data(self, message): message.envelope = other\n"
        "class Stamp(Sink):\n  async def data(self, message): message.add_header('A', message.envelope.sender)\n"
        "class Indirect(Sink):\n  async def data(self, message): edit(message)\n"
        "class Derived(Router): ...\n"
    )
    assert len(read(settings, import_paths=[str(tmp_path)]).doubts) == count


LISTENERS = """
listener = [
  { allow_networks = ["127.0.0.1"] },
  { name = "login", tls = "starttls", certificate = "tls.pem", auth_users = "users" },
  { name = "inbound", relay_domains = ["example.org"] },
]
route = [{ via = ["mx"] }]
"""


@pytest.mark.parametrize(
    ("settings", "bypassed"),
    [
        ("", []),
        ('route = [{ users = ["billing"] }]', ["[[route]] default"]),
        ('route = [{ listeners = ["login"] }]', ["[[route]] default"]),
        ('route = [{ listeners = ["smtp"] }]', ["[[route]] default"]),
        ('route = [{ listeners = ["smtp", "login"] }]', []),
        ('route = [{ listeners = ["inbound"] }]', []),
        ('sink = [{ use = "rewrite", rule = "auth=billing" }]', ["[[sink]] rewrite"]),
        ('sink = [{ use = "rewrite", rule = "listener=login" }]', ["[[sink]] rewrite"]),
        ('sink = [{ use = "rewrite" }, { use = "disclaimer", rule = "listener=login" }]', []),
    ],
)
def test_the_first_listener_bypasses_only_routing_that_differs_at_another(tmp_path, settings, bypassed):
    (tmp_path / "cluster.toml").write_text(LISTENERS)
    loaded = read(settings, tmp_path / "cluster.toml").load("mx1")
    assert list_bypassed(loaded, loaded.listener, []) == bypassed


def test_a_sink_that_the_test_names_keeps_its_settings_and_its_exit():
    settings = read(path=EVERYTHING, sinks=["maildir"]).load("mx1")
    assert [sink.with_ for sink in settings.sink if sink.use == "maildir"] == [{"root": "/outside/mail"}]
    assert [host.name for host in settings.smart_host if host.sink] == ["store"]


def test_variables_are_expanded_only_once():
    file = read('sink = [{ use = "disclaimer", with = { text = "$${HOME}" } }]')
    assert file.load("mx1").sink[0].with_ == {"text": "${HOME}"}


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"settings": "queue.retry_frist_s = 1"}, "did you mean retry_first_s"),
        ({"settings": "[queu]"}, "did you mean queue"),
        ({"settings": "queue"}, "the test's `settings` are not valid TOML"),
        ({"settings": 'route = [{ via = ["third"] }]'}, "no ..smart_host.. is named 'third'"),
        ({"settings": {"queue": {}}}, "the test's `settings` are not valid TOML"),
        ({"settings": 'smart_host = [{ name = "secnd", cost = 5 }]'}, "has no ..smart_host.. 'secnd'"),
        ({"sinks": ["exec"]}, "has no ..sink.. 'exec'"),
        ({"nodes": 0}, "`nodes` must be a number from 1 to 50"),
    ],
)
def test_a_mistake_is_named(arguments, text):
    with pytest.raises(ConfigurationError, match=text):
        read(**arguments).load("mx1")


WORDS = st.sampled_from(["name", "use", "with", "tls", "tables", "dkim", "aliases", "level", "limits", "key", "/\0"])
VALUES = st.recursive(WORDS | st.integers(0, 2), lambda inner: st.lists(inner) | st.dictionaries(WORDS, inner))


@pytest.mark.slow
@given(st.sampled_from(["sink", "listener", "smart_host", "node", "access", "tls"]), VALUES)
def test_a_section_of_any_shape_loads_or_is_refused(kind, value):
    with contextlib.suppress(ConfigurationError):
        read(f"{kind} = {format_value(value)}").load("mx1")


@pytest.mark.slow
def test_the_simulator_reads_the_same_file_with_one_warning():
    with pytest.warns(LeftOutWarning, match=r"everything.toml leaves out .*store in \[queue\]") as caught:
        mesh = read_mesh(EVERYTHING, nodes={"fra": ["eu"], "nyc": []})
    with mesh:
        mesh.send("nyc", ["ann@store.example", "bob@example.com"])
        assert [host for host, share in mesh.run(2).shares().items() if share] == ["mx", "store"]
    assert len(caught) == 1


@pytest.mark.slow
def test_the_command_simulates_a_cluster_file(tmp_path):
    (tmp_path / "loss.toml").write_text('event = [{ at = 0, do = "kill", what = "main" }]')
    options = ["--nodes=3", "--load=9/s", "--duration=2", f"--scenario={tmp_path}/loss.toml"]
    result = CliRunner().invoke(cli, ["simulate", str(DEFAULT_FILE), *options])
    assert "main 0.0%   second 100.0%" in result.stdout
    assert "main: mx3 left it" in result.stdout


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::smtp_edge.testing.LeftOutWarning")
def test_the_bound_of_a_simulation_keeps_to_the_rates_in_the_file():
    with Mesh() as mesh:
        hosts = '{ name = "main", limits = ["2/second"] }, { name = "second", limits = ["3/second"] }'
        mesh.cluster(DEFAULT_FILE, settings=f"smart_host = [{hosts}]")
        mesh.load("mx1", 1)
        assert mesh.run(1).bound_mps() == 5
