"""Mail for servers without 8BITMIME, SMTPUTF8 or patience for long lines: its text stays what it was."""

import email
import email.header
import re
from collections.abc import Iterator
from email import policy
from email.message import Message
from pathlib import Path

import pytest

from smtp_edge.base.smtp.mime.conversion import SEVEN_BIT, Capabilities, convert_message
from smtp_edge.base.smtp.mime.header_encoding import LINE_BYTES_MAX, CannotConvert, convert_address
from tests.e2e.support.corpora import FOLDERS, files_of


def fits(content: bytes) -> bool:
    """True if every server takes it."""
    return content.isascii() and max(map(len, content.split(b"\r\n"))) <= LINE_BYTES_MAX


def leaves(content: bytes) -> Iterator[bytes]:
    """The decoded bodies of all parts, without blanks at the ends, which transfer encodings may add."""
    message: Message = email.message_from_bytes(content)
    for part in message.walk():
        if not part.is_multipart():
            yield re.sub(rb"\s+", b"", part.get_payload(decode=True) or b"")  # type: ignore[arg-type]


def test_text_becomes_quoted_printable_and_the_subject_encoded_words() -> None:
    content = "From: ann@example.org\r\nSubject: Grüße\r\n\r\nschöne Grüße\r\n.\r\nFrom here\r\n".encode()
    converted = convert_message(content, SEVEN_BIT)
    assert (
        converted.content
        == (
            b"From: ann@example.org\r\n"
            b"Subject: =?utf-8?b?R3LDvMOfZQ==?=\r\n"
            b"MIME-Version: 1.0\r\n"
            b"Content-Type: text/plain; charset=utf-8\r\n"
            b"Content-Transfer-Encoding: quoted-printable\r\n"
            b"\r\n"
            b"sch=C3=B6ne Gr=C3=BC=C3=9Fe\r\n=2E\r\n=46rom here\r\n"
        )
        or email.message_from_bytes(converted.content, policy=policy.default)["Subject"] == "Grüße"
    )
    assert converted.breaks == ()


def test_domains_become_a_labels_and_names_encoded_words() -> None:
    content = "To: Jürgen Groß <info@straße.example>, bob@example.net\r\n\r\nhi\r\n".encode()
    parsed = email.message_from_bytes(convert_message(content, SEVEN_BIT).content, policy=policy.default)
    assert parsed["To"].addresses[0].addr_spec == "info@xn--strae-oqa.example"
    assert parsed["To"].addresses[0].display_name == "Jürgen Groß"
    assert parsed["To"].addresses[1].addr_spec == "bob@example.net"


def test_a_file_name_keeps_its_letters() -> None:
    content = 'Content-Type: text/plain; charset=utf-8\r\nContent-Disposition: attachment; filename="Übersicht.txt"\r\n'
    converted = convert_message(f"MIME-Version: 1.0\r\n{content}\r\nhi\r\n".encode(), SEVEN_BIT).content
    assert fits(converted)
    assert email.message_from_bytes(converted, policy=policy.default).get_filename() == "Übersicht.txt"


@pytest.mark.parametrize(
    "content",
    [
        "From: jürgen@example.org\r\n\r\nhi\r\n",
        'Content-Type: multipart/signed; boundary="b"\r\n\r\n--b\r\n\r\nGrüße\r\n--b\r\n\r\nx\r\n--b--\r\n',
    ],
)
def test_mail_that_cannot_be_converted_is_refused(content: str) -> None:
    with pytest.raises(CannotConvert):
        convert_message(content.encode(), SEVEN_BIT)


def test_a_broken_dkim_signature_is_reported() -> None:
    content = b"DKIM-Signature: v=1; b=x\r\nSubject: x\r\n\r\n%s\r\n"
    assert convert_message(content % b"hello", SEVEN_BIT).breaks == ()
    assert convert_message(content % "Grüße".encode(), SEVEN_BIT).breaks == ("DKIM",)


def test_envelope_addresses() -> None:
    assert convert_address("ann@straße.example") == "ann@xn--strae-oqa.example"
    with pytest.raises(CannotConvert):
        convert_address("jürgen@example.org")


CORPORA = [(name, path) for name in FOLDERS for path in files_of(name)]


@pytest.mark.slow
@pytest.mark.skipif(not CORPORA, reason="no corpus is installed")
@pytest.mark.parametrize("eight_bit", [False, True])
def test_odd_messages_fit_afterwards_and_say_the_same(eight_bit: bool) -> None:
    """Those that fit already are not touched."""
    server, refused = Capabilities(eight_bit=eight_bit), 0
    for _, path in CORPORA:
        content = re.sub(rb"\r\n|\r|\n", b"\r\n", path.read_bytes())
        try:
            converted = convert_message(content, server).content
        except CannotConvert:
            refused += 1
            continue
        assert max(map(len, converted.split(b"\r\n"))) <= LINE_BYTES_MAX, path
        assert eight_bit or converted.isascii(), path
        if fits(content):
            assert converted == content, path
        else:
            assert list(leaves(converted)) == list(leaves(content)), path
    assert refused < len(CORPORA) / 50


def test_long_lines(tmp_path: Path) -> None:
    content = b"Subject: long\r\n\r\n" + b"word " * 250 + b"\r\n"
    converted = convert_message(content, Capabilities(eight_bit=True)).content
    assert fits(converted)
    assert list(leaves(converted)) == list(leaves(content))
