"""`smtpmesh routes --graph` against a real admin server, and the example that the manual gives for it."""

import re
from pathlib import Path

import networkx as nx
import pytest

from smtp_edge.admin.client.answers import CallError
from smtp_edge.admin.client.connection import AdminClient
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.unit.smtp_edge.admin.views import Served
from tests.unit.smtp_edge.cli.invocations import ask, show

PAGE = (Path(__file__).resolve().parents[5] / "docs" / "automation.md").read_text("utf-8")


def test_the_example_of_the_manual_prints_the_distance_of_each_hop(
    served: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "cluster.json").write_text(show(served, "routes", "--graph", "json"))
    monkeypatch.chdir(tmp_path)
    (example,) = re.findall(r"^```python\n(import json\n.*?)^```", PAGE, re.DOTALL | re.MULTILINE)
    capsys.readouterr()
    exec(example, {})
    assert {"relay-a 0", "a 1.0", "b 1.0", "relay-b 1.0"} <= set(capsys.readouterr().out.splitlines())


@pytest.mark.slow
def test_the_manual_names_every_attribute(served: Served) -> None:
    graph = nx.parse_graphml(show(served, "routes", "default", "--graph", "graphml"))
    assert graph.graph["class_id"] == "default"
    names = {name for attributes in (*graph.nodes.values(), *graph.edges.values()) for name in attributes}
    assert {"kind", "weight"} < names
    assert [name for name in names if f"`{name}`" not in PAGE] == []


def test_an_unknown_class_or_format_is_an_error_that_names_the_known_ones(served: Served) -> None:
    assert "no route 'nope' here; there are: default" in ask(served, "routes", "nope", "--graph", "dot").output
    with AdminClient(served.address, None) as client, pytest.raises(CallError, match="there are: dot, graphml, json"):
        client.GetGraph(pb.GetGraphRequest(format="png"))
