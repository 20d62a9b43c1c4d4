"""Replies are the same however they are cut into segments, and whichever of the two parsers reads them."""

import asyncio
from itertools import product
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.core.send.connection.reply_stream import ReplyStream

PARTS = (
    [b"250", b"354", b"451", b"650"],
    [b" ", b" ", b"-", b""],
    [b"", b"2.0.0", b"3.0.0", b"4.7.1", b"2.0.0000"],
    [b"", b" ", b" Ok", b"  Ok ", b"x", b" \xc3\xa9", b" \x1b"],
    [b"\r", b"\r", b""],
)
TRANSPORT = Mock()
LINES = st.tuples(*map(st.sampled_from, PARTS)).map(b"".join)


async def compare(lines, size):
    by_line, by_segment = ReplyStream(TRANSPORT), ReplyStream(TRANSPORT)
    all(map(by_line._take_line, lines))
    data = b"\n".join([*lines, b""])
    for start in range(0, len(data), size):
        if by_segment.lost is None:
            by_segment.data_received(data[start : start + size])
    assert (by_segment.replies, by_segment.lost) == (by_line.replies, by_line.lost)


@pytest.mark.slow
async def test_each_form_of_a_line_is_read_alike():
    for parts in product(*PARTS):
        await compare([b"".join(parts)], 80)


@pytest.mark.slow
@given(st.lists(LINES, min_size=1, max_size=4), st.integers(1, 80))
def test_segments_give_the_replies_of_their_lines(lines, size):
    asyncio.run(compare(lines, size))
