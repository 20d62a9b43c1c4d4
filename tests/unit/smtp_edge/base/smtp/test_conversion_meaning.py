"""Fields and parts mean the same after conversion, as read by an independent parser, Python's `email` package."""

import base64
import email
import email.header
import quopri
import tempfile
from email import policy
from email.message import Message
from functools import partial
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from smtp_edge.base.smtp.mime import conversion, transfer_encoding
from smtp_edge.base.smtp.mime.conversion import SEVEN_BIT, Capabilities, convert_message, convert_stuffed
from smtp_edge.base.smtp.mime.header_encoding import CannotConvert, encode_field
from smtp_edge.base.smtp.views import FileView, split_pieces

NO_UTF8 = Capabilities(eight_bit=True, line_bytes_max=0)
WORDS = [
    "Jürgen",
    "Smith,",
    "a@b.example",
    "@München",
    "(x)",
    "<y>",
    '"',
    "\\",
    "J.",
    "漢字",
    "a:",
    ";",
    "=?a,b?=",
    "van",
]
NAMES = st.lists(st.sampled_from(WORDS), min_size=1, max_size=12).map(" ".join)
ADDRESSES = {
    "ann@example.org": "ann@example.org",
    '"a b,c"@example.org': '"a b,c"@example.org',
    "bob@straße.example": "bob@xn--strae-oqa.example",
    "eve@[IPv6:2001:db8::1]": "eve@[IPv6:2001:db8::1]",
}
"""Addresses, each with its form in ASCII."""
FORMS = ("{name} <{address}>", "{address}", "{address} (ü (a, (b@c)) d)", "(Größe) {name}<{address}>")


def quoted(text: str) -> str:
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def read(name: str, value: str) -> Any:
    return email.message_from_bytes(encode_field(name, value.encode()), policy=policy.default)[name]


@pytest.mark.slow
@settings(max_examples=60)
@given(
    st.lists(st.tuples(st.sampled_from(FORMS), NAMES, st.sampled_from(list(ADDRESSES))), min_size=1, max_size=4),
    st.booleans(),
)
def test_address_lists_keep_their_addresses_and_names(entries: list[tuple[str, str, str]], grouped: bool) -> None:
    value = ",".join(form.format(name=quoted(name), address=address) for form, name, address in entries)
    field = read("To", f"Grüppe:{value};" if grouped else value)
    # The parser keeps the blank between two encoded words of a name, against RFC 2047 section 6.2.
    assert [(item.display_name.replace(" ", ""), item.addr_spec) for item in field.addresses] == [
        (name.replace(" ", "") * ("name" in form), ADDRESSES[address]) for form, name, address in entries
    ]
    assert field.groups[0].display_name == ("Grüppe" if grouped else None)


@pytest.mark.parametrize(
    ("field", "expected"),
    [
        ("From: a@example.org (Jürgen)", "From: a@example.org  (=?utf-8?b?SsO8cmdlbg==?=)"),
        ("From: Jü@Home (x) <a@example.org>", "From: =?utf-8?b?SsO8QEhvbWU=?= (x) <a@example.org>"),
        ("List-Id: Grüne Liste <a.example.org>", "List-Id: =?utf-8?b?R3LDvG5l?= Liste <a.example.org>"),
        ("References: <ü@example.org><b@example.org>", "References: <%C3%BC@example.org> <b@example.org>"),
        ("List-Help: <https://example.org/ü>", "List-Help: <https://example.org/%C3%BC>"),
        ("Date: 1 Mar 2026 08:30 +0100 (ü)", "Date: 1 Mar 2026 08:30 +0100  (=?utf-8?b?w7w=?=)"),
        ("Content-Type: text/plain; charset=utf-8 (ü)", "Content-Type: text/plain; charset=utf-8  (=?utf-8?b?w7w=?=)"),
        ("Content-Type: a/b; name*0=a; name*1=ü", "Content-Type: a/b; name*=utf-8''a%C3%BC"),
        ("Content-Type: a/b; name=\"ü\"; name*=utf-8'de'%C3%BC", "Content-Type: a/b; name*=utf-8'de'%C3%BC"),
    ],
)
def test_encoded_words_stand_only_where_they_are_allowed(field: str, expected: str) -> None:
    name, _, value = field.partition(":")
    assert encode_field(name, value.encode()) == f"{expected}\r\n".encode()


@pytest.mark.parametrize("between", ["", " ", ","])
def test_long_lists_of_message_ids_keep_each_id(between: str) -> None:
    ids = [f"<{'a' * 70}{number}@example.org>" for number in range(30)]
    assert read("References", between.join(ids)).replace(",", "").split() == ids


LINES = [
    "",
    "grün",
    ".",
    "From x",
    "--",
    "-- ",
    "=",
    "a \t",
    "x" * 1000,
    "From " + "y" * 75,
    "x" * 75 + "--b0",
    "漢" * 40,
]
TEXTS = st.lists(st.sampled_from(LINES), max_size=6).map(lambda lines: "\r\n".join(lines).encode())
LEAVES = st.one_of(
    TEXTS.map(lambda text: b"Content-Type: text/plain; charset=utf-8\r\n\r\n" + text),
    TEXTS.map(lambda text: b"Subject: no type\r\nContent-Transfer-Encoding: base64\r\n\r\n" + base64.b64encode(text)),
    TEXTS.map(
        lambda text: (
            b"Content-Type: text/html\r\nContent-Transfer-Encoding: quoted-printable\r\n\r\n\xc3\xbc\r\n=2D-b0\r\n"
            + quopri.encodestring(text.replace(b"-", b"").replace(b"\r", b"")).replace(b"\n", b"\r\n")
        )
    ),
    st.binary(max_size=40).map(lambda data: 'Content-Type: image/png; name="ü.png"\r\n\r\n'.encode() + data + b"."),
)


@st.composite
def entities(draw: st.DrawFn, depth: int = 0) -> bytes:
    """Draw a MIME entity without the CRLF that follows it."""
    kind = draw(st.sampled_from(["leaf", "mixed", "digest", "message"] if depth < 3 else ["leaf"]))
    if kind == "leaf":
        return draw(LEAVES)
    if kind == "message":
        return b"Content-Type: message/rfc822\r\n\r\n" + draw(entities(depth + 1))
    parts = draw(st.lists(entities(depth + 1), min_size=1, max_size=3))
    opening = b"--b%d\r\n" % depth + b"\r\n" * (kind == "digest")
    header = b"Content-Type: multipart/%b; boundary=b%d\r\n\r\n" % (kind.encode(), depth)
    return header + b"".join(opening + part + b"\r\n" for part in parts) + b"--b%d--" % depth


def describe(content: bytes) -> list[tuple[str, object]]:
    parts: list[Message] = list(email.message_from_bytes(content).walk())
    return [(part.get_content_type(), None if part.is_multipart() else part.get_payload(decode=True)) for part in parts]


def convert_from_file(content: bytes, server: Capabilities) -> bytes:
    body_at = 2 if content.startswith(b"\r\n") else content.index(b"\r\n\r\n") + 4
    with tempfile.TemporaryFile(buffering=0) as file:
        file.write(content)
        return b"".join(
            conversion.convert_body(content[:body_at], FileView(file, range(len(content)))[body_at:], server)
        )


@pytest.mark.parametrize("padding", [b"", b" \t", b" " * 998, b" " * 100_000])
def test_a_delimiter_may_be_followed_by_any_number_of_blanks(padding: bytes) -> None:
    parts = b"--b%b\r\n\r\n\xff\r\n--b%bx\r\n--b--%b" % (padding, padding[:10], padding)
    converted = convert_from_file(b"Content-Type: multipart/mixed; boundary=b\r\n\r\n" + parts, SEVEN_BIT)
    assert describe(converted) == [("multipart/mixed", None), ("text/plain", b"\xff\r\n--b%bx" % padding[:10])]


@pytest.mark.slow
@settings(max_examples=150)
@given(entities(), st.sampled_from([SEVEN_BIT, NO_UTF8]), st.sampled_from([11, 57 * 1024]))
def test_parts_keep_their_types_and_every_byte(entity: bytes, server: Capabilities, piece_bytes: int) -> None:
    content = entity + b"\r\n"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(conversion, "PIECE_BYTES", piece_bytes)
        patch.setattr(conversion, "split_pieces", partial(split_pieces, size_bytes=piece_bytes))
        converted = convert_message(content, server).content
        assert convert_from_file(content, server) == converted
    assert describe(converted) == describe(content)
    assert server.take(converted)
    assert converted.endswith(b"\r\n")
    assert convert_message(converted, server).content == converted


@given(TEXTS)
def test_lines_of_quoted_printable_are_short_and_never_look_like_a_boundary(text: bytes) -> None:
    encoded = b"".join(transfer_encoding.encode_quoted_printable([text]))
    assert quopri.decodestring(encoded) == text
    assert all(len(line) <= 76 and not line.startswith((b"--", b".", b"From ")) for line in encoded.split(b"\r\n"))


def test_headers_of_parts_are_converted_for_a_host_with_8bitmime_but_without_smtputf8() -> None:
    content = (
        'Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\nContent-Type: a/b; name="ü"\r\n\r\nü\r\n--b--\r\n'
    )
    expected = content.replace('name="ü"', "name*=utf-8''%C3%BC")
    assert convert_message(content.encode(), NO_UTF8).content == expected.encode()


def test_comments_in_mime_fields_are_skipped() -> None:
    content = (
        b"Content-Type: multipart/mixed (c); boundary=b (c)\r\n\r\n--b\r\nContent-Transfer-Encoding: base64 (c)\r\n\r\n"
        + b"QUJD" * 300
        + b"\r\n--b--\r\n"
    )
    assert b"\r\n" + b"QUJD" * 19 + b"\r\n" in convert_message(content, SEVEN_BIT).content


def test_text_below_a_header_without_an_empty_line_is_kept() -> None:
    converted = convert_message("Subject: x\r\nschöne Grüße\r\n".encode(), SEVEN_BIT).content
    assert describe(converted) == [("text/plain", "schöne Grüße\r\n".encode())]


def test_the_status_of_a_bounce_stays_readable() -> None:
    content = "Content-Type: message/delivery-status\r\n\r\nA: b\r\n\r\nStatus: 5.1.1\r\nX-Why: ü\r\n"
    assert convert_message(content.encode(), SEVEN_BIT).content.endswith(
        b"7bit\r\n\r\nA: b\r\n\r\nStatus: 5.1.1\r\nX-Why: =?utf-8?b?w7w=?=\r\n"
    )


def test_binary_mail_gets_the_line_end_that_data_needs() -> None:
    assert convert_stuffed(b"Subject: x\r\n\r\n..no end", SEVEN_BIT).content == b"Subject: x\r\n\r\n..no end\r\n"


def test_a_boundary_beyond_ascii_is_refused() -> None:
    with pytest.raises(CannotConvert, match="boundary"):
        convert_message("Content-Type: multipart/mixed; boundary=ü\r\n\r\n--ü\r\n\r\n--ü--\r\n".encode(), SEVEN_BIT)
