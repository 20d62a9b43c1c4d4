"""A process wakes the mail that another one has deferred. No retry is due in these runs, so each attempt is early."""

from collections.abc import Callable

import pytest

from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import HostReply, Mesh

pytestmark = pytest.mark.slow
FAULT = HostReply("451 4.3.0 Temporary local error", "mail")
GREYLISTED = HostReply("450 4.2.0 Greylisted, try again later", "rcpt", recipient="grey*")
FULL = HostReply("452 4.2.2 Mailbox full", "rcpt", recipient="full*")
OVER_QUOTA = "450 4.7.1 Sender address rejected: sender quota exceeded"
SENDER_CAPPED = HostReply(OVER_QUOTA, "rcpt", sender="app@*")


def build_mesh(*replies: HostReply, nodes: str = "a", copies: int = 1) -> Mesh:
    mesh = Mesh(sample_s=0, queue=QueueSettings(retry_first_s=3000, copies=copies))
    mesh.host("main", reply_delay_s=0.1, replies=replies)
    for node in nodes:
        mesh.relay(node, exits=["main"])
    return mesh


def send(mesh: Mesh, name: str, count: int = 1, sender: str = "app@example.org") -> None:
    for number in range(count):
        mesh.send("a", [f"{name}{number}@example.net"], sender=sender, at=mesh.now + 3 + number / 20)
    mesh.run(8 + count / 20)


def restart(mesh: Mesh) -> None:
    mesh.kill("a")
    mesh.restart("a", at=mesh.now + 1)


@pytest.mark.parametrize(
    ("interrupt", "nodes", "copies"),
    [(restart, "a", 1), (lambda mesh: mesh.kill("a"), "abc", 2), (lambda mesh: mesh.drain("a"), "ab", 1)],
    ids=["restart", "takeover", "hand-over"],
)
def test_only_the_mail_that_waits_for_its_host_is_woken(
    interrupt: Callable[[Mesh], None], nodes: str, copies: int
) -> None:
    with build_mesh(GREYLISTED, FULL, nodes=nodes, copies=copies) as mesh:
        send(mesh, "grey")
        send(mesh, "full")
        mesh.answer("main", FAULT)
        send(mesh, "ann", 12)
        mesh.answer("main")
        interrupt(mesh)
        mesh.run(45)
        assert mesh.delivered == 12


def test_a_host_that_still_fails_gets_few_attempts_and_then_all_mail_when_it_returns() -> None:
    with build_mesh(FAULT) as mesh:
        send(mesh, "ann", 60)
        before = mesh.ledger.attempts
        restart(mesh)
        mesh.run(25)
        assert mesh.ledger.attempts - before == 20
        mesh.answer("main")
        send(mesh, "new")
        assert mesh.delivered == 61


def test_health_stops_blaming_a_host_that_has_returned_during_a_restart() -> None:
    with build_mesh(HostReply("554 Sending paused for this account", "dot")) as mesh:
        send(mesh, "ann", 15)
        mesh.run(60)
        assert mesh.health()
        mesh.answer("main")
        restart(mesh)
        mesh.run(45)
        assert (mesh.delivered, list(mesh.health())) == (15, [])


def test_a_node_that_crashes_soon_after_each_start_makes_no_attempts() -> None:
    with build_mesh(FAULT) as mesh:
        send(mesh, "ann", 3)
        before = mesh.ledger.attempts
        for _ in range(3):
            restart(mesh)
            mesh.run(8)
        assert mesh.ledger.attempts == before


@pytest.mark.parametrize("count", [1, 5])
def test_a_senders_next_success_at_the_only_exit_wakes_its_mail(count: int) -> None:
    with build_mesh(SENDER_CAPPED) as mesh:
        send(mesh, "ann", count)
        assert mesh.ledger.attempts == count
        mesh.run(30)
        send(mesh, "bob", sender="other@example.org")
        assert mesh.ledger.attempts == count + 1
        mesh.answer("main")
        send(mesh, "new")
        assert mesh.delivered == count + 2


def test_a_senders_cap_that_opens_for_one_message_does_not_cost_an_attempt_for_all_its_mail() -> None:
    with build_mesh(SENDER_CAPPED) as mesh:
        send(mesh, "ann", 70)
        mesh.run(30)
        mesh.answer("main", HostReply(OVER_QUOTA, "rcpt", recipient="ann*"))
        send(mesh, "new")
        mesh.run(3)
        assert mesh.ledger.attempts == 70 + 1 + 50


def test_greylisting_that_names_the_sender_is_not_ended_by_its_other_mail() -> None:
    with build_mesh(HostReply("450 4.7.1 Sender address rejected: Greylisted", "rcpt", recipient="grey*")) as mesh:
        send(mesh, "grey", 3)
        mesh.run(30)
        send(mesh, "known")
        assert mesh.ledger.attempts == 4


@pytest.mark.parametrize("name", ["full", "grey"])
def test_mail_that_turns_out_to_wait_for_itself_holds_up_no_other(name: str) -> None:
    with build_mesh(FAULT) as mesh:
        send(mesh, name, 60)
        send(mesh, "ann", 10)
        mesh.answer("main", GREYLISTED, FULL)
        restart(mesh)
        mesh.run(45)
        assert mesh.delivered == 10
