"""A relay whose only exit refuses a message asks the exit of another relay before the message bounces."""

from collections.abc import Iterator

import pytest

from router.settings import RouterSettings
from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import HostReply, Mesh


@pytest.fixture
def mesh() -> Iterator[Mesh]:
    """Two relays with a host each, and one without."""
    with Mesh(seed=1, sample_s=0) as made:
        made.host("s1")
        made.host("s2")
        made.relay("a", exits=["s1"])
        made.relay("b", exits=["s2"])
        made.relay("c")
        yield made


@pytest.mark.slow
@pytest.mark.parametrize("at", ["mail", "rcpt", "dot"])
def test_no_mail_bounces_while_the_exit_of_another_relay_takes_it(mesh: Mesh, at: str) -> None:
    mesh.answer("s1", HostReply(554, at))  # type: ignore[arg-type]
    mesh.load("a", rate_mps=5, until=10)
    mesh.run(16)
    assert (mesh.bounced, mesh.lost, mesh.doubled, mesh.queued) == (0, 0, 0, 0)
    assert mesh.delivered == mesh.accepted


@pytest.mark.slow
def test_a_single_sender_that_one_exit_refuses_uses_the_other(mesh: Mesh) -> None:
    mesh.answer("s1", HostReply(550, "mail", sender="ann@*"))
    mesh.load("a", rate_mps=5, until=10)
    mesh.load("a", rate_mps=1, until=10, sender="ann@client.test")
    mesh.run(16)
    assert (mesh.bounced, mesh.queued, mesh.delivered) == (0, 0, mesh.accepted)


@pytest.mark.slow
def test_mail_of_a_sender_that_all_refuse_waits_after_a_few_opinions(mesh: Mesh) -> None:
    for host in ("s1", "s2"):
        mesh.answer(host, HostReply(554, "rcpt", sender="ann@*"))
    mesh.load("a", rate_mps=5, until=10)
    mesh.load("a", rate_mps=1, until=10, even=True, sender="ann@client.test")
    mesh.run(20)
    assert mesh.queued == mesh.accepted - mesh.delivered > 8
    assert mesh.bounced == 0
    assert mesh.ledger.longest <= 3, "a retry may return to the first exit, but the pauses between such returns double"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "at", "moved"),
    [("Cannot validate", "dot", 2), ("Cannot validate", "rcpt", 4), ("Spam", "dot", 0), ("Scored 9", "dot", 0)],
)
def test_mail_that_is_deferred_twice_without_a_reason_tries_the_spare(words, at, moved):
    with Mesh(
        seed=1, sample_s=0, queue=QueueSettings(copies=1), router=RouterSettings(unexplained_moves_max=2)
    ) as mesh:
        mesh.host("main", replies=[HostReply(f"450 {words}", at, recipient="odd*")])
        mesh.host("spare", cost=10)
        mesh.relay("a", ["main", "spare"])
        for number in range(20):
            name = "odd" if number % 5 == 1 else "usual"
            mesh.send("a", [f"{name}{number}@d{number}.test"], at=number, sender="app@client.test")
        mesh.run(60)
        assert (mesh.ledger.count_of("spare", 0), mesh.queued, mesh.bounced) == (moved, 4 - moved, 0)
