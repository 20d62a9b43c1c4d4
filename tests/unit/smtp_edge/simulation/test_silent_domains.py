"""A domain whose mail a host leaves unanswered costs other mail neither that host nor its connections."""

import pytest

pytestmark = pytest.mark.slow


def declare(mesh, stage="rcpt", **main):
    """Declare a host that hangs for one customer's domain, and a small account."""
    mesh.host("main", reply_delay_s=0.3, **main)
    mesh.host("small", cost=10, limits=["20/minute"], reply_delay_s=0.3)
    mesh.route("default", via=["main", "small"])
    mesh.hang("main", stage, recipient="*@customer.example", keeps=stage != "dot")


def send_reports(mesh, name, count=40):
    mesh.load(name, 4, since=8, until=8 + count / 4, even=True, domain="customer.example")


def test_a_session_that_its_message_has_left_gives_way_to_other_mail(mesh):
    declare(mesh, connections_max=1)
    mesh.relay("a", ["main", "small"])
    mesh.send("a", "report@customer.example", at=8)
    mesh.load("a", 2, since=15, until=17.1, even=True)
    assert mesh.run(19).queued == 0
