"""Base64 is decoded in one way, which begins anew after padding."""

import base64
import re
from itertools import batched

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.base.smtp.mime.bounded_parser import parse_message
from smtp_edge.base.smtp.mime.transfer_encoding import decode_base64, decode_part
from tests.repository.monitoring_files import ROOT


@given(st.lists(st.binary(max_size=70), max_size=5), st.integers(1, 9))
def test_text_that_was_encoded_in_pieces_is_decoded_whole(texts: list[bytes], step: int) -> None:
    encoded = b"".join(map(base64.encodebytes, texts))
    assert b"".join(decode_base64(map(bytes, batched(encoded, step, strict=False)))) == b"".join(texts)


@pytest.mark.parametrize(
    ("encoding", "body", "text"),
    [
        (b"Base64 ", b"YQ==\r\nYmM=\r\nZA", b"abcd"),
        (b"base64", b"YW\xffJj=Z", b"abc"),
        (b"quoted-printable", b"a=3D", b"a="),
        (b"8bit", b"\xff", b"\xff"),
    ],
)
def test_a_part_loses_its_encoding(encoding: bytes, body: bytes, text: bytes) -> None:
    part = parse_message(b"Content-Transfer-Encoding: %s\r\n\r\n%s" % (encoding, body))
    assert [decode_part(part), decode_part(part)] == [text, text]


@pytest.mark.slow
def test_no_other_module_lets_the_library_decode_a_part() -> None:
    calls = re.compile(r"get_payload\(decode|\.get_content\(\)")
    files = [file.name for file in (ROOT / "smtp_edge").rglob("*.py") if calls.search(file.read_text())]
    assert files == ["transfer_encoding.py"]
