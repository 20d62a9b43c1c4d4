"""Packs the names of the classes that a link serves into its advertisement. This module does no I/O.

A link lists up to `PLAIN_MAX` names as they are. Further names are compressed, so that a thousand long ones fit into
one record.
"""

import zlib
from bisect import bisect_right
from functools import lru_cache

PLAIN_MAX = 256
COUNT_MAX = 2000
"""Most classes of one link. With a higher value, each change of such a link costs more gossip."""
BYTES_MAX = 54 * 1024
"""The most that the names of one link take. The rest of `codec.BODY_BYTES_MAX` is for its refusals and other fields."""
UNPACKED_BYTES_MAX = COUNT_MAX * 1024


@lru_cache(maxsize=32)
def pack(names: tuple[str, ...]) -> bytes:
    """Return printable names as compressed lines, or no bytes if there are none."""
    return zlib.compress("\n".join(names).encode("utf-8", "replace")) if names else b""


def unpack(packed: bytes) -> list[str]:
    """Return the names that `pack` was given, as far as a link may have them. Raises ValueError."""
    if not packed:
        return []
    reader = zlib.decompressobj()
    try:
        text = reader.decompress(packed, UNPACKED_BYTES_MAX)
    except zlib.error as error:
        raise ValueError(str(error)) from error
    if not reader.eof:
        raise ValueError("the names are incomplete or too long")
    return text.decode().split("\n", COUNT_MAX)[: COUNT_MAX - PLAIN_MAX]


@lru_cache(maxsize=1024)
def count_fitting(names: tuple[str, ...]) -> int:
    """Return how many of the first names can be advertised with one link."""

    def measure_bytes(count: int) -> int:
        plain_bytes = sum(3 + len(name.encode("utf-8", "replace")) for name in names[: min(count, PLAIN_MAX)])
        return plain_bytes + len(pack(names[PLAIN_MAX:count]))

    wanted = min(len(names), COUNT_MAX)
    if measure_bytes(wanted) <= BYTES_MAX:
        return wanted
    return bisect_right(range(wanted), BYTES_MAX, key=measure_bytes) - 1
