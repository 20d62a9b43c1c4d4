"""BDAT through a listener: what is stored, and the order of the replies."""

import pytest

from tests.support.parts.listening import open_listener


@pytest.mark.parametrize(
    ("chunks", "stored"),
    [
        ([b".\r\n..\r\n"], b"..\r\n...\r\n"),
        ([b".Subject: x\r\n\r\ntext\r\n"], b"..Subject: x\r\n\r\ntext\r\n"),
        ([b"Subject: x\r\n\r\n.\r\n..\r\n"], b"Subject: x\r\n\r\n..\r\n...\r\n"),
        ([b"a\r", b"\n", b".", b""], b"a\r\n..\r\n"),
    ],
)
async def test_a_dot_that_begins_a_line_is_stuffed_in_any_chunk(tmp_path, chunks, stored):
    async with open_listener(tmp_path) as listener:
        client = await listener.client()
        client.write(b"MAIL FROM:<sue@example.net>\r\nRCPT TO:<ann@example.org>\r\n")
        for number, chunk in enumerate(chunks, 1):
            client.write(b"BDAT %d%s\r\n" % (len(chunk), b" LAST" * (number == len(chunks))) + chunk)
        assert {reply[:3] for reply in await client.replies(2 + len(chunks))} == {"250"}
        assert listener.acceptor.bodies() == [stored]


@pytest.mark.parametrize("lines", [(1, 1, 1), (3000, 3000, 3000), (1, 3000, 1)], ids=["memory", "files", "mixed"])
@pytest.mark.parametrize("half_closed", [False, True])
async def test_messages_in_one_write_are_answered_in_order(tmp_path, lines, half_closed):
    bodies = [b"Subject: %d\r\n\r\n" % number + b"text\r\n" * count for number, count in enumerate(lines)]
    envelope = b"MAIL FROM:<sue@example.net>\r\nRCPT TO:<ann@example.org>\r\n"
    async with open_listener(tmp_path) as listener:
        acceptor = listener.acceptor
        acceptor.delay_s = 0.02
        client = await listener.client()
        client.write(b"".join(envelope + b"BDAT %d LAST\r\n" % len(body) + body for body in bodies))
        if half_closed:
            client.writer.write_eof()
        assert [reply[:9] for reply in await client.replies(9)] == ["250 2.1.0", "250 2.1.5", "250 2.0.0"] * 3
        assert acceptor.bodies() == bodies
