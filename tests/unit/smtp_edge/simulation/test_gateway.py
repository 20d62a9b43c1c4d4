"""What clients that may not relay send to a gateway neither stops other mail nor causes bounces to forged senders."""

from collections.abc import Iterator

import pytest

from router.decision import PEER, Hop
from router.links.measured_link import MeasuredLink
from smtp_edge.control.health.doubted_mail import UNTESTED_S
from smtp_edge.simulation import HostReply, Mesh
from smtp_edge.testing.faults import Stage
from tests.long_form import FULL

SECONDS = 120 if FULL else 6
REFUSALS: list[tuple[str, Stage]] = [  # as providers have published them, with the reading at a smart host
    ("550 5.4.1 Recipient address rejected: Access denied", "rcpt"),  # recipient
    ("550 5.7.133 Sender not authenticated for group", "rcpt"),  # recipient
    ("540 5.7.1 Recipient address rejected: Blocked", "rcpt"),  # unknown
    ("550 Message was not accepted -- invalid mailbox. Local mailbox is unavailable: account is disabled", "rcpt"),
    ("554 5.7.1 Relay access denied", "rcpt"),  # account, like the one before
    ("452 4.1.1 too many recent messages; Try again later", "rcpt"),  # rate
    ("554 5.7.9 Message not accepted for policy reasons", "dot"),  # unknown
    ("551 5.7.1 Due to the very low reputation of the sending domain, this message has been blocked", "dot"),  # sender
    ("421 4.7.26 This mail has been rate limited because it is unauthenticated", "dot"),  # rate
    ("450 4.2.1 Please try again later", "dot"),  # unknown
]


@pytest.fixture
def mesh() -> Iterator[Mesh]:
    """A gateway `a` before a mail store that is too slow for the usual cut-through, and a provider for bounces."""
    with Mesh(seed=1, sample_s=0) as made:
        made.host("store", reply_delay_s=0.2)
        made.host("provider")
        made.route("in", ["example.org"], ["store"])
        made.route("out", ["*"], ["provider"])
        made.relay("a", exits=["store", "provider"])
        yield made


def list_delays_s(mesh: Mesh) -> list[float]:
    return [at - mesh.ledger.accepted[name] for name, at in mesh.ledger.arrived.items()]


@pytest.mark.slow
@pytest.mark.parametrize(("reply", "at"), [*REFUSALS, ("421 4.7.0 too many errors", "rcpt"), ("421 4.7.0 no", "dot")])
def test_nine_refused_messages_for_each_good_one_delay_nothing(mesh: Mesh, reply: str, at: Stage) -> None:
    mesh.answer("store", HostReply(reply, at, recipient="bad@*"))
    mesh.load("a", rate_mps=9, until=SECONDS, recipient="bad@example.org", stranger=True)
    mesh.load("a", rate_mps=1, until=SECONDS + 3.5, even=True, stranger=True)
    mesh.run(SECONDS + 5)
    assert mesh.delivered == SECONDS + 3
    assert max(list_delays_s(mesh)) < 2
    assert [finding.text for finding in mesh.health() if "store" in finding.text] == []
    assert (mesh.bounced, mesh.lost) == (0, 0)
    if reply.startswith("5"):
        assert (mesh.accepted, mesh.queued) == (mesh.delivered, 0), "each client has got its refusal"


@pytest.mark.slow
def test_retries_after_421_leave_the_connections_to_new_mail(mesh: Mesh) -> None:
    mesh.answer("store", HostReply(REFUSALS[8][0], "dot", recipient="bad@*"))
    mesh.load("a", rate_mps=30, until=1, recipient="bad@example.org", stranger=True)
    mesh.run(3)
    inflight = [mesh.run(0.1).inflight("a", "store") for _ in range(120)]
    assert max(inflight) == 1


@pytest.mark.release
@pytest.mark.slow
def test_a_store_that_refuses_the_gateway_itself_loses_no_mail_and_is_reported(mesh: Mesh) -> None:
    mesh.answer("store", HostReply("554 5.7.1 Relay access denied"))
    mesh.load("a", rate_mps=2, until=5, stranger=True)
    mesh.run(20)
    assert mesh.queued == mesh.ledger.offered
    assert [finding.cause for finding in mesh.health(notes=True)] == ["mail-refused"]
    mesh.run(UNTESTED_S)
    assert "mail-refused" in [finding.cause for finding in mesh.health()]
    mesh.answer("store")
    mesh.run(1200)
    assert (mesh.delivered, mesh.bounced) == (mesh.ledger.offered, 0)


@pytest.mark.slow
def test_a_stranger_cannot_have_a_sender_held_by_forging_it(mesh: Mesh) -> None:
    mesh.answer("store", HostReply("550 5.7.1 Sender address rejected", recipient="bad@*"))
    mesh.load("a", rate_mps=9, until=5, sender="boss@client.test", recipient="bad@example.org", stranger=True)
    mesh.load("a", rate_mps=1, until=5.5, even=True, sender="boss@client.test")
    mesh.run(6)
    assert (mesh.delivered, list(mesh.health())) == (5, [])


@pytest.mark.slow
def test_strangers_do_not_use_up_the_trials_of_a_held_exit(mesh: Mesh) -> None:
    mesh.answer("store", HostReply("554 this account is paused", "mail"))
    mesh.load("a", rate_mps=2, until=3, even=True, sender="app@client.test")
    mesh.answer("store", HostReply(550, recipient="bad@*"), at=3)
    mesh.load("a", rate_mps=9, since=2, until=10, recipient="bad@example.org", stranger=True)
    mesh.run(10)
    assert mesh.delivered == 5


@pytest.mark.slow
def test_a_refusal_reaches_the_stranger_through_other_relays(mesh: Mesh) -> None:
    mesh.relay("middle")
    mesh.relay("front")
    mesh.apart("front", "a")
    mesh.answer("store", HostReply("554 a virus was found", "dot", recipient="bad@*"))
    mesh.load("front", rate_mps=9, since=3, until=6, recipient="bad@example.org", stranger=True)
    mesh.load("front", rate_mps=1, since=3, until=6.5, even=True, stranger=True)
    mesh.run(8)
    assert (mesh.accepted, mesh.delivered, mesh.bounced, mesh.queued) == (3, 3, 0, 0)


@pytest.mark.slow
def test_stored_mail_is_still_a_strangers_after_a_transfer_and_a_restart(mesh: Mesh) -> None:
    mesh.relay("front")
    mesh.answer("store", HostReply("554 this account is paused", recipient="bad@*"))
    mesh.load("front", rate_mps=5, until=2, recipient="bad@example.org", stranger=True)
    mesh.kill("a", at=4)
    mesh.restart("a", at=5)
    for _ in range(30):
        mesh.run(1)
        assert not mesh.relays["a"].alive or not mesh.relays["a"].engine.suspensions.class_ids
    assert mesh.queued == mesh.ledger.offered > 3


@pytest.mark.slow
def test_bounces_to_forged_senders_hold_no_exit(mesh: Mesh) -> None:
    mesh.answer("store", HostReply(450), at=0)
    mesh.answer("store", HostReply(550), at=3)
    mesh.answer("provider", HostReply("554 5.7.1 Relay access denied"))
    mesh.load("a", rate_mps=5, since=0.1, until=2, stranger=True)
    for _ in range(40):
        assert not mesh.run(0.5).relays["a"].engine.suspensions.class_ids
    assert mesh.queued == mesh.ledger.offered > 3


@pytest.mark.slow
def test_forwarded_mail_of_strangers_does_not_slow_down_direct_delivery() -> None:
    with Mesh(seed=1, sample_s=0) as mesh:
        mesh.mx("big", ["example.org"])
        mesh.route("direct", ["*"], ["mx"])
        mesh.relay("a")
        mesh.answer("big", HostReply("421 4.7.26 rate limited because it is unauthenticated", "dot", recipient="bad@*"))
        mesh.load("a", rate_mps=9, until=6, recipient="bad@example.org", stranger=True)
        mesh.load("a", rate_mps=1, until=6.5, even=True)
        mesh.run(7)
        assert mesh.delivered == 6
        assert max(list_delays_s(mesh)) < 1


def get_link(mesh: Mesh, peer: str) -> MeasuredLink:
    return mesh.relays["front"].engine.link(Hop(PEER, mesh.relays[peer].node_id))


def add_front(mesh: Mesh, *, hops: int, delay_s: float) -> None:
    """Put the relay `front` so many transfers before `a`, whose store needs `delay_s` to refuse an unknown user."""
    mesh.relay("front")
    if hops == 2:
        mesh.relay("middle")
        mesh.apart("front", "a")
    mesh.answer("store", HostReply(550, recipient="bad@*"))
    mesh.hang("store", "rcpt", recipient="bad@*", delay_s=delay_s)


@pytest.mark.slow
@pytest.mark.parametrize(("hops", "delay_s", "accepted"), [(1, 5, 0), (2, 5, 0), (1, 8.5, 0), (2, 8.5, 1)])
def test_each_later_relay_waits_a_second_less_for_a_slow_refusal(
    mesh: Mesh, hops: int, delay_s: float, accepted: int
) -> None:
    add_front(mesh, hops=hops, delay_s=delay_s)
    mesh.load("front", rate_mps=1, since=3, until=4.5, even=True, recipient="bad@example.org", stranger=True)
    mesh.run(3)
    for _ in range(24):
        assert get_link(mesh.run(0.5), "middle" if hops == 2 else "a").is_healthy
    assert (mesh.ledger.offered, mesh.accepted, mesh.bounced) == (1, accepted, accepted)


@pytest.mark.slow
@pytest.mark.parametrize("count", [10, 200])
def test_strangers_who_wait_for_a_slow_store_leave_the_link_to_own_mail(mesh: Mesh, count: int) -> None:
    add_front(mesh, hops=1, delay_s=5)
    mesh.load("front", rate_mps=10 * count, since=3, until=3.1, even=True, recipient="bad@example.org", stranger=True)
    mesh.load("front", rate_mps=4, since=2, until=12, even=True, domain="example.net")
    mesh.run(15)
    assert mesh.delivered >= 39
    assert max(list_delays_s(mesh)) < 1.5


@pytest.mark.slow
def test_a_peer_that_hangs_is_noticed_although_a_stranger_awaits_it(mesh: Mesh) -> None:
    mesh.relay("front")
    mesh.hang("a", "dot", since=2, until=40, keeps=False)
    mesh.load("front", rate_mps=1, since=3, until=4.5, even=True, stranger=True)
    link = get_link(mesh.run(20), "a")
    assert not link.is_healthy
    mesh.run(100)
    assert (mesh.delivered, link.open_count) == (1, 0)
