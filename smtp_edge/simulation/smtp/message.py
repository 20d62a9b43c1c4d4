"""Builds the messages of a simulation, and reads the unique name by which each one is tracked.

The name travels as the envelope id (ENVID, RFC 3461), which a relay also repeats in the bounce if the message fails.
"""

import re
from collections.abc import Sequence
from typing import NamedTuple

from smtp_edge.envelope import Client, Envelope, MailData, ReceivedMessage, Recipient

HEADER = b"Subject: simulated\r\n\r\n"
_ORIGINAL_ID = re.compile(rb"^Original-Envelope-Id: ([^\r]*)", re.MULTILINE)
_FAILED = re.compile(rb"^Final-Recipient: rfc822; ?([^\r]*)\r\nAction: failed\r\nStatus: ([0-9.]+)", re.MULTILINE)
LINE_BYTES = 80


class Parcel(NamedTuple):
    """The name of a simulated message together with one of its recipients.

    The simulation tracks each such pair separately.
    """

    name: str
    recipient: str

    def __str__(self) -> str:
        return f"{self.name} to {self.recipient}"


def build_message(
    name: str, sender: str, recipients: Sequence[str], data: bytes, user: str = "", *, stranger: bool = False
) -> ReceivedMessage:
    """Return a message as a client submits it."""
    return ReceivedMessage(
        Client("192.0.2.9", helo="client.test", protocol="ESMTP", user=user, listener="smtp"),
        Envelope(sender, tuple(map(Recipient, recipients)), envid=name),
        MailData(len(data), inline=data, header=HEADER),
        stranger=stranger,
    )


def build_data(size_bytes: int) -> bytes:
    """Return mail data of about this size, or a short text for 0. Its lines differ, so that their order matters."""
    length = max(4, size_bytes - len(HEADER) - 2)
    lines = (b"%0*d\r\n" % (LINE_BYTES - 2, number) for number in range(length // LINE_BYTES))
    return HEADER + b"".join(lines) + b"x" * (length % LINE_BYTES) + b"\r\n"


def read_content(data: MailData) -> bytes:
    """Return mail data from memory or from its spool file, or no bytes if that file is gone."""
    return data.path.read_bytes() if data.path is not None and data.path.exists() else data.inline or b""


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
