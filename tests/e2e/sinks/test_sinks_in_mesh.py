"""Sinks on every node of a mesh: a message is scanned, expanded and marked once, where it came in, however that node is
killed in between.

client -> A ──mesh──> B or C -> keeper        the same sinks are bound on A, B and C

The way over two relays, A -> B -> C, is `test_sinks_along_a_row.py`.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from smtp_edge.tools.demo.cluster import Cluster
from tests.closed_port import closed_port
from tests.e2e.support.mesh_sink_scene import (
    MEMBERS,
    SINKS,
    Scene,
    expanded,
    kill_at_the_question,
    kill_at_the_scan,
)
from tests.support.processes.scene import admin_calls, wait_members, wait_until
from tests.support.servers.keeper import Keeper


@pytest.fixture
def scene(folder: Path) -> Iterator[Scene]:
    notes = folder / "notes"
    notes.mkdir()
    with (
        Keeper() as keeper,
        Cluster(
            folder / "mesh", hosts=(), external={"keeper": keeper.port}, settings=SINKS.format(folder=notes)
        ) as cluster,
    ):
        config = cluster.relays["relay A"].config
        config.write_text(config.read_text().replace(f"port = {keeper.port}", f"port = {closed_port()}"))
        cluster.start()
        calls = admin_calls(cluster)
        wait_members(cluster, calls)
        yield Scene(cluster, keeper, calls, notes)


def test_a_message_is_scanned_expanded_and_marked_once_on_its_way_through_the_mesh(scene: Scene) -> None:
    scene.submit("plain")
    scene.check("plain")
    assert scene.noted("scan", "plain") == scene.noted("expand", "plain") == ["relay-a.demo.test"]


def test_expansion_happens_once_when_the_first_relay_is_killed_between_steps(scene: Scene) -> None:
    kill_at_the_scan(scene)
    kill_at_the_question(scene)
    assert len(scene.noted("scan", "expanding")) == 1

    # when it was expanded, and nobody has taken it yet
    scene.hold_others(True)
    scene.submit("expanded")
    wait_until(lambda: expanded(scene), 20, "the expansion")
    scene.cluster.kill("relay A")
    scene.hold_others(False)
    scene.restart_a()
    scene.check("expanded")
    assert len(scene.noted("expand", "expanded")) == 1, "what is committed is not asked for again"

    # when it was handed over
    scene.submit("gone")
    wait_until(lambda: set(scene.reached("gone")) == MEMBERS, 30, "all members")
    scene.cluster.kill("relay A")
    scene.restart_a()
    scene.check("gone")
