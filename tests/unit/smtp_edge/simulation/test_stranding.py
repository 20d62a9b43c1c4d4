"""The simulation notices mail that waits beside an idle exit, and accepts the waits that the manual describes."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from router.choice.peers import PeerChooser
from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.control.queue_transitions import OrderAction, QueueOrder
from smtp_edge.core.queue.search.selection import Selection
from smtp_edge.core.queue.sql.store import DatabaseStore
from smtp_edge.simulation import HostReply, InvariantError, Mesh
from smtp_edge.simulation.settings import QUEUE


def watch(mesh: Mesh, duration_s: float = 20) -> None:
    """Check the invariants without any random fault."""
    mesh.play_faults(1, duration_s, only=[])


@pytest.mark.slow
def test_mail_at_a_dead_end_goes_back_the_way_it_came(mesh: Mesh) -> None:
    lead_into_a_dead_end(mesh)
    watch(mesh)
    assert (mesh.delivered, mesh.taken("a", "b"), mesh.taken("b", "a")) == (1, 1, 1)


@pytest.mark.slow
def test_a_router_that_never_sends_mail_back_is_noticed(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    lead_into_a_dead_end(mesh)
    assert mesh.run_until(lambda: mesh.taken("a", "b") == 1, 2)
    monkeypatch.setattr(PeerChooser, "select_paths", lambda *_: ((), "never"))
    with pytest.raises(InvariantError, match=r"a-1 for ann@example.org is \w+ at b, .* the idle host near") as raised:
        watch(mesh)
    assert raised.value.invariant == "stranded"


def lead_into_a_dead_end(mesh: Mesh) -> None:
    """Send a message to a relay whose host dies before the sender knows. Then only the sender has an exit."""
    mesh.host("near")
    mesh.host("far")
    mesh.relay("a", exits=["near"])
    mesh.relay("b", exits=["far"])
    mesh.drain("near", at=0)
    mesh.kill("far", at=1)
    mesh.send("a", ["ann@example.org"], at=1)
    mesh.undrain("near", at=2)


@pytest.mark.slow
def test_an_idle_exit_breaks_the_invariant_although_another_is_busy(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(PeerChooser, "select_paths", lambda *_: ((), "never"))
    mesh.host("busy", capacity_mps=1)
    mesh.host("idle")
    mesh.relay("a", exits=["busy"])
    mesh.relay("b", exits=["idle"])
    mesh.load("a", rate_mps=40, until=1, even=True)
    with pytest.raises(InvariantError, match="the idle host idle"):
        watch(mesh)


WAITS: dict[str, Callable[[Mesh], None]] = {
    "a limit": lambda mesh: mesh.host("s1", limits=["2/minute"]),
    "greylisting": lambda mesh: mesh.host("s1", greylist_s=25),
    "a slow reply": lambda mesh: mesh.host("s1", reply_delay_s=25, reply_spread=0),
    "an unknown limit": lambda mesh: mesh.host("s1", replies=[HostReply(450, "mail", beyond_per_minute=2)]),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", WAITS)
def test_mail_that_a_host_makes_wait_is_not_stranded(mesh: Mesh, name: str) -> None:
    WAITS[name](mesh)
    mesh.relay("a", exits=["s1"])
    mesh.load("a", rate_mps=4, until=1.1, even=True)
    watch(mesh)
    assert mesh.delivered == 4
    assert mesh.now > 25


@pytest.mark.slow
@pytest.mark.parametrize("backup", [True, False])
def test_a_backup_or_a_pin_may_leave_a_host_idle(mesh: Mesh, backup: bool) -> None:
    mesh.host("main", capacity_mps=1)
    mesh.host("spare", backup=backup)
    mesh.relay("a", exits=["main", "spare"])
    if not backup:
        mesh.pin("a", "default", "main", at=0)
    mesh.load("a", rate_mps=40, since=1, until=2, even=True)
    watch(mesh)
    assert mesh.shares() == {"main": 1, "spare": 0}


@pytest.mark.slow
def test_mail_may_wait_for_a_cheaper_host_as_long_as_its_route_says(mesh: Mesh) -> None:
    mesh.host("cheap", capacity_mps=1)
    mesh.host("dear", cost=10)
    mesh.relay("a", exits=["cheap", "dear"])
    mesh.route("news", overflow_after_s=3600)
    mesh.load("a", rate_mps=40, since=1, until=2, even=True)
    watch(mesh)
    assert mesh.shares() == {"cheap": 1, "dear": 0}


def test_deferred_mail_is_retried_after_a_clock_was_wrong_for_a_moment(mesh: Mesh) -> None:
    mesh.host("s1", greylist_s=1)
    mesh.relay("a", exits=["s1"])
    mesh.send("a", "ann@example.org", at=0)
    due_at = mesh.run(2.5).relays["a"].unfinished()[0].delivery.next_attempt_at
    assert due_at is not None
    relay = mesh.relays["a"]
    mesh.run((due_at - relay.wall()).total_seconds() - 1)
    relay.wall_offset_s = -600  # between two looks of the relay at its clock
    relay.node.dispatcher.note_unclaimed()
    mesh.run(0.01)
    relay.wall_offset_s = 0
    assert mesh.run(11).delivered == 1


@pytest.mark.slow
def test_a_relay_that_was_often_drained_is_used_again_at_once(mesh: Mesh) -> None:
    mesh.host("s1")
    mesh.relay("a")
    mesh.relay("b", exits=["s1"])
    for at in (0, 10, 20):
        mesh.drain("b", at=at)
        mesh.undrain("b", at=at + 6)
    mesh.send("a", "ann@example.org", at=27)
    assert mesh.run(29).delivered == 1


@pytest.mark.slow
def test_mail_that_became_due_while_a_drain_offered_it_in_vain_is_sent() -> None:
    with Mesh(queue=replace(QUEUE, retry_first_s=3), sample_s=0) as mesh:
        mesh.host("out", replies=[HostReply(450)])
        mesh.relay("a", exits=["out"])
        mesh.relay("b", exits=["out"])
        mesh.send("a", ["ann@example.org"])
        mesh.run(1)
        mesh.drain("a")
        mesh.drain("b")
        mesh.answer("out", at=2)
        assert mesh.run_until(lambda: mesh.delivered == 1, 12)


@pytest.mark.slow
def test_a_relay_that_must_defer_mail_whose_tags_exclude_its_keepers_is_no_path() -> None:
    with Mesh(queue=replace(QUEUE, copies=2, copies_missing="defer", cut_through=False, retry_first_s=40)) as mesh:
        mesh.host("s1", tags=["eu"], greylist_s=30)
        mesh.relay("a")
        mesh.relay("b", exits=["s1"], tags=["eu"])
        mesh.route("eu", require_tags=["eu"])
        mesh.send("a", "ann@example.org", at=1)
        watch(mesh)
        assert mesh.accepted == 1


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["drain", "kill"])
def test_mail_that_is_moved_to_a_relay_which_does_not_take_it_keeps_its_retry_time(fault: str) -> None:
    with Mesh(queue=replace(QUEUE, retry_first_s=3), sample_s=0) as mesh:
        mesh.host("out", greylist_s=1)
        mesh.relay("a", exits=["out"])
        mesh.relay("b", exits=["out"])
        mesh.send("a", ["ann@example.org"])
        relay = mesh.run(1).relays["a"]
        getattr(mesh, fault)("b")
        peer = f"peer:{mesh.relays['b'].node_id}"
        order = QueueOrder(OrderAction.MOVE, Selection(), by="sue", all=True, hop=peer)
        relay.process.spawn(relay.node.queue_commands.carry_out_fully(order))
        assert mesh.run_until(lambda: mesh.delivered == 1, 6)
        assert mesh.taken("a", "b") == 0


@pytest.mark.slow
def test_a_queue_that_cannot_be_read_is_reported_until_it_can(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_: object) -> None:
        raise StoreError("no such table")

    mesh.host("s1", greylist_s=1)
    mesh.relay("a", exits=["s1"])
    mesh.run(0.1)
    with monkeypatch.context() as patch:
        patch.setattr(DatabaseStore, "next_due_at", fail)
        mesh.send("a", "ann@example.org")
        (finding,) = mesh.run(8).health("a")
    assert (finding.cause, finding.text) == (Cause.QUEUE_FAILS, "due mail cannot be loaded: no such table")
    assert mesh.run(8).delivered == 1
    assert not mesh.health("a")
