"""Simulated nodes fill every line that helps, and let small mail pass large mail."""

import pytest

from smtp_edge.simulation import Mesh

pytestmark = pytest.mark.slow
MB = 1_000_000
START_S = 8
"""Gossip has settled by then."""


def send(mesh, relay, count, size_bytes, at=START_S, sender="news@example.org"):
    for _ in range(count):
        mesh.send(relay, "r@example.org", size_bytes=size_bytes, at=at, sender=sender)


def finish(mesh):
    """Run until all mail has arrived, and return the longest delay."""
    mesh.run(START_S + 1)
    assert mesh.run_until(lambda: mesh.delivered == mesh.ledger.offered, 300)
    return mesh.delay_s(100)


def declare_detour(mesh, *, direct_mbps, to_office_mbps, from_office_mbps=1000):
    mesh.host("main")
    mesh.relay("branch")
    mesh.relay("office")
    mesh.relay("gateway", ["main"])
    mesh.way("branch", "gateway", bandwidth_mbps=direct_mbps)
    mesh.way("branch", "office", bandwidth_mbps=to_office_mbps)
    mesh.way("office", "gateway", bandwidth_mbps=from_office_mbps)


def test_a_burst_takes_the_wide_detour_and_the_narrow_line_does_not_finish_last():
    with Mesh() as mesh:
        declare_detour(mesh, direct_mbps=2, to_office_mbps=20)
        send(mesh, "branch", 10, 5 * MB)
        assert finish(mesh) < 22
        assert mesh.taken("branch", "gateway") == 1


def test_a_later_attachment_avoids_the_narrow_line_and_light_mail_keeps_it():
    with Mesh() as mesh:
        declare_detour(mesh, direct_mbps=2, to_office_mbps=20)
        send(mesh, "branch", 1, MB)
        send(mesh, "branch", 1, 5 * MB, at=60)
        send(mesh, "branch", 1, 2000, at=61)
        mesh.run(64)
        assert (mesh.delivered, mesh.taken("branch", "gateway"), mesh.taken("branch", "office")) == (3, 2, 1)


def test_a_peer_gets_what_its_own_line_passes_on_and_sends_nothing_back():
    with Mesh() as mesh:
        declare_detour(mesh, direct_mbps=6, to_office_mbps=12, from_office_mbps=1.5)
        send(mesh, "branch", 30, 800_000)
        assert finish(mesh) < 29
        assert mesh.taken("office", "branch") == 0


def test_a_node_with_a_narrow_uplink_uses_that_of_a_peer():
    with Mesh() as mesh:
        mesh.host("main")
        mesh.relay("a", ["main"])
        mesh.relay("b", ["main"])
        mesh.way("a", "main", bandwidth_mbps=2)
        mesh.way("b", "main", bandwidth_mbps=14)
        send(mesh, "a", 300, 100_000)
        assert finish(mesh) < 18


def test_a_link_that_carries_few_messages_a_second_opens_a_longer_path():
    with Mesh() as mesh:
        declare_detour(mesh, direct_mbps=1000, to_office_mbps=1000)
        mesh.way("branch", "gateway", capacity_mps=0.5)
        send(mesh, "branch", 100, 0)
        assert finish(mesh) < 15


@pytest.mark.parametrize("narrow", [("branch", "gateway"), ("gateway", "main")])
@pytest.mark.parametrize(("size_bytes", "delay_max_s"), [(2000, 0.5), (200_000, 3)])
def test_smaller_mail_of_the_same_sender_passes_attachments(narrow, size_bytes, delay_max_s):
    with Mesh() as mesh:
        mesh.host("main")
        mesh.relay("branch")
        mesh.relay("gateway", ["main"])
        mesh.way(*narrow, bandwidth_mbps=2)
        send(mesh, "branch", 12, 4 * MB)
        for at in range(12, 50, 4):
            send(mesh, "branch", 1, size_bytes, at=at)
        assert mesh.run(55).delay_s(100, since=11) < delay_max_s


def test_an_attachment_does_not_starve_among_smaller_mail():
    with Mesh() as mesh:
        mesh.host("main")
        mesh.relay("a", ["main"])
        mesh.uplink("a", 8)
        mesh.load("a", 12, size_bytes=100_000, sender="news@example.org")
        send(mesh, "a", 1, MB)
        assert mesh.run(30).ledger.delays(START_S, START_S + 1e-6, mesh.now) < [15]


def test_small_mail_keeps_to_a_hosts_limit_on_connections():
    with Mesh() as mesh:
        mesh.host("main", connections_max=1)
        mesh.relay("a", ["main"])
        mesh.uplink("a", 2)
        send(mesh, "a", 1, 4 * MB)
        send(mesh, "a", 1, 2000, at=10)
        mesh.run(12)
        assert (mesh.inflight("a", "main"), mesh.delivered) == (1, 0)


@pytest.mark.parametrize(("shares_uplink", "overflowed"), [(True, range(6)), (False, range(25, 40))])
def test_a_dearer_host_gets_overflow_only_if_it_has_a_line_of_its_own(shares_uplink, overflowed):
    with Mesh() as mesh:
        mesh.host("main")
        mesh.host("dear", cost=10)
        mesh.relay("a", ["main", "dear"])
        mesh.uplink("a", 10, to=() if shares_uplink else "main")
        send(mesh, "a", 40, 2 * MB)
        finish(mesh)
        assert mesh.taken("a", "dear") in overflowed


def test_a_host_that_reads_each_connection_slowly_gets_many():
    with Mesh() as mesh:
        mesh.host("main", connection_bandwidth_mbps=4)
        mesh.relay("a", ["main"])
        send(mesh, "a", 20, 5 * MB)
        assert finish(mesh) < 21


def test_the_first_burst_fills_a_long_wide_line():
    with Mesh() as mesh:
        mesh.host("main")
        mesh.relay("branch")
        mesh.relay("gateway", ["main"])
        mesh.way("branch", "gateway", bandwidth_mbps=100, latency_s=0.15)
        send(mesh, "branch", 60, 400_000)
        assert finish(mesh) < 7


def test_the_graph_shows_the_lines_of_all_nodes():
    with Mesh() as mesh:
        mesh.host("main")
        mesh.relay("branch")
        mesh.relay("gateway", ["main"])
        mesh.uplink("gateway", 8, to="main")
        send(mesh, "branch", 30, MB)
        graph = mesh.run(28).graph("branch", "default")
        ((*_, uplink),) = graph.in_edges("main", data=True)
        ((*_, own),) = graph.out_edges(graph.graph["source"], data=True)
        assert (uplink["bandwidth_bytes_per_s"], uplink["full"]) == (pytest.approx(MB, rel=0.1), True)
        assert own["bytes_per_s"] == pytest.approx(MB, rel=0.4)
        assert "bandwidth_bytes_per_s" not in own
        assert mesh.health() == []


def declare_narrow_gateway(mesh):
    mesh.host("main")
    mesh.relay("branch")
    mesh.relay("gateway", ["main"])
    mesh.way("gateway", "main", bandwidth_mbps=1)


def test_uploads_of_minutes_leave_the_backlog_at_its_first_node_and_are_no_finding():
    with Mesh() as mesh:
        declare_narrow_gateway(mesh)
        send(mesh, "branch", 8, 15 * MB)
        mesh.run(260)
        assert mesh.delivered == 2
        assert mesh.taken("branch", "gateway") <= mesh.delivered + 4
        assert mesh.health() == []


def test_a_peer_gets_mail_again_as_soon_as_its_line_is_wide():
    with Mesh() as mesh:
        declare_narrow_gateway(mesh)
        send(mesh, "branch", 12, 15 * MB)
        mesh.run(30).way("gateway", "main", bandwidth_mbps=1000)
        assert mesh.run(15).delivered == 12
