"""Finds the Message-ID of a message, by which operators search for it."""

import re

MESSAGE_ID_BYTES_MAX = 1000
_SPACE_OR_COMMENT = rb"[ \t]|\r?\n[ \t]|\((?:[^()]|\([^()]*+\))*+\)"
_MESSAGE_ID = re.compile(
    rb"\nMessage-ID[ \t]*+:(?:%s)*+([^\s>]{0,%d}+>?)" % (_SPACE_OR_COMMENT, MESSAGE_ID_BYTES_MAX - 1), re.IGNORECASE
)


def find_message_id(header: bytes) -> str:
    """Return the id in the first Message-ID field without comments, or an empty string."""
    match = _MESSAGE_ID.search(b"\n" + header)
    return match[1].decode("ascii", "replace") if match else ""
