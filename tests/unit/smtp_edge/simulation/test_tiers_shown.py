"""What the commands, the console, the report and the log say about tiers, from the answers of real nodes."""

from collections.abc import Iterator

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from smtp_edge.cli.watch.routing import show_explanation, show_routes
from smtp_edge.simulation import HostReply, Mesh
from smtp_edge.tools.web.queries import _convert_route
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.unit.smtp_edge.simulation.admin_calls import ask


@pytest.fixture
def tiered() -> Iterator[Mesh]:
    """A relay with a cheap host that takes 2 messages a second, and a dear one that takes 4."""
    with Mesh(sample_s=0, logs=True) as mesh:
        mesh.host("cheap", capacity_mps=2, reply_spread=0)
        mesh.host("dear", capacity_mps=4, reply_spread=0, cost=10)
        mesh.relay("a", exits=["cheap", "dear"])
        mesh.route("resets", ["urgent.test"], priority="high")
        mesh.route("default")
        yield mesh


def list_texts(mesh: Mesh, class_id: str = "default", address: str = "ann@example.org") -> list[str]:
    """Return what `routes`, `explain` and the console say about a class, each on one line."""
    routes = ask(mesh, "GetRoutes", pb.GetRoutesRequest(class_id=class_id))
    explained = ask(mesh, "Explain", pb.ExplainRequest(address=address))
    console = " ".join(_convert_route(routes.routes[0], {})["tier_lines"])
    return [" ".join(text.split()) for text in (show_routes(routes), show_explanation(explained), console)]


def test_an_idle_relay_says_when_mail_would_overflow(tiered: Mesh) -> None:
    for text in list_texts(tiered.run(1)):
        assert "tier 1 (cheap; cost 0) is in use; tier 2 (dear; cost 10) stands by" in text
        assert "mail overflows to tier 2 when it would wait longer than 3 s" in text
    for text in list_texts(tiered, "resets", "ann@urgent.test"):
        assert "mail overflows to tier 2 when tier 1 is busy" in text


@pytest.mark.slow
def test_a_reload_changes_the_share_and_the_wait(tiered: Mesh) -> None:
    relay = tiered.run(1).relays["a"]
    (cheap, dear), (resets, default) = relay.settings.smart_host, relay.settings.route
    hosts, routes = (cheap, replace(dear, share=0.25)), (resets, replace(default, overflow_after_s=60))
    relay.reload(replace(relay.settings, smart_host=hosts, route=routes))
    tiered.load("a", rate_mps=1, since=2, until=22, even=True)
    for text in list_texts(tiered.run(23)):
        assert "dear gets at least 25% mail overflows to tier 2 when it would wait longer than 60 s" in text
    assert tiered.shares()["dear"] == pytest.approx(0.25, abs=0.06)
    assert not read_report(tiered).overflow


@pytest.mark.slow
def test_overflow_is_explained_logged_and_reported(tiered: Mesh) -> None:
    tiered.load("a", rate_mps=100, until=1, even=True)
    with capture_logs() as lines:
        for text in list_texts(tiered.run(5)):
            assert "mail overflows to tier 2 now: it would wait" in text
        newest = max(tiered.relays["a"].unfinished(), key=lambda claim: claim.entry.received_at)
        (why,) = ask(tiered, "Why", pb.WhyRequest(queue_id=newest.entry.queue_id)).deliveries
        assert "; mail overflows to tier 2 now" in why.next
        assert tiered.run_until(lambda: not tiered.queued, 60)
    attempts = {(line["next_hop"], line.get("overflow")) for line in lines if line["event"] == "attempt"}
    assert attempts == {("host:cheap", None), ("host:dear", True)}
    report, dear = read_report(tiered), tiered.taken("a", "dear")
    assert {item.name: item.count for item in report.providers} == {"cheap": tiered.delivered - dear, "dear": dear}
    assert {item.name: item.count for item in report.overflow} == {"dear": dear}


def read_report(mesh: Mesh) -> pb.GetReportResponse:
    now_s = mesh.relays["a"].wall().timestamp()
    report: pb.GetReportResponse = ask(
        mesh, "GetReport", pb.GetReportRequest(since_unix_s=now_s - 3600, until_unix_s=now_s + 1)
    )
    return report


def test_explain_knows_that_the_cheap_host_refuses_a_sender(tiered: Mesh) -> None:
    tiered.answer("cheap", HostReply(550, "mail", sender="eve@*", text="Sender address rejected: not verified"))
    tiered.load("a", 10, until=0.5, sender="eve@client.test", even=True)
    tiered.run(0.6)
    for sender, chosen in ("eve@client.test", "host:dear"), ("ann@client.test", "host:cheap"):
        assert ask(tiered, "Explain", pb.ExplainRequest(address="bob@example.org", sender=sender)).chosen == chosen


def test_why_explains_only_the_delivery_of_the_address_that_was_asked_for() -> None:
    with Mesh(seed=1, sample_s=0) as mesh:
        mesh.host("main", limits=["1/minute"], recipients_max=1)
        mesh.relay("a", ["main"])
        mesh.send("a", ["ann@d.test", "bob@d.test"])
        (rest,) = mesh.run(2).relays["a"].unfinished()
        for address, count in (("Bob@D.test", 1), ("sender@client.test", 2)):
            answer = ask(mesh, "Why", pb.WhyRequest(queue_id=rest.entry.queue_id, recipient=address))
            assert (len(answer.deliveries), answer.deliveries[-1].delivery.recipients) == (count, ["bob@d.test"])
