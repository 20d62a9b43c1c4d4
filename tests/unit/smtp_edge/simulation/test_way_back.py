"""No state of a host forbids the test that would end it, and no probe keeps a fault alive or mail waiting."""

import pytest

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
