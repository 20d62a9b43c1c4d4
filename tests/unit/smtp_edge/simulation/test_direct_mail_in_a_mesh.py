"""Mail for MX hosts finds the only node that reaches them, from two branches behind a head office."""

from itertools import combinations

import pytest

from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import Mesh
from smtp_edge.sinks.api import NextHop, Route, Sink

pytestmark = pytest.mark.slow
INNER = ("b1", "b2", "hq")


class NoOpinion(Sink):
    async def route(self, delivery):
        return None


@pytest.fixture
def mesh():
    with Mesh(sample_s=0, queue=QueueSettings(copies=1)) as made:  # with the real time limit for connections
        yield made


def start(mesh, outer=("b1", "b2", "gw"), *, is_declared=False, spare_at=(), has_sink=False):
    mesh.mx("internet", "*")
    if spare_at:
        mesh.host("spare")
    for name in ("hq", *outer):
        closed = [] if name == "hq" else ["b*", "gw"]
        reaches_mx = not (is_declared and name in INNER)
        mesh.relay(name, ["spare"] if name in spare_at else [], no_direct_link=closed, reaches_mx=reaches_mx)
    for pair in (*combinations(outer, 2), *((name, "internet") for name in INNER)):
        mesh.separate(*pair)
    mesh.route("out", via=["mx", "spare"] if spare_at else ["mx"])
    if has_sink:
        mesh.sink(NoOpinion)
    mesh.run(20)


def arrives(mesh, domain, within_s):
    before = mesh.delivered
    mesh.send("b1", [f"ann@{domain}"])
    return mesh.run_until(lambda: mesh.delivered > before, within_s)


@pytest.mark.release
@pytest.mark.parametrize("has_sink", [False, True])
@pytest.mark.parametrize("outer", [("b1", "b2", "gw"), ("gw", "b1", "b2"), ("b2", "gw", "b1")])  # by their node ids
def test_mail_enters_a_dead_end_at_most_once_whatever_its_domain(mesh, outer, has_sink):
    start(mesh, outer, has_sink=has_sink)
    for domain in "aabcdefa":
        assert arrives(mesh, f"{domain}.test", 35)
        mesh.run(20)
    assert mesh.taken("hq", "b2") <= 1
    assert mesh.taken("hq", "b1") == 0


def test_inner_nodes_rarely_retry_a_domain_that_answers_the_gateway(mesh):
    start(mesh)
    assert arrives(mesh, "a.test", 35)
    for _ in range(10):
        mesh.run(15)
        assert arrives(mesh, "a.test", 1)


def test_declared_nodes_pass_mail_on_at_once_and_report_nothing(mesh):
    start(mesh, is_declared=True)
    for domain in "abcde":
        assert arrives(mesh, f"{domain}.test", 1)
    mesh.run(200)
    assert mesh.taken("hq", "b2") == 0
    assert not any(map(mesh.health, mesh.relays))


@pytest.mark.release
@pytest.mark.parametrize("is_declared", [False, True])
def test_mail_waits_for_the_gateway_and_follows_when_it_returns(mesh, is_declared):
    start(mesh, is_declared=is_declared)
    mesh.kill("gw")
    mesh.run(30)
    assert not arrives(mesh, "a.test", 600)
    assert any(map(mesh.health, INNER))
    mesh.restart("gw")
    assert mesh.run_until(lambda: mesh.delivered == 1, 120)


def test_a_declared_node_uses_its_own_fallback_host_only_while_no_path_leads_to_mx_hosts(mesh):
    start(mesh, is_declared=True, spare_at=["b1"])
    assert arrives(mesh, "a.test", 1)
    assert mesh.taken("b1", "spare") == 0
    mesh.kill("gw")
    mesh.run(30)
    assert arrives(mesh, "a.test", 5)
    assert mesh.taken("b1", "spare") == 1


def test_a_declared_node_passes_on_mail_for_mx_hosts_that_a_sink_names(mesh):
    class NamesMx(Sink):
        async def route(self, delivery):
            return Route((NextHop("mx:other.test"),))

    mesh.sink(NamesMx)
    start(mesh, is_declared=True)
    assert arrives(mesh, "a.test", 1)
