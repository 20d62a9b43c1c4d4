"""Makes the copy of a held post that is attached to the notice for a list's owners.

The copy is in 7-bit form, so that every host takes the notice. Of a post that is too large or cannot be converted, it
has only the author, the subject and the start of the text.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from email.header import Header
from pathlib import Path

from smtp_edge.base.smtp.conversion import SEVEN_BIT, convert_message
from smtp_edge.base.smtp.header_encoding import CannotConvert
from smtp_edge.features.applications.lists.posts import find_author, read_subject
from smtp_edge.features.applications.lists.requests import TEXT_BYTES_MAX, read_text
from smtp_edge.sinks.api import Headers
from smtp_edge.sinks.message.fields import join_header, make_field, split_header

WHOLE_BYTES_MAX = 5 * 1024 * 1024
"""The largest post that is attached whole. With a higher value, providers could refuse the notice."""
PARSED_BYTES_MAX = 8 * TEXT_BYTES_MAX
"""Most bytes that are parsed of a larger post. The text is then also found behind some attachments."""


@dataclass(frozen=True, slots=True)
class Preview:
    """A message that shows a held post."""

    content: bytes
    is_whole: bool


def read_preview(path: Path) -> Preview:
    """Build the preview of the post in a file. This blocks. Raises OSError."""
    if path.stat().st_size <= WHOLE_BYTES_MAX:
        with suppress(CannotConvert):
            content = convert_message(path.read_bytes(), SEVEN_BIT).content
            if len(content) <= WHOLE_BYTES_MAX:
                return Preview(content, is_whole=True)
    with path.open("rb") as file:
        return Preview(_build_excerpt(_shorten_parts(file)), is_whole=False)


def _shorten_parts(lines: Iterable[bytes]) -> bytes:
    """Return a message with only the start of each MIME part."""
    kept = bytearray()
    part_bytes = 0
    for line in lines:
        if line.startswith(b"--"):
            part_bytes = 0
        if part_bytes < TEXT_BYTES_MAX:
            kept += line[:TEXT_BYTES_MAX]
            part_bytes += len(line)
        if len(kept) >= PARSED_BYTES_MAX:
            break
    return bytes(kept)


def _build_excerpt(post: bytes) -> bytes:
    headers = Headers(split_header(post).fields)
    fields = {
        "From": find_author(headers, "").encode("ascii", "replace").decode(),
        "Subject": Header(read_subject(headers), "utf-8").encode(linesep="\r\n"),
        "MIME-Version": "1.0",
        "Content-Type": "text/plain; charset=utf-8",
        "Content-Transfer-Encoding": "base64",
    }
    header = join_header(make_field(name, value) for name, value in fields.items() if value)
    text = read_text(post).encode("utf-8", "replace")
    return header + base64.encodebytes(text).replace(b"\n", b"\r\n")
