"""Keeps the body of a request until its message is handed over: in memory, or else in a file without a name.

As with SMTP, a large body stays in memory only while `ReceiveMemory` has room for it. Nobody waits for that room, so
slow clients that fill it only make others use files.
"""

import tempfile
from pathlib import Path

from smtp_edge.core.receive.data.receive_memory import ReceiveMemory
from smtp_edge.core.receive.data.writer import KEPT_BYTES_MAX

SMALL_BYTES = 64 * 1024
"""So much of a body always stays in memory. The limit on connections bounds the sum."""


class RequestBody:
    """The body of one request, in `file`. `declared_bytes` is its Content-Length, or 0. Call `close` at the end."""

    def __init__(self, memory: ReceiveMemory, folder: Path, declared_bytes: int) -> None:
        self.file = tempfile.SpooledTemporaryFile(dir=str(folder))  # noqa: SIM115  (`close` closes it)
        self.size_bytes = 0
        """The bytes received so far."""
        self._memory = memory
        self._declared_bytes = declared_bytes
        self._taken_bytes = 0
        self._is_in_memory = True

    def add(self, piece: bytes) -> None:
        """Append a piece that has arrived. Raises OSError."""
        self.size_bytes += len(piece)
        if self._is_in_memory and not self._reserve_memory():
            self._is_in_memory = False
            self.file.rollover()
            self._give_back()
        self.file.write(piece)

    def close(self) -> None:
        """Delete the body, and release its memory. A second call does nothing."""
        self._give_back()
        self.file.close()

    def _reserve_memory(self) -> bool:
        """Reserve memory for all that has arrived. Return False if the body has to go to a file."""
        if self.size_bytes <= SMALL_BYTES:
            return True
        if max(self.size_bytes, self._declared_bytes) > KEPT_BYTES_MAX:
            return False
        if not self._memory.take_large(self.size_bytes - self._taken_bytes):
            return False
        self._taken_bytes = self.size_bytes
        return True

    def _give_back(self) -> None:
        self._memory.give_back_large(self._taken_bytes)
        self._taken_bytes = 0
