"""No state of a host forbids the test that would end it, and no probe keeps a fault alive or mail waiting."""

import pytest

from router.decision import OutcomeKind
from smtp_edge.config.settings import QueueSettings
from smtp_edge.core.send.attempt import AttemptResult
from smtp_edge.simulation import Mesh
from smtp_edge.simulation.smtp.client import ModelledClient

pytestmark = pytest.mark.slow

NEVER_S = 10**6


@pytest.mark.parametrize("until", [10.5, 20], ids=["one session", "ejected"])
def test_a_host_that_has_hung_is_tested_although_mail_is_late(mesh, until):
    mesh.host("main", reply_delay_s=0.1)
    mesh.host("spare", cost=10, limits=["20/minute"], reply_delay_s=0.1)
    mesh.hang("main", "dot", since=10, until=until, keeps=False, delay_s=NEVER_S)
    for name in "ab":
        mesh.relay(name, ["main", "spare"])
        mesh.load(name, 0.5)
    mesh.send("a", "ann@example.org", at=10.1)
    mesh.run(30)
    assert mesh.run_until(lambda: mesh.ledger.count_of("main", since=30), 45)


@pytest.mark.parametrize("stage", ["greeting", "ehlo"])
def test_mail_takes_the_backup_while_the_probe_of_a_host_on_trial_hangs(mesh, stage):
    mesh.host("main")
    mesh.host("backup", backup=True)
    mesh.relay("a", ["main", "backup"])
    mesh.kill("main", at=1)
    mesh.send("a", "first@example.org", at=2)
    mesh.hang("main", stage, delay_s=6, since=4, until=7)
    mesh.restart("main", at=5)
    mesh.hang("main", stage, since=7)
    mesh.load("a", 3, since=13, until=14.1, even=True)
    assert mesh.run(16).taken("a", "backup") == 4


class FloodGuard:
    """Does what `ufw limit` does for a simulated host, to which all nodes connect from one address."""

    def __init__(self, mesh, monkeypatch):
        self.attempts = []
        host = mesh._topology.hosts["main"]
        connect = ModelledClient._connect

        async def connect_if_open(client, server, link, waits):
            if server is host:
                self.attempts.append(host.now())
                if sum(at > host.now() - 30 for at in self.attempts[-6:]) >= 6:
                    return AttemptResult(OutcomeKind.CONNECT_FAILED, reason="connect: connection refused")
            return await connect(client, server, link, waits)

        monkeypatch.setattr(ModelledClient, "_connect", connect_if_open)


@pytest.mark.parametrize(("names", "count"), [("a", 1), ("a", 20), ("abc", 1)])
def test_mail_gets_through_a_flood_guard_within_three_minutes_after_a_restart(mesh, monkeypatch, names, count):
    """The idle nodes notice the outage only at their next probe, 25 seconds later."""
    mesh.host("main")
    for name in names:
        mesh.relay(name, ["main"])
    FloodGuard(mesh, monkeypatch)
    mesh.kill("main", at=35)
    mesh.restart("main", at=43)
    for number in range(count):
        mesh.send("a", f"user{number}@example.org", at=36)
    assert mesh.run_until(lambda: mesh.delivered == count, 43 + 180)


def declare_outage(mesh, until):
    mesh.host("main")
    mesh.relay("a", ["main"])
    mesh.kill("main", at=1)
    mesh.send("a", "ann@example.org", at=2)
    mesh.restart("main", at=until)


@pytest.mark.parametrize("until", [115, 170])
def test_a_host_that_returns_outside_a_quiet_time_is_found_at_once(mesh, until):
    declare_outage(mesh, until)
    assert mesh.run(until + 2).delivered == 1


def test_a_reload_ends_a_quiet_time(mesh):
    declare_outage(mesh, 130)
    assert mesh.run(135).delivered == 0
    mesh.relays["a"].reload(mesh.relays["a"].settings)
    assert mesh.run(2).delivered == 1


@pytest.mark.parametrize("until", [45, 60])
def test_a_probe_in_a_dead_session_does_not_hide_the_return_of_the_only_host(until):
    with Mesh(queue=QueueSettings(copies=1)) as mesh:
        mesh.host("main")
        mesh.relay("a", ["main"])
        mesh.kill("main", at=1)
        mesh.send("a", "ann@example.org", at=2)
        mesh.hang("main", "ehlo", delay_s=NEVER_S, since=4, until=until)
        mesh.restart("main", at=5)
        assert mesh.run(until + 13).delivered == 1
        mesh.load("a", 1, since=mesh.now, even=True)
        assert max(mesh.run(28).ledger.delays(until, until + 40, mesh.now)) < 0.2
