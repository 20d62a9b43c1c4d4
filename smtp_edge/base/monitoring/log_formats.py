"""Formats log events as JSON, plain text or coloured text. No line contains a control character."""

import json
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from enum import Enum
from itertools import repeat
from operator import contains
from typing import Any, ClassVar

import msgspec
import structlog
from structlog.typing import EventDict

from smtp_edge.base.monitoring.error_text import escape_text, tidy_error_text

EVENT_WIDTH = 24
"""Width to which event names are padded."""
_FOREIGN_KEYS = frozenset({"reason", "error", "message", "text", "exception"})
"""The fields that may have the text of an exception, a library or a server."""
_PRINTABLE = bytes(range(32, 127))


class Record(msgspec.Struct, frozen=True):
    """The base class of typed log events, which are cheap enough to be logged for every message.

    They have the level `info`. Each field must have a single type, and a list holds strings.
    """

    event: ClassVar[str]


def add_traceback(event: EventDict) -> None:
    """Replace the `exc_info` of an event by its traceback. If that fails, say so: the caller is handling an error."""
    try:
        structlog.processors.format_exc_info(None, "error", event)
    except Exception as error:
        event.pop("exc_info", None)
        event["exception"] = f"the traceback cannot be written: {type(error).__name__}"


class LineFormat(ABC):
    """The base class of log formats, which turn a structlog event into a line that includes the node's name.

    For speed, the format is structlog's only processor.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        self._stamp = LineTimestamp()

    def __call__(self, _logger: object, level: str, event: EventDict) -> str:
        if "exc_info" in event:
            add_traceback(event)
        for key in _FOREIGN_KEYS.intersection(event):
            if isinstance(event[key], str):
                event[key] = tidy_error_text(event[key])
        return self.render(level, event, time.time())

    @abstractmethod
    def render(self, level: str, event: EventDict, at: float) -> str:
        """Return the line for an event, which may be modified. `at` is in seconds since 1970."""

    def render_all(self, records: Sequence[Record], times: Sequence[float]) -> list[str]:
        """Return the lines for records of one class."""
        return [
            self.render("info", {**msgspec.structs.asdict(record), "event": record.event}, at)
            for record, at in zip(records, times, strict=True)
        ]


class JsonFormat(LineFormat):
    """The log format that writes each event as one JSON object on one line."""

    _encode = json.JSONEncoder(default=str).encode

    def render(self, level: str, event: EventDict, at: float) -> str:
        event["level"] = level
        event["timestamp"] = self._stamp.at(at)
        event["node"] = self._node
        line = self._encode(event)
        if "\\" in line or "\x7f" in line:  # without a backslash nothing needs escaping
            line = self._encode(escape(None, level, event))
        return line


class TextFormat(LineFormat):
    """The log format that writes `key=value` text without colours, for pipes and files."""

    def render(self, level: str, event: EventDict, at: float) -> str:
        name = event.pop("event", "")
        trace = event.pop("exception", "")
        event["node"] = self._node
        fields = "".join([f" {key}={_show(value)}" for key, value in event.items()])
        lines = [self._stamp.at(at) + _heading(level, name) + fields]
        if trace:
            # An exception may repeat a client's text, which must not pass for a log line of its own.
            lines += [f"| {line}" for line in trace.split("\n")]
        return "\n".join(map(escape_text, lines))

    def render_all(self, records: Sequence[Record], times: Sequence[float]) -> list[str]:
        """Format records column by column, which avoids a Python loop over every value."""
        first = records[0]
        count = len(records)
        if count == 1:
            return super().render_all(records, times)
        parts: list[Iterable[str]] = [map(self._stamp.at, times)]
        shared = _heading("info", first.event)  # text that all lines have at this place, and that `parts` still lacks
        columns = zip(*map(msgspec.structs.astuple, records), strict=True)
        for key, column in zip(first.__struct_fields__, columns, strict=True):
            if column.count(column[0]) == count:
                shared += f" {key}={_show(column[0])}"
            else:
                parts += repeat(f"{shared} {key}="), _show_all(column)
                shared = ""
        parts.append(repeat(f"{shared} node={_show(self._node)}"))
        lines = list(map("".join, zip(*parts, strict=False)))
        return lines if _is_plain("".join(lines)) else list(map(escape_text, lines))


class ColouredFormat(LineFormat):
    """The log format that writes `key=value` text with colours, for terminals."""

    def __init__(self, node: str) -> None:
        super().__init__(node)
        self._renderer = structlog.dev.ConsoleRenderer(pad_event_to=EVENT_WIDTH, sort_keys=False)

    def render(self, level: str, event: EventDict, at: float) -> str:
        event["node"] = self._node
        event["timestamp"] = self._stamp.at(at)
        event.update({key: _spell(value) for key, value in event.items()})
        event = structlog.processors.add_log_level(None, level, event)
        return self._renderer(None, level, escape(None, level, event))


class LineTimestamp:
    """Formats times as RFC 3339 in UTC with microseconds; caches the part up to the second."""

    def __init__(self) -> None:
        self._second = -1
        self._text = ""

    def at(self, now: float) -> str:
        """Format a time that is given in seconds since 1970."""
        second = int(now)
        if second != self._second:
            self._second = second
            self._text = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(second))
        return f"{self._text}.{str(int((now - second) * 1_000_000)).zfill(6)}Z"


def escape(_logger: object, _method: str, event: EventDict) -> EventDict:
    """Escape the control characters in a log event's values, because they could move a terminal's cursor."""
    for key, value in event.items():
        if type(value) is str and not value.isprintable():
            event[key] = "\n".join(map(escape_text, value.split("\n"))) if key == "exception" else escape_text(value)
    return event


def _is_plain(text: str) -> bool:
    """Return True for printable ASCII. This is faster than `isprintable` for long text."""
    return text.isascii() and not text.encode().translate(None, _PRINTABLE)


def _heading(level: str, name: str) -> str:
    return f" [{level:<9}] {name:<{EVENT_WIDTH}}"


def _needs_quotes(text: str) -> bool:
    return " " in text or "=" in text or '"' in text or "'" in text


def _show(value: object) -> str:
    """Format the value of a field for a text line, in quotes if it could be mistaken for several fields."""
    if type(value) is int or type(value) is float:
        return repr(value)
    text = value if type(value) is str else _spell(value)
    return repr(text) if _needs_quotes(text) else text


def _spell(value: object) -> str:
    """Convert a value to text as a configuration file would have it: `true`, `a,b`, `key:value`, or nothing."""
    if isinstance(value, list | tuple | set | frozenset):
        return ",".join([item if type(item) is str else _spell(item) for item in value])
    if isinstance(value, dict):
        return ",".join(f"{key}:{_spell(item)}" for key, item in value.items())
    if isinstance(value, Enum):
        return _spell(value.value)
    if value is None:
        return ""
    return str(value).lower() if isinstance(value, bool) else str(value)


def _show_all(values: Sequence[Any]) -> Iterable[str]:
    """Apply `_show` to a column of values, with shortcuts for columns where all or none need quotes."""
    if type(values[0]) is int or type(values[0]) is float:
        return map(repr, values)
    if type(values[0]) is list:  # of strings, such as recipients
        values = list(map(",".join, values))
    elif type(values[0]) is not str:
        return map(_show, values)
    if all(map(contains, values, repeat(" "))):
        return map(repr, values)
    return map(_show, values) if _needs_quotes("".join(values)) else values
