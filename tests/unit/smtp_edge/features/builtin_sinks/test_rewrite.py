"""Sender addresses that a provider does not accept are replaced, in the envelope and in the header."""

import email
from email.utils import parseaddr
from pathlib import Path

import pytest

from smtp_edge.features.builtin_sinks.rewrite import Rewrite, RewriteTable
from smtp_edge.sinks.testing import ask

TABLE = RewriteTable(
    """\
# old                 new
root@web1.internal    noreply@example.org
@web1.internal        @example.org
@*.internal
    cron@example.org
backup*@example.org   ops@example.org
""",
    ["!db.example.net", "eu.example.net", "example.net"],
)


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("Root@web1.internal", "noreply@example.org"),
        ("ann@web1.internal", "ann@example.org"),
        ("ann@db.internal", "cron@example.org"),
        ("backup-7@example.org", "ops@example.org"),
        ("ann@web3.example.net", "ann@example.net"),
        ("ann@example.net", "ann@example.net"),
        ("ann@web.eu.example.net", "ann@eu.example.net"),
        ("ann@EU.example.net", "ann@EU.example.net"),
        ("ann@db.example.net", "ann@db.example.net"),
        ("ann@a.db.example.net", "ann@a.db.example.net"),
        ("ann@xexample.net", "ann@xexample.net"),
        ("ann@example.org", "ann@example.org"),
        ("postmaster", "postmaster"),
    ],
)
def test_the_most_specific_line_applies(address: str, expected: str) -> None:
    assert TABLE.replace(address) == expected


@pytest.mark.parametrize("line", ["root@a.example", "root b@c.example", "a@b.example c@d.example e", "@a @*.b"])
def test_a_mistake_is_named_with_its_line(line: str, tmp_path: Path) -> None:
    (tmp_path / "rewrite").write_text(f"\n{line}\n")
    with pytest.raises(ValueError, match="rewrite: line 2: expected two columns"):
        Rewrite(str(tmp_path / "rewrite"))


async def test_envelope_and_header_are_rewritten(tmp_path: Path) -> None:
    (tmp_path / "rewrite").write_text("root@web1.internal noreply@example.org\n")
    mail = b"From: root <root@web1.internal>\r\nTo: root@web1.internal\r\nSubject: cron\r\n\r\nroot@web1.internal\r\n"
    outcome = await ask(Rewrite(str(tmp_path / "rewrite")), mail, sender="root@web1.internal")
    assert outcome.sender == "noreply@example.org"
    assert outcome.content == mail.replace(b"<root@web1.internal>", b"<noreply@example.org>")


async def test_all_fields_that_name_a_sender_are_rewritten_and_stay_folded(tmp_path: Path) -> None:
    (tmp_path / "rewrite").write_text("@web1.internal @example.org\n")
    mail = (
        b"Resent-From: ann@web1.internal\r\nResent-From: bob@web1.internal\r\n"
        b"From: Ann <ann@web1.internal>,\r\n\tBob <bob@web1.internal>\r\nErrors-To: <ops@web1.internal>\r\n"
        b"Mail-Followup-To: ann@web1.internal\r\nTo: sue@web1.internal\r\n\r\n"
    )
    outcome = await ask(Rewrite(str(tmp_path / "rewrite")), mail)
    assert outcome.content == mail.replace(b"web1.internal", b"example.org").replace(
        b"sue@example.org", b"sue@web1.internal"
    )


async def test_a_changed_file_applies_at_once(tmp_path: Path) -> None:
    (tmp_path / "rewrite").write_text("@web1.internal @example.org\n")
    sink = Rewrite(str(tmp_path / "rewrite"))
    (tmp_path / "rewrite").write_text("@web1.internal @example.net\n")
    assert (await ask(sink, b"Subject: x\r\n\r\n", sender="ann@web1.internal")).sender == "ann@example.net"


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        (b"From: www@web1.example\r\nReply-To: visitor@example.com\r\n", ["visitor@example.com"]),
        (b"From: www@web1.example\r\nReply-To: root@web1.internal\r\n", ["ops@example.org"]),
        (b"From: Ann <ann@example.org>\r\n", ["Ann <ann@example.org>"]),
        (b"From: ann@example.org\r\nReply-To: \r\n", ["ann@example.org"]),
        (b"From: root@web1.internal\r\n", []),
        (b"From: noreply@example.org\r\n", []),
    ],
)
async def test_one_sender_for_all_mail_keeps_answers_going_to_the_person(
    header: bytes, expected: list[str], tmp_path: Path
) -> None:
    (tmp_path / "rewrite").write_text("root@web1.internal ops@example.org\n* noreply@example.org\n")
    outcome = await ask(Rewrite(str(tmp_path / "rewrite"), reply_to=True), header + b"\r\ntext\r\n")
    message = email.message_from_bytes(outcome.content)
    assert message.get_all("Reply-To", []) == expected
    assert parseaddr(message["From"])[1] in ("noreply@example.org", "ops@example.org")
