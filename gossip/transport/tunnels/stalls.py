"""Bounds the number of tunnels whose receiver does not read. Each of them occupies under 2 MiB of buffers."""

import time

from gossip.transport.tunnels.streams import Stream

STALL_S = 0.5
"""A write that takes longer than this is stalled."""
STALLS_MAX = 24
"""Most stalled writes at one node. Beyond that, the tunnels that have been stalled longest are closed."""


class Stalls:
    """Follows the writes of all tunnels that a node carries."""

    def __init__(self) -> None:
        self._began_at: dict[Stream, float] = {}
        """When each unfinished write began, the oldest first."""

    def watch(self, stream: Stream) -> Stream:
        """Return a stream that does the same, but whose writes count here."""

        async def write(chunk: bytes) -> None:
            self._began_at[watched] = time.monotonic()
            try:
                await stream.write(chunk)
            finally:
                del self._began_at[watched]

        watched = Stream(stream.read, write)
        return watched

    def list_excess(self) -> list[Stream]:
        """Return the watched streams whose tunnels must be closed."""
        now = time.monotonic()
        return [stream for stream, began_at in self._began_at.items() if now - began_at > STALL_S][:-STALLS_MAX]
