"""Bytes take time on simulated lines."""

import asyncio
import math

import pytest

from smtp_edge.simulation import Mesh, MeshError, read_mesh, run
from smtp_edge.simulation.traffic import CongestionWindow, Line, Passage, Traffic, Upload, divide_lines

MB = 1_000_000


def time_uploads(*uploads: tuple[int, Passage], **keys) -> list[float]:
    """Start uploads at once, and return when each is done."""

    async def main() -> list[float]:
        loop = asyncio.get_running_loop()
        traffic = Traffic(loop)
        ends = [loop.create_future() for _ in uploads]
        for (size_bytes, passage), end in zip(uploads, ends, strict=True):
            traffic.start(Upload(size_bytes, passage, lambda end=end: end.set_result(loop.time()), **keys))
        return await asyncio.gather(*ends)

    return run(main())


def list_arrivals(mesh: Mesh) -> list[float]:
    return sorted(mesh.delay_s(percent) for percent in (1, 100))


def test_a_small_upload_shares_the_line_with_a_large_one_and_does_not_wait_for_it():
    passage = Passage((Line(8),))
    assert time_uploads((10 * MB, passage), (MB, passage)) == pytest.approx([11, 2])


def test_what_an_upload_cannot_use_of_a_shared_line_goes_to_the_others():
    uplink = Line(10)
    narrow = Passage((uplink, Line(1)))
    throttled = Passage((uplink,), connection_mbps=1.5)
    wide = Passage((uplink, Line()))
    unlimited = Passage((Line(),))
    rates = divide_lines({wide: 2, throttled: 2, narrow: 4, unlimited: 1})
    assert rates == {narrow: 0.25, throttled: 1.5, wide: 3, unlimited: math.inf}


@pytest.mark.parametrize(("size_bytes", "round_trips"), [(14_600, 0), (14_601, 1), (43_800, 1), (400_000, 4)])
def test_a_new_connection_needs_a_round_trip_for_each_doubling(size_bytes, round_trips):
    ends = time_uploads((size_bytes, Passage(())), window=CongestionWindow(), round_trip_s=0.3)
    assert ends == pytest.approx([0.3 * round_trips])


def test_a_connection_keeps_its_window_until_it_has_been_idle():
    window = CongestionWindow()
    ends = []
    for idle_s in (0, 0.1, 10):
        window.rest(idle_s, 0.3)
        ends += time_uploads((400_000, Passage(())), window=window, round_trip_s=0.3)
    assert ends == pytest.approx([1.2, 0.3, 1.2])


def test_an_upload_tells_its_progress_at_any_moment_and_stands_still_during_a_cut():
    async def main() -> None:
        loop = asyncio.get_running_loop()
        upload = Upload(3 * MB, Passage((Line(8),)), lambda: None, is_cut=lambda: 0.95 < loop.time() < 4.95)
        Traffic(loop).start(upload)
        await asyncio.sleep(0.25)
        assert (upload.passed_bytes, upload.unsent_bytes) == pytest.approx((250_000, 2_750_000), abs=1)
        await asyncio.sleep(4)
        assert (upload.passed_bytes, upload.moved_at) == pytest.approx((MB, 1))
        await asyncio.sleep(3)
        assert upload.unsent_bytes == 0

    run(main())


def test_a_very_large_message_takes_its_time_on_each_hop_and_no_room_on_the_disks():
    with Mesh() as mesh:
        mesh.host("main", connection_bandwidth_mbps=80)
        mesh.relay("branch")
        mesh.relay("gateway", ["main"])
        mesh.way("branch", "gateway", bandwidth_mbps=40)
        mesh.send("branch", "r@example.org", size_bytes=20 * MB)
        mesh.run(5)
        (file,) = (path for path in (mesh.relays["gateway"].disk.folder / "queue/spool").iterdir() if path.is_file())
        assert file.stat().st_size == 20 * MB
        assert file.stat().st_blocks < 1000
        mesh.run(2)
        assert mesh.delay_s(100) == pytest.approx(6, abs=0.2)


def test_links_share_an_uplink_that_a_file_declares(tmp_path):
    (tmp_path / "mesh.toml").write_text("""
        host = [{ name = "one" }, { name = "two" }]
        relay = [{ name = "a", exits = ["one", "two"] }]
        route = [{ name = "first", domains = ["one.test"], via = ["one"] }, { name = "rest", via = ["two"] }]
        way = [{ from = "a", to = "one", bandwidth_mbps = 100 }]
        uplink = [{ relays = ["a"], bandwidth_mbps = 16 }]
    """)
    with read_mesh(tmp_path / "mesh.toml") as mesh:
        mesh.send("a", "r@one.test", size_bytes=2 * MB)
        mesh.send("a", "r@two.test", size_bytes=4 * MB)
        assert list_arrivals(mesh.run(4)) == pytest.approx([2, 3], abs=0.1)


@pytest.mark.slow
def test_second_copies_share_the_uplink_with_mail():
    with Mesh(copies=2) as mesh:
        mesh.host("main")
        mesh.host("dead")
        mesh.relay("a", ["main", "dead"])
        mesh.relay("b")
        mesh.route("stuck", ["stuck.test"], ["dead"])
        mesh.route("default", via=["main"])
        mesh.uplink("a", 16)
        mesh.kill("dead", at=0)
        mesh.send("a", "r@stuck.test", size_bytes=6 * MB, at=3)
        mesh.send("a", "r@example.org", size_bytes=MB // 2, at=4)
        assert mesh.run(6).delay_s(1, since=3.5) == pytest.approx(0.5, abs=0.1)


def test_an_upload_that_is_cut_off_leaves_for_another_host():
    with Mesh() as mesh:
        mesh.host("main")
        mesh.host("second", cost=10)
        mesh.relay("a", ["main", "second"])
        mesh.uplink("a", 16)
        mesh.send("a", "r@example.org", size_bytes=4 * MB)
        mesh.silence("main", at=1)
        mesh.run(40)
        assert (mesh.taken("a", "main"), mesh.taken("a", "second")) == (0, 1)


@pytest.mark.parametrize(
    ("declare", "problem"),
    [
        (lambda mesh: mesh.uplink("a", 0), "must be above 0"),
        (lambda mesh: mesh.uplink([], 1), "needs a relay"),
        (lambda mesh: mesh.uplink("main", 1), "a relay is needed"),
        (lambda mesh: mesh.uplink("a", 1, to="mian"), "no relay or host 'mian'"),
        (lambda mesh: mesh.way("a", "main", bandwidth_mbps=-1), "must be above 0"),
        (lambda mesh: mesh.host("other", connection_bandwidth_mbps=0), "must be above 0"),
    ],
)
def test_a_wrong_line_is_refused(declare, problem):
    def play() -> None:
        with Mesh() as mesh:
            mesh.host("main")
            mesh.relay("a", ["main"])
            declare(mesh)
            mesh.run(0)

    with pytest.raises(MeshError, match=problem):
        play()
