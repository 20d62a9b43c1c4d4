"""Mail that is refused or hangs does not lower the rate that a node learns for its host."""

import pytest

from smtp_edge.simulation import HostReply

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("reply", "stage"),
    [("550 5.1.1 No such user", "rcpt"), ("450 4.1.2 Domain not found", "rcpt"), ("552 5.2.2 Mailbox full", "dot")],
)
def test_refused_mail_that_has_passed_the_throttle_counts_for_the_rate(mesh, reply, stage):
    mesh.host(
        "main", hidden_limits=["1/second"], reply_delay_s=0.1, replies=[HostReply(reply, stage, recipient="old*")]
    )
    mesh.relay("a", ["main"])
    for number in range(60):
        mesh.send("a", f"old{number}@d{number % 5}.example", at=4 + number / 10, sender="club@shop.example")
    mesh.load("a", 0.2, until=40, even=True, sender="till@shop.example")
    mesh.run(45)
    assert max(mesh.ledger.delays_s) < 6
    assert mesh.delivered == 7


def test_a_quiet_time_beside_a_hung_session_is_not_taken_for_the_rate(mesh):
    mesh.host("main", hidden_limits=["10/second"], reply_delay_s=0.05)
    mesh.relay("a", ["main"])
    mesh.hang("main", "dot", recipient="*@customer.example")
    mesh.send("a", "report@customer.example", at=5.5)
    mesh.load("a", 0.5, until=40, even=True)
    for since in (15, 35):
        mesh.load("a", 100, since=since, until=since + 0.15, even=True)
    mesh.load("a", 3, since=40, until=50, even=True)
    assert max(mesh.run(52).ledger.delays(40, 50, mesh.now)) < 1
