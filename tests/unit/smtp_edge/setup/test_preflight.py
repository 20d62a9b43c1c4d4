"""What `check-config` warns of, beyond the configuration itself."""

from datetime import UTC, datetime
from pathlib import Path

import pytest
from msgspec.structs import replace

from smtp_edge.config import load
from smtp_edge.config.load import ConfigurationError, load_configuration
from smtp_edge.setup.new_node.node_plan import NodePlan
from smtp_edge.setup.new_node.provision import create_node
from smtp_edge.setup.preflight import find_problems, find_warnings


@pytest.mark.parametrize(
    ("machine", "keys", "warned"),
    [
        ("localhost", {}, True),
        ("mx1", {}, True),
        ("mx1.example.org", {}, False),
        ("mx1", {"hostname": "mx1.example.org"}, False),
    ],
)
def test_a_machine_without_a_full_name_that_delivers_to_the_internet_is_warned_of(
    machine: str, keys: dict[str, str], warned: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(load, "getfqdn", lambda: machine)
    now = datetime.now(UTC)
    create_node(NodePlan(tmp_path / "mx1", "mx1", "mesh", "127.0.0.1", None), at=now)
    settings, _ = load_configuration(tmp_path / "mx1" / "node.toml")
    settings = replace(settings, node=replace(settings.node, **keys))
    direct = replace(settings.route[0], via=("mx",))
    found = [text for text in find_warnings(replace(settings, route=(direct,)), now) if machine in text]
    assert bool(found) == warned
    assert not any(machine in text for text in find_warnings(settings, now)), "a smart host knows this relay"


def list_warnings(folder: Path, sections: str) -> list[str]:
    """Return the warnings about the listeners and sinks of a node that has the smart host `up`."""
    exits = '[[smart_host]]\nname = "up"\nhost = "h"\n[[route]]\nvia = ["up"]\n'
    (folder / "node.toml").write_text(f'node.name = "a"\n{exits}{sections}')
    warnings: list[str] = []
    find_problems(load_configuration(folder / "node.toml", files=False)[0], warnings=warnings)
    return warnings


@pytest.mark.parametrize(
    "section", ['[[listener]]\nrelay_domains = ["{}"]', '[[sink]]\nuse = "recipients"\nwith.tables = ["{0} {0}"]']
)
def test_a_skipped_line_of_a_table_is_named(tmp_path: Path, section: str) -> None:
    (tmp_path / "table").write_text("a.example OK\nb.example")
    (warning,) = list_warnings(tmp_path, section.format(f"hash:{tmp_path}/table"))
    assert f"{tmp_path}/table: 1 line is skipped: line 2: expected a key" in warning


def test_a_transport_must_name_smart_hosts_that_exist(tmp_path: Path) -> None:
    sink = '[[sink]]\nuse = "transport"\nwith = { tables = ["static:a:"], hosts = { a = "up", b = "mx", c = "upp" } }'
    with pytest.raises(ConfigurationError) as caught:
        list_warnings(tmp_path, sink)
    assert [str(problem) for problem in caught.value.problems] == [
        "sink[0].with.hosts: no [[smart_host]] is named 'upp'; did you mean up?"
    ]


def test_a_value_of_a_transport_table_that_is_not_in_hosts_is_named(tmp_path: Path) -> None:
    (tmp_path / "table").write_text("a smtp:[known]\nb smtp:[other]:26\nc error:no\nd :\ne smtp:\nf relay:f.example")
    tables = f'tables = ["hash:{tmp_path}/table", "regexp:{{ {{/(.)/ smtp:[$1]}}, {{/x/ slow:}} }}"]'
    settings = f'{tables}, sender_tables = ["inline:{{s=[third]}}"], hosts = {{ "[known]" = "up" }}'
    assert list_warnings(tmp_path, f'[[sink]]\nuse = "transport"\nwith = {{ {settings} }}') == [
        "sink transport: mail will wait, because `hosts` lacks these values: :[third], slow:, smtp:[other]:26"
    ]


@pytest.mark.parametrize(
    ("rule", "unknown"),
    [
        ("listener=Office,sendmail,off*", []),
        ("listener=smtp,office,in*", ["smtp", "in*"]),
        ("client=192.0.2.0/24; listener!=ofice", ["ofice"]),
    ],
)
def test_an_unknown_listener_in_a_sinks_rule_is_named(tmp_path: Path, rule: str, unknown: list[str]) -> None:
    sink = f'[[sink]]\nuse = "disclaimer"\nrule = "{rule}"\nwith.text = "bye"'
    assert list_warnings(tmp_path, f'[[listener]]\nname = "office"\n{sink}') == [
        f"sink disclaimer: its rule names the listener {name}, but this node has only: office, sendmail"
        for name in unknown
    ]


def test_a_mistake_in_events_names_that_section(tmp_path: Path) -> None:
    list_warnings(tmp_path, '[events]\nurl = "http://app:3000/events"\nsecret_file = "secret"')
    problems = find_problems(load_configuration(tmp_path / "node.toml", files=False)[0])
    assert [problem.key for problem in problems if "allow_http" in problem.text] == ["events"]


@pytest.mark.parametrize(
    ("join", "file", "is_refused"),
    [
        ("", "cluster.toml", False),
        ('"127.0.0.1:7946", "127.0.0.2:7946"', "cluster.toml", False),
        ('"127.0.0.2:7946"', "cluster.toml", True),
        ('"127.0.0.2:7946"', "node.toml", False),
    ],
)
def test_only_the_first_node_runs_a_shared_list(tmp_path: Path, join: str, file: str, is_refused: bool) -> None:
    (tmp_path / "node.toml").write_text(f'include = "cluster.toml"\nnode.name = "a"\ngossip.join = [{join}]\n')
    (tmp_path / "cluster.toml").write_text('[[smart_host]]\nname = "up"\nhost = "h"\n[[route]]\nvia = ["up"]\n')
    with (tmp_path / file).open("a") as text:
        text.write('[[sink]]\nuse = "lists"\n[sink.with.lists."talk@a.test"]\nowners = ["ann@b.test"]\n')
    problems = find_problems(load_configuration(tmp_path / "node.toml", files=False)[0])
    assert any("must run on one node only" in str(problem) for problem in problems) is is_refused
