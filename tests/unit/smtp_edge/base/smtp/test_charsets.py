"""Text reads the same in every place, also under the loose labels of old mail programs."""

import base64
import email
import email.policy
from urllib.parse import quote

import pytest
import webencodings
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.base.smtp.headers.subject import find_subject
from smtp_edge.base.smtp.mime.charsets import decode_charset, decode_strictly
from smtp_edge.features.builtin_sinks.lists import held_copy
from smtp_edge.features.builtin_sinks.lists.posts import decode_words
from smtp_edge.sinks.message.preview import build_preview

TEXTS = [
    ("utf-8", "utf-8", "Grüße"),
    ("iso-8859-2", "iso8859-2", "Łódź"),
    ("koi8-r", "koi8-r", "Привет"),
    ("iso-2022-jp", "iso2022_jp", "請求書"),
    ("iso-2022-kr", "iso2022_kr", "안녕"),
    ("utf-7", "utf-7", "Grüße"),
    ("utf-16", "utf-16", "Grüße"),
    ("cp850", "cp850", "Grüße"),
    ("ISO-8859-1", "cp1252", "5€"),
    ("latin_1", "cp1252", "5€"),
    ("gb2312", "gbk", "會計部"),
    ("big5", "cp950", "恒€"),
    ("ks_c_5601-1987", "cp949", "똠방"),
    ("shift_jis", "cp932", "髙橋"),
    ("x-sjis", "cp932", "髙橋"),
    ("ISO-2022-JP", "iso2022_jp_ext", "営業ｶﾅ"),
    ("windows-874", "cp874", "ฝ่ายขาย"),
    ("iso-8859-8-i", "iso8859-8", "מכירות"),
]


@pytest.mark.parametrize(("label", "codec", "text"), TEXTS, ids=[label for label, _, _ in TEXTS])
def test_subject_name_and_body_are_read_as_mail_programs_show_them(tmp_path, monkeypatch, label, codec, text):
    encoded = base64.b64encode(text.encode(codec)).decode()
    word = f"=?{label}?B?{encoded}?="
    mail = (
        f"From: {word} <a@example.org>\r\nSubject: {word}\r\nContent-Type: text/plain; charset={label}\r\n"
        f"Content-Transfer-Encoding: base64\r\n\r\n{encoded}\r\n"
    ).encode()
    preview = build_preview([mail])
    assert (preview.author, preview.subject, preview.text) == (f"{text} <a@example.org>", text, text)
    assert find_subject(mail) == decode_words(word) == decode_strictly(text.encode(codec), label) == text
    attached = f"Content-Type: image/png; name*={label}''{quote(text.encode(codec))}\r\n\r\n".encode()
    assert build_preview([attached]).attachments == [f"{text} (image/png)"]
    monkeypatch.setattr(held_copy, "WHOLE_BYTES_MAX", 0)
    (tmp_path / "post").write_bytes(mail)
    excerpt = email.message_from_bytes(held_copy.read_held_copy(tmp_path / "post").content, policy=email.policy.SMTP)
    assert (excerpt["Subject"], excerpt.get_content()) == (text, text)


@pytest.mark.parametrize(
    "label", ["", "us-ascii", "unknown-8bit", "punycode", "base64", "\0", "\udc80", "latin1ü"], ids=ascii
)
def test_only_text_for_people_is_guessed(label):
    assert decode_charset("ü".encode() + b"\x80", label) == "ü€"
    with pytest.raises((LookupError, ValueError)):
        decode_strictly(b"\x80", label)


@given(st.binary(), st.sampled_from(sorted(webencodings.LABELS)) | st.text())
def test_any_bytes_under_any_label_give_text(content, label):
    assert len(decode_charset(content, label)) <= len(content)


@pytest.mark.parametrize("label", ["iso-10646-ucs-2", "ucs-2", "unicode"])
def test_a_byte_order_is_not_guessed(label):
    with pytest.raises(LookupError):
        decode_strictly("Hello".encode("utf-16-be"), label)
