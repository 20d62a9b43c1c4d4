"""Whatever shows a smart host gives the word of the gateway that reaches it, there and at a branch."""

import re
from pathlib import Path

import pytest

from router.decision import HopKind, HopState
from router.explain.conditions import Condition, HopConditions
from smtp_edge.admin.client.detours import describe_detour
from smtp_edge.admin.client.health import NodeState
from smtp_edge.admin.client.sample import Sample
from smtp_edge.admin.wording import describe_choice, is_stopped, reword_routing
from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.control.health.judge import EXIT_FAULTS
from smtp_edge.simulation import HostReply
from smtp_edge.tools.web.graph import build_graph
from smtp_edge.tools.web.page_data import build_page
from tests.long_form import for_release
from tests.unit.smtp_edge.simulation.admin_calls import ask_for

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[4]
WORDS = {state.words: state for state in HopState} | {"ready": "up", "untested": "unknown"}
CAUSES = {cause for cause, _ in EXIT_FAULTS.values()}


def take_sample(mesh, node):
    """Poll as a console does that can ask only one node."""
    status = ask_for(mesh, "GetStatus", node)
    answers = {node: NodeState(status, status.queue, ask_for(mesh, "GetRoutes", node))}
    return Sample(0.0, node, ask_for(mesh, "ListNodes", node).nodes, ask_for(mesh, "ListLinks", node).links, answers)


def check_links(mesh, node, state):
    assert [link.condition for link in ask_for(mesh, "ListLinks", node).links if link.hop == "host:main"] == [state]


def check_routes(mesh, node, state):
    (route,) = ask_for(mesh, "GetRoutes", node).routes
    (shown,) = [hop.state for hop in (*route.next_hops, *route.remote_hosts) if hop.hop == "host:main"]
    assert shown == state or (node, state, shown) == ("b", "suspect", "up")
    if node == "b":
        said = [
            describe_choice(route),
            describe_detour(route),
            *(reword_routing(hop.reason) for hop in route.next_hops),
        ]
        has_way = any(hop.verdict == "chosen" for hop in route.next_hops) and not is_stopped(route)
        assert has_way is state.takes_mail
        assert state.takes_mail or "room" not in " ".join(said)


def check_health(mesh, node, state):
    causes = {item.cause for item in ask_for(mesh, "GetStatus", node).findings if item.subject == "main"}
    expected = {EXIT_FAULTS[state][0]} if state.is_fault else set()
    assert node == "gw" or (Cause.QUOTA in causes) is (state is HopState.OUT_OF_QUOTA)
    assert causes & CAUSES == expected or (state is HopState.DRAINING and not causes)  # unless mail waits for it


def check_forecast(mesh, node, state):
    (forecast,) = ask_for(mesh, "WhatIf", node, load_mps=1).classes
    assert bool(forecast.now.delivered_mps) is state.takes_mail
    assert bool(forecast.now.stranded) is not state.takes_mail


def check_causes(mesh, node, state):
    (forecast,) = ask_for(mesh, "WhatIf", node, load_mps=1).classes
    assert bool(forecast.faults) is not state.takes_mail


def check_graph_of_sinks(mesh, node, state):
    edges = {edge["state"] for *_, edge in mesh.graph(node).in_edges("main", data=True)}
    assert edges == {state} or (not edges and not state.takes_mail)


def check_console(mesh, node, state):
    sample = take_sample(mesh, node)
    page = build_page(sample, {})
    graph = build_graph(sample, {}, page["relays"], "default")
    assert [link["state"] for link in graph["links"] if link["hop"] == "host:main"] == [state]
    assert page["totals"]["hosts_in_use"] == state.takes_mail
    for provider in (page["exits"][0], graph["tiers"][0]["providers"][0]):
        shown = WORDS[provider["status"]["text"]]
        assert shown == state or (shown == "up" and state.takes_mail)


READERS = {
    "smtp_edge/admin/responses/convert.py": (check_links, check_console),
    "router/explain/remote_hosts.py": (check_routes,),
    "smtp_edge/node/facts.py": (check_health,),
    "router/explain/explanations.py": (check_forecast,),
    "router/explain/closed_exits.py": (check_forecast,),
    "router/explain/causes.py": (check_causes,),
    "router/explain/user_graph.py": (check_graph_of_sinks,),
}
"""The checks for each module that reads an advertised condition."""
CHECKS = list(dict.fromkeys(check for checks in READERS.values() for check in checks))
NEED_REAL_FAULTS = (check_forecast, check_causes)
"""At the gateway these quote the fault itself, which a state alone lacks."""


def declare(mesh, limits=()):
    mesh.host("main", limits=limits)
    mesh.relay("gw", exits=["main"])
    mesh.relay("b")


def test_every_module_that_reads_a_condition_has_a_check():
    files = [file for package in ("router", "smtp_edge") for file in (ROOT / package).rglob("*.py")]
    imports = re.compile(r"explain\.advertised import .*(read_condition|merge_conditions)")
    assert {str(file.relative_to(ROOT)) for file in files if imports.search(file.read_text())} == READERS.keys()


def test_every_reader_shows_every_state(mesh, monkeypatch):
    declare(mesh)
    mesh.run(10)
    for state in HopState:

        def judge(self, link, now, class_id="", state=state):
            return Condition(state if link.hop.kind is HopKind.SMART_HOST else HopState.UP)

        monkeypatch.setattr(HopConditions, "judge", judge)
        monkeypatch.setattr(HopConditions, "judge_alone", judge)
        mesh.run(40)  # gossip slows down news that keeps coming
        for check in CHECKS:
            check(mesh, "b", state)
            if check not in NEED_REAL_FAULTS and (check, state.is_fault) != (check_health, True):
                check(mesh, "gw", state)


def answer(text, at):
    return lambda mesh: mesh.answer("main", HostReply(text, at))


@pytest.mark.parametrize(
    ("begin", "state"),
    [
        (answer("451 4.3.0 Error", "dot"), HopState.REFUSING),
        (lambda mesh: mesh.hang("main", "dot"), HopState.HANGING),
        *for_release(
            (lambda mesh: None, HopState.UP),
            (lambda mesh: None, HopState.OUT_OF_QUOTA),
            (lambda mesh: mesh.kill("main"), HopState.DOWN),
            (lambda mesh: mesh.drain("main"), HopState.DRAINING),
            (answer("554 No", "greeting"), HopState.REFUSING),
            (answer("554 5.7.1 Account suspended", "mail"), HopState.REFUSING),
            (answer("451 Not now", "dot"), HopState.REFUSING),
            (lambda mesh: mesh.hang("main", "rcpt"), HopState.HANGING),
        ),
    ],
)
def test_every_reader_shows_a_real_fault(mesh, begin, state):
    declare(mesh, ["5/day"] if state is HopState.OUT_OF_QUOTA else [])
    mesh.load("b", 0.5, since=1, until=60, even=True)
    begin(mesh)
    mesh.run(62)
    for node in ("gw", "b"):
        for check in CHECKS:
            check(mesh, node, state)
