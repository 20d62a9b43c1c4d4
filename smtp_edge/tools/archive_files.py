"""Reads the files that the `archive` sink writes, for `send --file` and `find --archive`.

Such a file begins with an X-Envelope-To field for each recipient, also for the blind ones, and then a Return-Path
field. The message follows. The file's name has the time at which it was written, but no queue id, because the sink
runs before the message gets one.
"""

import bisect
import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import cache, lru_cache
from itertools import takewhile
from pathlib import Path

from smtp_edge.base.smtp.headers.message_id import find_message_id
from smtp_edge.base.smtp.headers.origin_field import split_origin
from smtp_edge.envelope import Origin

WRITTEN_BEFORE_MAX = timedelta(minutes=10)
"""How long before its acceptance a message may have been archived. Clients wait no longer (RFC 5321 4.5.3.2.6)."""
TIME_PRECISION = timedelta(milliseconds=1)
"""The time of acceptance may be rounded down by this much."""
HEADERS_KEPT_MAX = 10_000
_ENVELOPE = re.compile(rb"(?P<recipients>(?:X-Envelope-To: [^\n]*\n)++)Return-Path: <(?P<sender>[^\r\n]*)>\r?\n")
_RECIPIENT_FIELD = re.compile(rb"^X-Envelope-To[ \t]*:.*\n?(?:[ \t].*\n?)*", re.IGNORECASE | re.MULTILINE)
_END_OF_HEADER = re.compile(rb"^\r?$", re.MULTILINE)
_BYTE_ORDER_MARK = b"\xef\xbb\xbf"


@dataclass(frozen=True, slots=True)
class ArchivedEnvelope:
    """The addresses of MAIL FROM and RCPT TO. The sender of a bounce is empty."""

    sender: str
    recipients: tuple[str, ...]


def split_file(content: bytes) -> tuple[ArchivedEnvelope | None, Origin | None, bytes]:
    """Return the envelope and the origin that a file records, and the message without their fields."""
    content = content.removeprefix(_BYTE_ORDER_MARK)
    if _RECIPIENT_FIELD.search(_split_header(content.lstrip())[0]):
        content = content.lstrip()  # an empty first line would turn the fields into text
    envelope = None
    if found := _ENVELOPE.match(content):
        recipients = tuple(_decode(line.partition(b":")[2].strip()) for line in found["recipients"].splitlines())
        envelope = ArchivedEnvelope(_decode(found["sender"]), recipients)
        content = content[found.end() :]
    origin, content = split_origin(content)
    header, rest = _split_header(content)
    return envelope, origin, _RECIPIENT_FIELD.sub(b"", header) + rest


class ArchiveFolder:
    """Finds the files of accepted messages in the folder of an `archive` sink. Methods raise OSError."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._taken: set[str] = set()
        self._list_day = cache(self._read_names)
        self._get_header = lru_cache(HEADERS_KEPT_MAX)(self._read_header)

    def take(self, received_at: datetime, message_id: str, sender: str, recipients: Collection[str]) -> Path | None:
        """Return the last file from before `received_at` that has this Message-ID and envelope, or None.

        No file is returned twice, because messages without a Message-ID may look alike.
        """
        known = {address.lower() for address in recipients}
        for name in self._list_before(received_at.astimezone(UTC)):
            envelope, archived_id = self._get_header(name)
            if envelope is None or archived_id != message_id or name in self._taken:
                continue
            if envelope.sender.lower() == sender.lower() and known.issuperset(map(str.lower, envelope.recipients)):
                self._taken.add(name)
                return self._folder / name
        return None

    def list_recipients(self, file: Path) -> tuple[str, ...]:
        """Return the recipients in the envelope of a file that `take` has returned."""
        envelope, _ = self._get_header(str(file.relative_to(self._folder)))
        return envelope.recipients if envelope is not None else ()

    def _list_before(self, received_at: datetime) -> Iterator[str]:
        """Yield the relative paths of the files that may have a message of that time, the newest first."""
        first = f"{received_at - WRITTEN_BEFORE_MAX:%Y/%m/%d/%H%M%S.%f}"
        last = f"{received_at + TIME_PRECISION:%Y/%m/%d/%H%M%S.%f}"
        for day in dict.fromkeys(bound.rpartition("/")[0] for bound in (last, first)):
            names = self._list_day(day)
            for number in reversed(range(bisect.bisect(names, first), bisect.bisect(names, last))):
                yield names[number]

    def _read_names(self, day: str) -> list[str]:
        try:
            return sorted(f"{day}/{path.name}" for path in (self._folder / day).iterdir() if path.suffix == ".eml")
        except FileNotFoundError:
            return []

    def _read_header(self, name: str) -> tuple[ArchivedEnvelope | None, str]:
        """Return the envelope and the Message-ID of a file."""
        with (self._folder / name).open("rb") as file:
            lines = list(takewhile(lambda line: line.rstrip(b"\r\n"), file))
        envelope, _, header = split_file(b"".join(lines))
        return envelope, find_message_id(header)


def _split_header(content: bytes) -> tuple[bytes, bytes]:
    """Divide a message before its first empty line."""
    end = _END_OF_HEADER.search(content)
    header_bytes = end.start() if end else len(content)
    return content[:header_bytes], content[header_bytes:]


def _decode(address: bytes) -> str:
    return address.decode("utf-8", "surrogateescape")
