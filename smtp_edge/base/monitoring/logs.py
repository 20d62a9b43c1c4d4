"""Sets up structlog to write a node's log to standard error, as JSON or as text.

Warnings and errors of libraries that use the standard `logging` module appear in the same format.

A line that cannot be written, because the disk is full or the reader has gone, is dropped. Logging never raises,
because an exception could end a task after it has delivered a message and before it has recorded that. In a node
it never blocks either (log_stream.py).

`info` and `debug` lines are collected for a moment and written together, because formatting and writing many lines
costs little more than a few. Warnings and errors are written at once, after the lines before them. The events that are
logged for every message (`record_writer`) are also formatted in batches, when they are written.
"""

import asyncio
import atexit
import logging
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from typing import Any, ClassVar, Literal, TextIO

import msgspec
import structlog

from smtp_edge.base.monitoring.local_parts import hide_local_parts
from smtp_edge.base.monitoring.log_formats import ColouredFormat, JsonFormat, LineFormat, Record, TextFormat
from smtp_edge.base.monitoring.log_stream import LogStream

LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}
GATHER_S = 0.02
"""How long `info` and `debug` lines are collected before they are written together."""
BUSY_LINES = 10
"""If this many lines have arrived after `GATHER_S`, the node is under load, and collects for longer."""
BUSY_GATHER_S = 0.08
"""The additional time for which lines are collected under load."""
GATHER_LINES_MAX = 500
"""When this many lines have been collected, they are written at once."""

Deferred = tuple[Record, float]
"""A log event that is formatted only when it is written, and the time at which it happened."""


class Outlet:
    """The logger that structlog wraps. It has a method for each level, and writes formatted lines in batches."""

    def __init__(self, stream: TextIO) -> None:
        self.stream = stream
        self.format: LineFormat = TextFormat("")
        self._lines: list[str | Deferred] = []
        self._lock = threading.RLock()
        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop that will write the collected lines."""

    def write_soon(self, line: str | Deferred) -> None:
        """Collect a log line to be written shortly with others. If no event loop is running, write it at once."""
        self._lines.append(line)
        if len(self._lines) >= GATHER_LINES_MAX:
            self.flush()
        elif (loop := self._loop) is None or not loop.is_running():
            self._flush_later()

    def _flush_later(self) -> None:
        """Schedule the writing of the collected lines on the running event loop. Without a loop, write them now."""
        try:
            self._loop = loop = asyncio.get_running_loop()
        except RuntimeError:
            self.flush()
        else:
            loop.call_later(GATHER_S, self._flush_unless_busy, loop)

    def _flush_unless_busy(self, loop: asyncio.AbstractEventLoop) -> None:
        if len(self._lines) < BUSY_LINES:
            self.flush()
        else:
            loop.call_later(BUSY_GATHER_S, self.flush)

    def write_now(self, line: str) -> None:
        """Write the line at once."""
        self._lines.append(line)
        self.flush()

    def flush(self) -> None:
        """Write the collected lines. Thread-safe."""
        with self._lock:
            self._loop = None
            lines = self._lines[:]
            del self._lines[: len(lines)]  # other threads append without the lock
            if lines:
                text = "\n".join(_compose(lines, self.format)) + "\n"
                with suppress(OSError, ValueError):  # ValueError: the stream is closed
                    self.stream.write(text)
                    self.stream.flush()

    debug = info = write_soon
    warning = error = critical = exception = log = msg = write_now


class _Reemit(logging.Handler):
    """Passes records of the standard library's loggers to structlog."""

    def emit(self, record: logging.LogRecord) -> None:
        # Event library: A library has logged a warning or an error.
        structlog.get_logger().log(
            record.levelno, "library", logger=record.name, message=record.getMessage(), exc_info=record.exc_info
        )


class Leveled(structlog.BoundLoggerBase):
    """A logger that checks the log level at each call, so that a change of the level also affects existing loggers."""

    writes_info: ClassVar[bool] = False
    hides_local_parts: ClassVar[bool] = False

    def write_record(self, record: Record) -> None:
        """Log a record at the level `info`. Its line is formatted when it is written."""
        if not Leveled.writes_info:
            return
        if Leveled.hides_local_parts:  # only this way leads through the processors
            self._proxy_to_logger("info", record.event, **msgspec.structs.asdict(record))
        else:
            _OUTLET.write_soon((record, time.time()))


def record_writer(log: Any) -> Callable[[Record], None]:
    """Return a function that logs records at the level `info`.

    In a node, their lines are formatted when they are written. If somebody else has configured structlog, as the
    simulator does, the function calls `log.info`.
    """
    write_record = getattr(log, "write_record", None)
    return write_record or (lambda record: log.info(record.event, **msgspec.structs.asdict(record)))


def round_s(seconds: float, parts: int = 10_000) -> float:
    """Round a duration to a multiple of 1/`parts` seconds. This is faster than `round`."""
    return (seconds * parts + 0.5) // 1 / parts


def _compose(lines: list[str | Deferred], form: LineFormat) -> list[str]:
    """Return all lines as text, in order. Records of the same class are formatted together."""
    groups: defaultdict[type[Record], list[Deferred]] = defaultdict(list)
    for line in lines:
        if isinstance(line, tuple):
            groups[type(line[0])].append(line)
    texts = {kind: iter(form.render_all(*zip(*group, strict=True))) for kind, group in groups.items()}
    return [next(texts[type(line[0])]) if isinstance(line, tuple) else line for line in lines]


_STEPS: list[structlog.typing.Processor] = []
"""The processors of structlog. Loggers keep a reference to this list, so changing it affects all of them."""
_OUTLET = Outlet(sys.stderr)


def flush_logs() -> None:
    """Write the collected lines; call it before the process ends."""
    _OUTLET.flush()
    if isinstance(_OUTLET.stream, LogStream):
        _OUTLET.stream.drain()


atexit.register(flush_logs)


def _choose_format(form: Literal["json", "console"], node: str) -> LineFormat:
    if form == "json":
        return JsonFormat(node)
    return ColouredFormat(node) if sys.stderr.isatty() else TextFormat(node)


def configure_logs(form: Literal["json", "console"], level: str, node: str, hides_local_parts: bool = False) -> None:
    """Configure logging for the process, at the start or later; `node` is on every line."""
    _OUTLET.flush()
    _OUTLET.stream = sys.stderr
    _OUTLET.format = _choose_format(form, node)
    _STEPS[:] = [hide_local_parts, _OUTLET.format] if hides_local_parts else [_OUTLET.format]
    Leveled.hides_local_parts = hides_local_parts
    for name, method in vars(structlog.make_filtering_bound_logger(LEVELS[level])).items():
        if not name.startswith("__"):
            setattr(Leveled, name, method)
    Leveled.writes_info = LEVELS[level] <= logging.INFO
    structlog.configure(
        processors=_STEPS,
        wrapper_class=Leveled,
        logger_factory=lambda *_: _OUTLET,
        cache_logger_on_first_use=True,
    )
    logging.basicConfig(handlers=[_Reemit()], level=logging.WARNING, force=True)
