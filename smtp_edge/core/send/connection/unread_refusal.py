"""Recovers a refusal that a server sent just before it reset the connection.

A server may refuse a large message in the middle, typically with 552, and close at once. The next write then fails, and
the event loop closes the socket without reading the reply that has arrived. The message would be sent again and again.
A second descriptor keeps the socket open, so that the reply can still be read.
"""

import contextlib
import os
import re

from smtp_edge.base.replies.parsing import build_reply
from smtp_edge.core.send.connection.reply_stream import REPLY_BYTES_MAX, ReplyStream
from smtp_edge.core.send.tls.sessions import ResumingTls
from smtp_edge.reply import Reply

_REFUSAL = re.compile(r"(?:[45]\d\d-.*\n)*[45]\d\d(?: .*|\r)?\n", re.ASCII)


class UnreadRefusal:
    """Keeps the socket of a connection open while large mail data is sent. Call `close` when the transaction ends."""

    def __init__(self, stream: ReplyStream) -> None:
        self._tls = stream.info("ssl_object")
        self._descriptor = -1
        if stream.is_open and (sock := stream.info("socket")) is not None:
            with contextlib.suppress(OSError):  # without a free descriptor, such a message is only retried
                self._descriptor = os.dup(sock.fileno())

    def read(self) -> Reply | None:
        """Return the complete negative reply that is left unread on a lost connection, or None. Never blocks."""
        try:
            data = os.read(self._descriptor, REPLY_BYTES_MAX)
        except OSError:
            return None
        if self._tls is not None:
            data = self._tls.decrypt(data) if isinstance(self._tls, ResumingTls) else b""
        match = _REFUSAL.match(data.decode("utf-8", "replace"))
        if match is None:
            return None
        return build_reply([(int(line[:3]), line[4:].rstrip("\r")) for line in match[0].split("\n")[:-1]])

    def close(self) -> None:
        """Give up the second descriptor."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1
