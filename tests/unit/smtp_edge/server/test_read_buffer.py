"""The read buffer: lines on demand, streaming, bounds, and how it ends."""

from __future__ import annotations

import asyncio

import pytest

from smtp_edge.server.session.read_buffer import (
    OVERLONG_BYTES_MAX,
    PARTIAL_BYTES,
    PAUSE_BYTES,
    TURN_BYTES,
    LineTooLong,
    ReadBuffer,
)


class Socket:
    """A transport that can be paused."""

    def __init__(self) -> None:
        self.paused = False

    def pause_reading(self) -> None:
        self.paused = True

    def resume_reading(self) -> None:
        self.paused = False

    def is_closing(self) -> bool:
        return False


@pytest.fixture
async def read_buffer() -> ReadBuffer:
    return ReadBuffer(asyncio.get_running_loop())


async def test_lines_come_whole_and_in_order(read_buffer: ReadBuffer) -> None:
    for part in (b"NO", b"OP\r", b"\nQUIT\n\r\nEH"):
        read_buffer.feed(part)
    assert [read_buffer.take_line(100) for _ in range(4)] == [b"NOOP\r\n", b"QUIT\n", b"\r\n", None]
    assert len(read_buffer) == 2


async def test_a_line_without_end_is_given_up(read_buffer: ReadBuffer) -> None:
    read_buffer.feed(b"x" * (100 + OVERLONG_BYTES_MAX))
    assert read_buffer.take_line(100) is None
    read_buffer.feed(b"x")
    with pytest.raises(LineTooLong):
        read_buffer.take_line(100)


async def test_the_socket_rests_while_nobody_reads(read_buffer: ReadBuffer) -> None:
    socket = Socket()
    read_buffer.transport = socket  # type: ignore[assignment]
    read_buffer.feed(b"NOOP\r\n" * (PAUSE_BYTES // 6 + 10))
    assert socket.paused
    while socket.paused:
        assert read_buffer.take_line(100) == b"NOOP\r\n"
    assert len(read_buffer) <= PAUSE_BYTES


async def test_who_pours_much_rests_for_a_turn_of_the_loop(read_buffer: ReadBuffer) -> None:
    socket = Socket()
    read_buffer.transport = socket  # type: ignore[assignment]
    pouring = asyncio.create_task(read_buffer.stream_to(lambda data: None))
    await asyncio.sleep(0)
    for _ in range(2):
        fed = 0
        while not socket.paused:
            read_buffer.feed(bytes(65536))
            fed += 65536
        assert fed == TURN_BYTES + 65536
        await asyncio.sleep(0)
        assert not socket.paused
    pouring.cancel()


async def test_what_is_poured_goes_to_its_taker_until_it_has_enough(read_buffer: ReadBuffer) -> None:
    taken: list[bytes] = []

    def take(data: bytes) -> bytes | None:
        taken.append(data)
        return b"rest" if data.endswith(b"!") else None

    read_buffer.feed(b"ab")
    pouring = asyncio.ensure_future(read_buffer.stream_to(take))
    await asyncio.sleep(0)
    read_buffer.feed(b"cd")
    assert len(read_buffer) == 0
    read_buffer.feed(b"e!")
    read_buffer.feed(b" and more\n")
    await pouring
    assert taken == [b"ab", b"cd", b"e!"]
    assert read_buffer.take_line(100) == b"rest and more\n"


async def test_everything_may_have_come_before_the_pouring(read_buffer: ReadBuffer) -> None:
    read_buffer.feed(b"data\nQUIT\n")
    await read_buffer.stream_to(lambda data: data[5:])
    assert read_buffer.take_line(100) == b"QUIT\n"


async def test_what_the_taker_raises_is_raised_to_who_pours(read_buffer: ReadBuffer) -> None:
    def take(data: bytes) -> bytes | None:
        raise ZeroDivisionError

    pouring = asyncio.ensure_future(read_buffer.stream_to(take))
    await asyncio.sleep(0)
    read_buffer.feed(b"x")
    with pytest.raises(ZeroDivisionError):
        await pouring


async def test_the_end_comes_after_what_was_sent(read_buffer: ReadBuffer) -> None:
    read_buffer.feed(b"QUIT\r\n")
    read_buffer.feed_eof()
    assert read_buffer.take_line(100) == b"QUIT\r\n"
    with pytest.raises(ConnectionResetError):
        await read_buffer.wait()
    with pytest.raises(ConnectionResetError):
        await read_buffer.stream_to(lambda data: None)


async def test_who_waits_learns_that_it_is_over(read_buffer: ReadBuffer) -> None:
    waiting = asyncio.ensure_future(read_buffer.wait())
    await asyncio.sleep(0)
    read_buffer.fail(TimeoutError())
    read_buffer.fail(ZeroDivisionError())  # the first reason counts
    with pytest.raises(TimeoutError):
        await waiting
    with pytest.raises(TimeoutError):
        await read_buffer.wait()


async def test_a_line_in_drops_is_looked_at_when_it_is_whole_or_long(read_buffer: ReadBuffer) -> None:
    looked: list[bytes] = []

    def handle_inline(data: bytes) -> tuple[int, bool]:
        looked.append(data)
        return (len(data), False) if data.endswith(b"\n") else (0, False)

    read_buffer.inline_handler = handle_inline
    for drop in (b"N", b"O", b"OP", b"\r\n"):
        read_buffer.feed(drop)
    assert looked == [b"N", b"NOOP\r\n"]
    assert len(read_buffer) == 0
    waiting = asyncio.ensure_future(read_buffer.wait())
    await asyncio.sleep(0)
    for _ in range(PARTIAL_BYTES + 1):
        assert not waiting.done()
        read_buffer.feed(b"x")
    read_buffer.feed(b"x")
    await waiting
    assert len(looked) == 3
