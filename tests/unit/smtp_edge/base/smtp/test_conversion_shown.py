"""A conversion changes no subject, name or inline image, as read by Python's `email` package."""

import base64
import email
import email.header
import html
import quopri
import random
import re
from email.message import Message
from urllib.parse import quote, unquote

import pytest

from smtp_edge.base.smtp.mime import content_ids
from smtp_edge.base.smtp.mime.conversion import ANY_TEXT, SEVEN_BIT, convert_message
from smtp_edge.base.smtp.mime.header_encoding import encode_field
from tests.long_form import FULL

WORDS = {
    "utf-8": ["größe", "заказ", "表"],
    "windows-1251": ["Ваш", "заказ", "отправлен"],
    "koi8-r": ["счёт", "отчёт"],
    "iso-8859-1": ["größe", "café"],
    "iso-8859-2": ["Zamówienie", "wysłane"],
    "gb2312": ["扫描", "文件"],
    "big5": ["許功蓋", "文件"],
    "shift_jis": ["ソース", "表示"],
    "euc-kr": ["주문", "배송"],
}
"""Words in each charset. Some characters of Big5 and Shift JIS end in the byte of a backslash."""
ENCODERS = {"8bit": bytes, "quoted-printable": quopri.encodestring, "base64": base64.encodebytes}


def draw_message(rng: random.Random) -> tuple[bytes, str, list[object]]:
    """Return a message whose header fields are unencoded, its charset, and what `read_shown` must find."""
    charset = rng.choice(list(WORDS))
    subject, name, file_name = (" ".join(rng.choices([*WORDS[charset], "a1"], k=rng.randint(1, 6))) for _ in range(3))
    ids = [f"{rng.choice([*WORDS[charset], 'logo'])}{rng.choice(['', ' (2)'])}{number}.png" for number in range(2)]
    spellings = [str, quote, lambda text: text.encode("ascii", "xmlcharrefreplace").decode()]
    page = "".join(f'<img alt="{name}" src="cid:{rng.choice(spellings)(item)}">' for item in ids)
    encoding = rng.choice(list(ENCODERS))
    body = ENCODERS[encoding](page.encode(charset)).replace(b"\n", b"\r\n").decode(charset)
    text = f"Content-Type: text/html; charset={charset}\r\nContent-Transfer-Encoding: {encoding}\r\n\r\n{body}"
    if rng.random() < 0.5:
        text = f"Content-Type: multipart/alternative; boundary=in\r\n\r\n--in\r\n\r\nplain\r\n--in\r\n{text}\r\n--in--"
    images = [
        f'Content-Type: image/png; name="{file_name}"\r\nContent-ID: <{item}>\r\n\r\nimage {number}'
        for number, item in enumerate(ids)
    ]
    parts = "".join(f"--out\r\n{part}\r\n" for part in rng.sample([text, *images], 3))
    header = f'From: "{name}" <ann@example.org>\r\nSubject: {subject}\r\nMIME-Version: 1.0\r\n'
    message = f"{header}Content-Type: multipart/related; boundary=out\r\n\r\n{parts}--out--\r\n"
    return message.encode(charset), charset, [subject, name, [(name, file_name, f"image {n}") for n in range(2)]]


def decode_words(value: str) -> str:
    chunks = email.header.decode_header(value.replace("\r\n", ""))
    return "".join(text if isinstance(text, str) else text.decode(charset or "ascii") for text, charset in chunks)


def read_shown(content: bytes, charset: str) -> list[object]:
    """Return the subject, the author's name, and each linked image with its label and file name.

    Like webmail, this reads unencoded header fields in the charset of the message.
    """
    message = email.message_from_string(content.decode(charset))
    by_id = {part["Content-ID"].strip("<>"): part for part in message.walk() if part["Content-ID"]}
    images = []
    for label, link in re.findall(r'alt="(.*?)" src="cid:(.*?)"', read_page(email.message_from_bytes(content))):
        part = by_id[unquote(html.unescape(link))]
        images.append((label, part.get_filename(), part.get_payload()))
    name = message["From"].rpartition("<")[0].strip().strip('"')
    return [decode_words(message["Subject"]), decode_words(name), images]


def read_page(message: Message) -> str:
    (page,) = (part for part in message.walk() if part.get_content_type() == "text/html")
    return page.get_payload(decode=True).decode(page.get_content_charset("utf-8"))


@pytest.mark.parametrize("seed", range(1000 if FULL else 40))
def test_subject_names_and_linked_parts_are_the_same_after_a_conversion(seed: int) -> None:
    content, charset, shown = draw_message(random.Random(seed))
    assert read_shown(content, charset) == shown
    without_utf8 = convert_message(content, ANY_TEXT).content
    assert without_utf8.partition(b"\r\n\r\n")[0].isascii()
    assert read_shown(without_utf8, charset) == shown
    for before in (content, without_utf8):
        converted = convert_message(before, SEVEN_BIT).content
        assert SEVEN_BIT.take(converted)
        assert read_shown(converted, charset) == shown


@pytest.mark.parametrize("charset", ["utf-8", "us-ascii", "utf-16", "cp500", "shift_jis", "unicode_escape", "none"])
def test_bytes_that_do_not_fit_the_named_charset_stay_unknown(charset: str) -> None:
    content = b"Subject: caf\xe9\r\nContent-Type: text/plain; charset=%b\r\n\r\nx\r\n" % charset.encode()
    assert convert_message(content, SEVEN_BIT).content.startswith(b"Subject: =?unknown-8bit?b?Y2Fm6Q==?=\r\n")


def test_an_enclosed_message_has_its_own_charset() -> None:
    inner = "Subject: заказ\r\nContent-Type: text/plain; charset=koi8-r\r\n\r\nx\r\n".encode("koi8-r")
    content = b"Content-Type: message/rfc822; charset=iso-8859-1\r\n\r\n" + inner
    converted = email.message_from_bytes(convert_message(content, SEVEN_BIT).content)
    assert decode_words(converted.get_payload(0)["Subject"]) == "заказ"


def test_a_parameter_that_names_its_own_charset_keeps_its_bytes() -> None:
    field = encode_field("Content-Disposition", b"inline; filename*=iso-8859-1''caf\xe9", charset="koi8-r")
    assert field == b"Content-Disposition: inline; filename*=iso-8859-1''caf%E9\r\n"


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ("=?utf-8?q?Gr=C3=BC=C3=9Fe?=für dich", "Grüßefür dich"),
        ("Re: Büro:=?iso-8859-1?q?caf=E9?= x", "Re: Büro:café x"),
        ("[=?utf-8?q?a?==?utf-8?q?b?=]ü", "[ab]ü"),
        ("ü =?utf-8?q?a?=ü", "ü aü"),
        ("=?utf-8?q?Grüße_an?= alle", "Grüße an alle"),
    ],
)
def test_an_encoded_word_that_touches_unencoded_text_is_still_decoded(value: str, shown: str) -> None:
    assert decode_words(encode_field("Subject", value.encode()).decode()) == f"Subject: {shown}"


def test_an_encoded_word_in_an_unencoded_file_name_is_still_decoded() -> None:
    field = encode_field("Content-Disposition", 'inline; filename="=?iso-8859-1?q?caf=E9?= =?utf-8?b?YQ?=ü"'.encode())
    assert email.message_from_bytes(field).get_filename() == "caféaü"


RELATED = (
    'Content-Type: multipart/related; boundary=b; start="<größe>"\r\n\r\n'
    "--b\r\nContent-ID: <größe>\r\nContent-Location: größe.png\r\n\r\nx\r\n--b--\r\n"
).encode()


def test_a_host_with_8bitmime_gets_the_ids_and_locations_of_parts_as_they_are() -> None:
    assert convert_message(RELATED, ANY_TEXT).content.endswith(RELATED.partition(b"\r\n\r\n")[2])


@pytest.mark.parametrize("content", [RELATED, convert_message(RELATED, ANY_TEXT).content], ids=["once", "twice"])
def test_the_root_part_and_a_location_are_still_found(content: bytes) -> None:
    message = email.message_from_bytes(convert_message(content, SEVEN_BIT).content)
    assert message.get_param("start") == message.get_payload(0)["Content-ID"]
    assert decode_words(message.get_payload(0)["Content-Location"]) == "größe.png"


@pytest.mark.parametrize("size_bytes", [1, 7, 5000])
def test_links_are_replaced_wherever_the_pieces_end(size_bytes: int) -> None:
    ids = content_ids.ContentIds()
    ids.add("<ü>".encode(), "")
    text = ("url(cid:ü) src='CID:ü' url(&quot;cid:%C3%BC&quot;) cid:üx ü" + " " * 700).encode() * 3
    pieces = [text[start : start + size_bytes] for start in range(0, len(text), size_bytes)]
    replaced = b"".join(ids.replace_links(pieces, "utf-8")).replace(ids.find("ü".encode()), b"NEW")
    assert replaced == ("url(cid:NEW) src='CID:NEW' url(&quot;cid:NEW&quot;) cid:üx ü" + " " * 700).encode() * 3


@pytest.mark.parametrize("end", ["", "..."])
@pytest.mark.parametrize(
    ("subject", "charset"),
    [
        ("Bestellung für Mü", "iso-8859-1"),
        ("Ваш заказ", "windows-1251"),
        ("您的订单已发货", "gbk"),
        ("Grüß😀", "utf-8"),
    ],
)
def test_a_subject_that_is_cut_within_a_character_loses_only_that(subject: str, charset: str, end: str) -> None:
    field = subject.encode()[:-1] + end.encode()
    content = b"Subject: %b\r\nContent-Type: text/plain; charset=%b\r\n\r\nx\r\n" % (field, charset.encode())
    converted = email.message_from_bytes(convert_message(content, SEVEN_BIT).content)
    assert decode_words(converted["Subject"]) == f"{subject[:-1]}\N{REPLACEMENT CHARACTER}{end}"


def test_short_text_in_a_multibyte_charset_is_not_taken_for_cut_utf8() -> None:
    value = b"\xc2\xa5\xe4\xb0"
    assert decode_words(encode_field("Subject", value, charset="gbk").decode()[9:].strip()) == value.decode("gbk")
