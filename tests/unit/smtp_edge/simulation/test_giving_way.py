"""Mail leaves a smart host that delivers late or is on a blocklist, unless it would fare worse elsewhere."""

import pytest

from router.decision import Hop, RouteQuery
from router.explain.whatif import Hypothesis
from smtp_edge.admin.calls.table import Calls
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.support.parts.samples import BLOCKED

pytestmark = pytest.mark.slow

MAIN = Hop.parse("host:main")
SPARE = Hop.parse("host:spare")


def make_late(mesh, delay_s=6, **keys_of_spare):
    mesh.host("main", reply_delay_s=0.05, share=0.2)
    mesh.host("spare", reply_delay_s=0.05, backup=True, **keys_of_spare)
    mesh.relay("r", ["main", "spare"])
    mesh.canary(interval_s=3, timeout_s=4)
    mesh.deliver_late("main", delay_s, at=5)
    engine = mesh.run(1).relays["r"].engine
    assert mesh.run_until(lambda: MAIN in engine.deliverability.late, 60)
    return mesh.relays["r"]


@pytest.mark.parametrize("delay_s", [6, 16], ids=["in use", "set aside at first"])
def test_a_late_host_keeps_only_bulk_mail_and_returns_without_advice_to_resend(mesh, delay_s):
    relay = make_late(mesh, delay_s)
    mesh.load("r", 3)
    mesh.run(10)
    assert (mesh.late, mesh.delivered > 20) == (0, True)
    (row,) = (it for it in relay.engine.dry_runs.row("default", relay.now()).decision.candidates if it.hop == MAIN)
    assert (row.state, row.verdict, int(row.arrival_s)) == ("late", "outranked", delay_s)
    listed = mesh._runner.run(relay.call(lambda node: Calls(node).answer("ListLinks", pb.ListLinksRequest())))
    assert {link.hop: link.condition for link in listed.links} == {MAIN.id: "late", SPARE.id: "up"}
    graph = relay.engine.graphs.get("default", relay.now())
    assert graph.nodes[MAIN.id]["yields"]
    assert graph.edges[graph.graph["source"], MAIN.id]["arrival_s"] == row.arrival_s
    assert relay.engine.pick(RouteQuery("default", is_bulk=True), relay.now()).hop == MAIN
    assert [it.cause for it in mesh.health(notes=True)] == ["canary-late"]
    mesh.deliver_late("main", 0)
    mesh.run(12)
    assert mesh.ledger.count_of("spare", mesh.now - 4) == 0
    assert (mesh.health(notes=True), relay.node.canaries.outages) == ([], ())


@pytest.mark.parametrize("trouble", ["dies", "hangs", "is slow"])
def test_a_late_host_takes_what_the_punctual_one_cannot_take_soon(mesh, trouble):
    make_late(mesh, limits=["2/second"])
    if trouble == "dies":
        mesh.kill("spare")
    if trouble == "hangs":
        mesh.hang("spare", "rcpt")
    for number in range(60):
        mesh.send("r", f"user{number}@example.net")
    assert mesh.run(15).delivered == 60


def test_a_forecast_gives_a_late_host_only_what_the_punctual_one_cannot_take(mesh):
    relay = make_late(mesh, limits=["2/second"])
    without_spare = Hypothesis(exits_down=frozenset({SPARE}))
    (calm,) = relay.engine.explanations.what_if(without_spare, relay.now(), load_mps=1)()
    assert (calm.now.share(SPARE), calm.then.share(MAIN)) == (1, 1)
    (busy,) = relay.engine.explanations.what_if(without_spare, relay.now(), load_mps=5)()
    assert [busy.now.get_delivered_mps(hop) for hop in (SPARE, MAIN)] == pytest.approx([2, 3], abs=0.3)


def test_an_operator_brings_a_late_host_back(mesh):
    relay = make_late(mesh)
    assert relay.node.canaries.release("main", "ann")
    assert relay.engine.pick(RouteQuery("default"), relay.now()).hop == MAIN


@pytest.mark.parametrize(
    ("reply", "taker"),
    [(BLOCKED, "spare"), ("550 5.7.1 Sender domain is listed at Spamhaus DBL", "main"), ("550 5.7.1 Spam", "main")],
)
def test_reports_from_many_domains_move_mail_only_if_they_blame_the_hosts_address(mesh, reply, taker):
    mesh.feedback()
    mesh.host("main", reply_delay_s=0.05)
    mesh.host("spare", reply_delay_s=0.05, backup=True)
    mesh.relay("r", ["main", "spare"])
    mesh.bounce_later("main", reply, delay_s=1)
    for number in range(20):
        mesh.send("r", f"ann@firm{number}.test", at=number)
    mesh.run(21)
    assert mesh.ledger.count_of(taker, 16) == 4
    assert [it.cause for it in mesh.health()] == ["exit-listed"] * (taker == "spare")
