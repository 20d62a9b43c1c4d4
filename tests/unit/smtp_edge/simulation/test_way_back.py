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
