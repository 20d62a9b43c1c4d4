"""What the commands and the console say about a backlog, from the answers of real nodes."""

import re
from collections.abc import Iterator

import pytest

from smtp_edge.cli.watch.routing import show_explanation, show_routes
from smtp_edge.simulation import Mesh
from smtp_edge.tools.web.queries import _convert_route
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.unit.smtp_edge.simulation.admin_calls import ask

WAITS = "mail waits for room at far, near; the cluster's present backlog of "


@pytest.fixture
def burst() -> Iterator[Mesh]:
    """Two relays whose hosts need another minute for the mail at the first one."""
    with Mesh(sample_s=0) as mesh:
        mesh.host("near", capacity_mps=2, reply_spread=0)
        mesh.host("far", capacity_mps=1, reply_spread=0)
        mesh.relay("a", exits=["near"])
        mesh.relay("b", exits=["far"])
        mesh.load("a", rate_mps=230, until=1, even=True)
        yield mesh.run(18)


@pytest.mark.slow
def test_routes_explain_why_and_the_console_name_the_exits_and_the_time(burst: Mesh) -> None:
    routes = ask(burst, "GetRoutes", pb.GetRoutesRequest())
    explained = ask(burst, "Explain", pb.ExplainRequest(address="ann@example.org"))
    relay = burst.relays["a"]
    newest = sorted(relay.unfinished(), key=lambda claim: int(claim.entry.envelope.envid.rpartition("-")[2]))[-1]
    last = newest.entry.queue_id
    (why,) = ask(burst, "Why", pb.WhyRequest(queue_id=last)).deliveries
    assert why.next.startswith(f"it is sent as soon as a next hop can take it; {WAITS}")
    for text in show_routes(routes), show_explanation(explained), why.next, str(_convert_route(routes.routes[0], {})):
        assert re.search(rf"{WAITS}\d+ will be through in about [12] minute", " ".join(text.split())), text


@pytest.mark.slow
def test_no_time_is_promised_when_the_exits_are_down(burst: Mesh) -> None:
    burst.kill("near")
    burst.kill("far")
    burst.run(2)
    text = show_routes(ask(burst, "GetRoutes", pb.GetRoutesRequest()))
    assert "new mail would wait: no next hop can take it now" in text
    assert "will be through" not in text
