"""Adds Date and Message-ID to submitted mail that lacks them, as mail from devices often does (RFC 6409 section 8)."""

from __future__ import annotations

import re
from datetime import datetime
from email.utils import format_datetime

MESSAGE_ID_BYTES_MAX = 1000
_DATE = re.compile(rb"\nDate[ \t]*:", re.IGNORECASE)
_SPACE_OR_COMMENT = rb"[ \t]|\r?\n[ \t]|\((?:[^()]|\([^()]*+\))*+\)"
_MESSAGE_ID = re.compile(
    rb"\nMessage-ID[ \t]*+:(?:%s)*+([^\s>]{0,%d}+>?)" % (_SPACE_OR_COMMENT, MESSAGE_ID_BYTES_MAX - 1), re.IGNORECASE
)
_EMPTY_ID = re.compile(rb"\n(Message-ID[ \t]*:[ \t]*(?:<[ \t]*>[ \t]*)?\r\n)(?![ \t])", re.IGNORECASE)
"""Matches an empty Message-ID field, with the LF before it.

The caller must put an LF before the header, so that the first field can match too. A pattern that began with `^` would
be slower, because it is tried at every byte.
"""


def build_missing(header: bytes, *, queue_id: str, hostname: str, at: datetime) -> bytes:
    """Return the Date and Message-ID fields that a header lacks, to be put above it."""
    missing, header = b"", b"\n" + header
    if not _DATE.search(header):
        missing += f"Date: {format_datetime(at.replace(microsecond=0))}\r\n".encode()
    if not _MESSAGE_ID.search(header):
        missing += f"Message-ID: <{queue_id}@{hostname}>\r\n".encode("ascii", "replace")
    return missing


def find_message_id(header: bytes) -> str:
    """Return the id in the first Message-ID field without comments, or an empty string."""
    found = _MESSAGE_ID.search(b"\n" + header)
    return found[1].decode("ascii", "replace") if found else ""


def has_empty_id(header: bytes) -> bool:
    """Return True if the header has an empty Message-ID field."""
    return _EMPTY_ID.search(b"\n" + header) is not None


def remove_empty_id(content: bytes, header: bytes) -> tuple[bytes, bytes]:
    """Return a message and its header without an empty Message-ID field, since a server may refuse mail with two."""
    found = _EMPTY_ID.search(b"\n" + header)
    if found is None or not content.startswith(header):
        return content, header
    left = header[: found.start()] + header[found.start() + len(found[1]) :]
    return left + content[len(header) :], left
