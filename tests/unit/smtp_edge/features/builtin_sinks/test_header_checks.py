"""The `header_checks` sink."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.base.smtp.mime.mime_parameters import MediaType
from smtp_edge.features.builtin_sinks.header_checks import TOO_COMPLEX, HeaderChecks, PartScanner
from smtp_edge.sinks.testing import Outcome, ask

FROM, SUBJECT, BODY = b"From : <root@web1>\r\n", b"Subject: win\r\n\ta pr\xefze\r\n", b"\r\nSubject: body\r\n"
MAIL = FROM + SUBJECT + BODY
NO_PROGRAMS = r'/^Content-(Type|Disposition):.*name="?(.*\.exe)/ REJECT no $2'
PROGRAM = b'Content-Disposition: attachment;\r\n filename="a.exe"\r\n\r\nMZ\r\n'


async def check(folder: Path, rules: str, mail: bytes = MAIL, setting: str = "tables") -> Outcome:
    (folder / "rules").write_text(rules)
    return await ask(HeaderChecks(**{setting: [f"regexp:{folder}/rules"]}), mail)


def wrap(part: bytes, boundary: int = 0, kind: bytes = b"mixed") -> bytes:
    head = b"Content-Type: multipart/%s; boundary=%d\r\n\r\n" % (kind, boundary)
    return head + b"--%d\r\n%s\r\n--%d--\r\n" % (boundary, part, boundary)


@pytest.mark.parametrize(
    ("rules", "reply"),
    [
        ("/^Subject:.*a pr/ REJECT", "550 5.7.1 message content rejected"),
        ("/^Subject: (.*)/ REJECT 4.7.0 no $1", "451 4.7.0 no win a pr?ze"),
        ("/^From:/ DISCARD\n/^Subject:/ REJECT", "250 2.0.0 Ok"),
        ("/^From:/ HOLD\n/^Subject:/ REJECT", "550 5.7.1 message content rejected"),
        ("/^From:/ PASS\n/^Subject:/ REJECT", ""),
        ("/^Subject:/ DUNNO\n/win/ REJECT", ""),
        ("/body/ REJECT", ""),
        ("/^From:/ FILTER smtp:[127.0.0.1]:10024", "451 4.3.5 Server configuration problem"),
    ],
)
async def test_replies(tmp_path: Path, rules: str, reply: str) -> None:
    assert (await check(tmp_path, rules)).reply == reply


@pytest.mark.parametrize(
    ("rules", "header"),
    [
        ("/^Subject:/ IGNORE", FROM),
        ("/^From: <(.*)@web1>/ REPLACE From: <$1@example.org>", b"From: <root@example.org>\r\n" + SUBJECT),
        ("/^Subject: (.*)/ PREPEND X-Was: $1", FROM + SUBJECT.replace(b"Subject", b"X-Was") + SUBJECT),
        ("/^Subject:/ REPLACE no field", FROM + SUBJECT),
        ("/^Subject:.*(.)\\t/ REPLACE Subject: a${1}Bcc: b", FROM + b"Subject: a\r\n\tBcc: b\r\n"),
        ("/./ WARN", FROM + SUBJECT),
    ],
)
async def test_edits(tmp_path: Path, rules: str, header: bytes) -> None:
    assert (await check(tmp_path, rules.replace("\\t", "\t"))).content == header + BODY


async def test_hold_and_other_recipients(tmp_path: Path) -> None:
    outcome = await check(tmp_path, "/^From:/ HOLD odd\n/^Subject:/ BCC b@example.org")
    assert outcome.held == (("recipient@example.org", "odd"), ("b@example.org", "odd"))
    assert (await check(tmp_path, "/^From:/ REDIRECT b@example.org")).recipients == ("b@example.org",)


async def test_named_fields_are_removed() -> None:
    assert (await ask(HeaderChecks(remove=["subject"]), MAIL)).content == FROM + BODY


async def test_a_table_that_fails_defers() -> None:
    assert (await ask(HeaderChecks(["fail:x"]), MAIL)).reply == "451 4.3.0 Temporary lookup failure"


@pytest.mark.parametrize(
    ("mail", "reply"),
    [
        (PROGRAM, "550 5.7.1 no a.exe"),
        (wrap(wrap(PROGRAM, 1, b"signed")), "550 5.7.1 no a.exe"),
        (wrap(b"Content-Type: message/rfc822\r\n\r\n" + wrap(PROGRAM, 1)), "550 5.7.1 no a.exe"),
        (b"Content-Type: message/rfc822\r\n\r\n" + PROGRAM, "550 5.7.1 no a.exe"),
        (wrap(b"\r\n" + PROGRAM, kind=b"digest"), "550 5.7.1 no a.exe"),
        (wrap(b"\r\n" + PROGRAM), ""),
        (wrap(b"X: y\r\n" * 30_000 + PROGRAM), str(TOO_COMPLEX.reply)),
        (b"Content-Type: message/rfc822\r\n\r\n" * 30 + PROGRAM, str(TOO_COMPLEX.reply)),
        (b"".join(wrap(b"", level).rpartition(b"\r\n--")[0] for level in range(30)), str(TOO_COMPLEX.reply)),
    ],
    ids=range(9),
)
async def test_headers_of_parts(tmp_path: Path, mail: bytes, reply: str) -> None:
    assert (await check(tmp_path, NO_PROGRAMS, mail, "mime_tables")).reply == reply


@given(st.integers(1, 60))
def test_parts_are_found_however_the_body_is_cut(size: int) -> None:
    body = wrap(b"Content-Type: message/rfc822\r\n\r\n" + wrap(PROGRAM, 1)).partition(b"\r\n\r\n")[2]
    scanner = PartScanner(MediaType("multipart/mixed", {"boundary": "0"}))
    chunks = [*(body[at : at + size] for at in range(0, len(body), size)), None]
    names = [field.name for chunk in chunks for header in scanner.feed(chunk) for field in header]
    assert names == ["Content-Type", "Content-Type", "Content-Disposition"]
