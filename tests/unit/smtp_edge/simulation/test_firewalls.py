"""A node that cannot reach a provider leaves all of its limits to the nodes that can, and sends through them."""

import pytest

from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import Mesh
from tests.long_form import for_release
from tests.support.simulation.company import declare_company

pytestmark = pytest.mark.slow

INSIDE = ["a", "b", "c"]


def declare_flat(mesh: Mesh, *, refuse: bool = True, **keys: object) -> None:
    """Declare four nodes with one provider, which the firewall lets only `gateway` reach."""
    mesh.host("ses", **{"reply_delay_s": 0.1, **keys})
    mesh.relay("gateway", exits=["ses"])
    for name in INSIDE:
        mesh.relay(name, exits=["ses"])
        mesh.separate(name, "ses", refuse=refuse)


def submit_burst(mesh: Mesh, names: list[str], count: int) -> None:
    for name in names:
        mesh.load(name, count, since=mesh.now, until=mesh.now + 1, even=True)


@pytest.mark.parametrize("refuse", [False, *for_release(True)], ids=lambda refuse: "refusing" if refuse else "dropping")
def test_a_backlog_behind_a_firewall_gets_the_whole_rate(mesh, refuse):
    declare_flat(mesh, limits=["4/second"], refuse=refuse)
    submit_burst(mesh.run(6), INSIDE, 20)
    assert mesh.run(14).throughput_mps(10, 20) > 3.5
    assert not mesh.throttled("ses")


def test_mail_after_a_start_does_not_wait_for_a_connection_that_the_firewall_drops():
    with Mesh(queue=QueueSettings(copies=1)) as mesh:
        declare_flat(mesh, refuse=False)
        mesh.load("a", 2, until=3)
        assert mesh.run(4).delivered == mesh.accepted > 0


def test_the_only_node_that_reaches_a_host_gets_all_its_connections(mesh):
    declare_flat(mesh, connections_max=4, hidden_connections_max=4, reply_delay_s=1)
    submit_burst(mesh.run(10), INSIDE, 20)
    assert mesh.run(14).throughput_mps(14, 24) > 3.5
    assert not mesh.throttled("ses")


def test_no_quota_is_set_aside_for_a_dead_node_that_never_reached_the_host(mesh):
    declare_flat(mesh, limits=["40/day"])
    mesh.kill("a", at=10)
    submit_burst(mesh.run(20), ["b"], 45)
    assert mesh.run(8).delivered == 40


def test_a_gateway_keeps_the_whole_rate_when_it_loses_the_nodes_behind_it(mesh):
    declare_company(mesh, limits=["4/second"])
    mesh.kill("hq", at=10)
    submit_burst(mesh.run(14), ["gw1"], 40)
    assert mesh.run(9).throughput_mps(16, 23) > 3.5


def test_a_failed_link_does_not_go_on_standby(mesh):
    declare_flat(mesh, limits=["1/second"])
    mesh.run(0)
    assert not mesh.run_until(lambda: "standby" in [relay.edge_state("host:ses") for relay in mesh.relays.values()], 5)


def test_a_node_takes_its_connections_back_only_when_the_others_have_given_them_up(mesh):
    mesh.host("ses", connections_max=4, hidden_connections_max=4, reply_delay_s=1)
    mesh.relay("gateway", exits=["ses"])
    mesh.relay("a", exits=["ses"])
    mesh.block("a", "ses", refuse=True)
    submit_burst(mesh, ["a", "gateway"], 50)
    mesh.unblock("a", "ses", at=10)
    mesh.run(20)
    assert mesh.taken("a", "ses")
    assert not mesh.throttled("ses")


@pytest.mark.parametrize("seed", [1, *for_release(*range(2, 9))])
def test_the_connections_stay_within_their_limit_after_an_outage(seed):
    with Mesh(seed=seed) as mesh:
        mesh.host("ses", connections_max=3, hidden_connections_max=3, reply_delay_s=1)
        for name in INSIDE:
            mesh.relay(name, exits=["ses"])
            mesh.load(name, 2, since=2, until=12)
        mesh.kill("ses", at=1)
        mesh.restart("ses", at=12)
        mesh.run(24)
        assert mesh.delivered > 25
        assert not mesh.throttled("ses")


def test_separated_relays_hear_of_each_other_only_through_others_even_after_heal(mesh):
    declare_company(mesh)
    mesh.run(1).heal()
    members = mesh.run(10).relays["b1"].node.gossip.members()
    states = {member.name: member.state.value for member in members}
    assert states == {"b1": "this node", "b2": "reachable", "hq": "up", "gw1": "reachable", "gw2": "reachable"}


@pytest.mark.parametrize(("refuse", "fault"), [(True, "connection refused"), (False, "timed out")])
def test_a_firewall_refuses_or_drops_connections(mesh, refuse, fault):
    mesh.host("ses")
    mesh.relay("a", exits=["ses"])
    mesh.block("a", "ses", refuse=refuse)
    mesh.send("a", "r@example.org", at=1)
    (finding,) = mesh.run(5).health()
    assert fault in finding.text
