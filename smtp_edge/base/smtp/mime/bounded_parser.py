"""Parses untrusted mail with the `email` package, with limits that keep the time proportional to the mail's size."""

import email
from contextlib import suppress
from email.message import Message
from typing import Any

DEPTH_MAX = 10
"""The deepest MIME nesting that is parsed. The parser recurses, and checks each line against every open boundary."""
PARTS_MAX = 100
"""The most MIME parts that are parsed by default. An empty part has five bytes, and costs as much as a long one."""
VALUE_CHARACTERS_MAX = 2000
"""Longer header values are cut: parameters and encoded words are parsed in quadratic time."""


class _TooManyPartsError(Exception):
    """Raised to stop the parser."""


class _BoundedMessage(Message):
    depth = 0

    def attach(self, payload: Any) -> None:
        payload.depth = self.depth + 1
        super().attach(payload)

    def get_content_type(self) -> str:
        return super().get_content_type() if self.depth < DEPTH_MAX else "application/octet-stream"

    def set_raw(self, name: str, value: str) -> None:
        super().set_raw(name, value[:VALUE_CHARACTERS_MAX])


def parse_message(content: bytes, parts_max: int = PARTS_MAX) -> Message:
    """Parse a message, which may be truncated, up to its first `parts_max` parts. Call this in a thread."""
    parts: list[Message] = []

    def create_part() -> Message:
        if len(parts) > parts_max:
            raise _TooManyPartsError
        parts.append(_BoundedMessage())
        return parts[-1]

    with suppress(_TooManyPartsError):
        email.message_from_bytes(content, create_part)
    return parts[0]
