"""A provider's objection to a message speaks only for that provider, and a verdict speaks for all."""

import pytest

from router.settings import RouterSettings
from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import HostReply, Mesh
from tests.long_form import for_release

pytestmark = pytest.mark.slow

APP = "app@example.org"
FORM = "554 Transaction failed: Duplicate header 'Content-Type'."
SIZE = "552 5.3.4 Message is too long."
UNEXPLAINED = "554 Policy code 17"
LAYOUTS = {"one node": ("a", "a"), "second further on": ("a", "b"), "second behind": ("b", "a")}


def open_mesh(**router):
    return Mesh(seed=1, sample_s=0, queue=QueueSettings(copies=1), router=RouterSettings(**router))


def build(mesh, first="", second="", layout="one node", cost=100):
    """Add two providers that give these replies to mail for `odd` recipients, and a host for the bounces."""
    places = dict(zip(("first", "second"), LAYOUTS[layout], strict=True))
    for name, reply, price in (("first", first, 0), ("second", second, cost)):
        mesh.host(
            name, reply_delay_s=0.1, cost=price, replies=[HostReply(reply, "dot", recipient="odd*")] if reply else []
        )
    mesh.host("home")
    for node in sorted(set(places.values())):
        mesh.relay(node, ["home", *(name for name, place in places.items() if place == node)])
    mesh.route("home", via=["home"], domains=["example.org"])
    mesh.route("default", via=["first", "second"])
    mesh.run(6)


def send(mesh, name, count, gap_s=1.0, sender=APP):
    for number in range(count):
        mesh.send("a", [f"{name}{number}@d{number % 5}.test"], at=mesh.now + number * gap_s, sender=sender)


def count_taken(mesh, host):
    return len(mesh.ledger.by_host.get(host, ()))


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("reply", [FORM, SIZE, UNEXPLAINED])
def test_the_second_provider_gets_what_the_first_objects_to(reply, layout):
    with open_mesh() as mesh:
        build(mesh, first=reply, layout=layout)
        send(mesh, "odd", 6)
        mesh.run(8)
        assert (count_taken(mesh, "second"), mesh.bounced) == (6, 0)


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("reply", [FORM, *for_release(UNEXPLAINED)])
def test_mail_that_the_backup_objects_to_leaves_when_the_first_provider_is_back(reply, layout):
    with open_mesh() as mesh:
        build(mesh, second=reply, layout=layout)
        mesh.kill("first")
        send(mesh, "odd", 8)
        send(mesh, "usual", 4, gap_s=6)
        mesh.run(45).restart("first")
        mesh.run(6)
        assert (mesh.delivered, mesh.bounced) == (12, 0)


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("cost", [0, 100])
@pytest.mark.parametrize("reply", [FORM, UNEXPLAINED])
def test_a_message_that_every_provider_refuses_bounces_within_a_minute(reply, cost, layout):
    with open_mesh() as mesh:
        build(mesh, reply, reply, layout, cost)
        send(mesh, "odd", 1)
        send(mesh, "usual", 30, gap_s=2)
        assert mesh.run_until(lambda: mesh.bounced == 1, 60)


def test_nothing_bounces_while_both_providers_refuse_everything():
    with open_mesh() as mesh:
        build(mesh, UNEXPLAINED, FORM)
        send(mesh, "odd", 6)
        mesh.run(60).answer("first")
        send(mesh, "usual", 1)
        mesh.run(60)
        assert (mesh.delivered, mesh.bounced) == (7, 0)


@pytest.mark.parametrize(("cost", "bounced"), [(0, 0), (10, 1)])
def test_only_the_wait_for_a_costlier_provider_ends_early(cost, bounced, monkeypatch):
    monkeypatch.setattr("router.refusals.objections.COSTLIER_WAIT_MAX_S", 50)
    with open_mesh() as mesh:
        build(mesh, first=FORM, cost=cost)
        mesh.kill("second")
        send(mesh, "odd", 1)
        assert mesh.run(48).bounced == 0
        assert mesh.run(6).bounced == bounced


@pytest.mark.parametrize(
    "reply",
    [
        "550 5.7.1 Message rejected as spam",
        "554 Malformed message: virus found",
        "550 5.7.1 Blocked by a data loss prevention policy",
        "554 The address is on the suppression list",
        "550 5.1.1 Rejected",
        "554 5.4.6 Rejected",
    ],
)
def test_a_verdict_is_taken_to_no_other_provider(reply):
    with open_mesh() as mesh:
        build(mesh, first=reply)
        send(mesh, "odd", 8)
        mesh.run(25)
        assert count_taken(mesh, "second") == 0


@pytest.mark.parametrize("cap", [0, *for_release(10)])
def test_neither_time_nor_a_restart_renews_the_allowance_for_unexplained_refusals(cap):
    with open_mesh(unexplained_moves_max=cap) as mesh:
        build(mesh, first=UNEXPLAINED)
        send(mesh, "odd", 40, gap_s=2)
        send(mesh, "usual", 20, gap_s=4, sender="shop@example.org")
        mesh.run(60).kill("a")
        mesh.restart("a")
        mesh.run(90)
        assert (count_taken(mesh, "second"), mesh.bounced) == (cap, 0)
        assert any("[[reply]]" in finding.advice for finding in mesh.health())


@pytest.mark.parametrize("reply", [UNEXPLAINED, "550 5.6.0 Rejected by filter"])
def test_a_filter_that_lets_some_mail_pass_does_not_renew_the_allowance(reply):
    with open_mesh(unexplained_moves_max=5) as mesh:
        build(mesh, first=reply)
        for name, count in [("odd", 1), ("usual", 1)] * 10:
            send(mesh, name, count)
            mesh.run(1)
        assert count_taken(mesh.run(40), "second") == 5
        send(mesh, "usual", 20, gap_s=0.1)
        mesh.run(4)
        send(mesh, "odd", 1)
        assert count_taken(mesh.run(2), "second") > 5


@pytest.mark.parametrize(("senders", "cause"), [("a", "sender-refused"), ("abc", "exit-refusing")])
def test_a_provider_that_takes_nothing_which_the_other_takes_is_suspended_for_that_mail(senders, cause):
    with open_mesh() as mesh:
        build(mesh, first=FORM)
        for sender in senders:
            send(mesh, "odd", 6, sender=f"{sender}@example.org")
        assert [finding.cause for finding in mesh.run(7).health()] == [cause]
        send(mesh, "usual", 15, sender="a@example.org")
        assert (mesh.run(16).health(), mesh.queued, mesh.bounced) == ([], 0, 0)


def test_a_suspension_for_the_form_leads_no_spam_past_the_filter():
    with open_mesh() as mesh:
        build(mesh, first=FORM)
        send(mesh, "odd", 3)
        mesh.run(6).answer("first", HostReply("550 5.7.1 This is spam", "dot"))
        send(mesh, "spam", 10)
        assert count_taken(mesh.run(12), "second") == 3


@pytest.mark.parametrize(
    ("at_rcpt", "at_dot", "taken"), [("452 4.2.2 Mailbox full", FORM, 1), (UNEXPLAINED, "550 5.7.1 This is spam", 0)]
)
def test_a_recipient_with_another_reply_changes_nothing_for_the_message(at_rcpt, at_dot, taken):
    with open_mesh() as mesh:
        build(mesh)
        mesh.answer("first", HostReply(at_rcpt, "rcpt", recipient="other*"), HostReply(at_dot, "dot", recipient="odd*"))
        mesh.send("a", ["odd@d.test", "other@d.test"], sender=APP)
        send(mesh, "usual", 20)
        assert count_taken(mesh.run(40), "second") == taken


def test_spam_waits_for_no_preferred_host():
    """The verdict holds for the whole message, also for a recipient who has got only an objection."""
    with open_mesh() as mesh:
        build(mesh)
        spam = HostReply("550 5.7.1 Message rejected as spam", "dot")
        mesh.answer("second", HostReply("550 5.6.0 Malformed address header", recipient="odd*"), spam)
        mesh.kill("first")
        mesh.send("a", ["odd@d.test", "other@d.test"], at=mesh.now, sender=APP)
        mesh.run(5).restart("first")
        assert (mesh.run(60).bounced, count_taken(mesh, "first")) == (1, 0)
