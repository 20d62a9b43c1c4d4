"""Nodes with very many routes, and messages with many deliveries."""

import pytest

from smtp_edge.config.checks.configuration import find_warnings
from smtp_edge.simulation import Mesh
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.unit.smtp_edge.simulation.admin_calls import ask


def add_routes(mesh: Mesh, count: int) -> None:
    mesh.host("main")
    for number in range(count):
        mesh.route(f"customer-{number:04}", [f"c{number}.test"], ["main"])
    mesh.relay("a", ["main"])


@pytest.mark.slow
def test_the_last_of_a_thousand_routes_fails_over() -> None:
    with Mesh(seed=1, sample_s=0) as mesh:
        add_routes(mesh, 1000)
        mesh.relay("b", ["main"])
        mesh.block("a", "main")
        mesh.send("a", "ann@c999.test", at=3)
        assert mesh.run_until(lambda: mesh.delivered == 1, 10)
        assert not mesh.health("b")


@pytest.mark.slow
def test_health_and_the_configuration_check_name_routes_beyond_the_limit() -> None:
    with Mesh(seed=1, sample_s=0) as mesh:
        add_routes(mesh, 2001)
        mesh.run(1)
        (finding,) = mesh.health("a")
        assert "main has 2001 routes, but other nodes learn of only 2000: customer-2000 and" in finding.text
        assert finding.text in find_warnings(mesh.relays["a"].node.settings)


@pytest.mark.slow
@pytest.mark.parametrize("field", ["words", "recipients"])
def test_a_search_for_one_of_many_recipients_shows_that_one(field: str) -> None:
    with Mesh(seed=1, sample_s=0) as mesh:
        add_routes(mesh, 30)
        mesh.send("a", [f"ann@c{number}.test" for number in range(30)])
        mesh.run(5)
        request = pb.SearchRequest(filter=pb.MailFilter(**{field: ["ann@c27.test"]}), with_events=True)
        (record,) = ask(mesh, "Search", request).records
        assert [(item.status, item.recipients) for item in record.outcomes] == [("delivered", ["ann@c27.test"])]
        assert len(record.events) <= 2
