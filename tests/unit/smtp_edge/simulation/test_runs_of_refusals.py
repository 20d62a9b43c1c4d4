"""A provider refuses one message after another, and takes the node's bounces. At most two good messages bounce."""

import pytest

from smtp_edge.base.monitoring.causes import NOTE, WARNING
from smtp_edge.simulation import HostReply, Mesh
from smtp_edge.simulation.mesh import running
from tests.long_form import for_release
from tests.support.simulation.on_call import HOUR, MINUTE, PAUSED, open_site

pytestmark = pytest.mark.slow

SPAM = "550 This message was classified as SPAM"
NO_USER = "550 5.1.1 No such user"
UNKNOWN = "550 Policy code 23"
NO_DOMAIN = "450 4.1.2 Recipient address rejected: Domain not found"
CUSTOMER = "customer{0}@firm{0}.example"
OF_CUSTOMERS = {"recipient": "customer*"}
BILLING = "billing@example.org"
NULL = "<>"


@pytest.fixture(autouse=True)
def null_sender(monkeypatch):
    """Let `NULL` stand for the null reverse-path, with which a client passes on a report."""
    build = running.build_message

    def build_without_sender(name, sender, *rest, **options):
        return build(name, sender.strip(NULL), *rest, **options)

    monkeypatch.setattr(running, "build_message", build_without_sender)


def list_levels(site):
    return {item.cause: item.level for item in site.mesh.health(notes=True)}


def count_resolved(site):
    return sum(notice.title.startswith("RESOLVED") for notice in (*site.letters, *site.posts))


@pytest.mark.parametrize(("reply", "stage"), [(SPAM, "dot"), (NO_USER, "rcpt")])
def test_accepted_bounces_end_no_run(reply, stage):
    with open_site(is_plain=True) as site:
        site.refuse("ses", reply, stage, **OF_CUSTOMERS)
        site.send_until(2 * MINUTE, 6, CUSTOMER)
        site.run_until(3 * MINUTE)
        assert (site.mesh.bounced, list_levels(site)["run-of-refusals"]) == (2, WARNING)
        site.refuse("ses")
        site.send()
        site.run_until(4 * MINUTE)
        assert (site.mesh.bounced, site.mesh.queued) == (2, 0)


@pytest.mark.release
@pytest.mark.parametrize(
    ("reply", "bounced"), [(SPAM, 2), (UNKNOWN, 0), (PAUSED, 0), ("451 4.3.0 Local error in processing", 0)]
)
def test_delay_warnings_and_notices_neither_resolve_a_fault_nor_confirm_its_refusals(reply, bounced):
    with open_site(is_plain=True, has_chat=True, more="[queue]\ndelay_notice_s = 600\n") as site:
        site.refuse("ses", reply, **OF_CUSTOMERS)
        site.send_until(10 * MINUTE, MINUTE, CUSTOMER)
        site.send_until(100 * MINUTE, 15 * MINUTE, CUSTOMER)
        for minutes in range(20, 100, 10):
            site.mesh.send("mx1", "ann@example.net", sender=NULL, at=minutes * MINUTE)
        site.run_until(100 * MINUTE)
        assert (bool(site.posts), count_resolved(site), site.mesh.bounced) == (True, 0, bounced)
        assert reply.startswith("4") or not any("mail of default waits" in post.title for post in site.posts)
        site.refuse("ses")
        site.send()
        site.run_until(135 * MINUTE)
        assert (site.mesh.queued, site.mesh.bounced) == (0, bounced)
        assert site.posts[-1].title.startswith("RESOLVED")


@pytest.mark.parametrize("reply", [PAUSED, *for_release(SPAM, "451 4.3.0 Local error in processing")])
def test_a_host_that_gets_only_reports_recovers_by_them(reply):
    with open_site(is_plain=True, has_chat=True) as site:
        site.refuse("ses", reply, **OF_CUSTOMERS)
        site.send_until(10 * MINUTE, 30, CUSTOMER, sender=NULL)
        site.run_until(10 * MINUTE)
        assert site.posts
        site.refuse("ses")
        site.send(sender=NULL)
        site.run_until(45 * MINUTE)
        assert site.posts[-1].title.startswith("RESOLVED")
        assert site.mesh.health() == []


def test_refused_reports_confirm_no_refusals_of_other_mail():
    with open_site(is_plain=True) as site:
        site.refuse("ses", SPAM, **OF_CUSTOMERS)
        site.send_until(MINUTE, 10, CUSTOMER)
        site.run_until(MINUTE)
        waiting = site.mesh.queued
        site.send_until(2 * MINUTE, 10, CUSTOMER, sender=NULL)
        site.send_until(10 * MINUTE, 20, sender=NULL)
        site.run_until(30 * MINUTE)
        assert site.mesh.queued == waiting > 0


@pytest.mark.parametrize(("reply", "stage"), [(NO_USER, "rcpt"), ("550 The recipient has exceeded its limit", "dot")])
def test_one_dead_address_counts_once(reply, stage):
    with open_site(is_plain=True) as site:
        site.refuse("ses", reply, stage, recipient="gone*")
        for number in range(8):
            site.send("gone@example.net", at=5 + 5 * number)
        site.run_until(MINUTE)
        assert (site.mesh.bounced, list_levels(site)) == (8, {})


def test_messages_that_share_only_their_first_recipient_count_each():
    with open_site(is_plain=True) as site:
        site.refuse("ses", NO_USER, "rcpt", **OF_CUSTOMERS)
        for number in range(8):
            site.mesh.send("mx1", ["customer@archive.example", CUSTOMER.format(number)], at=5 + 5 * number)
        site.run_until(MINUTE)
        assert site.mesh.queued == 6


@pytest.mark.parametrize(("reply", "stage", "at_spare"), [(NO_USER, "rcpt", 8), (SPAM, "dot", 0)])
def test_from_the_third_refusal_on_only_refused_recipients_try_the_spare(reply, stage, at_spare):
    with open_site() as site:
        site.refuse("ses", reply, stage, **OF_CUSTOMERS)
        for number in range(10):
            site.send(CUSTOMER, at=5 + 5 * number)
        site.run_until(2 * MINUTE)
        assert (site.mesh.bounced, len(site.taken["sendgrid"])) == (2, at_spare)


def test_a_run_of_typos_is_not_left_at_the_idle_spare():
    with open_site() as site:
        for host in ("ses", "sendgrid"):
            site.refuse(host, NO_USER, "rcpt", **OF_CUSTOMERS)
        for number in range(12):
            site.send(CUSTOMER, at=5 + number)
        site.send(at=20)
        site.run_until(2 * MINUTE)
        assert (site.mesh.bounced, site.mesh.queued) == (12, 0)


def test_a_run_of_recipients_follows_to_a_spare_that_returns():
    with open_site() as site:
        site.refuse("ses", NO_USER, "rcpt", **OF_CUSTOMERS)
        site.mesh.kill("sendgrid")
        site.run_until(2 * MINUTE)
        site.send_until(3 * MINUTE, 5, CUSTOMER)
        site.run_until(10 * MINUTE)
        site.mesh.restart("sendgrid")
        site.run_until(20 * MINUTE)
        assert (site.mesh.bounced, site.mesh.queued) == (2, 0)


def test_three_typos_are_a_note_until_a_quarter_of_an_hour_has_passed_without_other_mail():
    with open_site(is_plain=True) as site:
        site.refuse("ses", NO_USER, "rcpt", **OF_CUSTOMERS)
        for number in range(3):
            site.send(CUSTOMER, at=5 + 5 * number)
        site.run_until(14 * MINUTE)
        assert (list_levels(site)["run-of-refusals"], site.mesh.health(), site.titles) == (NOTE, [], [])
        site.run_until(17 * MINUTE)
        assert list_levels(site)["run-of-refusals"] == WARNING


def test_a_suspended_sender_does_not_pass_for_typos():
    with open_site(is_plain=True) as site:
        site.refuse("ses", UNKNOWN, sender=BILLING)
        site.send_until(HOUR, 3 * MINUTE, CUSTOMER, sender=BILLING)
        site.send_until(HOUR, 2 * MINUTE)
        site.run_until(15 * MINUTE)
        levels = set()
        while site.mesh.now < HOUR:
            site.mesh.run(MINUTE)
            levels.add(list_levels(site)["sender-refused"])
        assert (len(levels), count_resolved(site)) == (1, 0)
        assert max(levels) > NOTE


def test_a_single_refusal_of_the_account_warns_at_once():
    with open_site(is_plain=True) as site:
        site.refuse("ses", PAUSED, **OF_CUSTOMERS)
        site.send(CUSTOMER)
        site.run_until(3 * MINUTE)
        assert site.titles


@pytest.mark.parametrize("reply", [NO_DOMAIN, *for_release("452 4.2.2 Mailbox full")])
def test_a_deferred_recipient_is_a_note_while_other_mail_passes_and_after_a_restart(reply):
    with open_site(is_plain=True) as site:
        site.refuse("ses", reply, "rcpt", **OF_CUSTOMERS)
        site.send(CUSTOMER)
        site.send_until(HOUR, 5 * MINUTE)
        site.run_until(70 * MINUTE)
        site.restart()
        site.run_until(150 * MINUTE)
        assert (list_levels(site), site.titles) == ({"mail-waits": NOTE}, [])


@pytest.mark.parametrize("reply", ["452 4.2.2 Mailbox full", *for_release(NO_DOMAIN)])
def test_several_messages_for_one_deferred_recipient_are_a_note_on_a_quiet_site(reply):
    with open_site(is_plain=True) as site:
        site.refuse("ses", reply, "rcpt", **OF_CUSTOMERS)
        for number in range(6):
            site.mesh.send("mx1", [CUSTOMER.format(1)], at=5 + 5 * number)
        site.run_until(50 * MINUTE)
        assert (list_levels(site), site.titles) == ({"mail-waits": NOTE}, [])


def test_a_host_that_defers_every_recipient_is_told_within_twenty_minutes():
    with open_site(is_plain=True) as site:
        site.send()
        site.refuse("ses", NO_DOMAIN, "rcpt", **OF_CUSTOMERS)
        for number in range(5):
            site.send(CUSTOMER, at=10 + 5 * number)
        site.run_until(14 * MINUTE)
        assert site.mesh.health() == []
        site.run_until(20 * MINUTE)
        assert "ses refuses several messages" in site.titles[0]
        site.run_until(2 * HOUR)
        assert count_resolved(site) == 0


@pytest.mark.parametrize(
    ("rule", "to", "sender"),
    [
        ({"recipient": "*@big.example"}, "user{}@big.example", "shop@example.org"),
        ({"sender": BILLING}, CUSTOMER, BILLING),
    ],
    ids=["domain", "sender"],
)
def test_deferred_recipients_warn_if_they_are_all_of_a_domain_or_a_sender(rule, to, sender):
    with open_site(is_plain=True) as site:
        site.mesh.answer("ses", HostReply(NO_DOMAIN, "rcpt", **rule))
        site.send_until(HOUR, 5 * MINUTE, to, sender=sender)
        site.send_until(70 * MINUTE, 2 * MINUTE)
        site.run_until(65 * MINUTE)
        assert list_levels(site)["mail-waits"] == WARNING


@pytest.mark.release
@pytest.mark.parametrize("restart_minute", [10, 20], ids=["before the warning", "after it"])
def test_a_deferred_sender_stays_a_warning_across_a_restart_until_its_own_mail_passes(restart_minute):
    with open_site(is_plain=True, has_chat=True) as site:
        site.refuse("ses", NO_DOMAIN, "rcpt", **OF_CUSTOMERS)
        for number in range(12):
            site.send(CUSTOMER, sender=BILLING, at=5 + number)
        site.send_until(70 * MINUTE, 20)
        site.run_until(restart_minute * MINUTE)
        site.restart()
        site.run_until(70 * MINUTE)
        assert (list_levels(site)["mail-waits"], count_resolved(site)) == (WARNING, 0)
        site.send(sender=BILLING)
        site.run_until(150 * MINUTE)
        assert (list_levels(site), site.posts[-1].title[:8]) == ({"mail-waits": NOTE}, "RESOLVED")


def test_the_same_dead_addresses_count_once():
    with open_site(is_plain=True) as site:
        site.refuse("ses", NO_USER, "rcpt", recipient="gone*")
        for number in range(7):
            site.mesh.send("mx1", ["gone@example.net", "gone@example.com"][:: (-1) ** number], at=5 + 5 * number)
        site.run_until(MINUTE)
        assert (site.mesh.queued, list_levels(site)) == (0, {})


@pytest.mark.release
def test_a_host_that_has_not_seen_the_content_confirms_no_verdict_of_the_spare():
    with Mesh() as mesh:
        mesh.host("main", replies=[HostReply(NO_USER, "rcpt", **OF_CUSTOMERS)])
        mesh.host("spare", cost=10, replies=[HostReply(SPAM, "dot", **OF_CUSTOMERS)])
        mesh.relay("mx1", exits=["main", "spare"])
        for number in range(10):
            mesh.send("mx1", CUSTOMER.format(number), at=10 + 10 * number)
        mesh.answer("main", at=300)
        mesh.send("mx1", "ann@example.net", at=310)
        mesh.run(20 * MINUTE)
        assert mesh.bounced == 4, "two for each host"


@pytest.mark.release
@pytest.mark.parametrize(("reply", "stage"), [(SPAM, "dot"), (NO_USER, "rcpt")])
def test_waiting_mail_follows_when_the_host_accepts_mail_from_another_node(reply, stage):
    with Mesh() as mesh:
        mesh.host("main", replies=[HostReply(reply, stage, **OF_CUSTOMERS)])
        mesh.relay("mx1", exits=["main"])
        mesh.relay("mx2", exits=["main"])
        for number in range(7):
            mesh.send("mx1", CUSTOMER.format(number), at=10 + 5 * number)
        mesh.answer("main", at=40 * MINUTE)
        mesh.send("mx2", "ann@example.net", at=40 * MINUTE + 1)
        mesh.run(41 * MINUTE)
        assert (mesh.bounced, mesh.queued) == (2, 0)
