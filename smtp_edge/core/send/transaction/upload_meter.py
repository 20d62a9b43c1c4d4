"""Measures the progress of mail data on a connection, for the router's lines (`router.links.bandwidth`)."""

import math

from router.uploads import Progress
from smtp_edge.core.send.connection.reply_stream import ReplyStream
from smtp_edge.core.send.connection.tcp_state import TcpState

MOVING_S = 1.0
"""An upload counts as moving for this long after its last progress. It takes longer to find that a host is dead."""


class UploadMeter:
    """Counts the bytes of one message that its next hop has acknowledged.

    It is created at the first report, so that a quick upload costs no system call. What has passed before then is
    counted at the end.
    """

    def __init__(self, stream: ReplyStream, size_bytes: int, began: float) -> None:
        self._stream = stream
        self._began = began
        self._acknowledged_bytes: int | None = None
        self.unsent_bytes = size_bytes
        self.moved_at = -math.inf
        """When the upload last made progress, apart from what had passed before the first report."""

    def is_moving(self, now: float) -> bool:
        return now - self.moved_at < MOVING_S

    def measure(self, state: TcpState, now: float, *, is_written: bool, is_first: bool = True) -> Progress:
        """Return the progress. `is_written` says that the socket has been given the end of the message.

        Unless the message `is_first` on its connection, what has passed belongs to an earlier one.
        """
        before = self._acknowledged_bytes
        self._acknowledged_bytes = state.acknowledged_bytes
        passed_bytes = state.acknowledged_bytes - before if before is not None and is_first else 0
        if passed_bytes and self.unsent_bytes:
            self.moved_at = now
            self._stream.note_progress()
        self.unsent_bytes = max(0, self.unsent_bytes - passed_bytes)
        # The last packet may stay unacknowledged until the reply.
        if is_written and not state.buffered_bytes and state.packets_in_network <= 1:
            self.unsent_bytes = 0
        return Progress(
            self.unsent_bytes,
            now - self._began,
            state.round_trip_s,
            is_in_network=self.unsent_bytes > 0 and state.packets_in_network > 0,
            is_window_closed=state.buffered_bytes > 0 and not state.packets_in_network,
        )
