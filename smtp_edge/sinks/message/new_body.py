"""Stores the replacement bodies that sinks write, in memory if they are small and otherwise in a spool file.

A replacement body is stored like other mail: every line ends in CRLF, bare CR and LF are replaced, and leading dots are
doubled. It is therefore never BINARYMIME.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable, Iterable
from contextlib import aclosing
from dataclasses import dataclass, replace

from smtp_edge.base.smtp.dot_stuffing import DotStuffing, Unstuff
from smtp_edge.base.smtp.line_ends import TextChunks, has_bare
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.base.storage.spool import SpoolWriter, discard, read_stored
from smtp_edge.envelope import BodyType, MailData

CHUNK_BYTES = 256 * 1024
MEMORY_BYTES_MAX = 100 * 1024
"""The most by which a replacement body in memory may exceed the message in memory. A larger one goes to a file."""
BODY_BYTES_MAX = 1 << 30
"""The largest replacement body that a sink may write. This stops a sink that writes endlessly."""

Source = bytes | Iterable[bytes] | AsyncIterable[bytes]
"""The forms in which a sink can supply a replacement body: bytes, or an iterable or async iterable of chunks."""


@dataclass(frozen=True, slots=True)
class NewBody:
    """A message body that a sink has written in place of the original one."""

    data: MailData
    """The body without a header, with its dots stuffed."""
    eight_bit: bool

    async def read(self) -> AsyncGenerator[bytes]:
        """Yield the body in chunks, without stuffed dots."""
        async with aclosing(read_stuffed(self.data)) as chunks:
            async for chunk in unstuffed(chunks):
                yield chunk

    def declare(self, before: BodyType, header: bytes) -> BodyType:
        """Return the BODY type to declare for a message that had the type `before` and now gets this body.

        A BINARYMIME message becomes 8BITMIME, unless `header` has a bare CR or LF.
        """
        if before is BodyType.BINARY_MIME:
            return before if has_bare(header) else BodyType.EIGHT_BIT_MIME
        return BodyType.EIGHT_BIT_MIME if self.eight_bit else before


def read_stuffed(data: MailData, start: int = 0) -> AsyncGenerator[bytes]:
    """Yield stored mail data from the offset `start` in chunks, and let other tasks run in between.

    Raises MailDataLost.
    """
    return read_stored(data, CHUNK_BYTES, start)


async def unstuffed(chunks: AsyncIterable[bytes]) -> AsyncIterator[bytes]:
    """Yield chunks of mail data with SMTP's dot-stuffing removed."""
    unstuff = Unstuff()
    async for chunk in chunks:
        yield unstuff.feed(chunk)
    yield unstuff.finish()


async def chunks_of(source: Source) -> AsyncIterator[bytes]:
    """Yield a new body in chunks, and let other tasks run in between."""
    if isinstance(source, AsyncIterable):
        async for chunk in source:
            yield chunk
        return
    if isinstance(source, bytes):
        view = memoryview(source)
        source = (bytes(view[at : at + CHUNK_BYTES]) for at in range(0, len(view), CHUNK_BYTES))
    for chunk in source:
        yield chunk
        await asyncio.sleep(0)


class Scratch:
    """Temporary storage for the replacement bodies that sinks write for one message, until it is queued or refused."""

    def __init__(self, begin_file: Callable[[], SpoolWriter] | None, inline_bytes: int = 0) -> None:
        """Use `begin_file` to create spool files for large bodies. Without it, all bodies are kept in memory.

        `inline_bytes` is the size of the message if that is in memory.
        """
        self._begin_file = begin_file
        self._memory_bytes_max = inline_bytes + MEMORY_BYTES_MAX
        self._kept: list[MailData] = []
        self._closed = False
        self.fault: StoreError | None = None
        """The disk error that occurred while a sink's new body was being stored, or None.

        Such an error does not count as a failure of the sink.
        """

    async def keep(self, source: Source) -> NewBody:
        """Store a new body with CRLF line ends and stuffed dots.

        Raises StoreError, ValueError if the body exceeds `BODY_BYTES_MAX`, and RuntimeError after `close`.
        """
        lines = TextChunks(repair=True)
        eight_bit = False

        async def text() -> AsyncIterator[bytes]:
            nonlocal eight_bit
            async for chunk in chunks_of(source):
                out = lines.feed(chunk)
                eight_bit = eight_bit or not out.isascii()
                yield out
            yield lines.finish()

        data = await self.keep_raw(text())
        return NewBody(data, eight_bit)

    async def keep_converted(self, chunks: AsyncIterable[bytes]) -> NewBody:
        """Store a body that is 7-bit text with CRLF already, and stuff its dots. Raises the same errors as `keep`."""
        dots = DotStuffing()
        data = await self.keep_raw(dots.feed(chunk) async for chunk in chunks)
        return NewBody(replace(data, has_no_dots=not dots.dots_count, is_plain=True), eight_bit=False)

    async def keep_raw(self, chunks: AsyncIterable[bytes]) -> MailData:
        """Store `chunks` unchanged, in memory if they are small and otherwise in a spool file.

        Raises StoreError, ValueError if they exceed `BODY_BYTES_MAX`, and RuntimeError after `close`.
        """
        if self._closed:
            raise RuntimeError("the message has been answered and can no longer be changed")
        small = bytearray()
        writer = None
        size = 0
        try:
            async for chunk in chunks:
                size += len(chunk)
                if size > BODY_BYTES_MAX:
                    raise ValueError(f"a body of more than {BODY_BYTES_MAX} bytes")
                if writer is None and size > self._memory_bytes_max and self._begin_file is not None:
                    writer = self._begin_file()
                    writer.write(bytes(small))
                    small.clear()
                if writer is None:
                    small += chunk
                else:
                    writer.write(chunk)
            if writer is None:
                return MailData(size, inline=bytes(small))
            data = await writer.commit(b"")
            writer = None
        except StoreError as error:
            self.fault = error
            raise
        finally:
            if writer is not None:
                await writer.abort()
        self._kept.append(data)
        return data

    async def close(self) -> None:
        """Remove all files, and refuse further bodies."""
        self._closed = True
        for data in self._kept:
            await discard(data)
