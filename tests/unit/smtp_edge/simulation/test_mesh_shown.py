"""At a branch, the routing table shows the paths to the providers, and every answer names the true cause of a stop."""

from itertools import combinations

import pytest

from smtp_edge.admin.client.answers import CallError
from smtp_edge.cli.watch.routing import show_routes
from smtp_edge.simulation import HostReply, Mesh
from tests.long_form import for_release
from tests.support.simulation.company import declare_company
from tests.unit.smtp_edge.simulation.admin_calls import ask_for

pytestmark = pytest.mark.slow

FAULTS = {
    "drained office": lambda mesh: mesh.drain("hq"),
    "dead office": lambda mesh: mesh.kill("hq"),
    "stopped office": lambda mesh: mesh.stop("hq"),
    "absent gateways": lambda mesh: (mesh.kill("gw1"), mesh.stop("gw2")),
    "broken links": lambda mesh: (mesh.block("hq", "gw1", refuse=True), mesh.block("hq", "gw2", refuse=True)),
    "dead providers": lambda mesh: (mesh.kill("pa"), mesh.kill("pb")),
}
STOPS = [
    ("drained office", "no-path", "pa is behind node hq, which is drained", {"draining hq"}),
    ("dead office", "no-path", "pa is behind node hq, which cannot be reached", {"node-unreachable hq"}),
    ("stopped office", "no-path", "pa is behind node hq, which cannot be reached", {"node-stopped hq"}),
    ("absent gateways", "no-path", "pa is at node gw1, which cannot", {"node-unreachable gw1", "node-stopped gw2"}),
    ("broken links", "no-path", "which cannot be reached from hq", {"link-down gw1", "link-down gw2"}),
    ("dead providers", "down", "pa (at node gw1) is down", {"exit-down pa", "exit-down pb"}),
]


def read_hosts(mesh: Mesh, relay: str = "b1") -> dict[str, tuple[str, list[str]]]:
    (route,) = ask_for(mesh, "GetRoutes", relay).routes
    return {host.hop: (host.state, list(host.paths)) for host in route.remote_hosts}


def list_findings(mesh: Mesh, relay: str, *, critical: bool = False) -> set[str]:
    return {f"{item.cause} {item.subject}" for item in mesh.health(relay) if item.critical or not critical}


@pytest.mark.parametrize("declared", [False, True])
def test_the_table_has_the_path_to_each_host_that_only_other_nodes_reach(mesh, declared):
    declare_company(mesh, declared=declared)
    mesh.run(2)
    assert show_routes(ask_for(mesh, "GetRoutes", "b1")).split("\n\n")[2].splitlines() == [
        "remote host  state  path",
        "pa           up     b1 -> hq -> gw1 -> pa",
        "pb           up     b1 -> hq -> gw2 -> pb",
    ]
    assert read_hosts(mesh, "gw1") == {"host:pb": ("up", ["gw1 -> hq -> gw2 -> host:pb"])}


def test_a_flat_cluster_has_no_remote_host_even_while_its_host_is_down(mesh):
    mesh.host("ses")
    for name in "ab":
        mesh.relay(name, exits=["ses"])
        mesh.load(name, 1)
    assert read_hosts(mesh.run(2), "a") == {}
    mesh.kill("ses")
    assert read_hosts(mesh.run(5), "a") == {}


def test_a_remote_host_shows_its_refusals_and_its_spent_quota(mesh):
    declare_company(mesh, declared=True, limits=["5/day"])
    mesh.answer("pa", HostReply("550 5.7.1 Your account is suspended", "mail"))
    mesh.load("b1", 4, until=5)
    assert read_hosts(mesh.run(20)) == {"host:pa": ("refusing", []), "host:pb": ("out-of-quota", [])}


@pytest.mark.parametrize("declared", [False, *for_release(True)])
@pytest.mark.parametrize(("fault", "state", "cause", "findings"), STOPS, ids=FAULTS)
def test_a_branch_names_what_stops_its_mail(mesh, declared, fault, state, cause, findings):
    declare_company(mesh, declared=declared)
    mesh.load("b1", 1, since=21)
    FAULTS[fault](mesh.run(20))
    mesh.run(10)
    assert read_hosts(mesh)["host:pa"] == (state, [])
    assert list_findings(mesh, "b1", critical=True) == findings
    assert cause in ask_for(mesh, "GetQueue", "b1").deliveries[-1].cause
    assert cause in ask_for(mesh, "WhatIf", "b1").classes[0].faults[0]


def test_the_cause_is_found_behind_several_nodes(mesh):
    chain = ["a", "b", "c", "d", "e"]
    mesh.host("ses")
    for name in chain:
        mesh.relay(name, exits=["ses"] * (name == "e"))
    for one, other in combinations(chain, 2):
        if chain.index(other) > chain.index(one) + 1:
            mesh.separate(one, other, refuse=True)
    mesh.load("a", 1, since=3)
    assert read_hosts(mesh.run(2), "a") == {"host:ses": ("up", ["a -> b -> c -> d -> e -> host:ses"])}
    mesh.kill("d")
    (finding,) = mesh.run(8).health("a")
    assert (finding.text, finding.routes) == ("unreachable: d, which is the way to e", ("default",))
    assert finding.hides == ("e",)


def test_a_node_that_has_died_earlier_is_not_hidden_by_the_office(mesh):
    declare_company(mesh, declared=True)
    mesh.kill("b2", at=1)
    mesh.kill("hq", at=20)
    assert list_findings(mesh.run(25), "gw1") == {"node-unreachable b2", "node-unreachable hq"}


def test_a_dead_gateway_does_not_make_the_branches_blame_its_provider(mesh):
    declare_company(mesh, refuse=False)
    mesh.kill("gw1", at=0.5)  # before the first probe of a branch has timed out
    assert list_findings(mesh.run(45), "b1") == {"node-unreachable gw1", "link-down pa", "link-down pb"}


def test_a_backlog_that_leaves_by_a_host_is_not_told_that_the_host_is_down(mesh):
    declare_company(mesh, limits=["1/second"])
    mesh.load("b1", 30, since=8, until=9)
    causes = {delivery.cause for delivery in ask_for(mesh.run(14), "GetQueue", "b1").deliveries}
    assert causes
    assert not [cause for cause in causes if "down" in cause]


def test_what_if_follows_the_paths(mesh):
    declare_company(mesh, declared=True)
    mesh.run(2)
    (forecast,) = ask_for(mesh, "WhatIf", "hq", down=["gw1"], load_mps=1, at=["b1"]).classes
    assert (forecast.now.delivered_mps, forecast.then.delivered_mps) == pytest.approx((1, 1))
    assert {(item.sender.name, item.receiver.name) for item in forecast.then.transfers} == {("b1", "hq"), ("hq", "gw2")}
    (forecast,) = ask_for(mesh, "WhatIf", "hq", down=["hq"], load_mps=1, at=["b1"]).classes
    assert [node.name for node in forecast.then.stranded] == ["b1"]


def test_a_drain_names_the_nodes_that_have_no_other_path(mesh):
    declare_company(mesh, declared=True)
    mesh.run(2)
    dependants = {name: relay.node.engine.explanations.list_dependants() for name, relay in mesh.relays.items()}
    assert dependants == {"b1": [], "b2": [], "hq": ["b1", "b2"], "gw1": [], "gw2": []}
    mesh.kill("gw1")
    assert ask_for(mesh.run(3), "DrainNode", "gw2").dependants == ["b1", "b2", "hq"]


def start_flat(mesh: Mesh) -> None:
    """Start three relays without a firewall. Only `c` has mail, so the others learn late of an outage."""
    mesh.host("ses")
    mesh.host("spare")
    for name in "abc":
        mesh.relay(name, exits=["ses", "spare"])
    mesh.load("c", 2)
    mesh.run(5)


def test_the_old_word_of_an_idle_node_does_not_make_a_dead_host_remote(mesh):
    start_flat(mesh)
    mesh.kill("ses")
    for _ in range(6):
        assert read_hosts(mesh.run(4), "c") == {}


def test_a_node_that_starts_during_an_outage_does_not_blame_a_firewall(mesh):
    start_flat(mesh)
    mesh.kill("ses")
    mesh.stop("c")
    mesh.run(2).restart("c")
    mesh.run(5)
    for _ in range(7):
        assert list_findings(mesh.run(10), "c") == {"exit-down ses"}
        assert read_hosts(mesh, "c") == {}


def test_a_host_becomes_remote_when_other_nodes_go_on_using_it(mesh):
    start_flat(mesh)
    mesh.load("a", 2)
    mesh.block("c", "ses", refuse=True)
    assert read_hosts(mesh.run(15), "c")["host:ses"][0] == "up"


def test_a_branch_that_starts_late_blames_its_links_once_the_gateways_have_probed(mesh):
    declare_company(mesh)
    mesh.run(45).stop("b1")
    mesh.run(2).restart("b1")
    assert list_findings(mesh.run(22), "b1") == {"link-down pa", "link-down pb"}
    assert read_hosts(mesh).keys() == {"host:pa", "host:pb"}


def test_the_office_names_its_own_dropped_links(mesh):
    declare_company(mesh, declared=True)
    mesh.load("b1", 1, since=21)
    mesh.run(25)
    mesh.block("hq", "gw1")
    mesh.block("hq", "gw2")
    seen = [list_findings(mesh.run(3), "hq", critical=True) for _ in range(12)]
    assert not [found for found in seen if "no-path default" in found]
    assert seen[5] == {"link-down gw1", "link-down gw2"}


def test_a_test_message_at_a_branch_names_the_node_that_has_the_host(mesh):
    declare_company(mesh, declared=True)
    with pytest.raises(CallError, match="run the command at gw1"):
        ask_for(mesh.run(2), "SendVia", "b1", host="pa", recipients=["ann@example.net"])


def test_a_host_that_is_cut_off_at_one_gateway_and_down_at_the_other_has_both_causes(mesh):
    mesh.host("ses")
    mesh.relay("b1")
    for name in ("gw1", "gw2"):
        mesh.relay(name, exits=["ses"])
    mesh.load("b1", 1, since=3)
    mesh.run(2).kill("gw1")
    mesh.kill("ses")
    (fault,) = ask_for(mesh.run(10), "WhatIf", "b1").classes[0].faults
    assert "is at node gw1, which cannot be reached" in fault
    assert "(at node gw2) is down" in fault
