"""Cutting mail data out of a stream, and line ends, however the segments fall."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.base.smtp.dot_stuffing import DotCount
from smtp_edge.base.smtp.line_ends import LineEnds, has_bare
from smtp_edge.core.receive.data.parser import DataReader
from tests.unit.smtp_edge.core.receive.data.segments import PIECES, cut


def read(segments: list[bytes]) -> tuple[bytes, bytes | None]:
    """Mail data and what followed it."""
    reader, data = DataReader(), b""
    for number, segment in enumerate(segments):
        data += reader.feed(segment)
        if reader.rest is not None:
            return data, reader.rest + b"".join(segments[number + 1 :])
    return data, None


@pytest.mark.parametrize("size", range(1, 12))
@pytest.mark.parametrize(
    ("sent", "data", "rest"),
    [
        (b".\r\nNOOP\r\n", b"", b"NOOP\r\n"),
        (b"a\r\n.\r\n", b"a\r\n", b""),
        (b"..\r\n.a\r\n\r\n.\r\n.\r\n", b"..\r\n.a\r\n\r\n", b".\r\n"),
        (b"\r\n.\r\n", b"\r\n", b""),
        (b"a\n.\r\nb\r.\r\nc\r\n.\nd\r\n.\rd\r\n.\r\nx", b"a\n.\r\nb\r.\r\nc\r\n.\nd\r\n.\rd\r\n", b"x"),
    ],
)
def test_the_end_is_found_at_every_cut(sent: bytes, data: bytes, rest: bytes, size: int) -> None:
    assert read([sent[at : at + size] for at in range(0, len(sent), size)]) == (data, rest)


@given(PIECES, st.lists(st.integers(0, 5), max_size=20))
def test_reading_is_the_same_however_it_is_cut(pieces: list[bytes], sizes: list[int]) -> None:
    sent = b"".join(pieces)
    whole, end, rest = (b"\r\n" + sent).partition(b"\r\n.\r\n")
    data, found = read(cut(sent, sizes))
    if end:
        assert (data, found) == ((whole + b"\r\n")[2:], rest)
    else:
        assert found is None
        assert sent.startswith(data)


@given(PIECES, st.lists(st.integers(0, 5), max_size=20), st.booleans())
def test_repaired_data_has_only_crlf_and_no_lone_dot(pieces: list[bytes], sizes: list[int], stuffed: bool) -> None:
    sent = b"".join(pieces)
    ends = LineEnds(repair=True, stuffed=stuffed)
    repaired = b"".join(ends.feed(part) for part in cut(sent, sizes)) + ends.finish()
    assert repaired.count(b"\r") == repaired.count(b"\n") == repaired.count(b"\r\n")
    ended = stuffed and b"\r\n.\r\n" in b"\r\n" + sent  # the reader would have stopped there
    if stuffed and not ended:
        assert b"\r\n.\r\n" not in b"\r\n" + repaired
    if not ends.bare and not ended:
        assert repaired == sent


@given(PIECES, st.lists(st.integers(0, 5), max_size=20))
def test_checking_changes_no_data_and_does_not_depend_on_chunk_sizes(pieces: list[bytes], sizes: list[int]) -> None:
    sent = b"".join(pieces)
    ends = LineEnds(repair=False)
    assert b"".join(ends.feed(part) for part in cut(sent, sizes)) + ends.finish() == sent
    assert ends.bare == (sent.replace(b"\r\n", b"").count(b"\r") + sent.replace(b"\r\n", b"").count(b"\n") > 0)


@given(PIECES, st.lists(st.integers(0, 5), max_size=20))
def test_doubled_dots_are_counted_at_every_cut(pieces: list[bytes], sizes: list[int]) -> None:
    sent, dots = b"".join(pieces), DotCount()
    for part in cut(sent, sizes):
        dots.feed(part)
    assert dots.count == (b"\r\n" + sent).count(b"\r\n.")


@given(PIECES, st.sampled_from([b"", b"x" * 70_000, b"\xc3\xa9\x00" * 20_000]))
def test_bare_line_ends_are_found_at_every_place_of_small_and_large_segments(
    pieces: list[bytes], padding: bytes
) -> None:
    chunk = b"".join(pieces)
    bare = not chunk.count(b"\r\n") == chunk.count(b"\n") == chunk.count(b"\r")
    assert has_bare(chunk + padding) is bare
    assert has_bare(padding + chunk) is bare


def test_a_repair_leaves_no_lone_dot_even_in_consecutive_lines() -> None:
    assert LineEnds(repair=True).feed(b"a\r\n.\r\n.\r\n.\n\r\n") == b"a\r\n..\r\n..\r\n..\r\n\r\n"


@pytest.mark.parametrize(
    ("sent", "kept"),
    [
        (b"a=\r\r\nb\nc\r\n", b"a=\r\nb\r\nc\r\n"),
        (b"50%\r100%\r\n", b"50%\r\n100%\r\n"),
        (b"a\n..b\r\r\n..c\r.d\r\n", b"a\r\n..b\r\n..c\r\n..d\r\n"),
        (b"a\r\r\n.\r\r\nb\r\n", b"a\r\n..\r\nb\r\n"),
    ],
)
def test_an_lf_ends_one_line_however_many_crs_precede_it(sent: bytes, kept: bytes) -> None:
    assert LineEnds(repair=True).feed(sent) == kept


@given(st.lists(st.sampled_from([b"\r", b"\r" * 7, b"\n", b".", b"a"])), st.lists(st.integers(0, 9)), st.booleans())
def test_a_repair_is_the_same_however_the_data_is_cut(pieces: list[bytes], sizes: list[int], stuffed: bool) -> None:
    sent, whole, parts = (
        b"".join(pieces),
        LineEnds(repair=True, stuffed=stuffed),
        LineEnds(repair=True, stuffed=stuffed),
    )
    assert b"".join(map(parts.feed, cut(sent, sizes))) + parts.finish() == whole.feed(sent) + whole.finish()


def test_endless_crs_are_not_held_back() -> None:
    assert len(LineEnds(repair=False).feed(b"\r" * 1000)) == 992


@pytest.mark.parametrize("size", [1, 2, 5, 100])
@pytest.mark.parametrize("end", [b"\n", b"\r\n", b"\r\r\n"])
def test_a_client_with_other_line_ends_can_end_its_data_with_them(end: bytes, size: int) -> None:
    reader, sent = DataReader(any_line_end=True), b"a\r.\rb|..|.|".replace(b"|", end)
    data = b"".join(reader.feed(sent[at : at + size]) for at in range(0, len(sent), size))
    assert (data, reader.rest) == (b"a\r.\rb|..|".replace(b"|", end), b"")
