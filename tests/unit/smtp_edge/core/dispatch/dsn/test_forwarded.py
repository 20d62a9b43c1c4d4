"""A report about forwarded mail names the alias, and nothing that tells where the alias leads."""

import pytest

from smtp_edge.base.smtp.address import build_orcpt
from smtp_edge.core.queue.entry import RecipientAction
from smtp_edge.envelope import Envelope, MailData, Recipient
from smtp_edge.reply import Reply
from tests.unit.smtp_edge.core.dispatch.dsn.reports import build_entry, fields, report, result

HEADER = b"Received: by b (smtpmesh) with ESMTP id 1\r\n\tfor <secret@exit.example>;\r\n\tdate\r\nSubject: x\r\n\r\n"
DATA = MailData(len(HEADER), HEADER, header=HEADER)
TARGET = Recipient("secret@exit.example", orcpt=build_orcpt("ann+x@example.org"))
REFUSAL = Reply(550, "SECRET is unknown at exit.example", "5.1.1")
FORWARDED = {"parent_id": "1"}


@pytest.mark.parametrize("origin", [FORWARDED, {"trace": ("peer",)}])
@pytest.mark.parametrize("ret", ["", "FULL"])
@pytest.mark.parametrize("action", [RecipientAction.FAILED, RecipientAction.DELAYED])
def test_the_target_is_concealed(origin: dict[str, object], ret: str, action: RecipientAction) -> None:
    entry = build_entry(envelope=Envelope("anna@sender.example", (TARGET,), ret=ret), data=DATA, **origin)
    other = Recipient("secret2@exit.example", orcpt=TARGET.orcpt)
    new = report(entry, result(TARGET, REFUSAL, action), result(other, REFUSAL, action))
    (block,) = fields(new)[1:]
    assert (block["Final-Recipient"], block["Status"]) == ("rfc822; ann+x@example.org", "5.1.1")
    content = new.entry.data.inline.lower()
    assert [word for word in (b"secret", b"exit.example", b"192.0.2.1") if word in content] == []
    assert b"subject: x" in content


def test_an_alias_beyond_ascii_is_named() -> None:
    target = Recipient("secret@exit.example", orcpt=build_orcpt("jörg@example.org"))
    (block,) = fields(report(build_entry(**FORWARDED), result(target, REFUSAL)))[1:]
    assert block["Final-Recipient"] == "utf-8; j\\x{F6}rg@example.org"


def test_a_recipient_that_was_not_forwarded_keeps_its_reply() -> None:
    same = Recipient("bert@exit.example", orcpt="rfc822;Bert@exit.example")
    (block,) = fields(report(build_entry(**FORWARDED), result(same, REFUSAL)))[1:]
    assert block["Diagnostic-Code"] == "smtp; 550 5.1.1 SECRET is unknown at exit.example"


def test_a_long_alias_is_cut_between_two_escapes() -> None:
    assert build_orcpt("+" * 200) == "rfc822;" + "+2B" * 164
