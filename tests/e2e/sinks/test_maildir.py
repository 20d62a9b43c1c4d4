"""Mail that comes in over SMTP is in a Maildir, and Dovecot shows it over IMAP in the right folder.

smtplib -> relay A: rcpt asks `maildir`, deliver writes ──> Maildir++ <── Dovecot <── imaplib
"""

import contextlib
import imaplib
import os
import smtplib
from pathlib import Path

import pytest

from smtp_edge.tools.demo.cluster import Cluster
from tests.e2e.support.dovecot import dovecot, make_mailbox
from tests.support.processes.scene import admin_calls, wait_until

pytestmark = [
    pytest.mark.peer("dovecot", "imap"),
    pytest.mark.skipif(os.geteuid() != 0, reason="a private Dovecot needs root"),
]

SETTINGS = """\
[[sink]]
name = "mailbox"
use = "maildir"
rule = "rcpt to=*@box.test"
with = {{ root = "{root}", create_folders = true, mode = "0660", quota_bytes = 20000 }}
[[smart_host]]
name = "mailbox"
sink = "mailbox"
[[route]]
name = "box"
domains = ["box.test"]
via = ["mailbox"]
"""


def fetch(port: int, user: str, folder: str) -> list[bytes]:
    """All messages of an IMAP folder."""
    with imaplib.IMAP4("127.0.0.1", port) as client:
        client.login(user, "x")
        if client.select(folder)[0] != "OK":
            return []
        numbers = client.search(None, "ALL")[1][0].split()
        return [client.fetch(number, "(RFC822)")[1][0][1] for number in numbers]


def test_dovecot_shows_the_mail_in_the_right_folder(folder: Path) -> None:
    root = folder / "mail"
    for name in ("ann", "bob"):
        make_mailbox(root, name)
    with contextlib.ExitStack() as stack:
        port = stack.enter_context(dovecot(folder / "dovecot", root))
        settings = SETTINGS.format(root=root)
        mesh = Cluster(folder / "c", relays=("A",), hosts=(), external={"dead": 1}, settings=settings)
        cluster = stack.enter_context(mesh)
        relay = cluster.relays["relay A"]
        cluster.start()
        with smtplib.SMTP(*relay.smtp, timeout=20) as client:
            with pytest.raises(smtplib.SMTPRecipientsRefused) as refused:
                client.sendmail("sue@demo.test", ["nobody@box.test"], b"x: y\r\n\r\n")
            assert refused.value.recipients["nobody@box.test"][0] == 550
            text = "Subject: grüße\r\n\r\n.dot\r\n..\r\nbody  \r\n".encode()
            client.sendmail("sue@demo.test", ["ann@box.test", "bob+lists.python@box.test"], text, ["BODY=8BITMIME"])
            client.sendmail("sue@demo.test", ["ann@box.test"], b"Subject: large\r\n\r\n" + b"0123456789\r\n" * 1600)
        wait_until(lambda: len(fetch(port, "ann", "INBOX")) == 2, 20, "two messages of ann")
        wait_until(lambda: fetch(port, "bob", "lists/python"), 20, "the message in bob's folder")
        (stored,) = fetch(port, "bob", "lists/python")
        assert stored.startswith(
            b"Return-Path: <sue@demo.test>\r\nDelivered-To: bob+lists.python@box.test\r\n"
            b"X-Original-To: bob+lists.python@box.test\r\nReceived: "
        )
        assert stored.endswith(text)
        assert fetch(port, "bob", "INBOX") == []
        assert any(message.endswith(text) for message in fetch(port, "ann", "INBOX"))

        calls = admin_calls(cluster)
        with smtplib.SMTP(*relay.smtp, timeout=20) as client:  # ann is over her quota now, bob is not
            text = b"Subject: more\r\n\r\n" + (b"9" * 900 + b"\r\n") * 3
            client.sendmail("sue@demo.test", ["ann@box.test", "bob@box.test"], text)
        wait_until(lambda: fetch(port, "bob", "INBOX"), 20, "the message of the one")
        wait_until(lambda: calls.waiting("relay A") == 1, 20, "the other's is tried again")
        assert len(fetch(port, "ann", "INBOX")) == 2
