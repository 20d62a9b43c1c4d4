"""Any message becomes harmless text, however it is cut into pieces."""

from email import policy
from email.message import EmailMessage

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.base.smtp.dot_stuffing import DotStuffing, unstuff_piece
from smtp_edge.cli.mail.queue_cat import escape_for_terminal
from smtp_edge.sinks.message.preview import build_preview

FRAGMENTS = (
    *(b"\r\n", b"\r", b".", b"\x1b[2J", b"\xc2\x9b", b"\xff", b"A", b"=", b"--b\r\n", b"Subject: =?utf-8?q?=1B?="),
    b"Content-Type: multipart/mixed; boundary=b\r\n\r\n",
    b"Content-Transfer-Encoding: base64\r\n",
    *(b"Content-Type: text/plain; charset=", b"utf-16", b"hex", b"; name="),
)
MESSAGES = st.lists(st.sampled_from(FRAGMENTS), max_size=20).map(b"".join)


@pytest.mark.parametrize("encoding", ["base64", "quoted-printable", "8bit"])
def test_the_plain_text_is_decoded_and_attachments_behind_a_large_one_are_named(encoding):
    message = EmailMessage(policy.SMTP)
    message["Subject"] = "Grüße"
    message.set_content("Größe\n", charset="latin-1", cte=encoding)
    message.add_alternative("<b>Größe</b>", subtype="html")
    message.add_attachment(bytes(300_000), "image", "jpeg", filename="photo.jpg")
    message.add_attachment("notes", filename="März\u202etxt.exe")
    preview = build_preview([bytes(message)])
    assert (preview.subject, preview.text, preview.is_cut) == ("Grüße", "Größe\n", False)
    assert preview.attachments == ["photo.jpg (image/jpeg)", "März\\u202etxt.exe (text/plain)"]


@pytest.mark.parametrize("declared", ["", "; charset=us-ascii", "; charset=unknown-8bit"])
@pytest.mark.parametrize("actual", ["utf-8", "cp1252"])
def test_text_without_a_fitting_charset_is_readable(declared, actual):
    preview = build_preview([f"Subject: Grüße\r\nContent-Type: text/plain{declared}\r\n\r\n5 €".encode(actual)])
    assert (preview.subject, preview.text) == ("Grüße", "5 €")


def test_a_multipart_without_parts_shows_its_body():
    header = b"Content-Type: multipart/mixed; boundary=b\r\n\r\n"
    assert build_preview([header, b"--other\r\n\r\nHello\r\n"]).text == "--other\n\nHello\n"
    assert build_preview([header, b"long\r\n" * 50_000]).is_cut
    assert build_preview([header, b"preamble\r\n--b\r\n\r\n\r\n--b--\r\n"]).text == ""


def test_long_text_and_many_parts_are_cut():
    long = build_preview([b"Content-Type: text/html\r\n\r\n", b"<br>" * 100_000])
    assert (long.text, long.is_cut) == ("<br>" * 65536, True)
    many = build_preview([b"Content-Type: multipart/mixed; boundary=b\r\n\r\n", b"--b\r\n\r\nx\r\n" * 300])
    assert (many.text.count("x"), many.is_cut) == (200, True)


@given(MESSAGES, st.integers(0, 60))
def test_no_control_character_is_shown_wherever_a_message_is_cut(message, at):
    pieces = [message[:at], message[at:]]
    preview = build_preview(pieces)
    printed = b"".join(escape_for_terminal(pieces))
    assert printed == b"".join(escape_for_terminal([message]))
    shown = "".join([preview.header, preview.subject, preview.text, *preview.attachments, printed.decode()])
    assert set(shown.encode().decode()).isdisjoint("\x1b\x9b\r")


@given(st.text(".\r\na", max_size=30).map(str.encode))
def test_pieces_are_unstuffed_each_by_itself(text):
    stored = DotStuffing().feed(text + b"\r\n..")
    pieces = (unstuff_piece(stored[:at][-2:], stored[at : at + 1]) for at in range(len(stored)))
    assert b"".join(pieces) == text + b"\r\n.."
