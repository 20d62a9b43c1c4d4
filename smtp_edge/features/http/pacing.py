"""Passes a connection's input to the HTTP parser in turns, so that no client can occupy the event loop.

The parser's work grows with the lines of its input, and hardly with the bytes. A body with chunks of one byte has a
line in every three bytes, and one read of it would take a tenth of a second.
"""

import asyncio
from collections.abc import Callable
from typing import Any

from smtp_edge.base.runtime.chunk_line import chunk_line
from smtp_edge.base.smtp.line_ends import count_lines

PIECE_BYTES = 16 * 1024
"""The most input that the parser gets at once, and so the most that an error can quote."""
TURN_LINES = 4096
"""After this many lines, other connections have their turn. A higher value lets a client delay them for longer."""


class PacedTransport:
    """Takes the place of the transport `wire` for aiohttp. `parse` is called with the pieces of the input.

    It holds at most one read, because the wire is paused until that is parsed.
    """

    def __init__(self, wire: asyncio.Transport, parse: Callable[[bytes], None]) -> None:
        self._wire = wire
        self._parse = parse
        self._unparsed = bytearray()
        self._lines = 0
        """The lines that were parsed since other connections last had their turn."""
        self._is_paused = False
        """True while aiohttp wants no input."""
        self._awaits_turn = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._wire, name)

    def feed(self, data: bytes) -> None:
        """Parse input now, or as much of it as fits into this turn."""
        self._unparsed += data
        if not self._awaits_turn:
            self._parse_some()

    def pause_reading(self) -> None:
        self._is_paused = True
        self._wire.pause_reading()

    def resume_reading(self) -> None:
        if self._is_paused:
            self._is_paused = False
            self._await_turn()

    def _await_turn(self) -> None:
        if not self._awaits_turn:
            self._awaits_turn = True
            chunk_line(asyncio.get_running_loop()).call(self._take_turn)

    def _take_turn(self) -> None:
        self._awaits_turn = False
        self._lines = 0
        self._parse_some()
        if self._wants_input() and not self._awaits_turn:
            self._wire.resume_reading()

    def _parse_some(self) -> None:
        while self._unparsed and self._wants_input() and self._lines < TURN_LINES:
            piece = bytes(self._unparsed[:PIECE_BYTES])
            del self._unparsed[:PIECE_BYTES]
            self._lines += count_lines(piece)
            self._parse(piece)
        if self._wants_input() and self._lines >= TURN_LINES:
            self._wire.pause_reading()
            self._await_turn()

    def _wants_input(self) -> bool:
        return not (self._is_paused or self._wire.is_closing())
