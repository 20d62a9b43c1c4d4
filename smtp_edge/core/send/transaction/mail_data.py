"""Cuts large mail data into the pieces that are written to a connection.

Mail data is stored dot-stuffed. It follows DATA as it is, and is unstuffed for BDAT (RFC 3030). A spool file is read in
constant memory. If the file cannot be read completely, MailDataLost is raised before the last piece.
"""

from collections.abc import AsyncGenerator
from contextlib import aclosing

from smtp_edge.base.smtp.dot_stuffing import Unstuff
from smtp_edge.base.storage.spool import read_stored
from smtp_edge.core.send.attempt import DeliveryJob

CHUNK_BYTES = 256 * 1024
FINAL_DOT = b".\r\n"

Pieces = AsyncGenerator[tuple[bytes, bool]]
"""A generator of the pieces of a message to write to a connection, each with a flag that marks the last one."""


def build_chunk(content: bytes, *, last: bool) -> bytes:
    """Return a BDAT command followed by its content."""
    return b"BDAT %d%b\r\n%b" % (len(content), b" LAST" if last else b"", content)


async def read_stuffed(job: DeliveryJob) -> Pieces:
    """Yield the trace fields, the stored mail data and the final dot."""
    yield job.prefix, False
    async with aclosing(read_stored(job.data, CHUNK_BYTES)) as blocks:
        async for block in blocks:
            yield block, False
    yield FINAL_DOT, True


async def read_chunks(job: DeliveryJob) -> Pieces:
    """Yield the trace fields and the unstuffed mail data as BDAT chunks."""
    dots = Unstuff()
    pending = job.prefix
    async with aclosing(read_stored(job.data, CHUNK_BYTES)) as blocks:
        async for block in blocks:
            content = dots.feed(block)
            if pending and len(pending) + len(content) > CHUNK_BYTES:
                yield build_chunk(pending, last=False), False
                pending = b""
            pending += content
    yield build_chunk(pending + dots.finish(), last=True), True


async def read_content(job: DeliveryJob) -> bytes:
    """Return the trace fields and the unstuffed mail data in one piece. Raises MailDataLost."""
    dots = Unstuff()
    blocks = [dots.feed(block) async for block in read_stored(job.data, CHUNK_BYTES)]
    return b"".join([job.prefix, *blocks, dots.finish()])
