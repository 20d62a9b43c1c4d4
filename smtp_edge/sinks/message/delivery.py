"""Defines `Delivery`, the read-only message that a sink receives when it performs final delivery."""

from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime

from smtp_edge.base.smtp.dot_stuffing import Unstuff
from smtp_edge.envelope import Envelope, Origin, Recipient
from smtp_edge.sinks.message.message import Content, Headers


@dataclass(frozen=True, slots=True)
class Delivery:
    """The argument of `Sink.deliver`: a read-only message with the recipients that the sink must deliver it to."""

    queue_id: str
    key: str
    """Identifies the message: it is the same on every node and for every attempt."""
    envelope: Envelope
    """The envelope with the recipients of this delivery."""
    received_at: datetime
    """When the first node received the message, as an aware UTC time."""
    attempts: int
    """The number of earlier attempts to deliver this message to these recipients."""
    client: str
    """Address, HELO name and user of the submitting client, separated by blanks. After an alias: the address."""
    _content: Content
    _received: bytes
    """The Received header that this node adds, in dot-stuffed form."""
    _sources: Mapping[str, Sequence[str]] = field(default_factory=dict, compare=False)
    """The addresses of the client that have led to each recipient, if sinks have changed any."""
    may_be_repeat: bool = True
    """False if no sink of any node can have had the message for these recipients, even just before a crash."""

    @property
    def origin(self) -> Origin:
        """Who has written the message."""
        return self.envelope.origin

    @property
    def size_bytes(self) -> int:
        """The size of the received message."""
        return self._content.data.size_bytes

    @property
    def headers(self) -> Headers:
        """The header of the message, without the Received field that this node adds."""
        return Headers(self._content.header.fields)

    def key_of(self, recipient: Recipient) -> str:
        """Return an id for one recipient's copy of the message, by which a sink can recognise a retry of that copy."""
        return f"{self.key}/{recipient.address}"

    def original_of(self, recipient: Recipient) -> str:
        """Return the first address that the client gave for a recipient, before any rewriting, alias or list."""
        return self._sources.get(recipient.address, [recipient.address])[0]

    async def content(self) -> AsyncIterator[bytes]:
        """Yield the whole message in chunks, with this node's trace field first and without stuffed dots.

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
