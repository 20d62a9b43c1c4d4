"""Makes the copy of a held post that is attached to the notice for a list's owners.

The copy is in 7-bit form, so that every host takes the notice. Of a post that is too large or cannot be converted, it
has only the author, the subject and the start of the text.
"""

import base64
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from email.header import Header
from functools import partial
from pathlib import Path

from smtp_edge.base.smtp.headers.origin_field import split_origin
from smtp_edge.base.smtp.mime.conversion import SEVEN_BIT, convert_message
from smtp_edge.base.smtp.mime.header_encoding import CannotConvert
from smtp_edge.features.builtin_sinks.lists.posts import SUBJECT_MAX, find_author
from smtp_edge.features.builtin_sinks.lists.requests import TEXT_BYTES_MAX
from smtp_edge.sinks.api import Headers
from smtp_edge.sinks.message.fields import join_header, make_field, split_header
from smtp_edge.sinks.message.preview import build_preview

WHOLE_BYTES_MAX = 5 * 1024 * 1024
"""The largest post that is attached whole. With a higher value, providers could refuse the notice."""


@dataclass(frozen=True, slots=True)
class HeldCopy:
    """A message that shows a held post."""

    content: bytes
    is_whole: bool


def read_held_copy(path: Path) -> HeldCopy:
    """Build the copy of the post in a file. This blocks. Raises OSError."""
    if path.stat().st_size <= WHOLE_BYTES_MAX:
        with suppress(CannotConvert):
            content = convert_message(split_origin(path.read_bytes())[1], SEVEN_BIT).content
            if len(content) <= WHOLE_BYTES_MAX:
                return HeldCopy(content, is_whole=True)
    with path.open("rb") as file:
        return HeldCopy(_build_excerpt(iter(partial(file.read, TEXT_BYTES_MAX), b"")), is_whole=False)


def _build_excerpt(chunks: Iterable[bytes]) -> bytes:
    post = build_preview(chunks, with_markup=False)
    headers = Headers(split_header(f"{post.header}\n\n".replace("\n", "\r\n").encode()).fields)
    fields = {
        "From": find_author(headers, "").encode("ascii", "replace").decode(),
        "Subject": Header(post.subject[:SUBJECT_MAX], "utf-8").encode(linesep="\r\n"),
        "MIME-Version": "1.0",
        "Content-Type": "text/plain; charset=utf-8",
        "Content-Transfer-Encoding": "base64",
    }
    header = join_header(make_field(name, value) for name, value in fields.items() if value)
    text = post.text[:TEXT_BYTES_MAX].encode("utf-8", "replace")
    return header + base64.encodebytes(text).replace(b"\n", b"\r\n")
