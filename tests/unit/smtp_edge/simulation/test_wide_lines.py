"""Simulated lines have buffers, other people's traffic, a changing bandwidth and firewalls that forget."""

import pytest

from smtp_edge.config.load import ConfigurationError
from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import Mesh, MeshError, read_mesh
from smtp_edge.simulation.traffic import Buffer

MB = 1_000_000
MESH = """
    socket_buffer_bytes = 100_000
    host = [{ name = "main" }]
    relay = [{ name = "a", exits = ["main"] }]
    uplink = [{ relays = ["a"], bandwidth_mbps = 8, buffer_s = 0.2, forget_idle_s = 30 }]
"""


def open_mesh(socket_buffer_bytes: int = 0, **line: float) -> Mesh:
    """Return a relay with a line to the host `main`, and a dearer host without one."""
    mesh = Mesh(queue=QueueSettings(copies=1), sample_s=0, socket_buffer_bytes=socket_buffer_bytes)
    mesh.host("main")
    mesh.host("second", cost=10)
    mesh.relay("a", ["main", "second"])
    mesh.way("a", "main", **line)
    return mesh


def open_pair(**line: float) -> Mesh:
    mesh = Mesh(queue=QueueSettings(copies=1), sample_s=0)
    mesh.host("main")
    mesh.relay("a")
    mesh.relay("b", ["main"])
    mesh.way("a", "b", **line)
    return mesh


def test_a_buffer_fills_slowly_and_empties_at_the_speed_of_its_line():
    now = 0.0
    buffer = Buffer(2, lambda: now)
    delays_s = []
    for waiting_s, passed_s in [(100, 1), (100, 100), (0, 1), (0.5, 10), (0, 10)]:
        buffer.offer(waiting_s, connections=2)
        now += passed_s
        delays_s.append(buffer.delay_s)
    assert delays_s == pytest.approx([0.3, 1.7, 0.7, 0.5, 0])


def test_an_upload_fills_only_the_buffer_of_its_narrowest_line_and_only_while_it_lasts():
    with open_mesh(bandwidth_mbps=80, buffer_s=3) as mesh:
        mesh.uplink("a", 8, buffer_s=0.4)
        mesh.send("a", "r@example.org", size_bytes=4 * MB)
        link = mesh._topology.link("a", "main")
        assert [mesh.run(3).delivered, link.queued_s] == pytest.approx([0, 0.34])
        assert [mesh.run(2).delivered, link.queued_s] == [1, 0]


@pytest.mark.parametrize("traffic", ["other_uploads", "other_downloads"])
def test_each_round_trip_of_a_session_waits_behind_other_traffic(traffic):
    with open_mesh(bandwidth_mbps=80, buffer_s=0.2, latency_s=0) as mesh:
        mesh.change_line("a", to="main", **{traffic: 1})
        mesh.send("a", "r@example.org", at=2)
        mesh.send("a", "r@example.org", at=4)
        mesh.run(5)
        trips = [mesh.delay_s(100, since, since + 1) / 0.17 for since in (2, 4)]
        assert trips == pytest.approx([8, 2] if traffic == "other_uploads" else [7, 1], abs=0.2)


def test_a_message_gets_what_other_uploads_leave_of_a_changing_line():
    with open_mesh(bandwidth_mbps=24) as mesh:
        mesh.change_line("a", to="main", other_uploads=1)
        mesh.change_line("a", to="main", bandwidth_mbps=12, at=1)
        mesh.change_line("a", to="main", other_uploads=0, at=3)
        mesh.send("a", "r@example.org", size_bytes=int(3.5 * MB))
        assert mesh.run(5).delay_s(100) == pytest.approx(4, abs=0.1)


def test_gossip_has_the_latency_of_a_line_with_a_buffer_and_waits_in_it():
    with open_pair(bandwidth_mbps=1, buffer_s=0.4, latency_s=0.02) as mesh:
        mesh.change_line("a", to="b", other_uploads=2)
        mesh.run(2)
        a, b = (mesh.relays[name].node_id for name in "ab")
        assert (mesh._network.flight_s(a, b), mesh._network.flight_s(b, a)) == pytest.approx((0.36, 0.002))


@pytest.mark.parametrize(("socket_buffer_bytes", "cut_at", "taken"), [(0, 1.05, 1), (MB, 0.4, 1), (MB, 1.05, 0)])
def test_a_cut_leaves_a_message_in_doubt_once_its_dot_has_left_the_socket(socket_buffer_bytes, cut_at, taken):
    with open_mesh(socket_buffer_bytes, bandwidth_mbps=1, buffer_s=1) as mesh:
        mesh.send("a", "r@example.org", size_bytes=145_000)
        mesh.block("a", "main", at=cut_at)
        assert mesh.run(30).taken("a", "second") == taken
        assert mesh.queued == 1 - taken


def test_the_socket_of_a_killed_relay_still_sends_its_message():
    with open_mesh(MB, bandwidth_mbps=0.1) as mesh:
        mesh.send("a", "r@example.org", size_bytes=10_000)
        mesh.kill("a", at=0.4)
        assert mesh.run(2).delivered == 1


@pytest.mark.parametrize(("forget_idle_s", "is_late"), [(5, True), (15, False)])
def test_a_firewall_forgets_an_idle_connection_unless_its_keepalive_comes_first(forget_idle_s, is_late):
    with open_pair(forget_idle_s=forget_idle_s) as mesh:
        mesh.send("a", "r@example.org")
        mesh.send("a", "r@example.org", at=20)
        assert (mesh.run(25).delay_s(100) > 1) == is_late
        assert mesh.delivered == 2


def test_a_firewall_that_forgets_between_two_heartbeats_ends_the_gossip_session():
    with open_pair(forget_idle_s=0.01) as mesh:
        assert mesh.run(10)._clock.world.losses


def test_files_declare_and_change_a_line(tmp_path):
    (tmp_path / "mesh.toml").write_text(MESH)
    change = 'at = 0, do = "change_line", what = "a", bandwidth_mbps = 48, other_uploads = 1'
    (tmp_path / "busy.toml").write_text(f"event = [{{ {change} }}]")
    with read_mesh(tmp_path / "mesh.toml", tmp_path / "busy.toml") as mesh:
        mesh.send("a", "r@example.org", size_bytes=8 * MB, at=1)
        assert 5.4 < mesh.run(8).delay_s(100) < 6.6
        assert mesh.events == [(0, "the line of a: bandwidth_mbps = 48, other_uploads = 1")]


def test_a_misspelt_key_of_a_line_is_refused(tmp_path):
    (tmp_path / "mesh.toml").write_text(MESH.replace("buffer_s", "bufer_s"))
    with pytest.raises(ConfigurationError, match=r"bufer_s.*buffer_s"):
        read_mesh(tmp_path / "mesh.toml")


@pytest.mark.parametrize(
    ("declare", "problem"),
    [
        (lambda mesh: mesh.way("a", "second", buffer_s=1), "needs a bandwidth_mbps"),
        (lambda mesh: mesh.uplink("a", 1, buffer_s=1500), "buffer_s of the uplink of a must be .* at most 60"),
        (lambda mesh: mesh.uplink("a", 1, forget_idle_s=0), "must be above 0"),
        (lambda mesh: mesh.run(0).uplink("a", 1, buffer_s=1), "before `run`"),
        (lambda mesh: mesh.change_line("a", to="main"), "needs one of bandwidth_mbps"),
        (lambda mesh: mesh.change_line("a", to="main", bandwidth_mbps=0), "must be above 0"),
        (lambda mesh: mesh.change_line("a", to="mian", other_uploads=1), "no relay or host 'mian'"),
        (lambda mesh: mesh.change_line("a", other_uploads=1), "no uplink from a: declare one, or name a next hop"),
        (lambda mesh: mesh.change_line("a", to="second", other_uploads=1), "give its `way` a bandwidth_mbps"),
        (lambda mesh: mesh.change_line("a", to="main", other_downloads=1), "a buffer_s"),
        (lambda mesh: [mesh.change_line("a", other_uploads=1), mesh.uplink("a", 1), mesh.uplink("a", 2)], "2 uplinks"),
    ],
)
def test_a_wrong_line_is_refused(declare, problem):
    def play() -> None:
        with open_mesh(bandwidth_mbps=1) as mesh:
            declare(mesh)
            mesh.run(0)

    with pytest.raises(MeshError, match=problem):
        play()
