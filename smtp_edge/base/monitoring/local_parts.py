"""Hides the local parts of mail addresses in log events, for `log.hide_local_parts`.

Addresses are recognised by their `@`, wherever they stand, because replies and errors repeat them.
"""

import re

from structlog.typing import EventDict

from smtp_edge.base.monitoring.log_formats import add_traceback

HIDDEN = "***@"
_WORD = r"""[^\s<>()\[\],;@]"""
_QUOTED = r'''"(?:[^"\\]|\\.){0,256}+"'''
_LOCAL_PART = re.compile(rf"(?:{_QUOTED}|(?<!{_WORD}){_WORD}++)@")
"""A word is tried only from its beginning, and a quoted string has a limit, so the time is linear in the length."""
_UNCHECKED_EVENTS = ("mail.refused", "rcpt.refused")
"""The events whose sender and recipient are as a client has typed them, and so need not look like addresses."""
_KEPT_KEYS = frozenset({"event", "message_id"})
"""A Message-ID has an `@` too, but it is no address, and operators search for it."""


def hide_local_parts(_logger: object, _method: str, event: EventDict) -> EventDict:
    """Return a log event with `***` in place of each local part. This is a processor of structlog."""
    add_traceback(event)
    if event.get("event") in _UNCHECKED_EVENTS:
        for key in ("sender", "recipient"):
            if text := event.get(key):
                _, at, domain = str(text).rpartition("@")
                event[key] = HIDDEN + domain if at else HIDDEN.removesuffix("@")
    return {key: value if key in _KEPT_KEYS else _hide(value) for key, value in event.items()}


def replace_local_parts(text: str, replacement: str = HIDDEN) -> str:
    """Return a text with `replacement` in place of each local part and its `@`."""
    return _LOCAL_PART.sub(replacement, text)


def _hide(value: object) -> object:
    if isinstance(value, list | tuple | set | frozenset):
        return [_hide(item) for item in value]
    if isinstance(value, dict):
        return {_hide(key): _hide(item) for key, item in value.items()}
    text = str(value)
    return replace_local_parts(text) if "@" in text else value
