"""The command loop: when it needs a task, when it stops reading and writing, and how it ends."""

import asyncio
from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from smtp_edge.core.receive.data.writer import MailDataOptions
from smtp_edge.core.receive.session.data_commands import DataReceiver
from smtp_edge.core.receive.session.session import OVERLONG_BYTES_MAX, PAUSE_BYTES, TURN_BYTES, SmtpSession
from smtp_edge.reply import Reply
from tests.support.parts import session_harness
from tests.support.parts.listening import open_listener
from tests.waiting import LIMIT_S


async def test_a_plain_session_never_has_a_task(tmp_path):
    async with open_listener(tmp_path) as door:
        client = await door.client()
        (session,) = door.listener._sessions
        await client.say("MAIL FROM:<sue@example.net>")
        await client.say("RCPT TO:<ann@example.org>")
        assert await client.send(b"Subject: x\r\n\r\nhello\r\n") == "250 2.0.0 Ok: queued as Q1"
        client.write(b"QUIT\r\nNOOP\r\n")
        assert await client.replies(2) == ["221 2.0.0 Bye", ""]
        assert (session._task, door.listener.session_count) == (None, 0)


@pytest.mark.parametrize(
    ("unread", "answered"),
    [(b"", []), (b"UNKNOWN\r\nMAIL FROM:<sue@example.net>\r\n", ["500 5.5.1 command not recognised"])],
)
async def test_a_session_that_is_closed_answers_no_further_command(tmp_path, unread, answered):
    async with open_listener(tmp_path) as door:
        client = await door.client()
        (session,) = door.listener._sessions
        session.data_received(unread)
        session.close_soon()
        assert await client.replies(len(answered) + 2) == [*answered, "421 4.3.2 relay.test is closing", ""]
        client.close()
        async with asyncio.timeout(LIMIT_S):
            while door.listener.session_count:  # noqa: ASYNC110
                await asyncio.sleep(0.01)


async def test_a_client_that_leaves_without_a_word_is_no_longer_counted(tmp_path):
    async with open_listener(tmp_path) as door:
        client = await door.client()
        client.writer.write_eof()
        assert await asyncio.wait_for(client.reader.read(), LIMIT_S) == b""
        assert door.listener.session_count == 0


class Wire(session_harness.Transport):
    """A session on a transport without a socket, and an acceptor that replies only when the test calls `on_reply`."""

    def __init__(self):
        super().__init__(tls=False)
        self.paused = False
        acceptor, self.registry = session_harness._Acceptor(0), session_harness._Registry()
        acceptor.receive = lambda _message, on_reply: setattr(self, "on_reply", on_reply)
        options = replace(session_harness.build_options(0), mail_data=MailDataOptions(10_000_000, 1000))
        self.session = SmtpSession(options, acceptor, self.registry, loop=asyncio.get_running_loop())
        self.session.connection_made(self)

    def pause_reading(self):
        self.paused = True

    def resume_reading(self):
        self.paused = False

    async def say(self, *segments):
        """Deliver the segments, let the event loop turn, and return the codes of the new replies."""
        for segment in segments:
            self.session.data_received(segment)
        for _ in range(20):
            await asyncio.sleep(0)
        lines = self.written.decode().splitlines()
        self.written.clear()
        return [line[:3] for line in lines]


@pytest.fixture
async def wire():
    """A session in which DATA may follow."""
    made = Wire()
    assert await made.say(b"HELO x\r\n", b"MAIL FROM:<>\r\nRCPT TO:<a@here.test>\r\n") == ["220", "250", "250", "250"]
    yield made
    made.close()
    await made.say()
    assert (made.registry.present, made.registry.memory.kept_bytes) == (0, 0)


async def test_lines_are_answered_when_they_are_whole_and_in_order(wire):
    assert await wire.say(b"NO", b"OP\r") == []
    assert await wire.say(b"\nHELP\r\n\r\nEH") == ["250", "214", "500"]
    assert wire.session.read_buffer == b"EH"


async def test_a_line_without_end_is_given_up(wire):
    assert await wire.say(b"x" * (wire.session.options.limits.command_line_bytes_max + OVERLONG_BYTES_MAX)) == []
    assert await wire.say(b"x") == ["500"]
    assert await wire.say(b"\r\nNOOP\r\n") == []


async def test_the_socket_is_not_read_while_much_input_waits(wire):
    assert await wire.say(b"DATA\r\n", b"x\r\n.\r\n") == ["354"]
    assert await wire.say(b"MAIL FROM:<>\r\nRCPT TO:<a@here.test>\r\nBDAT 900000\r\n", bytes(PAUSE_BYTES)) == []
    assert wire.paused
    wire.on_reply(Reply(250, "Ok"))
    assert await wire.say() == ["250", "250", "250"]
    assert not wire.paused


async def test_a_client_that_sends_much_rests_for_a_turn_of_the_loop(wire):
    await wire.say(b"DATA\r\n")
    for _ in range(2):
        fed = 0
        while not wire.paused:
            wire.session.data_received(bytes(60_000))
            fed += 60_000
        assert TURN_BYTES < fed <= TURN_BYTES + 60_000
        await asyncio.sleep(0)  # it is first in the line of large messages, which lets it go on in the next iteration
        await asyncio.sleep(0)
        assert not wire.paused


async def test_no_command_is_answered_while_the_client_does_not_read(wire):
    wire.session.pause_writing()
    assert await wire.say(b"NOOP\r\nHELP\r\n") == []
    wire.session.resume_writing()
    assert await wire.say() == ["250", "214"]


async def test_a_session_whose_client_is_lost_ends_only_when_its_message_has_a_reply(wire):
    await wire.say(b"DATA\r\n", b"x\r\n.\r\n")
    wire.close()
    await wire.say()
    assert wire.registry.present == 1
    wire.on_reply(Reply(250, "Ok"))
    assert wire.registry.present == 0


@pytest.mark.parametrize("command", [b"DATA\r\n", b"BDAT 99\r\n"])
async def test_after_a_bug_in_mail_data_the_rest_is_not_taken_for_commands(wire, monkeypatch, command):
    await wire.say(command)
    monkeypatch.setattr(DataReceiver, "read", lambda _self, _buffer: 1 // 0)
    with capture_logs() as lines:
        assert await wire.say(b"NOOP\r\n", b"NOOP\r\n") == ["421"]
    assert [line["event"] for line in lines] == ["session.bug"]
