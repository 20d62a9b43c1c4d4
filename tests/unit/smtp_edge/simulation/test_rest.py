"""A node comes to rest: after many domains, and with much mail for a dead host."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from smtp_edge.base.monitoring.counters import NAMES_MAX, Counters
from smtp_edge.cli.watch.routing import show_routes
from smtp_edge.simulation import Mesh
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.unit.smtp_edge.simulation.admin_calls import ask


@pytest.fixture
def mesh() -> Iterator[Mesh]:
    with Mesh(sample_s=0) as made:
        yield made


def declare_domains(mesh: Mesh) -> None:
    """Deliver to five domains, and leave two messages waiting for a dead one."""
    mesh.relay("a", exits=[])
    mesh.route("out", via=["mx"])
    mesh.mx("dead", "z.test")
    mesh.kill("dead")
    for address in ("ann@z.test", "bob@z.test", *(f"ann@d{number}.test" for number in range(5))):
        mesh.send("a", address, at=1.0)


@pytest.mark.slow
def test_a_node_forgets_the_domains_for_which_no_mail_waits(mesh: Mesh) -> None:
    declare_domains(mesh)
    mesh.run(310)
    node = mesh.relays["a"].node
    assert ([link.hop.id for link in node.engine.measured_links()], node.engine.views.class_ids) == (
        ["mx:z.test"],
        ["mx:z.test"],
    )
    assert {hop for _, hop, _ in node.counters.attempts} == {"mx:z.test", "other"}
    assert node.counters.attempts["other", "other", "accepted"] == 5
    assert node.dispatcher._scheduler.attempts.inflight == {}


def test_routes_shows_waiting_mail_first_and_sums_up_the_rest(mesh: Mesh) -> None:
    declare_domains(mesh)
    mesh.run(5)
    answer = ask(mesh, "GetRoutes", pb.GetRoutesRequest(domains_max=2))
    assert [route.class_id for route in answer.routes] == ["mx:z.test", "mx:d0.test"]
    assert "other domains: 4 more, with 0 waiting" in show_routes(answer)
    assert len(ask(mesh, "GetRoutes", pb.GetRoutesRequest()).routes) == 6
    assert len(ask(mesh, "ListLinks", pb.ListLinksRequest()).links) == 6
    assert ask(mesh, "GetRoutes", pb.GetRoutesRequest(class_id="mx:new.test")).routes[0].class_id == "mx:new.test"


def test_domains_do_not_keep_a_smart_host_from_being_counted() -> None:
    counters = Counters()
    for number in range(NAMES_MAX):
        counters.record_attempt(f"mx:d{number}.test", f"mx:d{number}.test", "accepted", 1)
    counters.record_attempt("default", "host:a", "accepted", 2)
    counters.record_attempt("mx:new.test", "host:a", "accepted", 3)
    assert [counters.attempts[name, "host:a", "accepted"] for name in ("default", "other")] == [2, 3]


@pytest.mark.slow
def test_mail_for_a_silent_host_stays_on_disk_until_the_host_is_back(mesh: Mesh, tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    host = '[[smart_host]]\nname = "s"\nhost = "s.test"\n[[route]]\nvia = ["s"]\n'
    path.write_text(f'[node]\nname = "a"\n[queue]\nactive_max = 40\n{host}')
    mesh.node(path)
    mesh.silence("s")
    mesh.load("a", 100, until=1.005, even=True)
    mesh.run(300)
    in_memory = [len(mesh.run(5).relays["a"].node.dispatcher._active) for _ in range(9)]
    assert sorted(in_memory)[4] <= 1
    mesh.restart("s")
    assert mesh.run_until(lambda: mesh.delivered == 100, 90)


@pytest.mark.slow
def test_routes_can_leave_out_the_hosts_of_other_routes(mesh: Mesh) -> None:
    for name in ("one", "two"):
        mesh.host(name)
        mesh.route(name, domains=[f"{name}.test"], via=[name])
    mesh.relay("a", ["one", "two"])
    mesh.relay("b")
    mesh.run(5)

    def list_rows(request: pb.GetRoutesRequest) -> list[set[str]]:
        return [{hop.label for hop in route.next_hops} for route in ask(mesh, "GetRoutes", request).routes]

    assert list_rows(pb.GetRoutesRequest(own_hosts=True)) == [{"one", "b"}, {"two", "b"}]
    assert list_rows(pb.GetRoutesRequest()) == [{"one", "two", "b"}] * 2
