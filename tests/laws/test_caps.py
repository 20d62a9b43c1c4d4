"""A refusal in unknown words that is one of many bounces no good mail. `bench laws bounces` draws more cases."""

import pytest

from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import HostReply, Mesh
from tests.laws.playing import play
from tests.laws.setups import Cap, Fault, Provider, Setup, Stream, Trouble

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("cap", "nodes", "recipients"),
    [
        (Cap(10, 60, "mail"), "a", 1),
        (Cap(10, 60, "dot", is_rolling=True), "ab", 1),
        (Cap(100, 60, "rcpt"), "a", 8),
    ],
    ids=str,
)
def test_mail_beyond_a_cap_waits_for_the_next_period(cap, nodes, recipients):
    setup = Setup(nodes, (Provider("main", cap=cap),), (Stream("shop", 2, 3, 18, recipients=recipients),))
    mesh = play(setup, 1, drain_max_s=400).mesh
    assert (mesh.bounced, mesh.delivered) == (0, 30)
    assert max(mesh.ledger.delays_s) > cap.period_s


@pytest.mark.release
def test_a_second_outage_proves_nothing_about_the_backlog_of_the_first():
    faults = (Fault(Trouble.UNEXPLAINED, 5, 40, "main"), Fault(Trouble.UNEXPLAINED, 60, 90, "main"))
    setup = Setup("a", (Provider("main", rate="1/second"),), (Stream("shop", 0.9, 0, 70),), faults)
    mesh = play(setup, 1, drain_max_s=200).mesh
    assert (mesh.bounced, mesh.delivered) == (0, 63)


def test_mail_that_keeps_being_deferred_gets_one_turn_in_ten():
    with Mesh(seed=1, sample_s=0, queue=QueueSettings(copies=1, retry_factor=1)) as mesh:
        mesh.host("main", limits=["5/second"], replies=[HostReply("450 4.1.2 Domain not found", recipient="gone*")])
        mesh.relay("a", ["main"])
        for number in range(30):
            mesh.send("a", [f"gone{number}@gone.test"], at=0, sender="news@client.test")
        for number in range(120):
            mesh.send("a", [f"reader{number}@d.test"], at=25, sender="news@client.test")
        before = mesh.run(25).ledger.attempts
        assert mesh.run_until(lambda: mesh.delivered >= 90, 60)
        assert 9 <= mesh.ledger.attempts - before - mesh.delivered <= 13
