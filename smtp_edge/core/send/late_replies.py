"""Listens on a session that its message has left, to tell a host that is slow from one that hangs.

Without that, every message would leave a host that always takes eight seconds for RCPT, and nobody would ever learn its
usual time. Nothing more is written to such a session.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from router.decision import Hop
from smtp_edge.core.send.connection.reply_stream import ReplyStream

LISTEN_S = 25.0
"""How long a late reply is awaited. With a higher value, still slower hosts are learned, and get mail."""


class LateReplies:
    """Keeps at most one abandoned session with each hop open, until its next reply."""

    def __init__(self) -> None:
        self._sessions: dict[Hop, tuple[ReplyStream, asyncio.TimerHandle]] = {}

    def listen(self, hop: Hop, stream: ReplyStream, on_reply: Callable[[], None]) -> None:
        """Take over a stream, call `on_reply` if a positive reply arrives in time, and close the stream."""
        if hop in self._sessions:
            stream.abort()
            return

        def hear() -> None:
            if stream.replies or stream.lost is not None:
                self._end(hop)
            if stream.replies and stream.replies[0].code < 400:
                on_reply()

        self._sessions[hop] = stream, asyncio.get_running_loop().call_later(LISTEN_S, self._end, hop)
        stream.follower = hear

    def close(self) -> None:
        for hop in list(self._sessions):
            self._end(hop)

    def _end(self, hop: Hop) -> None:
        stream, timer = self._sessions.pop(hop)
        timer.cancel()
        stream.follower = None
        stream.abort()
