"""With `copies = "auto"`, a lost disk loses nothing, and no small layout makes mail wait for a majority."""

import pytest
from msgspec.structs import replace

from smtp_edge.features.copies.layout import UNFIT_S
from smtp_edge.simulation import HostReply, Mesh
from smtp_edge.simulation.settings import QUEUE

pytestmark = pytest.mark.slow
MESHES = []


@pytest.fixture(autouse=True)
def close_meshes():
    yield
    while MESHES:
        MESHES.pop().close()


def build(names, workers=(), closed=(), copies="auto", **settings):
    """Return a running mesh whose only host defers all mail."""
    mesh = Mesh(queue=replace(QUEUE, copies=copies, retry_first_s=3, retry_max_s=3, **settings), sample_s=0)
    MESHES.append(mesh)
    mesh.host("out")
    for name in names:
        mesh.relay(name, exits=["out"], workers=dict(workers).get(name, 1))
    for pair in closed:
        mesh.separate(*pair)
    mesh.answer("out", HostReply(450))
    mesh.run(6)
    return mesh


def send(mesh, relay):
    mesh.load(relay, 10, since=mesh.now, until=mesh.now + 0.55, even=True)
    mesh.run(1)


def deliver(mesh, for_s=15):
    mesh.answer("out")
    mesh.run(for_s)
    return mesh.delivered


def list_states(mesh):
    return {name: str(relay.node.copies.status().state) for name, relay in mesh.relays.items() if relay.alive}


def list_warnings(mesh, relay=""):
    return [str(item.cause) for item in mesh.health(relay) if "cop" in item.cause or "takeover" in item.cause]


@pytest.mark.parametrize("workers", [{}, {"a": 8}], ids=["three nodes", "ten workers"])
def test_three_machines_lose_nothing_with_a_disk(workers):
    mesh = build("abc", workers)
    assert set(list_states(mesh).values()) == {"copied"}
    send(mesh, "c")
    mesh.destroy("c")
    assert (deliver(mesh, 20), mesh.doubled) == (mesh.accepted, 0)


@pytest.mark.parametrize(("names", "closed"), [("ab", ()), ("abc", ("ac",))], ids=["pair", "chain"])
def test_other_layouts_keep_passive_copies_in_silence_and_send_without_their_neighbour(names, closed):
    mesh = build(names, closed=closed)
    assert (set(list_states(mesh).values()), list_warnings(mesh)) == ({"passive"}, [])
    send(mesh, "a")
    mesh.kill("b")
    mesh.kill("a")
    mesh.restart("a")
    assert deliver(mesh) == mesh.accepted > 0


@pytest.mark.parametrize("copies", ["auto", 2])
def test_a_lone_survivor_sends_its_new_mail_but_not_the_older(copies):
    mesh = build("abc", copies=copies)
    send(mesh, "a")
    older = mesh.accepted
    mesh.partition(["a"], ["b", "c"])
    mesh.block("b", "out")
    mesh.block("c", "out")
    mesh.run(12)
    send(mesh, "a")
    assert deliver(mesh) == mesh.accepted - older > 0
    assert list_warnings(mesh, "a") == ["takeover-unclear"]
    mesh.heal()
    assert (deliver(mesh, 60), mesh.doubled) == (mesh.accepted, 0)


def test_an_owner_and_its_keeper_send_without_the_three_other_machines():
    mesh = build("abcde")
    send(mesh, "a")
    keeper = mesh.relays["a"].node.copies.status().keeper
    for name in set("bcde") - {keeper}:
        mesh.kill(name)
    mesh.run(8)
    assert (deliver(mesh), mesh.doubled) == (mesh.accepted, 0)


def test_a_new_disk_gets_copies_while_the_third_machine_is_away():
    mesh = build("abc")
    mesh.kill("c")
    mesh.destroy("a")
    mesh.run(5)
    mesh.restart("a")
    mesh.run(10)
    assert list_states(mesh) == {"a": "copied", "b": "copied"}


def test_a_node_that_has_lost_its_keepers_warns():
    mesh = build("abc")
    mesh.stop("b")
    mesh.run(10)
    mesh.stop("c")
    mesh.run(UNFIT_S + 15)
    assert (list_states(mesh), list_warnings(mesh, "a")) == ({"a": "no-keeper"}, ["one-copy"])


@pytest.mark.parametrize(("leaves", "state"), [(True, "passive"), (False, "copied")])
def test_copies_end_after_a_node_has_left_but_not_during_its_maintenance(leaves, state):
    mesh = build("abc")
    mesh.relays["c"].node.copies.is_leaving = leaves
    mesh.drain("c")
    mesh.run(5)
    mesh.stop("c")
    mesh.run(UNFIT_S + 5)
    assert (list_states(mesh), list_warnings(mesh)) == ({"a": state, "b": state}, [])
    assert bool(mesh.relays["a"].node.copies.feed.record.keepers) is not leaves


def test_workers_keep_no_copies_for_each_other_although_there_is_no_other_machine():
    mesh = build("a", {"a": 3}, copies=2)
    send(mesh, "a")
    statuses = [relay.node.copies.status() for relay in mesh.relays.values()]
    assert [(it.keeper, it.passive_keeper, it.owners) for it in statuses] == [("", "", ())] * 3
    assert mesh.accepted == 5


def test_a_pair_that_defers_mail_without_a_copy_has_real_copies_and_accepts_none_alone():
    mesh = build("ab", copies_missing="defer")
    send(mesh, "a")
    assert (list_states(mesh), mesh.accepted) == ({"a": "copied", "b": "copied"}, 5)
    mesh.kill("b")
    mesh.run(15)
    send(mesh, "a")
    assert mesh.run(12).accepted == 5


def test_a_distant_node_has_no_vote_if_its_calls_are_not_forwarded():
    mesh = build("abcd", closed=["ac", "ad", "bd"], copies=2)
    send(mesh, "a")
    mesh.destroy("a")
    assert (deliver(mesh, 20), mesh.in_copies) == (0, 5)
    problems = [it.text for it in mesh.relays["b"].node.problems.current()]
    assert any("gossip reaches d, but calls fail" in text for text in problems), problems
