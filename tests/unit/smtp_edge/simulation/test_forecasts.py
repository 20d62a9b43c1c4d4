"""`what-if` and `simulate --from-live` agree with what then happens at an account with limits."""

import pytest

from smtp_edge.admin.calls.table import Calls
from smtp_edge.cli.watch.what_if import show_what_if
from smtp_edge.simulation.live import read_live
from smtp_edge.simulation.scenario import ScenarioFile, build
from smtpmesh.admin.v1 import admin_pb2 as pb

pytestmark = pytest.mark.slow


def ask(mesh, method, **fields):
    request = getattr(pb, f"{method}Request")(**fields)
    return mesh._runner.run(mesh.relays["a"].call(lambda node: Calls(node).answer(method, request)))


@pytest.mark.release
@pytest.mark.parametrize(
    ("limit", "names"),
    [pytest.param("60/minute", "abcde", marks=pytest.mark.release), ("50/day", "ab"), ("1/second", "abc")],
)
def test_both_forecasts_are_within_15_percent(mesh, limit, names):
    mesh.host("spare", limits=[limit])
    for name in names:
        mesh.relay(name, exits=["spare"])
    mesh.load("a", 0.5, until=20, even=True)
    mesh.run(25)
    members = ask(mesh, "ListNodes")
    users = [node.name for node in members.nodes if not node.standby]
    down = users if len(users) == 1 else []
    assert bool(down) == (limit == "1/second")

    answer = ask(mesh, "WhatIf", down=down, load_mps=3, period_s=60)
    live = read_live(members, ask(mesh, "ListLinks"), 3, ask(mesh, "GetRoutes").limits)
    with build(live.mesh, ScenarioFile(live.events)) as model:
        for name in down:
            model.kill(name)
            mesh.kill(name)
        simulated_mps = model.run(60).throughput_mps()
    mesh.load(names[0], 3, fallback=list(names[1:]))
    seen_mps = mesh.run(60).throughput_mps(25)
    assert (answer.classes[0].then.delivered_mps, simulated_mps) == pytest.approx((seen_mps, seen_mps), rel=0.15)
    assert ("runs out in 1" in show_what_if(answer)) == (limit == "50/day")


def test_neither_a_dead_node_nor_the_test_of_a_hung_host_counts_as_a_way_out(mesh):
    mesh.host("main")
    for name in "abc":
        mesh.relay(name, exits=["main"])
    mesh.run(10)
    mesh.kill("c")
    mesh.hang("main", "mail")
    mesh.load("a", 0.2)
    mesh.load("b", 0.2)
    mesh.run(90)
    for _ in range(10):
        mesh.run(3)
        assert ask(mesh, "WhatIf", load_mps=3).classes[0].now.delivered_mps == 0
        assert [tier.state for tier in ask(mesh, "GetRoutes").routes[0].tiers] == ["out"]
    states = {link.origin_name: link.condition for link in ask(mesh, "ListLinks").links if link.hop == "host:main"}
    assert states == {"a": "hanging", "b": "hanging", "c": "no-news"}
