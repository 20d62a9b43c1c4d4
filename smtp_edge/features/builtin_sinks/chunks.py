"""Cuts the content of a message into pieces of the size that a sink's protocol or storage needs."""

from collections.abc import AsyncIterable, AsyncIterator


async def regroup(chunks: AsyncIterable[bytes], size: int) -> AsyncIterator[bytes]:
    """Yield the bytes of `chunks` again in pieces of `size` bytes. Only the last piece may be shorter."""
    kept = bytearray()
    async for chunk in chunks:
        kept += chunk
        while len(kept) >= size:
            yield bytes(kept[:size])
            del kept[:size]
    if kept:
        yield bytes(kept)
