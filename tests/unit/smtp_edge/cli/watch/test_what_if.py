"""`smtpmesh what-if` against a real admin server."""

import json
from dataclasses import replace

import pytest

from gossip.linkstate import ClassLoad, Load
from tests.unit.smtp_edge.admin.views import PEER, Served
from tests.unit.smtp_edge.cli.invocations import ask, cells, show


def test_now_and_then_stand_side_by_side(served: Served) -> None:
    text = show(served, "what-if", "--down", "a", "--load", "8/s", "--at", "relay-a", "--class", "default")
    assert "messages per second, as relay-a sees the cluster (database 01234567)" in text
    assert cells(text, "offered") == ["offered", "8.0", "8.0"]
    assert cells(text, "delivered") == ["delivered", "up to 8.0", "up to 8.0"]
    assert cells(text, "a")[2] == "down"
    assert cells(text, "b")[1].startswith("4.0 (50%), capacity not measured")
    assert cells(text, "b")[2].startswith("8.0 (100%), capacity not measured")


def test_mail_without_an_exit_is_shown_as_waiting_and_stranded_nodes_are_named(served: Served) -> None:
    words = ["--down", "a", "--down", "host:b", "--down", "relay-b", "--at", "relay-a", "--load", "8"]
    text = show(served, "what-if", *words, "--class", "default")
    assert cells(text, "delivered") == ["delivered", "up to 8.0", "0.0"]
    assert cells(text, "left waiting") == ["left waiting", "not known", "8.0"]
    assert "no smart host left: mail of relay-a waits" in text


def test_no_backlog_is_predicted_for_hosts_that_were_never_full(served: Served) -> None:
    text = show(served, "what-if", "--down", "a", "--load", "5000", "--at", "relay-a", "--class", "default")
    assert cells(text, "left waiting") == ["left waiting", "not known", "not known"]
    assert cells(text, "limit") == ["limit", "not measured", "not measured"]


def test_without_mail_and_measurements_only_shares_are_shown(served: Served) -> None:
    text = show(served, "what-if", "--down", "a", "--at", "relay-a", "--class", "default")
    assert cells(text, "b") == ["b", "50%", "100%"]
    assert "offered" not in text


def test_json_has_every_class_and_figure(served: Served) -> None:
    answer = json.loads(show(served, "what-if", "--slow", "a=0.5", "--json"))
    assert [item["class_id"] for item in answer["classes"]] == ["default", "partners", "mx:*"]
    now, then = (
        {exit_["hop"]: exit_["capacity_mps"] for exit_ in answer["classes"][0][when]["exits"]}
        for when in ("now", "then")
    )
    assert then["host:a"] == pytest.approx(now["host:a"] / 2)
    assert then["host:b"] == pytest.approx(now["host:b"])


def test_without_a_load_it_is_about_what_clients_submit_now(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    words = ["what-if", "--down", "relay-b", "--class", "default"]
    assert "submit now" not in show(served, *words), "nobody submits anything: as much as can be delivered"
    quiet = served.view.snapshot()
    rates = {"relay-a": 3_000, "relay-b": 2_000}
    nodes = [
        replace(node, load=Load(classes=(ClassLoad("default", 0, 0, rates.get(node.info.name, 0)),)))
        for node in quiet.nodes
    ]
    monkeypatch.setattr(served.view, "snapshot", lambda: replace(quiet, nodes=tuple(nodes)))
    text = show(served, *words)
    assert cells(text, "offered") == ["offered", "5.0", "5.0"], "the clients of relay-b turn to the others"
    assert "The offered load is what clients submit now.\nA capacity is measured" in text
    assert cells(show(served, *words, "--at", "relay-a"), "offered") == ["offered", "5.0", "5.0"]


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        (["--down", "nobody"], 1, "no node or smart host 'nobody'; there are the nodes relay-a, relay-b"),
        (["--at", "nobody"], 1, "no node 'nobody'; there are: relay-a, relay-b"),
        (["--slow", "nobody=1"], 1, "no smart host 'nobody'; there are: a, b"),
        (["--class", "nothing"], 1, "there is no route 'nothing'; there are: default, partners"),
        (["--slow", "a"], 2, "'a' is not HOST=FACTOR; write s1=0.5"),
        (["--slow", "a=-1"], 2, "'a=-1' is not HOST=FACTOR"),
        (["--load", "many"], 2, "'many' is not a rate; write messages per second, such as 400/s"),
        (["--load", "-3"], 2, "'-3' is not a rate"),
    ],
)
def test_an_invalid_hypothesis_is_refused_with_the_reason(
    served: Served, words: list[str], code: int, text: str
) -> None:
    result = ask(served, "what-if", *words)
    assert (result.exit_code, result.stdout) == (code, "")
    assert text in " ".join(result.stderr.split())


def test_a_node_may_be_named_by_its_id(served: Served) -> None:
    by_name = show(served, "what-if", "--down", "relay-b", "--load", "5")
    assert by_name == show(served, "what-if", "--down", PEER, "--load", "5")
