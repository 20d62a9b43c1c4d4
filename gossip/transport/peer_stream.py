"""One live gRPC stream with a peer, and the frames that wait for it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from datetime import datetime

from gossip.linkstate import NodeId
from smtpmesh.gossip.v1 import gossip_pb2 as pb

OUTBOX_MAX = 1000
"""Frames waiting for one peer; a peer that does not read at all is dropped, and repaired when it is back."""
OUTBOX_BLOCKED = 32
"""Frames waiting for one peer above which the machine holds back what is new, the newest version of each key."""
OUTBOX_OPEN = 4
"""Frames waiting for one peer at which the machine goes on."""


@dataclass(eq=False)
class PeerStream:
    """The shell's side of a gossip session."""

    peer: NodeId
    name: str
    """Of the peer, by its certificate."""
    address: str
    dialled: bool
    """By this node."""
    not_after: datetime
    """End of the peer's certificate, and of this session."""
    instance: int = 0
    """Names the peer's process (`gossip.transport.duplicate_identity`); 0 if the peer names none."""
    outbox: asyncio.Queue[pb.Frame | None] = field(default_factory=lambda: asyncio.Queue(OUTBOX_MAX))
    on_open: Callable[[], None] = lambda: None
    """Called when a blocked peer reads again."""
    blocked: bool = False
    closed: str = ""
    """Why this node closed it; empty while it is open, and if the peer closed it."""

    def finish(self, reason: str) -> None:
        """End the stream from this side, once the peer has all that waits."""
        self.closed = self.closed or reason
        if not self.outbox.full():
            self.outbox.put_nowait(None)

    def close(self, reason: str) -> None:
        """End the stream from this side at once."""
        self.closed = self.closed or reason
        while not self.outbox.empty():
            self.outbox.get_nowait()
        self.outbox.put_nowait(None)

    async def frames(self) -> AsyncIterator[pb.Frame]:
        """Frames to send, until the stream is closed."""
        while (frame := await self.outbox.get()) is not None:
            yield frame
            if self.blocked and self.outbox.qsize() <= OUTBOX_OPEN:
                self.blocked = False
                self.on_open()
