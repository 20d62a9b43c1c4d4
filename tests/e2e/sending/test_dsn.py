"""A smart host refuses a recipient for good: the sender gets a report, and nobody does for a null reverse-path."""

import smtplib

import pytest

from smtp_edge.testing import HostReply
from tests.support.processes.scene import wait_until

SENDER = "sender@example.test"
pytestmark = pytest.mark.smtp_cluster(nodes=1)


@pytest.fixture
def cluster(smtp_cluster):
    smtp_cluster.provider("main").answer(HostReply("550 5.1.1 No such mailbox", recipient="nobody@*"))
    return smtp_cluster


def send(cluster, sender, recipients, subject):
    with smtplib.SMTP(*cluster.address, timeout=20) as client:
        refused = client.sendmail(sender, recipients, f"Subject: {subject}\r\nFrom: x@example.test\r\n\r\ntext\r\n")
    assert refused == {}


def wait_until_empty(cluster):
    wait_until(lambda: "waiting=0 deferred=0 held=0" in cluster.node().run("health").stdout, 30, "an empty queue")


@pytest.mark.rfc("5321 4.2.5")
def test_a_refused_recipient_is_reported_to_the_sender_and_the_other_gets_the_mail(cluster):
    send(cluster, SENDER, ["nobody@example.test", "reader@example.test"], "for two")
    assert cluster.wait_for(subject="for two").recipients == ["reader@example.test"]
    assert cluster.wait_for(sender="").recipients == [SENDER]
    wait_until_empty(cluster)
    assert len(cluster.mail) == 2


@pytest.mark.rfc("5321 4.5.5b")
def test_a_refused_message_with_a_null_reverse_path_causes_no_bounce(cluster):
    send(cluster, "", ["nobody@example.test"], "no answer please")
    wait_until(lambda: "5.1.1" in cluster.node().log, 30, "the refusal")
    wait_until_empty(cluster)
    send(cluster, SENDER, ["reader@example.test"], "after it")
    cluster.wait_for()
    assert [mail.subject for mail in cluster.mail] == ["after it"]
