"""Gives every call to PostgreSQL a deadline, which signs of life put off.

TCP does not notice a server that hangs, or a proxy that has lost its server, because their kernels still answer. So a
connection is ended once a call has had no sign of life for `SILENT_S`. A sign of life is traffic on the connection, or
the server's word, on another connection, that it is working on the call. A slow commit or migration is therefore not
abandoned.
"""

import contextlib
import os
import socket
import struct
import time
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any

import psycopg

SILENT_S = 10.0
"""How long a call may go without a sign of life."""
ASK_SHARE = 0.25
"""The part of that time after which the server is asked about the call, and asked again."""
NO_ANSWER = "there is no answer, as from a server that hangs, or a pooler that is full or has no server"


@dataclass(frozen=True, slots=True)
class CallDeadline:
    """How long each call of a connection may take."""

    silent_s: float
    working_s: float = 0.0
    """For so long after its beginning, a call is waited for while `is_working` returns True."""
    is_working: Callable[[], bool] = lambda: False


class TimedConnection(psycopg.Connection[Any]):
    """A connection whose calls raise psycopg.OperationalError when its `patience` ends."""

    patience: CallDeadline
    _is_overdue = False

    def wait[T](self, gen: Generator[Any, Any, T], *arguments: Any, **keywords: Any) -> T:
        """Run one exchange with the server. psycopg waits nowhere else once it is connected."""
        try:
            return super().wait(self._time(gen), *arguments, **keywords)
        except psycopg.OperationalError:
            if self._is_overdue:
                raise psycopg.OperationalError(NO_ANSWER) from None
            raise

    def hang_up(self) -> None:
        """Shut the socket down, so that a thread that waits for the server gets an error.

        Closing it then discards what has not arrived, which the kernel would go on sending to a former primary.
        """
        with contextlib.suppress(psycopg.Error, OSError), socket.socket(fileno=os.dup(self.fileno())) as line:
            line.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            line.shutdown(socket.SHUT_RDWR)

    def _time[T](self, exchange: Generator[Any, Any, T]) -> Generator[Any, Any, T]:
        """Pass the steps of an exchange on. psycopg resumes it ten times a second, also if the socket is not ready."""
        patience = self.patience
        began_at = time.monotonic()
        alive_at = began_at
        asked_at = began_at
        try:
            wanted = next(exchange)
            while True:
                ready = yield wanted
                now = time.monotonic()
                is_time_to_ask = now - max(alive_at, asked_at) >= ASK_SHARE * patience.silent_s
                if ready:
                    alive_at = now
                elif is_time_to_ask and now - began_at < patience.working_s:
                    if patience.is_working():
                        alive_at = time.monotonic()
                    asked_at = time.monotonic()
                elif now - alive_at >= patience.silent_s:
                    self._is_overdue = True
                    self.hang_up()
                wanted = exchange.send(ready)
        except StopIteration as end:
            result: T = end.value
            return result
