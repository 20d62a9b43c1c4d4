"""Date and Message-ID for submitted mail without them."""

from datetime import UTC, datetime

import pytest

from smtp_edge.base.smtp.missing_fields import build_missing, find_message_id, has_empty_id, remove_empty_id

AT = datetime(2026, 3, 2, 8, 30, tzinfo=UTC)
DATE, ID = b"Date: Mon, 02 Mar 2026 08:30:00 +0000\r\n", b"Message-ID: <Q1@relay.test>\r\n"


@pytest.mark.parametrize(
    ("header", "missing"),
    [
        (b"Subject: x\r\n\r\n", DATE + ID),
        (b"date: x\r\n\r\n", ID),
        (b"X-Date: x\r\nMessage-Id: <a@b>\r\n\r\n", DATE),
        (b"Date: x\r\nMESSAGE-ID : <a@b>\r\n\r\n", b""),
    ],
)
def test_only_what_is_missing_is_added(header: bytes, missing: bytes) -> None:
    assert build_missing(header, queue_id="Q1", hostname="relay.test", at=AT) == missing


def test_an_empty_message_id_is_removed() -> None:
    header = b"Message-Id: <>\r\nSubject: x\r\n\r\n"
    assert remove_empty_id(header + b"body\r\n", header) == (b"Subject: x\r\n\r\nbody\r\n", b"Subject: x\r\n\r\n")
    assert not has_empty_id(b"Message-ID:\r\n <a@b>\r\n\r\n")


def test_the_message_id_is_found_on_the_next_line_too() -> None:
    assert find_message_id(b"Subject: x\r\nmessage-id:\r\n <a@b>\r\n\r\n") == "<a@b>"
    assert find_message_id(b"Message-ID:\r\nSubject: x\r\n\r\n") == ""
    assert find_message_id(b"Subject: x\r\n\r\n") == ""
    assert find_message_id(b"Message-ID: (a (nested) comment)\r\n <a@b>(more)\r\n\r\n") == "<a@b>"
    assert find_message_id(b"Message-ID: a@b\r\n\r\n") == "a@b"
