"""Adding, counting and removing stuffed dots, in whole messages and at every place where chunks can be cut."""

import itertools

import pytest

from smtp_edge.base.smtp.dot_stuffing import DotCount, DotStuffing, Unstuff, is_stuffed, unstuff

PAIRS = [
    (b"", b""),
    (b".\r\n", b"..\r\n"),
    (b".a\r\nb.\r\n", b"..a\r\nb.\r\n"),
    (b"a\r\n.\r\n..\r\n.b\r\n", b"a\r\n..\r\n...\r\n..b\r\n"),
    (b"a\n.b\r.c\r\r\n.\r", b"a\n.b\r.c\r\r\n..\r"),
]


def cut_everywhere(data):
    """Yield every way to cut data into three chunks, which may be empty."""
    for first, second in itertools.combinations_with_replacement(range(len(data) + 1), 2):
        yield data[:first], data[first:second], data[second:]


@pytest.mark.parametrize(("plain", "stuffed"), PAIRS)
def test_a_whole_message_is_stuffed_and_unstuffed(plain, stuffed):
    assert (DotStuffing().feed(plain), unstuff(stuffed)) == (stuffed, plain)


@pytest.mark.parametrize(("plain", "stuffed"), PAIRS)
def test_the_result_does_not_depend_on_where_chunks_are_cut(plain, stuffed):
    for chunks in cut_everywhere(plain):
        assert b"".join(map(DotStuffing().feed, chunks)) == stuffed
    for chunks in cut_everywhere(stuffed):
        undo, dots = Unstuff(), DotCount()
        assert b"".join(map(undo.feed, chunks)) + undo.finish() == plain
        for chunk in chunks:
            dots.feed(chunk)
        assert dots.count == len(stuffed) - len(plain)


@pytest.mark.parametrize(
    ("data", "expected"), [(b"..\r\n", True), (b".\r\na\r\n", False), (b"a\r\n.\r\nb\r\n", False), (b"a", False)]
)
def test_data_with_a_lone_dot_or_without_a_last_line_end_is_not_stuffed(data, expected):
    assert is_stuffed(data) is expected
