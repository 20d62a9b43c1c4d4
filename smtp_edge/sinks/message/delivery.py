"""A message at its destination, as `deliver` sinks see it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import datetime

from smtp_edge.envelope import Envelope, Recipient
from smtp_edge.sinks.message.message import Content, Headers
from smtp_edge.smtp.dot_stuffing import Unstuff


@dataclass(frozen=True, slots=True)
class Delivery:
    """A message as `deliver` sees it. It cannot be changed."""

    queue_id: str
    key: str
    """Identifies the message: it is the same on every relay and for every attempt."""
    envelope: Envelope
    """The envelope with the recipients of this delivery."""
    received_at: datetime
    """When the first relay received the message, as an aware UTC time."""
    attempts: int
    """Number of earlier attempts."""
    client: str
    """Address, HELO name and user of the submitting client, separated by blanks."""
    _content: Content
    _received: bytes
    """The Received header that this relay adds, in dot-stuffed form."""

    @property
    def size_bytes(self) -> int:
        """The size of the received message."""
        return self._content.data.size_bytes

    @property
    def headers(self) -> Headers:
        """The header of the message, without this relay's trace field."""
        return Headers(self._content.header.fields)

    def key_of(self, recipient: Recipient) -> str:
        """Return a key for the copy of one recipient, which may be retried separately."""
        return f"{self.key}/{recipient.address}"

    async def content(self) -> AsyncIterator[bytes]:
        """Yield the whole message in chunks, with this relay's trace field first and without stuffed dots.

        The sink has to add the Return-Path field (RFC 5321 section 4.4). Raises MailDataLost.
        """
        unstuff = Unstuff()
        yield unstuff.feed(self._received)
        async for chunk in self._content.all():
            yield unstuff.feed(chunk)
        yield unstuff.finish()

    async def read(self) -> bytes:
        """Return the whole message at once. Use `content` for mail that may be large."""
        return b"".join([chunk async for chunk in self.content()])
