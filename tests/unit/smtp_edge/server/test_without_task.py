"""A session has a task only once something has to be awaited, and ends in order without one."""

import asyncio

import pytest

from tests.unit.smtp_edge.server.listening import open_listener


async def test_a_plain_session_never_has_a_task(tmp_path):
    async with open_listener(tmp_path) as door:
        client = await door.client()
        (session,) = door.listener._socket._sessions
        await client.say("MAIL FROM:<sue@example.net>")
        await client.say("RCPT TO:<ann@example.org>")
        assert await client.send(b"Subject: x\r\n\r\nhello\r\n") == "250 2.0.0 Ok: queued as Q1"
        client.write(b"QUIT\r\nNOOP\r\n")
        assert await client.replies(2) == ["221 2.0.0 Bye", ""]
        assert (session._handler_coroutine, door.listener.session_count) == (None, 0)


@pytest.mark.parametrize("unread", [b"", b"UNKNOWN\r\nMAIL FROM:<sue@example.net>\r\n"])
async def test_a_session_is_ended_before_its_task_has_run(tmp_path, unread):
    async with open_listener(tmp_path) as door:
        client = await door.client()
        (session,) = door.listener._socket._sessions
        session.data_received(unread)
        session.close_soon()
        assert await client.replies(2) == ["421 4.3.2 relay.test is closing", ""]
        assert door.listener.session_count == 0


async def test_a_client_that_leaves_without_a_word_is_no_longer_counted(tmp_path):
    async with open_listener(tmp_path) as door:
        client = await door.client()
        client.writer.write_eof()
        assert await asyncio.wait_for(client.reader.read(), 5) == b""
        assert door.listener.session_count == 0
