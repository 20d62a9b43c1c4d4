"""The header as it streams by: its end, its size, its fields, its hops."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.core.receive.data.receive_memory import ReceiveMemory
from smtp_edge.core.receive.data.writer import (
    HEADER_TOO_LARGE,
    LOOPING,
    TOO_MANY_FIELDS,
    MailDataOptions,
    MailDataWriter,
)
from smtp_edge.envelope import HEADER_KEPT_MAX, MailData
from smtp_edge.reply import Reply
from tests.unit.smtp_edge.core.receive.data.segments import cut

HEADER = b"Received: a\r\n\tby b; Received: no\r\nreceived : c\r\nX-Received: no\r\nSubject: Received: no\r\n\r\n"


def write(parts: list[bytes], **limits: int) -> MailDataWriter:
    options = MailDataOptions(1_000_000, 1_000_000, "refuse", **limits)
    writer = MailDataWriter(options, lambda: pytest.fail("no file is needed"), ReceiveMemory(10_000_000))
    for part in parts:
        writer.feed(part)
    return writer


def scan(parts: list[bytes], **limits: int) -> bytes | Reply | None:
    """Return the header that is kept, or the refusal."""
    data = write(parts, **limits).finish()
    return data.header if isinstance(data, MailData) else data


@given(st.lists(st.integers(0, 30), max_size=10))
@pytest.mark.rfc("5321 6.3a")
def test_hops_and_fields_are_counted_at_every_cut(sizes: list[int]) -> None:
    parts = cut(HEADER + b"Received: in the body\r\n\r\n", sizes)
    assert scan(parts, hops_max=3, header_fields_max=4, header_bytes_max=len(HEADER)) == HEADER
    assert scan(parts, hops_max=2) == LOOPING
    assert scan(parts, header_fields_max=3) == TOO_MANY_FIELDS
    assert scan(parts, header_bytes_max=len(HEADER) - 1) == HEADER_TOO_LARGE


@pytest.mark.parametrize(
    ("data", "kept"),
    [
        (b"\r\nbody\r\n", b"\r\n"),
        (b"", b""),
        (b"Subject: x\r\n", b"Subject: x\r\n"),
        (b"no field at all\r\n\r\nbody", b"no field at all\r\n\r\n"),
    ],
)
@pytest.mark.rfc("5321 3.3f", "5321 4.4b", "5321 6.4")
def test_odd_headers_are_kept_as_they_are(data: bytes, kept: bytes) -> None:
    assert scan([data]) == kept


def test_hops_beyond_what_is_kept_are_counted() -> None:
    header = b"X: y\r\n" * 20_000 + b"Received: a\r\n" * 3 + b"\r\n"
    parts = [header[at : at + 1000] for at in range(0, len(header), 1000)]
    assert scan(parts, hops_max=4, header_fields_max=20_003) == header[:HEADER_KEPT_MAX]
    assert scan(parts, hops_max=3) == LOOPING
    assert scan(parts, header_fields_max=20_002) == TOO_MANY_FIELDS


def test_mail_data_without_an_empty_line_is_checked_as_a_header() -> None:
    assert scan([b"Received: a\r\n" * 3], hops_max=3) == LOOPING


@pytest.mark.parametrize("line", [b"X: y\r\n", b"x" * 1000])
def test_a_header_that_never_ends_is_too_large_and_costs_nothing_more(line: bytes) -> None:
    writer = write([line] * (100_000 // len(line)), header_bytes_max=50_000)
    assert writer.refusal == HEADER_TOO_LARGE
    assert (writer._header_so_far, writer._parts) == (b"", [])


def test_a_body_may_be_larger_than_the_header() -> None:
    assert scan([b"Subject: x\r\n\r\n", b"y" * 100_000], header_bytes_max=5000) == b"Subject: x\r\n\r\n"
