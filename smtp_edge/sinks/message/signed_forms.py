"""Fits a sink's new body to a message whose signature wraps its content, as that of S/MIME and PGP/MIME does.

A sink may have made the new body from the signed content (`Message.entity`), or from the whole body (`Message.body`).

    the new body is made from          STRIP and RESIGN use       ANNOTATE uses
    the signed content                 the new body               the old body, with the new one as its first part
    the whole of a multipart/signed    its first part             the new body
    the content of opaque S/MIME       the new body               the new body, because no signature can stay
    the whole of opaque S/MIME         nothing: it is refused     the new body if it is unchanged

The whole of a multipart/signed is recognised by its delimiter, which cannot occur in its parts (RFC 2046 section 5.1).
"""

import hashlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing

from smtp_edge.base.smtp.mime.mime_parameters import MediaType
from smtp_edge.sinks.message.mime import PieceKind, Walker
from smtp_edge.sinks.message.protected_mime import Entity, first_part
from smtp_edge.sinks.message.protection import ProtectedError

OpenBody = Callable[[], AsyncGenerator[bytes]]
"""Yields a body in chunks, without stuffed dots."""
SAMPLE_BYTES = 60
"""An S/MIME object is recognised by this many of its first bytes. They include its length, and fit a line of base64."""
ADVICE = "make the new body from `await message.entity()`, not from `message.body()`"


async def find_signed_part(body: OpenBody, media_type: MediaType) -> Entity | None:
    """Return the first part of a body, or None if the body lacks the form of this multipart/signed."""
    try:
        return await first_part(body, media_type)
    except ProtectedError:
        return None


async def check_part_edited(old: OpenBody, new: OpenBody, old_part: Entity, new_part: Entity) -> None:
    """Raise ProtectedError if all edits lie outside the signed part, so that they would vanish with the signature."""
    is_same_part = old_part.fields == new_part.fields and await _are_equal(old_part.body, new_part.body)
    if is_same_part and not await _are_equal(old, new):
        raise ProtectedError(f"the new text is outside the signed part, where nobody would see it: {ADVICE}")


async def check_opened(old: OpenBody, new: OpenBody, *, may_stay: bool) -> bool:
    """Return True if a new body does not contain the S/MIME object that is the old body.

    Otherwise raise ProtectedError, or return False if the object is unchanged and `may_stay`.
    """
    async with aclosing(old()) as chunks:
        sample = (await anext(chunks, b"")).lstrip()[:SAMPLE_BYTES]
    if len(sample) < SAMPLE_BYTES or not await _contains(new, sample):
        return True
    if may_stay and await _are_equal(old, new):
        return False
    raise ProtectedError(f"the body is an S/MIME object with the text inside: {ADVICE}")


async def replace_first_part(
    old: OpenBody, media_type: MediaType, new: OpenBody, header: bytes | None = None
) -> AsyncIterator[bytes]:
    """Yield the multipart `old` with `new` as the body of its first part, and with that part's `header` if given."""
    walker = Walker(media_type, depth_max=1)
    parts_count = 0
    async with aclosing(old()) as chunks:
        is_over = False
        while not is_over:
            chunk = await anext(chunks, None)
            is_over = chunk is None
            for piece in walker.finish() if chunk is None else walker.feed(chunk):
                parts_count += piece.kind is PieceKind.HEAD
                if parts_count == 1 and piece.kind is PieceKind.HEAD:
                    yield header or piece.raw
                    async for text in new():
                        yield text
                elif parts_count != 1 or piece.kind is not PieceKind.BODY:
                    yield piece.raw


async def _contains(body: OpenBody, sample: bytes) -> bool:
    text = b""
    async with aclosing(body()) as chunks:
        async for chunk in chunks:
            text = text[-len(sample) :] + chunk
            if sample in text:
                return True
    return False


async def _are_equal(one: OpenBody, other: OpenBody) -> bool:
    return await _compute_digest(one) == await _compute_digest(other)


async def _compute_digest(body: OpenBody) -> bytes:
    digest = hashlib.sha256()
    async for chunk in body():
        digest.update(chunk)
    return digest.digest()
