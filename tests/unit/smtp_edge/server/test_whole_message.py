"""Mail data in one piece takes a shorter way, to the same result."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from smtp_edge.server.data.parser import TextChunks
from smtp_edge.server.data.whole_message import read_whole_chunk
from smtp_edge.server.data.writer import MailDataOptions
from smtp_edge.smtp.dot_stuffing import unstuff
from tests.unit.smtp_edge.server.listening import open_listener

PIECES = st.lists(st.sampled_from([b".", b"\r\n", b"\r\n", b"\r", b"\n", b"x"]), max_size=8).map(b"".join)


@given(PIECES)
@example(b".\r\n..\r\n")
def test_a_single_chunk_is_stored_as_any_other(body):
    chunk, chunks = b"Subject: x\r\n\r\n" + body, TextChunks(repair=False)
    stored = chunks.feed(chunk) + chunks.finish()
    whole = read_whole_chunk(chunk, MailDataOptions(1000, 1000, "refuse"))
    if chunks.bare or not chunk.endswith(b"\r\n"):
        assert whole is None
    else:
        assert (whole.inline, unstuff(whole.inline)) == (stored, chunk)


@pytest.mark.parametrize("awaited", [(False, False, False), (True, True, True), (False, True, False)])
@pytest.mark.parametrize("half_closed", [False, True])
async def test_messages_in_one_write_are_answered_in_order(tmp_path, awaited, half_closed):
    bodies = [b"Subject: %d\r\n\r\ntext\r\n" % number for number in range(3)]
    envelope = b"MAIL FROM:<sue@example.net>\r\nRCPT TO:<ann@example.org>\r\n"
    async with open_listener(tmp_path) as listener:
        acceptor, receive = listener.acceptor, listener.acceptor.receive

        def receive_in_turn(message, on_reply):
            acceptor.awaited, acceptor.delay_s = awaited[len(acceptor.messages)], 0.02
            return receive(message, on_reply)

        acceptor.receive = receive_in_turn
        client = await listener.client()
        client.write(b"".join(envelope + b"BDAT %d LAST\r\n" % len(body) + body for body in bodies))
        if half_closed:
            client.writer.write_eof()
        assert [reply[:9] for reply in await client.replies(9)] == ["250 2.1.0", "250 2.1.5", "250 2.0.0"] * 3
        assert acceptor.bodies() == bodies
