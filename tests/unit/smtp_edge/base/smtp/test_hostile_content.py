"""Whatever a stranger writes, it is handled in linear time and without deep recursion.

No test here reads a clock. The inputs are so large that quadratic code would not finish within the test's time limit.
"""

import email
import email.header
from email import policy
from email.utils import collapse_rfc2231_value, getaddresses

import pytest
from hypothesis import given
from hypothesis import strategies as st

from router.patterns import TEXTS, PatternSet
from smtp_edge.base.smtp.mime.conversion import PARTS_COUNT_MAX, SEVEN_BIT, Capabilities, convert_message
from smtp_edge.base.smtp.mime.header_encoding import CannotConvert, encode_field
from smtp_edge.base.smtp.mime.mime_parameters import parse_media_type
from smtp_edge.core.receive.data.repair import add_missing, read_header
from smtp_edge.features.builtin_sinks.lists.bounces import read_bounce

FIELDS = ["From", "Subject", "Content-Type", "Content-Disposition"]
SYNTAX = [*'"\\()<>@,;:=* \ta漢\0', "\r\n ", "=?", "?=", "a@b", "; a=", "x" * 1000, " " * 1000]
TEXT = st.text("aZ9é漢😀 ,.;:@<>()\\\"'%", min_size=1, max_size=120).map(lambda text: " ".join(f"é{text}".split()))


def decode(value: str) -> str:
    return str(email.header.make_header(email.header.decode_header(value)))


def quoted(text: str) -> str:
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def value_of(name: str, value: str) -> str:
    return encode_field(name, value.encode()).decode("ascii").replace("\r\n", "").removeprefix(f"{name}: ")


@given(TEXT)
def test_subject_reads_the_same(text: str) -> None:
    assert email.message_from_bytes(encode_field("Subject", text.encode()), policy=policy.default)["Subject"] == text


def test_blanks_beside_the_senders_encoded_words_survive() -> None:
    assert decode(value_of("Subject", "é =?utf-8?q?a?= é")) == "é a é"


@given(TEXT)
def test_names_read_the_same_and_addresses_stay(text: str) -> None:
    found = getaddresses([value_of("To", f"{quoted(text)} <ann@straße.example>,bob@straße.example (Bö)")])
    assert [(decode(name).strip(), address) for name, address in found] == [
        (text, "ann@xn--strae-oqa.example"),
        ("Bö", "bob@xn--strae-oqa.example"),
    ]


@given(TEXT)
def test_file_names_read_the_same(text: str) -> None:
    field = encode_field("Content-Disposition", f"attachment; filename={quoted(text)}; size=1".encode())
    message = email.message_from_bytes(field, policy=policy.default)
    assert dict(message["Content-Disposition"].params) == {"filename": text, "size": "1"}


@pytest.mark.parametrize("parameters", ["name*=utf-8''é%20é", 'name*0="é "; name*1="é"'])
def test_raw_bytes_in_extended_parameters_are_escaped(parameters: str) -> None:
    message = email.message_from_bytes(encode_field("Content-Type", f"text/plain; {parameters}".encode()))
    assert collapse_rfc2231_value(message.get_param("name")) == "é é"


@pytest.mark.parametrize("parameters", ["BOUNDARY = a=b", 'x=";boundary=c"; boundary="a=b"', "boundary*=ascii''a%3Db"])
def test_boundary_is_found_in_each_spelling(parameters: str) -> None:
    assert parse_media_type(f"multipart/mixed; {parameters}").boundary == "a=b"


@given(st.sampled_from(FIELDS), st.lists(st.sampled_from(SYNTAX), max_size=30))
def test_any_field_becomes_one_field_that_fits_or_is_refused(name: str, pieces: list[str]) -> None:
    try:
        field = encode_field(name, "".join(pieces).encode())
    except CannotConvert:
        return
    assert SEVEN_BIT.take(field)
    assert all(line[:1] in b" \t" and line.strip() for line in field.split(b"\r\n")[1:-1])


LINES = [
    *(b"", b"--b", b"--b--", b"--c", b"\xff", b"\0", b"a\nb", b"x" * 1200, b"=0A", b"From \xff", b"Subject: \xff"),
    *(b"Content-Type: " + kind for kind in (b"multipart/mixed; boundary=b", b"message/rfc822", b"image/png")),
    *(b"Content-Transfer-Encoding: " + name for name in (b"base64", b"quoted-printable")),
]


@pytest.mark.slow
@given(st.lists(st.sampled_from(LINES), max_size=25))
def test_any_message_fits_after_one_conversion_or_is_refused(lines: list[bytes]) -> None:
    try:
        converted = convert_message(b"".join(line + b"\r\n" for line in lines), SEVEN_BIT).content
    except CannotConvert:
        return
    assert SEVEN_BIT.take(converted)
    assert convert_message(converted, SEVEN_BIT).content == converted


@given(st.lists(st.sampled_from([b"a", b"\r", b"\n", b"\r\n"])).map(b"".join))
def test_long_lines_are_found(data: bytes) -> None:
    assert Capabilities(line_bytes_max=3).take_lines(data) == (max(map(len, data.split(b"\r\n"))) <= 3)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["From", "Subject", "Content-Type"])
@pytest.mark.parametrize("unit", ["漢", "a", "(", '\\"', '";', "<", " ", "=?a?q?"])
def test_huge_field_is_converted(name: str, unit: str) -> None:
    content = f"{name}: é; a={unit * (100_000 // len(unit))}z <ann@example.org>\r\n\r\né\r\n".encode()
    assert SEVEN_BIT.take(convert_message(content, SEVEN_BIT).content)


@pytest.mark.parametrize(
    "content",
    [
        b"Content-Type: message/rfc822\r\n\r\n" * 5000,
        b"".join(b"Content-Type: multipart/mixed; boundary=%d\r\n\r\n--%d\r\n" % (n, n) for n in range(5000)),
        b"Content-Type: multipart/mixed; boundary=b\r\n\r\n" + b"--b\r\n" * PARTS_COUNT_MAX,
        f"To: <ann@{''.join(map(chr, range(0x4E00, 0x9F00)))}>\r\n".encode(),
    ],
    ids=["messages", "multiparts", "parts", "domain"],
)
def test_excess_is_refused(content: bytes) -> None:
    with pytest.raises(CannotConvert):
        convert_message(content + b"\r\n\xff\r\n", SEVEN_BIT)


def test_blanks_in_a_message_id_are_scanned_once() -> None:
    fields = read_header(b"Message-ID:" + b" " * 1_000_000 + b"x\r\n\r\n").fields
    assert add_missing(fields, "", "relay.test")[-1:] == list(fields)


def test_glob_with_several_stars_does_not_backtrack() -> None:
    glob = PatternSet(TEXTS, ["*a*a*a*b"])
    assert not glob.matches("a" * 100_000)
    assert glob.matches("xaxabab")


def test_list_does_not_look_into_a_deeply_nested_bounce() -> None:
    opening = b"Content-Type: multipart/report; boundary=%d\r\n\r\n--%d\r\n"
    assert not read_bounce(b"".join(opening % (n, n) for n in range(3000))).is_hard
