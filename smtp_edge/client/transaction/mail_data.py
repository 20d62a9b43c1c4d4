"""Mail data on its way out: by DATA as it is stored, dot-stuffed, or by BDAT without the stuffing (RFC 3030).

    DATA    prefix, mail data, `.`           in doubt from the write of the dot on
    BDAT    a chunk, its reply, ... the last in doubt from the write of the last chunk on

Spool files are streamed in constant memory. Each BDAT waits for its reply: so a refusal ends the transfer at once, and
no window has to be guessed.

The dot, or LAST, goes out only after the whole message. If a remote replies before that, a refusal is valid, and any
other reply is ignored. Either ends the session, because the next command could be taken for mail data. A spool file
that cannot be read whole raises MailDataLost before the end.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress

from smtp_edge.client.attempt import DeliveryJob
from smtp_edge.client.connection.reply_stream import OUT_OF_TURN, WITHHELD, ConnectionLost, ReplyStream
from smtp_edge.envelope import MailData
from smtp_edge.queue.spool_read import read_spooled
from smtp_edge.reply import Reply
from smtp_edge.smtp.dot_stuffing import Unstuff, unstuff

CHUNK_BYTES = 256 * 1024


class Withheld(ConnectionLost):
    """The end of the message was not sent, because it may be another relay's by now."""


async def send_stuffed(stream: ReplyStream, job: DeliveryJob, on_doubt: Callable[[], None]) -> Reply | None:
    """The mail data after a 354. `on_doubt` is called when the final dot is written.

    Returns a refusal that came earlier; then sending has stopped. ConnectionLost, also after any other early reply.
    """
    data = job.data
    if data.path is None and data.size_bytes <= CHUNK_BYTES:
        if stream.waiting:
            return await _read_early(stream)
        _send_end(stream, job, job.prefix, data.inline or b"", b".\r\n")
        on_doubt()
        if stream.full:
            await _drain_end(stream)
        return None
    try:
        stream.write(job.prefix)
        async with aclosing(_chunks(data)) as chunks:
            async for chunk in chunks:
                if stream.waiting:
                    return await _read_early(stream)
                stream.write(chunk)
                await stream.drain()
        if stream.waiting:
            return await _read_early(stream)
        _send_end(stream, job, b".\r\n")
    except ConnectionLost:
        if stream.waiting:  # it sent a reason
            return await _read_early(stream)
        raise
    on_doubt()
    if stream.full:
        await _drain_end(stream)
    return None


async def send_chunks(stream: ReplyStream, job: DeliveryJob, on_doubt: Callable[[], None]) -> Reply | None:
    """The mail data by BDAT. Returns the reply if a chunk before the last was refused; then sending has stopped."""
    waiting = job.prefix
    async with aclosing(_unstuffed(job.data)) as chunks:
        async for chunk in chunks:
            if waiting and len(waiting) + len(chunk) > CHUNK_BYTES:
                refused = await _send_chunk(stream, waiting)
                if refused is not None:
                    return refused
                waiting = b""
            waiting += chunk
    if stream.waiting:
        return await _read_early(stream)
    _send_end(stream, job, f"BDAT {len(waiting)} LAST\r\n".encode(), waiting)
    on_doubt()
    if stream.full:
        await _drain_end(stream)
    return None


def _send_end(stream: ReplyStream, job: DeliveryJob, *parts: bytes) -> None:
    """Write what completes the message. Withheld, ConnectionLost."""
    if not job.is_own():
        raise Withheld(WITHHELD)
    stream.write(*parts)


async def _send_chunk(stream: ReplyStream, chunk: bytes) -> Reply | None:
    """One chunk that is not the last; the reply if it is a refusal."""
    if stream.waiting:
        return await _read_early(stream)
    stream.write(f"BDAT {len(chunk)}\r\n".encode(), chunk)
    reply = await stream.read_reply()
    return None if reply.positive else reply


async def _drain_end(stream: ReplyStream) -> None:
    """Ignore errors after the end of a message: the reply may have arrived before the connection was lost."""
    with suppress(ConnectionLost):
        await stream.drain()


async def _read_early(stream: ReplyStream) -> Reply:
    """A reply before the remote has the message: a refusal, else ConnectionLost. It ends the session."""
    reply = await stream.read_reply()
    stream.abort()
    if reply.transient or reply.permanent:
        return reply
    raise ConnectionLost(OUT_OF_TURN)


async def _chunks(data: MailData) -> AsyncGenerator[bytes | memoryview, None]:
    """The mail data as it is stored. MailDataLost."""
    if data.path is None:
        whole = memoryview(data.inline or b"")
        for start in range(0, len(whole), CHUNK_BYTES):
            yield whole[start : start + CHUNK_BYTES]
        return
    async with aclosing(read_spooled(data, data.path, CHUNK_BYTES)) as chunks:
        async for chunk in chunks:
            yield chunk


async def _unstuffed(data: MailData) -> AsyncGenerator[bytes, None]:
    if data.path is None:
        yield unstuff(data.inline or b"")
        return
    dots = Unstuff()
    async with aclosing(read_spooled(data, data.path, CHUNK_BYTES)) as chunks:
        async for chunk in chunks:
            yield dots.feed(chunk)
    yield dots.finish()
