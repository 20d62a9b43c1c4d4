"""Mail data that arrives in one piece, as most does: found good, it needs no `MailDataWriter`. Pure."""

from __future__ import annotations

from smtp_edge.envelope import HEADER_KEPT_MAX, MailData
from smtp_edge.server.data.parser import END, find_end, has_bare
from smtp_edge.server.data.writer import MailDataOptions
from smtp_edge.smtp.dot_stuffing import stuff


def read_whole(segment: bytes, options: MailDataOptions) -> tuple[MailData, bytes] | None:
    """The mail data at the beginning of a segment, and what follows the final dot.

    None if the dot is not there, or anything has to be looked at more closely: the data may be good nevertheless.
    """
    dot = find_end(segment)
    data = None if dot < 0 or segment.startswith(b".\r\n") else read_stuffed(segment[: dot + 2], options)
    return None if data is None else (data, segment[dot + len(END) :])


def read_whole_chunk(chunk: bytes, options: MailDataOptions) -> MailData | None:
    """The same for text that comes in a single BDAT."""
    return read_stuffed(stuff(chunk), options) if chunk.endswith(b"\r\n") else None


def read_stuffed(data: bytes, options: MailDataOptions) -> MailData | None:
    """The same for dot-stuffed text that ends in CRLF."""
    size_bytes = len(data)
    if size_bytes > options.inline_bytes_max or size_bytes > options.size_bytes_max:
        return None
    if options.line_bytes_max or has_bare(data):
        return None
    blank = data.find(b"\n\r\n") + 3
    header = data[:blank] if blank > 2 and not data.startswith(b"\r\n") else b""
    if not header or blank > HEADER_KEPT_MAX or blank > options.header_bytes_max:
        return None
    lines_count = header.count(b"\n")
    if lines_count > options.header_fields_max:
        return None
    if lines_count >= options.hops_max and header.lower().count(b"received") >= options.hops_max:
        return None
    return MailData(size_bytes, data, None, header)
