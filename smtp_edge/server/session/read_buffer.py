"""Received data that has not been processed yet, read line by line or as a stream.

The buffer is bounded: beyond `PAUSE_BYTES` the socket is not read until some data is taken. Mail data does not pass
through the buffer: `stream_to` hands each segment to a consumer as it arrives, without waking a task.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from smtp_edge.reply import Goodbye, Reply

PAUSE_BYTES = 128 * 1024
PARTIAL_BYTES = 2048
"""An incomplete line beyond this size wakes the reader, which checks whether it is too long."""
TURN_BYTES = 256 * 1024
"""Mail data consumed in a row before other sessions run. uvloop reads up to 32 segments of 64 KiB from one socket, so
that a few clients with large messages would block all others for tenths of a second."""
LINE_TOO_LONG = Reply(500, "line too long", "5.5.2")
OVERLONG_BYTES_MAX = 16 * 1024
"""A line that exceeds its limit by less than this is answered 500; beyond it the session ends."""

Consumer = Callable[[bytes], bytes | None]
"""Processes bytes. Returns None to get more, or the bytes that do not belong to it."""

InlineHandler = Callable[[bytes], tuple[int, bool]]
"""Processes bytes as they arrive. Returns how many it has processed, and whether the reader has to be woken."""


class LineTooLong(Goodbye):
    """A line exceeds every limit."""

    def __init__(self) -> None:
        super().__init__(LINE_TOO_LONG)


class ReadBuffer:
    """The unread data of one connection, for one reader."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._buffer = bytearray()
        self._searched = 0
        self._waiter: asyncio.Future[None] | None = None
        self._consumer: Consumer | None = None
        self._on_end: Callable[[], bool] | None = None
        self._error: Exception | None = None
        self._ended = self._paused = False
        self._turn_bytes = 0
        self.transport: asyncio.Transport | None = None
        self.inline_handler: InlineHandler | None = None
        """Gets data first; the reader is woken only for what is left."""
        self.start_reader: Callable[[], None] | None = None
        """Set while there is no reader yet: called once, when it would be woken."""

    def __len__(self) -> int:
        """Unread bytes."""
        return len(self._buffer)

    # -- from the socket -----------------------------------------------------------------------------------------------

    def feed(self, data: bytes) -> None:
        """Add received bytes."""
        if self._consumer is not None:
            self._offer(data)
            self._turn_bytes += len(data)
            if self._turn_bytes > TURN_BYTES and self.transport is not None:
                self._yield_turn(self.transport)
            return
        buffer, handler = self._buffer, self.inline_handler
        if handler is None:
            wanted = True
        elif buffer and b"\n" not in data:  # the line is still incomplete
            wanted = len(buffer) > PARTIAL_BYTES
        else:
            if buffer:
                data = bytes(buffer) + data
                buffer.clear()
                self._searched = 0
            done, wanted = handler(data)
            data = data[done:]
        if data:
            buffer += data
            if len(buffer) > PAUSE_BYTES and not self._paused and self.transport is not None:
                self._paused = True
                self.transport.pause_reading()
        if wanted:
            self._wake()

    def feed_eof(self) -> None:
        """The client has stopped sending. What it sent before can still be read."""
        self._ended = True
        self._wake()

    def fail(self, error: Exception) -> None:
        """Raise an error in the reader, now or at its next read. The inline handler gets no more."""
        self._error, self.inline_handler = self._error or error, None
        self._wake()

    # -- to the reader -------------------------------------------------------------------------------------------------

    def take_line(self, bytes_max: int) -> bytes | None:
        """The next line with its LF; None if it is incomplete. LineTooLong."""
        buffer = self._buffer
        if not buffer:
            return None
        end = buffer.find(b"\n", self._searched) + 1
        if not end:
            self._searched = len(buffer)
            if self._searched > bytes_max + OVERLONG_BYTES_MAX:
                raise LineTooLong
            return None
        line = bytes(buffer[:end])
        del buffer[:end]
        self._searched = 0
        if self._paused:
            self._resume()
        return line

    async def wait(self) -> None:
        """Wait for more data. ConnectionError at the end of the connection, or the error given to `fail`."""
        self.check()
        if self._ended:
            raise ConnectionResetError("the client has left")
        self._waiter = self._loop.create_future()
        try:
            await self._waiter
        finally:
            self._waiter = None
        self.check()

    def check(self) -> None:
        """Raise the error that was given to `fail`, if any."""
        if self._error is not None:
            raise self._error

    def hand_to(self, consumer: Consumer, on_end: Callable[[], bool] | None = None) -> None:
        """Hand all data to the consumer, the buffered part first, until it returns bytes, which wakes the reader.

        `on_end` is called then, and can spare the reader by returning False. An exception of either ends that, and is
        raised in the reader.
        """
        self._consumer, self._on_end = consumer, on_end
        if self._buffer:
            data, self._buffer, self._searched = bytes(self._buffer), bytearray(), 0
            self._resume()
            self._offer(data)

    async def stream_to(self, consumer: Consumer) -> None:
        """The same, and wait for the end. Errors as in `wait`."""
        self.hand_to(consumer)
        try:
            while self._consumer is not None:
                await self.wait()
        finally:
            self._consumer = None
        self.check()

    async def discard(self, bytes_max: int) -> None:
        """Read and discard up to `bytes_max`, also after an error. Errors as in `wait`."""
        self._error, left = None, bytes_max

        def take(data: bytes) -> bytes | None:
            nonlocal left
            left -= len(data)
            return None if left > 0 else b""

        await self.stream_to(take)

    def clear(self) -> None:
        """Discard the unread data, and hand none to anybody any more."""
        self._consumer = self.inline_handler = self.start_reader = None
        self._buffer.clear()
        self._searched = 0

    def offer_again(self) -> None:
        """Offer the unread data to the inline handler, which did not want it before.

        Not within this call: the data may be the next message, and the caller has not finished with the last one.
        """
        if self._buffer:
            self._loop.call_soon(self._feed_unread)

    # -- private -------------------------------------------------------------------------------------------------------

    def _feed_unread(self) -> None:
        if self._buffer:
            data, self._buffer, self._searched = bytes(self._buffer), bytearray(), 0
            self._resume()
            self.feed(data)

    def _offer(self, data: bytes) -> None:
        assert self._consumer is not None
        try:
            rest = self._consumer(data)
            if rest is None:
                return
            self._consumer = None
            self._buffer += rest
            if self._on_end is None or self._on_end():
                self._wake()
        except Exception as error:
            self._consumer = None
            self.fail(error)

    def _yield_turn(self, transport: asyncio.Transport) -> None:
        """Continue reading in the next iteration of the event loop."""
        self._turn_bytes = 0
        if not self._paused and not transport.is_closing():
            self._paused = True
            transport.pause_reading()
            self._loop.call_soon(self._resume)

    def _resume(self) -> None:
        if self._paused and self.transport is not None and len(self._buffer) <= PAUSE_BYTES:
            self._paused = False
            self.transport.resume_reading()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)
        elif self.start_reader is not None:
            start, self.start_reader = self.start_reader, None
            start()
