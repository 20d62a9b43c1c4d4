"""Builds the mail data of a message, in memory or in the spool."""

from pathlib import Path

from smtp_edge.base.smtp.dot_stuffing import DotStuffing
from smtp_edge.base.storage.spool import Spool
from smtp_edge.core.receive.data.repair import find_header_end
from smtp_edge.envelope import HEADER_KEPT_MAX, MailData


def inline(text: bytes) -> MailData:
    """Return the mail data as a session would hold it in memory."""
    stuffed = DotStuffing().feed(text)
    header = stuffed[: find_header_end(stuffed) or len(stuffed)]
    return MailData(len(stuffed), inline=stuffed, header=header[:HEADER_KEPT_MAX])


async def spooled(text: bytes, directory: Path) -> MailData:
    data = inline(text)
    assert data.inline is not None
    writer = Spool(directory).begin()
    writer.write(data.inline)
    return await writer.commit(data.header)
