"""Findings and outages follow the newest evidence of any node, and end when that is old."""

import pytest

from smtp_edge.admin.outage_words import name_subject, sort_by_harm
from smtp_edge.simulation import HostReply
from tests.long_form import for_release
from tests.unit.smtp_edge.simulation.outage_records import PAUSED, read_outages

pytestmark = pytest.mark.slow


def declare(mesh, relays):
    mesh.host("main")
    mesh.host("spare", cost=10)
    for name in relays:
        mesh.relay(name, ["main", "spare"])


def list_findings(mesh):
    return [finding.key for finding in mesh.health(notes=True)]


def test_the_refusal_of_a_spare_becomes_a_note_also_for_a_node_without_exits(mesh):
    declare(mesh, "a")
    mesh.relay("edge", [])
    mesh.route("default", via=["main", "spare"])
    mesh.load("a", 1, until=40, even=True)
    mesh.kill("main", at=5)
    mesh.answer("spare", PAUSED, at=15)
    mesh.restart("main", at=30)
    assert list_findings(mesh.run(60)) == ["exit-refusing:spare"]
    assert list_findings(mesh.run(290)) == ["exit-untested:spare"]
    merged = read_outages(mesh)
    worst, earlier = sort_by_harm(merged.outages)
    assert (worst.subject, worst.ongoing, worst.ended) == ("host:spare", False, False)
    assert worst.waiting_max > 5
    assert 0 < earlier.waiting_max <= worst.waiting_max
    assert 0 < merged.providers[1].unavailable_s == worst.out_s < 17
    mesh.drain("main")
    assert list(mesh.run(10).health("edge")) == []


@pytest.mark.parametrize(
    "reply", [PAUSED, *for_release(HostReply("535 5.7.8 Wrong password", at="auth"))], ids=["mail", "login"]
)
def test_a_refusal_stays_critical_while_mail_waits(mesh, reply):
    mesh.host("main")
    mesh.relay("a", ["main"])
    mesh.answer("main", reply)
    mesh.load("a", 1, until=4, even=True)
    assert mesh.run(400).health()[0].routes == ("default",)
    assert [outage.ongoing for outage in read_outages(mesh).outages] == [True]


def test_a_hang_stays_a_finding_between_the_attempts_of_a_single_message(mesh):
    mesh.host("main")
    mesh.relay("a", ["main"])
    mesh.send("a", ["first@example.org"], at=2)
    mesh.hang("main", since=5, until=110)
    mesh.send("a", ["second@example.org"], at=10)
    mesh.run(50)
    assert [list_findings(mesh.run(2)) for _ in range(25)] == [["exit-hangs:main"]] * 25
    assert list_findings(mesh.run(20)) == []


def test_a_success_at_one_node_ends_the_refusal_at_an_idle_one(mesh):
    declare(mesh, "ab")
    mesh.load("a", 0.5, since=15, even=True)
    mesh.load("b", 1, until=15, even=True)
    mesh.answer("main", PAUSED, at=5)
    mesh.answer("main", at=20)
    assert list_findings(mesh.run(60)) == []
    assert [outage.ended for outage in read_outages(mesh).outages] == [True]


def test_only_mail_of_the_same_sender_ends_its_refusal_at_another_node(mesh):
    declare(mesh, "ab")
    mesh.answer("main", HostReply("554 Message rejected: Email address is not verified", at="dot", sender="shop@*"))
    mesh.answer("main", at=15)
    mesh.load("b", 1, until=10, even=True, sender="shop@example.org")
    mesh.load("a", 0.5, even=True, sender="blog@example.org")
    mesh.load("a", 0.5, since=40, even=True, sender="shop@example.org")
    assert list_findings(mesh.run(39)) == ["sender-refused:main"]
    assert list_findings(mesh.run(15)) == []


@pytest.mark.parametrize("fault", ["block", *for_release("hang", "partition")])
def test_a_fault_of_one_link_is_no_outage_of_the_provider(mesh, fault):
    declare(mesh, "ab")
    for name in "ab":
        mesh.load(name, 0.5, even=True)
    mesh.run(20)
    if fault == "partition":
        mesh.partition(["b"], ["a", "main"])
    elif fault == "hang":
        mesh.hang("main", relays=["b"])
    else:
        mesh.block("b", "main")
    merged = read_outages(mesh.run(80))
    assert [name_subject(it) for it in merged.outages if it.subject == "host:main"] == ["the link from b to main"]
    assert merged.providers[0].unavailable_s == 0
    if fault != "partition":
        assert [(finding.key, finding.nodes) for finding in mesh.health()] == [("link-down:main", ("b",))]
