"""A domain whose mail a host leaves unanswered costs other mail neither that host nor its connections."""

import pytest

from tests.long_form import for_release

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


def test_a_silent_domains_other_sessions_give_up_their_slots_when_it_is_noticed(mesh):
    declare(mesh)
    mesh.relay("a", ["main"])
    mesh.load("a", 10, since=1, until=7, even=True)
    for at in (8, 8.1, 9, 9.1, 9.2, 9.3):
        mesh.send("a", "report@customer.example", at=at)
    mesh.send("a", "hello@example.org", at=8.2)
    mesh.send("a", "reset@example.org", at=13)
    assert mesh.run(14.4).queued == 6


def measure_resets_s(mesh, name, since=23):
    """Send password resets to another domain, and return the longest delay."""
    mesh.load(name, 0.25, since=since, until=since + 25, even=True)
    names = set(mesh.run(since).ledger.accepted)
    mesh.run(27)
    return max(mesh.ledger.arrived.get(it, mesh.now) - at for it, at in mesh.ledger.accepted.items() if it not in names)


@pytest.mark.parametrize(("stage", "connections_max"), [("rcpt", 20), ("rcpt", 2), ("dot", 20)])
def test_other_mail_passes_a_silent_domain_at_once(mesh, stage, connections_max):
    declare(mesh, stage, connections_max=connections_max)
    mesh.relay("a", ["main", "small"])
    mesh.send("a", "hello@example.org", at=2)
    send_reports(mesh, "a")
    assert measure_resets_s(mesh, "a") < 1.5
    assert [finding.text for finding in mesh.health() if finding.cause == "exit-hangs"] == [
        "main leaves mail unanswered for customer.example"
    ]


@pytest.mark.parametrize("exits", ["small", *for_release("main small")])
def test_a_node_that_has_only_heard_of_the_silence_keeps_the_host_too(mesh, exits):
    declare(mesh)
    mesh.relay("c", exits.split())
    for name in "ab":
        mesh.relay(name, ["main"])
        send_reports(mesh, name, 10)
    assert measure_resets_s(mesh, "c", since=17) < 1.5


def test_a_host_that_returns_and_hangs_is_not_excused_by_the_domain_of_its_first_mail(mesh):
    mesh.host("main")
    mesh.host("backup", backup=True)
    mesh.relay("a", ["main", "backup"])
    mesh.run(1).kill("main")
    mesh.send("a", "first@example.org", at=2)
    mesh.hang("main", "mail", since=3)
    mesh.run(2).restart("main")
    send_reports(mesh, "a", 3)
    mesh.send("a", "ann@example.org", at=16)
    assert mesh.run(14).queued == 0


def test_a_second_domain_ejects_the_host_for_all_mail(mesh):
    mesh.host("main")
    mesh.host("backup", backup=True)
    mesh.relay("a", ["main", "backup"])
    mesh.hang("main", "rcpt", since=3)
    send_reports(mesh, "a", 3)
    for at, domain in ((16, "second.example"), (23, "third.example")):
        mesh.send("a", f"ann@{domain}", at=at)
    assert mesh.run(20).queued == 1
    assert mesh.run(4).queued == 0


def test_other_mail_tests_a_host_before_the_two_domains_that_have_ejected_it(mesh):
    mesh.host("main")
    mesh.host("backup", backup=True)
    mesh.relay("a", ["main", "backup"])
    for domain in ("customer.example", "second.example"):
        mesh.hang("main", "rcpt", recipient=f"*@{domain}")
        mesh.load("a", 2, since=1, even=True, domain=domain)
    for at in (0.5, 45):
        mesh.send("a", "ann@example.org", at=at)
    assert mesh.run(46).taken("a", "main") == 2


def test_a_relay_for_one_domain_leaves_a_host_that_hangs_names_it_and_returns_to_it(mesh):
    mesh.host("main", reply_delay_s=0.1)
    mesh.host("backup", backup=True, reply_delay_s=0.1)
    for name in "ab":
        mesh.relay(name, ["main", "backup"])
        mesh.load(name, 0.5, even=True)
    mesh.hang("main", "rcpt", since=5, until=30)
    (finding,) = mesh.run(20).health()
    assert (finding.subject, "hangs at RCPT" in finding.text) == ("main", True)
    assert sum(delay_s > 1 for delay_s in mesh.run(35).ledger.delays(0, 54, mesh.now)) == 6
    assert mesh.shares(since=48) == {"main": 1, "backup": 0}
