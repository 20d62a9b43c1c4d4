"""The reader of the canaries' mailbox deletes nothing but canaries at a real Dovecot, and follows its folders."""

import asyncio
import contextlib
import os
import ssl

import pytest
from imapclient import DELETED, IMAPClient

from smtp_edge.config.sections.canary import CanarySettings
from smtp_edge.features.canary.mailbox import Mailbox
from smtp_edge.features.canary.message import build_canary
from smtp_edge.features.canary.record import Canary
from tests.e2e.support.dovecot import dovecot, make_mailbox
from tests.long_form import FULL

pytestmark = [
    pytest.mark.peer("dovecot", "imap"),
    pytest.mark.skipif(os.geteuid() != 0, reason="a private Dovecot needs root"),
]

ADDRESS = "canary@box.test"
WITHOUT_UIDPLUS = "imap_capability = IMAP4rev1 LITERAL+\n"
WITH_RIGHTS = "mail_plugins = acl\nplugin {\n  acl = vfile:%s\n}\n"


class Account:
    """A mailbox with the relay's reader, and with the client of a person who also uses it."""

    def __init__(self, port):
        settings = CanarySettings(to=ADDRESS, from_=ADDRESS, imap=f"imap://127.0.0.1:{port}")
        self.reader = Mailbox(settings, [ADDRESS], ssl.create_default_context)
        self.person = IMAPClient("127.0.0.1", port, ssl=False)
        self.person.login(ADDRESS, "any")

    def visit(self, *, deletes=True):
        """Return the number of each canary that the reader finds, with True if it is junk."""
        found = asyncio.run(self.reader.visit("any", lambda token: deletes and bool(token.find_host(["a"], ["key"]))))
        return sorted((token.canary.number, is_junk) for token, is_junk in found)

    def count(self, name="INBOX", criterion="ALL"):
        self.person.select_folder(name, readonly=True)
        return len(self.person.search(criterion))


@contextlib.contextmanager
def open_account(folder, settings=""):
    make_mailbox(folder / "mail", "canary")
    with dovecot(folder / "dovecot", folder / "mail", settings=f"mail_fsync = never\n{settings}") as port:
        account = Account(port)
        with account.person, contextlib.closing(account.reader):
            yield account


def canary(number, key="key"):
    return build_canary("a", Canary(number, 1000), key, ADDRESS, ADDRESS)


def list_lookalikes(number):
    original = canary(number)
    subject = next(line for line in original.splitlines(keepends=True) if line.startswith(b"Subject"))
    person = b"From: help@provider.test\r\n"
    return [
        person + subject.replace(b": ", b": Re: ") + b"\r\nPlease sign the form.\r\n",
        person + subject + b"\r\nPlease sign the form.\r\n" + original,
        person + subject.replace(b": ", b": Fwd: ") + b"Content-Type: message/rfc822\r\n\r\n" + original,
        b"Return-Path: <>\r\n" + subject + b"\r\n" + original,
        canary(number, "the key of another cluster"),
    ]


@pytest.mark.parametrize("settings", ["", WITHOUT_UIDPLUS], ids=["with UIDPLUS", "without"])
def test_all_other_mail_stays_even_if_it_is_marked_as_deleted(folder, settings):
    rounds = 100 if FULL else 3
    with open_account(folder, settings) as account:
        for number in range(1, rounds + 1):
            for content in list_lookalikes(number):
                account.person.append("INBOX", content)
                account.person.append("INBOX", content, flags=[DELETED])
            account.person.append("INBOX", canary(number))
            assert (number, False) in account.visit()
        assert account.count(criterion="UNDELETED") == 5 * rounds
        assert account.count(criterion="DELETED") == (6 if settings else 5) * rounds
        assert account.count(criterion="SEEN") == 0


def test_a_junk_folder_is_read_for_as_long_as_it_exists(folder):
    with open_account(folder) as account:
        assert account.visit() == []
        account.person.create_folder("Junk")
        account.person.append("Junk", canary(1))
        assert account.visit(deletes=False) == [(1, True)]
        account.person.delete_folder("Junk")
        assert account.visit() == []


def test_a_message_that_gets_the_uid_of_a_former_canary_stays(folder):
    with open_account(folder) as account:
        for name, content in (("Junk", canary(1)), ("Letters", list_lookalikes(1)[0]), ("Spam", canary(2))):
            account.person.create_folder(name)
            account.person.append(name, content)
        assert account.visit(deletes=False) == [(1, True), (2, True)]
        account.person.delete_folder("Junk")
        account.person.rename_folder("Letters", "Junk")
        assert account.visit() == [(2, True)]
        assert (account.count("Junk"), account.count("Spam")) == (1, 0)


def test_folders_that_cannot_be_read_or_changed_do_not_keep_the_others_from_use(folder):
    (folder / "rights").write_text("Junk owner lik\nSpam owner lrk\n")
    with open_account(folder, WITH_RIGHTS % (folder / "rights")) as account:
        for name in ("Junk", "Spam"):
            account.person.create_folder(name)
        (folder / "mail/box.test/canary/.Spam/new/1").write_bytes(canary(1))
        for number in (2, 3):
            account.person.append("INBOX", canary(number))
            assert account.visit() == [(1, True), (number, False)]
        assert (account.count(), account.count("Spam")) == (0, 1)
