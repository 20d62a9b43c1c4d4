"""On a line that other people fill, mail is slower but stays. It still leaves a cut line and a hung host."""

import pytest

from smtp_edge.base.monitoring.causes import Cause, find_words
from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import Mesh
from tests.unit.smtp_edge.simulation.admin_calls import explain_last

pytestmark = pytest.mark.slow


@pytest.fixture
def mesh():
    with Mesh(queue=QueueSettings(), sample_s=0) as made:
        yield made


def list_findings(mesh, relay, seconds):
    return [finding.text for _ in range(seconds) for finding in mesh.run(1).health(relay, notes=True)]


def declare_single(mesh):
    mesh.host("main", reply_delay_s=0.05)
    mesh.host("second", reply_delay_s=0.05, cost=100)
    mesh.relay("a", exits=["main", "second"])
    for host in ("main", "second"):
        mesh.way("a", host, latency_s=0.015)
    mesh.uplink("a", 1, buffer_s=1.5)


def test_a_download_blames_no_provider_and_a_hung_one_is_still_left(mesh):
    declare_single(mesh)
    mesh.change_line("a", other_downloads=3, at=5)
    mesh.load("a", 0.5, since=12, until=40, even=True)
    assert list_findings(mesh, "a", 50) == []
    assert (mesh.taken("a", "main"), mesh.taken("a", "second")) == (mesh.accepted, 0)
    mesh.hang("main", "rcpt")
    mesh.load("a", 1, since=50, until=51.5, even=True)
    assert mesh.run(30).delivered == mesh.accepted


def test_an_upload_opens_no_reserve_and_a_cut_does(mesh):
    mesh.host("main", reply_delay_s=0.05)
    mesh.relay("branch")
    mesh.relay("office")
    mesh.relay("gateway", exits=["main"])
    mesh.link("gateway", "branch", backup=True)
    mesh.way("branch", "office", bandwidth_mbps=1, latency_s=0.015, buffer_s=2.5)
    mesh.change_line("branch", to="office", other_uploads=3, at=5)
    mesh.load("branch", 0.5, since=12, until=42, even=True)
    assert list_findings(mesh, "branch", 40) == []
    assert mesh.taken("branch", "gateway") == 0
    mesh.partition(["branch"], ["office"])
    assert mesh.run(30).taken("branch", "gateway") > 0


def test_a_busy_line_does_not_end_the_lease(mesh):
    mesh.host("main", reply_delay_s=0.05)
    for name in "abc":
        mesh.relay(name, exits=["main"])
    mesh.way("a", "main", latency_s=0.015)
    mesh.uplink("a", 1, buffer_s=2.5)
    mesh.change_line("a", other_uploads=3, at=5)
    mesh.load("a", 0.5, since=12, until=30, even=True)
    mesh.run(12)
    assert list_findings(mesh, "a", 30) == []
    assert mesh.relays["a"].node.copies.status().keeper
    assert (mesh.run(10).delivered, mesh.doubled) == (mesh.accepted, 0)


def test_health_and_why_name_a_line_that_delays_mail_for_long(mesh):
    declare_single(mesh)
    mesh.change_line("a", other_uploads=3, at=5)
    mesh.load("a", 2, since=12, until=15, even=True, size_bytes=1_000_000)
    assert list_findings(mesh, "a", 50) == []
    (finding,) = mesh.run(20).health("a", notes=True)
    assert finding.cause == Cause.MAIL_WAITS
    assert "the line to main is full (packets wait for 1." in finding.text
    assert "fills the line" in find_words(finding.cause, finding.variant).step
    assert "the line to main is full" in explain_last(mesh).answer
