"""Finding the Message-ID of a header."""

from smtp_edge.base.smtp.headers.message_id import find_message_id


def test_the_message_id_is_found_on_the_next_line_too() -> None:
    assert find_message_id(b"Subject: x\r\nmessage-id:\r\n <a@b>\r\n\r\n") == "<a@b>"
    assert find_message_id(b"Message-ID:\r\nSubject: x\r\n\r\n") == ""
    assert find_message_id(b"Subject: x\r\n\r\n") == ""
    assert find_message_id(b"Message-ID: (a (nested) comment)\r\n <a@b>(more)\r\n\r\n") == "<a@b>"
    assert find_message_id(b"Message-ID: a@b\r\n\r\n") == "a@b"
