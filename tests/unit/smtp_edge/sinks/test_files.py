"""A sink in a file beside the configuration: how it is found, refused and tried."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.cli import cli
from smtp_edge.config.files.code_files import find_code_file
from smtp_edge.config.load import load_configuration
from smtp_edge.config.settings import SinkSettings
from smtp_edge.simulation import Mesh
from smtp_edge.sinks.engine.chain import SinkChain, SinkError
from smtp_edge.sinks.engine.loading import load_sinks
from smtp_edge.sinks.engine.unknown_hops import describe_unknown_hop
from smtp_edge.testing.cluster_file import read_cluster_file

CLUSTER = """\
listener = [{ listen = "127.0.0.1:25", allow_networks = ["127.0.0.1"] }]
smart_host = [{ name = "a", host = "smtp.a.example" }, { name = "c", host = "smtp.c.example", cost = 5 }]
route = [{ via = ["a", "c"], domains = ["example.org"] }]
[[sink]]
use = "./own.py:Own"
"""
CODE = """\
from smtp_edge.sinks.api import *
class Own(Sink):
    async def route(self, delivery):
        return {}
"""
TO_C = CODE.format('Route((NextHop("host:c"),))')


@pytest.fixture
def folder(tmp_path):
    folder = tmp_path / "my mail: 2"
    folder.mkdir()
    (folder / "cluster.toml").write_text(CLUSTER)
    (folder / "own.py").write_text(TO_C)
    (folder / "beside.py").write_text("raise SystemExit")
    return folder


def run(folder, *words):
    result = CliRunner().invoke(cli, [*words, f"--config={folder}/cluster.toml"], catch_exceptions=False)
    return result.exit_code, result.output.replace(f"{folder}/", "")


@pytest.mark.parametrize("rest", ['include = "cluster.toml"', CLUSTER], ids=["shared", "alone"])
def test_the_file_is_found_beside_the_configuration_and_nothing_is_written(folder, rest):
    (folder / "node.toml").write_text(f'node.name = "mx1"\n{rest}')
    (folder / "own.py").write_text(TO_C, "utf-8-sig", newline="\r\n")
    (configured,) = load_sinks(load_configuration(folder / "node.toml", files=False)[0].sink)
    assert (configured.name, configured.handles("route")) == ("Own", True)
    assert not (folder / "__pycache__").exists()


@pytest.mark.parametrize("name", ["cluster.toml", "node.toml"])
def test_what_a_sink_prints_stays_out_of_the_json(tmp_path, name):
    assert CliRunner().invoke(cli, ["init", str(tmp_path), "--address=127.0.0.1"]).exit_code == 0
    (tmp_path / "cluster.toml").write_text(CLUSTER)
    with (tmp_path / "node.toml").open("a") as file:
        file.write('[[sink]]\nuse = "./own.py:Own"\n')
    (tmp_path / "own.py").write_text(f"print('loaded')\n{TO_C}")
    result = CliRunner().invoke(cli, ["check-config", "--json", f"--config={tmp_path / name}"])
    assert (json.loads(result.stdout)["problems"], result.stderr) == ([], "loaded\n")


def link_to_open_file(path):
    path.with_name("beside.py").chmod(0o666)
    path.symlink_to("beside.py")


@pytest.mark.parametrize("settings", ["", 'with.key_file = "secret"'])
@pytest.mark.parametrize(
    ("create", "text"),
    [
        (lambda path: None, "own.py cannot be read: No such file"),
        (lambda path: path.write_text(CODE.format(")")), "own.py, line 4: unmatched ')'"),
        (lambda path: path.write_text(TO_C.replace("Own", "Mine")), "own.py has no class Own; its classes are: Mine"),
        (lambda path: path.write_text("\nimport beside"), "own.py, line 2: No module named 'beside'; files beside"),
        (lambda path: path.write_text("raise SystemExit"), "own.py, line 1: it ends the program"),
        (lambda path: path.write_text(TO_C, "utf-16"), "own.py is saved as UTF-16; save it as UTF-8"),
        (link_to_open_file, "own.py is world-writable"),
        (os.mkfifo, "own.py is not a file"),
    ],
)
def test_check_config_names_a_mistake_in_one_line(folder, create, text, settings):
    (folder / "cluster.toml").write_text(CLUSTER + settings)
    (folder / "own.py").unlink()
    create(folder / "own.py")
    code, output = run(folder, "check-config")
    (line,) = [line for line in output.splitlines() if "own.py" in line]
    assert code == 78
    assert line.startswith("smtpmesh: cluster.toml: sink[0]: ")
    assert line.endswith("(line 4)")
    assert text in line


@pytest.mark.parametrize("method", ["def __init__", "async def start"])
@pytest.mark.parametrize(
    ("statement", "text"),
    [("{}['a']", "'a' is missing"), ("raise SystemExit('no key')", "it ends the program: no key")],
)
async def test_a_sink_that_cannot_begin_is_refused_with_its_line(folder, method, statement, text):
    (folder / "own.py").write_text(f"{TO_C}    {method}(self):\n        {statement}")
    with pytest.raises(SinkError, match=f"own.py, line 6: {text}$"):
        await SinkChain(load_sinks([SinkSettings(use=f"{folder}/own.py:Own")])).start()


def test_an_installed_module_that_exits_is_refused(folder, monkeypatch):
    monkeypatch.syspath_prepend(folder)
    with pytest.raises(SinkError, match="it ends the program"):
        load_sinks([SinkSettings(use="beside:Own")])


@pytest.mark.parametrize(
    ("use", "code", "text"), [("own.py:Own", 78, 'write "./own.py:Own"'), ("shop.py:Own", 0, "is a plug-in")]
)
def test_check_config_does_not_take_a_file_without_a_slash_for_a_plug_in(folder, use, code, text):
    (folder / "cluster.toml").write_text(CLUSTER.replace("./own.py:Own", use))
    result = run(folder, "check-config")
    assert text in result[1]
    assert result[0] == code


@pytest.mark.slow
def test_try_prints_a_traceback_without_the_values_of_variables(folder):
    (folder / "own.py").write_text(CODE.format("(password := 'secret'.upper()) / 2"))
    command = [Path(sys.executable).with_name("smtpmesh"), "sinks", "try", "Own"]  # pytest's process logs differently
    output = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=120).stderr
    assert "SECRET" not in output
    assert 'own.py", line 4, in route' in output


@pytest.mark.parametrize("event", ["connect", "mail", "rcpt", "data"])
@pytest.mark.parametrize(("answer", "code"), [("1 / 0", 1), ('TempFail("later")', 0)])
def test_try_fails_if_the_sink_does(folder, event, answer, code):
    (folder / "own.py").write_text(CODE.format(answer).replace("route(self, delivery)", f"{event}(self, *_)"))
    assert run(folder, "sinks", "try", "Own")[0] == code


@pytest.mark.parametrize("use", ["own:Own", "own.py:Own"])
def test_a_missing_module_leads_to_the_form_for_files(folder, use):
    assert 'write "./own.py:Own"' in run(folder, "sinks", "try", use)[1]


@pytest.mark.parametrize(
    ("answer", "code", "text"),
    [
        ("Route(tuple(NextHop(hop.hop) for hop in delivery.ranking()))", 0, "names host:a, then host:c"),
        ('Route(tuple(map(NextHop, delivery.graph()[delivery.graph().graph["source"]])))', 0, "host:a, then host:c"),
        ('Route((NextHop("host:c", 3),), weighted=True)', 0, "draws among host:c (weight 3)"),
        ("Unreachable(delivery.user)", 0, "ann@example.org: sink Own lets the mail wait: shop"),
        ('Avoid(("host:a",))', 0, "avoids host:a"),
        ("None", 0, "bob@example.net: no [[route]] accepts it"),
        ('Route((NextHop("c"),))', 1, "c is not known here; did you mean host:c?"),
        ('Route((NextHop("host:c")))', 1, "a tuple of NextHop"),
        ('Route(("host:c",))', 1, "a tuple of NextHop"),
        ("1 / 0", 1, "division by zero"),
    ],
)
def test_try_prints_the_answer_of_a_route_sink(folder, answer, code, text):
    (folder / "own.py").write_text(CODE.format(answer))
    result = run(folder, "sinks", "try", "./own.py:Own", "--user=shop", "--to=ann@example.org", "--to=bob@example.net")
    assert text in result[1]
    assert result[0] == code


@pytest.mark.parametrize(
    ("hop", "end"),
    [("Main", "host:main?"), ("host:mian", "host:main?"), ("host:other", "known here"), ("other", "or mx:DOMAIN")],
)
def test_only_a_similar_hop_is_suggested(hop, end):
    assert describe_unknown_hop(hop, ("host:main", "host:c")).endswith(end)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::smtp_edge.testing.LeftOutWarning")
@pytest.mark.parametrize(("sinks", "host"), [([], "a"), (["Own"], "c"), (["./own.py:Own"], "c")])
def test_the_simulator_runs_the_file_if_it_is_told_to(folder, sinks, host):
    with Mesh() as mesh:
        mesh.cluster(folder / "cluster.toml", nodes=1, sinks=sinks)
        mesh.send("mx1", "ann@example.org")
        assert mesh.run(1).shares()[host] == 1


@pytest.mark.parametrize(("event", "count"), [("route", 1), ("outcome", 0)])
def test_a_file_that_a_test_leaves_out_is_judged_without_being_run(folder, event, count):
    (folder / "own.py").write_text(TO_C.replace("route", event) + "raise SystemExit")
    assert len(read_cluster_file(folder / "cluster.toml", 1, Path("/own")).doubts) == count


@given(st.text("a./: \n"), st.text("Ab_"))
def test_any_path_is_told_from_its_class(path, name):
    assert find_code_file(f"./{path}:{name}") == (f"./{path}", name)
