"""Builds a recipient's copy of a message in the form that mailboxes and local programs expect.

The envelope is recorded in header fields. Lines end with LF, except in BINARYMIME messages, which stay unchanged.
"""

from collections.abc import AsyncGenerator, Sequence

from smtp_edge.sinks.api import BodyType, Delivery, Recipient

WRITE_BYTES = 256 * 1024
"""The approximate number of bytes that are written to a file at once."""


async def build_local_copy(delivery: Delivery, recipient: Recipient) -> AsyncGenerator[bytes]:
    """Yield a recipient's copy in pieces of about `WRITE_BYTES`. Raises MailDataLost."""
    fields = f"Return-Path: <{delivery.envelope.sender}>\r\nDelivered-To: {recipient.address}\r\n"
    binary = delivery.envelope.body_type is BodyType.BINARY_MIME
    piece = [fields.encode("utf-8", "surrogateescape"), build_original_to(delivery, recipient)]
    length = 0
    async for chunk in delivery.content():
        piece.append(chunk)
        length += len(chunk)
        if length >= WRITE_BYTES and not chunk.endswith(b"\r"):
            yield _join(piece, binary)
            piece = []
            length = 0
    yield _join(piece, binary)


def build_original_to(delivery: Delivery, recipient: Recipient) -> bytes:
    """Return the field with the address that the client has named for a recipient, before any alias."""
    return f"X-Original-To: {delivery.original_of(recipient)}\r\n".encode("utf-8", "surrogateescape")


def _join(piece: Sequence[bytes], binary: bool) -> bytes:
    joined = b"".join(piece)
    return joined if binary else joined.replace(b"\r\n", b"\n")
