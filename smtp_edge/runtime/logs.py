"""Logging: one line per finished thing, to standard error, as JSON or as text.

Warnings and errors of libraries that use the standard `logging` module appear in the same form.

A line that cannot be written (a full disk, a reader that has gone) is lost and counted. It never raises, or it could
end a task between a delivery and its record.

`info` and `debug` lines are collected for up to `GATHER_S` and written together, because a system call for each line
was a twelfth of a message's processor time. Warnings and errors are written at once, after the lines before them.
The lines that each message has are even composed then (`lazy_info`): code that runs many times in a row stays in the
processor's caches.
"""

from __future__ import annotations

import asyncio
import atexit
import json
import logging
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, ClassVar, Literal, TextIO

import structlog

LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}
GATHER_S = 0.02
GATHER_LINES_MAX = 500
EVENT_WIDTH = 24
"""Width to which event names are padded."""
AT = "_at"
"""Key of the time of an event whose line is composed later."""

Describe = Callable[[], dict[str, Any]]
"""Returns the fields of a line, from values that do not change."""


class Lossy:
    """A text stream whose writes never fail."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self.lost = 0
        """Lines that could not be written."""

    def write(self, text: str) -> int:
        """Write, or count a lost line."""
        try:
            return self._stream.write(text)
        except (OSError, ValueError):  # ValueError: it is closed
            self.lost += 1
            return len(text)

    def flush(self) -> None:
        """Flush, or count a lost line."""
        try:
            self._stream.flush()
        except (OSError, ValueError):
            self.lost += 1

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


class Outlet:
    """Writes finished lines: the logger that structlog wraps, with a method for each level."""

    def __init__(self, stream: Lossy) -> None:
        self.stream = stream
        self._lines: list[str | Callable[[], str]] = []
        self._lock = threading.RLock()
        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop that will write the collected lines."""

    def write_soon(self, line: str | Callable[[], str]) -> None:
        """Write the line, or what it returns then, within `GATHER_S`; at once without an event loop."""
        with self._lock:
            self._lines.append(line)
        if len(self._lines) >= GATHER_LINES_MAX:
            self.flush()
            return
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            self.flush()
            return
        if self._loop is not loop:
            self._loop = loop
            loop.call_later(GATHER_S, self.flush)

    def write_now(self, line: str) -> None:
        """Write the line at once."""
        with self._lock:
            self._lines.append(line)
        self.flush()

    def flush(self) -> None:
        """Write the collected lines. Thread-safe."""
        with self._lock:
            self._loop = None
            lines, self._lines = self._lines, []
            if lines:
                self.stream.write("\n".join([line if isinstance(line, str) else line() for line in lines]) + "\n")
                self.stream.flush()

    debug = info = write_soon
    warning = error = critical = exception = log = msg = write_now


class _Reemit(logging.Handler):
    """Passes records of the standard library's loggers to structlog."""

    def emit(self, record: logging.LogRecord) -> None:
        structlog.get_logger().log(
            record.levelno, "library", logger=record.name, message=record.getMessage(), exc_info=record.exc_info
        )


def escape(_logger: object, _method: str, event: structlog.typing.EventDict) -> structlog.typing.EventDict:
    """Escape control characters: text from outside could move a terminal's cursor."""
    for key, value in event.items():
        if type(value) is str and not value.isprintable():
            event[key] = _printable(value)
    return event


def _printable(text: str) -> str:
    return "".join(sign if sign.isprintable() else ascii(sign)[1:-1] for sign in text)


class Leveled(structlog.BoundLoggerBase):
    """A logger whose methods follow the current level, also for loggers that exist already."""

    finish_info: ClassVar[structlog.typing.Processor | None] = None
    """Composes a line; None if the level is above `info`."""

    def later(self, event: str, describe: Describe) -> None:
        """See `lazy_info`."""
        if Leveled.finish_info is not None:
            _OUTLET.write_soon(partial(_compose, Leveled.finish_info, event, describe, time.time()))


def lazy_info(log: Any) -> Callable[[str, Describe], None]:
    """A function like `log.info(event, **describe())`. A node calls `describe` when it writes the line, if it does.

    Where others have configured structlog, such as the simulator, it is just that.
    """
    return getattr(log, "later", None) or (lambda event, describe: log.info(event, **describe()))


def _compose(finish: structlog.typing.Processor, event: str, describe: Describe, at: float) -> str:
    try:
        fields = describe()
    except Exception as error:  # it must not take the other lines with it
        fields = {"exc_info": error}
    fields["event"], fields[AT] = event, at
    return str(finish(None, "info", fields))


_STEPS: list[structlog.typing.Processor] = []
"""Processors of a line. Loggers keep this list, so that a change of it affects all of them."""
_OUTLET = Outlet(Lossy(sys.stderr))


def flush_logs() -> None:
    """Write the collected lines; call it before the process ends."""
    _OUTLET.flush()


atexit.register(flush_logs)


class LineTimestamp:
    """Formats times as RFC 3339 in UTC with microseconds; caches the part up to the second."""

    def __init__(self) -> None:
        self._second, self._text = -1, ""

    def at(self, now: float) -> str:
        """The time of `now` seconds since 1970."""
        second = int(now)
        if second != self._second:
            self._second, self._text = second, time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(second))
        return f"{self._text}.{int((now - second) * 1_000_000):06d}Z"


def _finish_json(node: str) -> structlog.typing.Processor:
    """One processor for everything, for speed: each message has two lines."""
    encode, stamp = json.JSONEncoder(default=repr).encode, LineTimestamp()

    def finish(logger: object, method: str, event: structlog.typing.EventDict) -> str:
        event["level"] = method
        event["timestamp"] = stamp.at(event.pop(AT, None) or time.time())
        event["node"] = node
        exception = event.pop("exc_info", None)
        line = encode(event)
        if exception or "\\" in line or "\x7f" in line:  # without a backslash nothing needs escaping
            event = escape(logger, method, event)
            if exception:
                event = structlog.processors.format_exc_info(logger, method, {**event, "exc_info": exception})
            line = encode(event)
        return line

    return finish


def _finish_text(node: str) -> structlog.typing.Processor:
    """Text without colours, for pipes and files."""
    stamp = LineTimestamp()

    def finish(logger: object, method: str, event: structlog.typing.EventDict) -> str:
        at = stamp.at(event.pop(AT, None) or time.time())
        name, exception = event.pop("event", ""), event.pop("exc_info", None)
        event["node"] = node
        line = f"{at} [{method:<9}] {name:<{EVENT_WIDTH}}"
        for key, value in event.items():
            if isinstance(value, str) and not (" " in value or "=" in value or '"' in value or "'" in value):
                line += f" {key}={value}"
            else:
                line += f" {key}={value!r}"
        if not line.isprintable():
            line = _printable(line)
        if exception:
            shown = structlog.processors.format_exc_info(logger, method, {"exc_info": exception})
            line = "\n".join([line, *map(_printable, shown["exception"].split("\n"))])
        return line

    return finish


def _finish_colored(node: str) -> structlog.typing.Processor:
    """Text with colours, for terminals."""
    stamp = LineTimestamp()
    render = structlog.dev.ConsoleRenderer(pad_event_to=EVENT_WIDTH, sort_keys=False)

    def finish(logger: object, method: str, event: structlog.typing.EventDict) -> str:
        event["node"] = node
        event["timestamp"] = stamp.at(event.pop(AT, None) or time.time())
        event = structlog.processors.add_log_level(logger, method, event)
        return render(logger, method, escape(logger, method, event))

    return finish


def _finisher(form: Literal["json", "console"], node: str) -> structlog.typing.Processor:
    if form == "json":
        return _finish_json(node)
    return _finish_colored(node) if sys.stderr.isatty() else _finish_text(node)


def configure_logs(form: Literal["json", "console"], level: str, node: str) -> None:
    """Configure logging for the process, at the start or later; `node` is on every line."""
    _STEPS[:] = [_finisher(form, node)]
    _OUTLET.flush()
    _OUTLET.stream = Lossy(sys.stderr)
    for name, method in vars(structlog.make_filtering_bound_logger(LEVELS[level])).items():
        if not name.startswith("__"):
            setattr(Leveled, name, method)
    Leveled.finish_info = _STEPS[0] if LEVELS[level] <= logging.INFO else None
    structlog.configure(
        processors=_STEPS,
        wrapper_class=Leveled,
        logger_factory=lambda *_: _OUTLET,
        cache_logger_on_first_use=True,
    )
    logging.basicConfig(handlers=[_Reemit()], level=logging.WARNING, force=True)
