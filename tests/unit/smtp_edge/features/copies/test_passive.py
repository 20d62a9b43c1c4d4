"""Where no majority could take over, a near node keeps passive copies: they save the mail, and hold nobody up."""

import shlex
from contextlib import closing
from dataclasses import replace
from sqlite3 import connect

import pytest

from gossip.linkstate import NodeId
from gossip.transport.local_member import Gossip
from smtp_edge.base.monitoring.causes import Cause, find_step
from smtp_edge.config.settings import QueueSettings
from smtp_edge.core.queue.wait import Holder
from smtp_edge.features.copies.kept_queue import KeptQueue
from smtp_edge.features.copies.layout import is_near
from smtp_edge.features.copies.states import KeeperPenalty, explain_keeper
from smtp_edge.simulation import HostReply, Mesh
from smtp_edge.simulation.gossip.network import Network
from smtpmesh.copies.v1 import copies_pb2 as pb

DEFAULTS = QueueSettings(retry_first_s=3, retry_max_s=3)
"""The key `copies` has its default."""


@pytest.fixture
def mesh():
    with Mesh(queue=DEFAULTS, sample_s=0) as made:
        yield made


def start(mesh, names="ab", count=5):
    """Start relays whose only host defers all mail, and let `a` accept some."""
    mesh.host("out")
    for name in names:
        mesh.relay(name, exits=["out"])
    mesh.answer("out", HostReply(450))
    mesh.run(4)
    send(mesh, count)


def send(mesh, count):
    mesh.load("a", 20, since=mesh.now, until=mesh.now + (count + 0.5) / 20, even=True)
    mesh.run(count / 20 + 0.2)


def read_status(mesh, name):
    return mesh.relays[name].node.copies.status()


def list_causes(mesh, name):
    return [
        str(item.cause) for item in mesh.health(name, notes=True) if "cop" in item.cause or "takeover" in item.cause
    ]


def forget(mesh, name, at):
    mesh.relays[at].node.gossip.forget(name)


@pytest.mark.slow
def test_the_mail_of_a_lost_disk_waits_for_the_operator_and_arrives_held(mesh):
    start(mesh)
    assert (read_status(mesh, "a").passive_keeper, read_status(mesh, "a").keeper) == ("b", "")
    mesh.destroy("a")
    mesh.answer("out")
    mesh.run(40)
    assert (mesh.in_copies, mesh.delivered, list_causes(mesh, "b")) == (5, 0, ["passive-copies"])
    forget(mesh, "a", "b")
    mesh.run(12)
    assert (mesh.held, mesh.delivered, list_causes(mesh, "b")) == (5, 0, ["old-copies"])
    mesh.release("b")
    assert (mesh.run(5).delivered, mesh.doubled) == (5, 0)


@pytest.mark.slow
def test_an_owner_with_an_empty_disk_finds_its_mail_held_at_the_keeper(mesh):
    start(mesh)
    mesh.destroy("a")
    mesh.answer("out")
    mesh.restart("a", at=mesh.now + 8)
    mesh.run(15)
    assert (mesh.held, mesh.delivered, mesh.lost) == (5, 0, 0)


@pytest.mark.slow
def test_an_owner_from_an_older_backup_finds_its_later_mail_held_at_the_keeper(mesh):
    start(mesh, count=0)
    backup = mesh.relays["a"].disk.back_up()
    send(mesh, 5)
    mesh.kill("a")
    mesh.relays["a"].disk.replace(backup)
    mesh.answer("out")
    mesh.restart("a")
    mesh.run(15)
    assert (mesh.held, mesh.delivered, mesh.lost) == (5, 0, 0)


@pytest.mark.slow
def test_a_forgotten_owner_that_returns_leaves_the_mail_to_its_keeper(mesh):
    start(mesh)
    mesh.kill("a")
    mesh.run(30)
    forget(mesh, "a", "b")
    mesh.run(12)
    mesh.answer("out")
    mesh.restart("a")
    mesh.run(10)
    mesh.release("b")
    assert (mesh.run(5).delivered, mesh.doubled, read_status(mesh, "a").passive_keeper) == (5, 0, "b")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "freeze", "hang_disk", "partition"])
def test_neither_clients_nor_mail_wait_for_a_failed_keeper(mesh, fault):
    start(mesh, count=30)
    arguments = {"freeze": ("b", 60), "partition": ("a", "b")}.get(fault, ("b",))
    getattr(mesh, fault)(*arguments)
    mesh.answer("out")
    send(mesh, 5)
    assert mesh.run(1).accepted == 35
    assert (mesh.run(3).delivered, list_causes(mesh, "a")) == (35, [])


@pytest.mark.slow
def test_the_copies_are_passive_only_while_the_third_machine_is_gone(mesh):
    start(mesh, "abc")
    mesh.kill("c")
    forget(mesh.run(10), "c", "a")
    assert mesh.run_until(lambda: read_status(mesh, "a").state == "passive", 60)
    mesh.restart("c")
    assert mesh.run_until(lambda: read_status(mesh, "a").state == "copied", 60)
    mesh.destroy("a")
    mesh.answer("out")
    assert (mesh.run(20).delivered, mesh.held, mesh.doubled) == (5, 0, 0)


@pytest.mark.slow
def test_a_near_keeper_that_returns_busy_stays_the_keeper(mesh, monkeypatch):
    start(mesh)
    mesh.kill("b")
    monkeypatch.setattr(Network, "delay_s", lambda *_: 0.02)
    mesh.restart("b", at=mesh.now + 8)
    mesh.run(45)
    mesh.destroy("a")
    assert (mesh.run(1).in_copies, mesh.lost) == (5, 0)


def test_health_says_how_to_release_old_copies_and_no_other_mail():
    command = shlex.split(find_step(Cause.OLD_COPIES, "b").rpartition(": ")[2])
    assert command == ["smtpmesh", "queue", "release", "--hold", Holder.OLD_COPY]


@pytest.mark.slow
def test_a_far_pair_keeps_one_copy():
    with Mesh(queue=DEFAULTS, gossip_delay_s=(0.02, 0.02), sample_s=0) as mesh:
        start(mesh)
        assert (read_status(mesh, "a").state, read_status(mesh, "b").owners) == ("few-machines", ())


@pytest.mark.slow
def test_an_older_release_gets_no_passive_copies(mesh, monkeypatch):
    publish = Gossip.publish_info
    monkeypatch.setattr(Gossip, "publish_info", lambda self, info: publish(self, replace(info, keeps_passive=False)))
    start(mesh)
    assert (read_status(mesh, "a").state, read_status(mesh, "b").owners) == ("few-machines", ())


@pytest.mark.slow
def test_a_reserve_is_no_link_for_a_majority(mesh):
    mesh.link("a", "c", backup=True)
    start(mesh, "abc")
    assert [read_status(mesh, name).passive_keeper for name in "ac"] == ["b", "b"]


def test_an_older_release_takes_passive_copies_for_those_of_a_backup(tmp_path):
    opening = pb.Opening(session=1, passive=True)
    with closing(KeptQueue(tmp_path, "q")) as kept:
        kept.open_session(NodeId("a"), opening)
        kept.apply_part(opening, pb.Part(number=1, whole=True))
    with closing(connect(tmp_path / "q.copies", autocommit=True)) as file:
        assert file.execute("SELECT value FROM fact WHERE name = 'restored'").fetchall() == [("true",)]
        with closing(KeptQueue(tmp_path, "q")) as kept:
            assert kept.state.passive
        file.execute("UPDATE fact SET value = 'false' WHERE name = 'restored'")  # as after a full sync of that release
    with closing(KeptQueue(tmp_path, "q")) as kept:
        assert not kept.state.passive


@pytest.mark.parametrize(
    ("round_trip_s", "mbps", "expected"), [(0.005, 0, True), (0.001, 50, True), (0.006, 0, False), (0.001, 49, False)]
)
def test_a_near_node_is_within_5_ms_and_not_measured_below_50_mbps(round_trip_s, mbps, expected):
    assert is_near(round_trip_s, mbps * 1e6 / 8) is expected


@pytest.mark.parametrize(
    ("chosen", "others", "reason"),
    [
        ({}, [], "only"),
        ({}, [{"is_far": True}], "near"),
        ({"is_far": True}, [{"wrong_zone": True}], "zone"),
        ({}, [{"is_distant": True}, {}], "equal"),
        ({"wrong_zone": True}, [{}], "stand-in"),
    ],
)
def test_the_reason_for_a_keeper_is_what_sets_it_apart_from_the_next_best(chosen, others, reason):
    assert explain_keeper(KeeperPenalty(**chosen), [KeeperPenalty(**other) for other in others]) == reason
