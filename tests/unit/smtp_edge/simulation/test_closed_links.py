"""A link that is declared as closed is not dialled and raises nothing. Any other dead link is reported."""

import pytest
from msgspec.structs import replace

from smtp_edge.simulation import Mesh
from smtp_edge.simulation.gossip.world import GossipWorld
from tests.support.simulation.company import declare_company
from tests.unit.smtp_edge.simulation.admin_calls import ask_for

pytestmark = pytest.mark.slow


def declare_closed(mesh: Mesh, name: str, *closed: str) -> None:
    relay = mesh.relays[name]
    relay.reload(replace(relay.settings, mesh=replace(relay.settings.mesh, no_direct_link=closed)))


def test_declared_links_are_neither_dialled_nor_listed_nor_reported(mesh, monkeypatch):
    declare_company(mesh, declared=True)
    mesh.load("b1", 1, until=5)
    mesh.run(5)
    dials = []
    monkeypatch.setattr(GossipWorld, "_dial", lambda _, node, peer: dials.append(peer))
    mesh.run(60)
    assert not dials
    assert mesh.delivered == mesh.accepted > 0
    assert mesh.health(notes=True) == []
    assert {link.state for link in ask_for(mesh, "ListLinks", "b1").links} == {"up"}


def test_an_undeclared_link_warns_and_names_the_key_until_a_reload_declares_it(mesh):
    declare_company(mesh, declared=True)
    declare_closed(mesh.run(0), "b1", "gw*")
    (finding,) = mesh.run(25).health()
    assert (finding.cause, finding.subject, finding.nodes) == ("link-down", "b2", ("b1",))
    assert "add b2 to mesh.no_direct_link" in finding.advice
    declare_closed(mesh, "b1", "gw*", "b2")
    assert mesh.run(3).health(notes=True) == []


def test_the_warning_about_a_host_that_only_others_reach_names_elsewhere(mesh):
    declare_company(mesh)
    findings = mesh.run(8).health("gw1")
    assert [(finding.cause, finding.subject) for finding in findings] == [("link-down", "pb")]
    assert findings[0].advice.endswith('[[smart_host]]\nname = "pb"\nelsewhere = true')


def test_a_link_that_is_closed_in_one_direction_still_carries_mail_in_the_other(mesh):
    mesh.host("ses")
    mesh.relay("inner", workers=2)
    mesh.relay("gateway", exits=["ses"], no_direct_link=["inner"])
    mesh.load("inner", 2, until=15)
    mesh.run(20)
    assert mesh.delivered == mesh.accepted > 0
    assert [link.hop.id for link in mesh.relays["gateway"].node.engine.measured_links()] == ["host:ses"]


def test_a_large_mesh_finds_its_neighbours_among_the_open_links(mesh):
    branches = [f"b{number}" for number in range(9)]
    mesh.host("ses")
    mesh.relay("hq", exits=["ses"])
    for name in branches:
        mesh.relay(name, no_direct_link=["b*"])
    mesh.run(15)
    assert {tuple(mesh.relays[name].node.gossip.peers()) for name in branches} == {(mesh.relays["hq"].node_id,)}
    assert mesh.health() == []


def test_a_declaration_that_leaves_no_path_is_named(mesh):
    declare_company(mesh, declared=True)
    declare_closed(mesh.run(2), "b1", "gw*", "b*", "hq")
    (finding,) = mesh.run(10).health("b1")
    assert finding.cause == "no-path"
    assert "mesh.no_direct_link" in finding.advice
