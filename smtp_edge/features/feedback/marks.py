"""Builds the header fields by which a provider's reports can name a message. This module does no I/O.

SES and SendGrid need none, because their reports have the id from their 250. Postmark returns each field
`X-PM-Metadata-NAME` (see its "Custom metadata FAQ"), and Mailgun returns only the Message-ID.
"""

import re

from smtp_edge.config.sections.feedback import Format

MARKED_FORMATS = ("postmark", "mailgun")
MARK_NAME = "smtpmesh"
METADATA_PREFIX = b"x-pm-metadata-"
METADATA_MAX = 10
"""The most metadata fields that Postmark allows in a message."""
_SIGNATURES = (b"dkim-signature", b"arc-message-signature")
_FIELD_END = re.compile(rb"\n(?![ \t])")
_SIGNED_NAMES = re.compile(rb"(?:^|;)h=([^;]*)")
_OWN_ID = re.compile(rf"{MARK_NAME}\.(\w+)@.*")


def build_mark(kind: Format, header: bytes, queue_id: str, hostname: str) -> bytes:
    """Return the field to send before a header, or nothing if it is there already or would break a signature."""
    names = _list_names(header)
    if kind == "mailgun":
        field = f"Message-ID: <{MARK_NAME}.{queue_id}@{hostname}>\r\n".encode()
    elif kind == "postmark" and sum(name.startswith(METADATA_PREFIX) for name in names) < METADATA_MAX:
        field = f"X-PM-Metadata-{MARK_NAME}: {queue_id}\r\n".encode()
    else:
        return b""
    return b"" if field.partition(b":")[0].lower() in names else field


def find_queue_id(message_id: str) -> str:
    """Return the queue id in a Message-ID from `build_mark`, or an empty string for any other."""
    match = _OWN_ID.fullmatch(message_id)
    return match[1] if match else ""


def _list_names(header: bytes) -> list[bytes]:
    """Return the names of a header's fields, and of those whose absence is signed (RFC 6376 section 5.4)."""
    names = []
    signed: set[bytes] = set()
    for field in _FIELD_END.split(header.lower()):
        name, _, value = field.partition(b":")
        names.append(name.rstrip())
        if names[-1] in _SIGNATURES and (match := _SIGNED_NAMES.search(b"".join(value.split()))):
            signed.update(match[1].split(b":"))
    return [*names, *signed.difference(names)]
