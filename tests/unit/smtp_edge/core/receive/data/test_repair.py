"""The repair of submitted mail, which is the same by DATA, by BDAT and HTTP, and by `sendmail`."""

import re
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.base.smtp.dot_stuffing import unstuff
from smtp_edge.base.smtp.line_ends import TextChunks, has_bare
from smtp_edge.cli.mail.local_message import Failure, prepare_message
from smtp_edge.core.receive.data.receive_memory import ReceiveMemory
from smtp_edge.core.receive.data.repair import HeaderFilter
from smtp_edge.core.receive.data.writer import BARE_NEWLINE, HEADER_TOO_LARGE, MailDataOptions, MailDataWriter
from smtp_edge.core.receive.session.completion import Completion
from smtp_edge.reply import Reply
from smtp_edge.sinks.message.fields import split_header
from tests.unit.smtp_edge.core.receive.data.segments import cut

WHOLE = b"From: a@x\r\nDate: today\r\nMessage-ID: <1@x>\r\n"
ADDED = b"From: a@x\r\nDate: NOW\r\nMessage-ID: NEW\r\n"
PIECES = [b"\r", b"\n", b"\r\n", b" ", b".", b"a", b"To: b@x", b"Bcc: e", b"Date: d", b"From ", b"\xef\xbb\xbf"]
TEXTS = st.lists(st.sampled_from(PIECES), max_size=15).map(b"".join)
SIZES = st.lists(st.integers(0, 9), max_size=10)


def mask(content: bytes) -> bytes:
    """Replace the values that differ each time."""
    content = re.sub(rb"Date: \w{3}, \d\d \w{3} \d{4} [\d:]{8} [+-]\d{4}", b"Date: NOW", content)
    return re.sub(rb"<[0-9a-f]{32}@relay\.test>", b"NEW", content)


def receive(*parts: bytes, bdat: bool = False, refuse: bool = False) -> bytes | Reply:
    options = MailDataOptions(10**6, 10**6, "refuse" if refuse else "normalise", header_bytes_max=2000)
    edit, conversion = partial(Completion("", "", "relay.test").edit, "a@x"), TextChunks(repair=True)
    own = HeaderFilter(2000, is_own=True, removes_bcc=True)
    writer = MailDataWriter(options, pytest.fail, ReceiveMemory(10**7), conversion if bdat else None, edit, own)
    for part in parts:
        writer.feed(part)
    data = writer.finish()
    return data if isinstance(data, Reply) else mask(data.inline)


@pytest.mark.parametrize(
    ("sent", "kept"),
    [
        (b"", ADDED + b"\r\n"),
        (b"The power has failed.\r\n", ADDED + b"\r\nThe power has failed.\r\n"),
        (b"   3 jobs\r\n", ADDED + b"\r\n   3 jobs\r\n"),
        (b"From the UPS\r\nhelp\r\n", ADDED + b"\r\nFrom the UPS\r\nhelp\r\n"),
        (b"From now on use port 25\r\nNote: x\r\n", ADDED + b"\r\nFrom now on use port 25\r\nNote: x\r\n"),
        (b"From root\r\n" + WHOLE + b"\n", WHOLE + b"\r\n"),
        (WHOLE + b"line 2: 97 %\r\n\r\nBcc: text\r\n", WHOLE + b"\r\nline 2: 97 %\r\n\r\nBcc: text\r\n"),
        (WHOLE.replace(b"\r", b"\r\r") + b"\r\r\na=\r\r\nb\r\r\n", WHOLE + b"\r\na=\r\nb\r\n"),
        (b"\xef\xbb\xbfFrom a Mon Jan  1\n" + WHOLE + b"\n", WHOLE + b"\r\n"),
        (WHOLE + b"X: y\rCc: e\n\n", WHOLE + b"X: y Cc: e\r\n\r\n"),
        (b"Message-Id: <>\r\nX-Date: d\r\n\r\n", ADDED + b"X-Date: d\r\n\r\n"),
        (b"\xef\xbb\xbf.\r\n", ADDED + b"\r\n\xef\xbb\xbf.\r\n"),
        (WHOLE + b"X: y\n.\r\n", WHOLE + b"X: y\r\n\r\n..\r\n"),
    ],
)
def test_odd_mail_is_repaired(sent: bytes, kept: bytes) -> None:
    assert receive(sent) == kept


@pytest.mark.parametrize(
    ("sent", "cause"),
    [
        (b"To: a\r\nbroken\r\nBcc: e\r\n\r\n", "a line in the middle of the header is not a field"),
        (b"Subject: a\r\nb\r\nMIME-Version: 1.0\r\n\r\n", "a line in the middle of the header is not a field"),
        (b"To: a\rSubject: b\r\rtext\r\n", "the lines of the header end in CR alone"),
    ],
)
def test_mail_that_needs_a_guess_is_refused_with_its_cause(sent: bytes, cause: str) -> None:
    assert receive(sent) == Reply(550, cause, "5.6.0")


def test_the_limit_for_headers_does_not_apply_to_text_without_an_empty_line() -> None:
    assert receive(*[b"a line\r\n"] * 1000) == ADDED + b"\r\n" + b"a line\r\n" * 1000
    assert receive(*[b"X-A: b\r\r\n"] * 222, b"Bcc", b": e\r\n\r\n") == HEADER_TOO_LARGE


@given(
    st.lists(st.sampled_from([b"X: y\r\n", b"x-B: \xff\r\n \r\n\tc : d\r\n", b"..X:\r\n", b"From: b\r\n"]), max_size=4),
    st.sampled_from([b"", b"\r\n", b"\r\nBcc: e\r\n..\r\n\r\n"]),
    SIZES,
)
def test_well_formed_mail_keeps_every_byte(fields: list[bytes], body: bytes, sizes: list[int]) -> None:
    sent = b"".join(fields) + WHOLE + body
    assert receive(*cut(sent, sizes), refuse=True) == sent


@pytest.mark.slow
@given(TEXTS, SIZES)
def test_any_data_is_refused_or_becomes_one_well_formed_message(text: bytes, sizes: list[int]) -> None:
    kept = receive(*cut(text + b"\r\n", sizes))
    assert kept == receive(text + b"\r\n")
    if isinstance(kept, bytes):
        header = split_header(kept)
        assert not has_bare(kept)
        assert b"\r\n.\r\n" not in kept
        assert kept[: header.length].endswith(b"\r\n\r\n")
        assert not any(field.is_named("bcc") for field in header.fields)
        assert receive(kept) == kept


@given(TEXTS)
def test_a_repair_does_not_hide_bare_line_ends_from_a_listener_that_refuses_them(text: bytes) -> None:
    assert isinstance(receive(text + b"\r\n", refuse=True), Reply) or not has_bare(text + b"\r\n")
    assert receive(b"X: y\n.\r\n", refuse=True) == BARE_NEWLINE


@given(TEXTS)
def test_sendmail_and_a_listener_repair_alike(text: bytes) -> None:
    kept = receive(text, bdat=True)
    if isinstance(kept, Reply):
        with pytest.raises(Failure, match=kept.text):
            prepare_message(text, "a@x", "", "relay.test")
    else:
        assert mask(prepare_message(text, "a@x", "", "relay.test")[0]) == unstuff(kept)


@pytest.mark.parametrize("name", [b"Subject", b"From", b"..X"])
def test_blanks_before_the_colon_of_a_field_are_removed(name: bytes) -> None:
    rest = b": a : b\r\n c : d\r\n" + WHOLE + b"\r\ne : f\r\n"
    assert receive(name + b" \t" + rest) == name + rest


LINES = [b"To: a", b"Bcc: e", b"resent-BCC : e", b"X-Bcc: a", b"Bccs: a", b" e", b"..", b"text", b""]


@given(st.lists(st.sampled_from(LINES), max_size=8), SIZES)
def test_the_filter_removes_only_the_lines_of_bcc_fields(lines: list[bytes], sizes: list[int]) -> None:
    kept, is_blind = [], False
    for number, line in enumerate(lines):
        is_blind = is_blind if line == b" e" else line in LINES[1:3] and b"" not in lines[:number]
        kept += [] if is_blind else [line]
    expected = b"".join(line + b"\r\n" for line in [b""] * (kept[:1] == [b" e"]) + kept)
    own = HeaderFilter(2000, is_own=True, removes_bcc=True)
    pieces = cut(b"".join(line + b"\r\n" for line in lines), sizes)
    assert b"".join([*map(own.feed, pieces), own.feed(b"", is_last=True)]) == expected
