"""Builds the messages of a simulation, and reads the unique name by which each one is tracked.

The name travels as the envelope id (ENVID, RFC 3461), which a relay also repeats in the bounce if the message fails.

Of a very large message, only the beginning may exist. The rest is a hole in its spool file, which costs neither memory
nor time.
"""

import math
import os
import re
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from smtp_edge.envelope import Client, Envelope, MailData, ReceivedMessage, Recipient

HEADER = b"Subject: simulated\r\n\r\n"
_ORIGINAL_ID = re.compile(rb"^Original-Envelope-Id: ([^\r]*)", re.MULTILINE)
_FAILED = re.compile(rb"^Final-Recipient: rfc822; ?([^\r]*)\r\nAction: failed\r\nStatus: ([0-9.]+)", re.MULTILINE)
LINE_BYTES = 80
BLOCK_LINES = 200
"""Mail data is put together from blocks of so many lines, which are kept."""
BLOCK_BYTES = BLOCK_LINES * LINE_BYTES


class Parcel(NamedTuple):
    """The name of a simulated message together with one of its recipients.

    The simulation tracks each such pair separately.
    """

    name: str
    recipient: str

    def __str__(self) -> str:
        return f"{self.name} to {self.recipient}"


def build_message(
    name: str,
    sender: str,
    recipients: Sequence[str],
    data: bytes,
    user: str = "",
    *,
    stranger: bool = False,
    size_bytes: int = 0,
) -> ReceivedMessage:
    """Return a message as a client submits it. A hole follows `data` up to `size_bytes`."""
    return ReceivedMessage(
        Client("192.0.2.9", helo="client.test", protocol="ESMTP", user=user, listener="smtp"),
        Envelope(sender, tuple(map(Recipient, recipients)), envid=name),
        MailData(max(size_bytes, len(data)), inline=data, header=HEADER),
        stranger=stranger,
    )


def build_data(size_bytes: int, filled_bytes_max: float = math.inf) -> bytes:
    """Return mail data of about this size, or a short text for 0. Its lines differ, so that their order matters.

    Above `filled_bytes_max`, only the header is returned.
    """
    if size_bytes > filled_bytes_max:
        return HEADER
    length = max(4, size_bytes - len(HEADER) - 2)
    blocks = map(_build_block, range(length // BLOCK_BYTES + 1))
    lines = b"".join(blocks)[: length - length % LINE_BYTES]
    return HEADER + lines + b"x" * (length % LINE_BYTES) + b"\r\n"


@lru_cache(maxsize=128)
def _build_block(index: int) -> bytes:
    numbers = range(index * BLOCK_LINES, (index + 1) * BLOCK_LINES)
    return b"".join(b"%0*d\r\n" % (LINE_BYTES - 2, number) for number in numbers)


def read_until_hole(path: Path) -> bytes:
    """Return the content of a spool file, without a hole at its end."""
    with path.open("rb") as file:
        filled_bytes = os.lseek(file.fileno(), 0, os.SEEK_HOLE)
        os.lseek(file.fileno(), 0, os.SEEK_SET)
        return file.read(filled_bytes).rstrip(b"\0")


def read_content(data: MailData) -> bytes:
    """Return mail data from memory or from its spool file, or no bytes if that file is gone."""
    return read_until_hole(data.path) if data.path is not None and data.path.exists() else data.inline or b""


def read_name(envelope: Envelope, data: MailData) -> str:
    """Return the name of a message. For a bounce, return the name of the message that has failed."""
    if envelope.envid:
        return envelope.envid
    match = _ORIGINAL_ID.search(read_content(data))
    return match[1].decode() if match else ""


def read_parcels(envelope: Envelope, data: MailData) -> list[Parcel]:
    """Return one `Parcel` for each recipient of a message. For a bounce, return those whose failure it reports."""
    if envelope.envid:
        return [Parcel(envelope.envid, recipient.address) for recipient in envelope.recipients]
    return list(read_bounced(read_content(data)))


def read_bounced(content: bytes) -> dict[Parcel, str]:
    """Return the parcels whose failure a bounce reports, with their status codes. A notice of a delay reports none."""
    if (match := _ORIGINAL_ID.search(content)) is None:
        return {}
    return {Parcel(match[1].decode(), address.decode()): code.decode() for address, code in _FAILED.findall(content)}


def is_report(envelope: Envelope) -> bool:
    """Return True if the envelope belongs to a delivery status notification: a bounce, or a warning of a delay."""
    return not envelope.sender


def reports_failure(data: MailData) -> bool:
    """Return True if the delivery status notification `data` is a bounce, and False if it only warns of a delay."""
    return _FAILED.search(read_content(data)) is not None
