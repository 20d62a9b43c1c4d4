"""Parses standard bounces (RFC 3464) and complaints (RFC 5965). Anybody can send one, so nothing here is trusted."""

import email.message
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice

from smtp_edge.base.smtp.headers.message_id import find_message_id
from smtp_edge.base.smtp.mime.bounded_parser import parse_message
from smtp_edge.base.smtp.mime.transfer_encoding import decode_part

READ_BYTES_MAX = 64 * 1024
"""Only this much of a report is parsed. The returned message comes last, and only its header is needed."""
RECIPIENTS_MAX = 50
"""The most recipients that are taken from one report."""
STATUS_TYPES = ("message/delivery-status", "message/global-delivery-status")
COMPLAINT_TYPE = "message/feedback-report"
RETURNED_TYPES = ("message/rfc822", "message/global", "text/rfc822-headers", "message/global-headers")
COMPLAINTS = ("abuse", "fraud", "other", "virus")
"""The feedback types of RFC 5965 section 7.3. Later ones, such as `not-spam` and `auth-failure`, are no complaints."""
_MULTIPART = re.compile(rb"\nContent-Type[ \t]*+:\s*+multipart/(report\b)?", re.IGNORECASE)
_ADDRESS = re.compile(r"[^\s<>;,]{1,64}@[^\s<>;,()]{1,255}")
_ESCAPE = re.compile(r"\\x\{([0-9A-Fa-f]{2,5})\}")
"""Matches a character of an address that is written in ASCII (RFC 6533 section 3)."""


@dataclass(frozen=True, slots=True)
class Failed:
    """A recipient for whom a bounce reports the action `failed`."""

    recipient: str
    """The address to which the message was sent, before any forwarding, as far as the bounce tells."""
    status: str
    diagnostic: str


@dataclass(frozen=True, slots=True)
class ReportMail:
    """What a bounce or a complaint says. All fields are empty for any other message."""

    message_id: str = ""
    """The Message-ID of the message that the report returns."""
    failed: tuple[Failed, ...] = ()
    complainers: tuple[str, ...] = ()
    returned: email.message.Message | None = field(default=None, compare=False)
    """The header of the message that a bounce returns."""

    def get_returned(self, name: str) -> str:
        """Return a header field of the returned message by its name in lower case, or an empty string."""
        return "" if self.returned is None else _get(self.returned, name)


def may_be_report(sender: str, header: bytes) -> bool:
    """Return True if a message calls itself a report (RFC 6522). Some servers send theirs as any multipart bounce."""
    multipart = _MULTIPART.search(b"\n" + header)
    return multipart is not None and (multipart[1] is not None or not sender)


def parse_report_mail(content: bytes) -> ReportMail:
    """Parse the beginning of a message. Call this in a thread."""
    report = parse_message(content[:READ_BYTES_MAX])
    parts = _list_parts(report) if report.get_content_maintype() == "multipart" else []
    returned = next((_read_header(part) for part in parts if part.get_content_type() in RETURNED_TYPES), None)
    message_id = find_message_id(f"Message-ID: {_get(returned, 'message-id')}".encode()) if returned else ""
    for part in parts:
        if part.get_content_type() in STATUS_TYPES:
            return ReportMail(message_id, failed=tuple(islice(_list_failed(part), RECIPIENTS_MAX)), returned=returned)
        if part.get_content_type() == COMPLAINT_TYPE:
            return ReportMail(message_id, complainers=_list_complainers(_read_header(part), returned))
    return ReportMail()


def _list_parts(message: email.message.Message) -> list[email.message.Message]:
    payload = message.get_payload()
    return [part for part in payload if isinstance(part, email.message.Message)] if isinstance(payload, list) else []


def _read_header(part: email.message.Message) -> email.message.Message:
    """Return the header fields that a part contains."""
    if parts := _list_parts(part):
        return parts[0]
    return parse_message(decode_part(part).lstrip(), parts_max=0)


def _list_failed(status: email.message.Message) -> Iterator[Failed]:
    """Yield the failed recipients of a delivery status."""
    for fields in _list_blocks(status):
        if _get(fields, "action").lower().startswith("failed"):
            addresses = _ADDRESS.findall(_get(fields, "original-recipient") + " " + _get(fields, "final-recipient"))
            recipient = _ESCAPE.sub(lambda match: chr(int(match[1], 16)), addresses[0]) if addresses else ""
            yield Failed(_replace_surrogates(recipient), _get(fields, "status"), _get(fields, "diagnostic-code"))


def _list_blocks(status: email.message.Message) -> list[email.message.Message]:
    """Return the blocks of fields in a delivery status. Python divides only that of RFC 3464, not that of RFC 6533."""
    blocks = _list_parts(status)
    if status.get_content_type() == STATUS_TYPES[0] or not blocks:
        return blocks
    texts = re.split(rb"\r?\n\r?\n", decode_part(blocks[0]), maxsplit=RECIPIENTS_MAX)
    return [parse_message(text, parts_max=0) for text in texts]


def _list_complainers(fields: email.message.Message, returned: email.message.Message | None) -> tuple[str, ...]:
    """Return who has complained. If the report does not say, it is the recipient in the returned header."""
    if _get(fields, "feedback-type").lower() not in COMPLAINTS:
        return ()
    addresses = _ADDRESS.findall(_get(fields, "original-rcpt-to"))
    if not addresses and returned is not None:
        named = _ADDRESS.findall(_get(returned, "to"))
        addresses = named if len(named) == 1 else []
    return tuple(addresses[:RECIPIENTS_MAX])


def _get(fields: email.message.Message, name: str) -> str:
    """Return the values of all fields with a name in lower case, as one line."""
    values = [value for key, value in fields.raw_items() if key.lower() == name]
    return " ".join(" ".join(values).encode("utf-8", "surrogateescape").decode("utf-8", "replace").split())


def _replace_surrogates(text: str) -> str:
    return text.encode("utf-8", "replace").decode()
