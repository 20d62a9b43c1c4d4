"""Writes a notice about held mail. What senders have written appears only in its plain text, one value on a line."""

from collections.abc import Iterator, Sequence
from datetime import datetime
from email.utils import format_datetime

from smtp_edge.base.smtp.headers.message_id import find_message_id
from smtp_edge.base.smtp.headers.subject import find_subject
from smtp_edge.base.smtp.mime.transfer_encoding import encode_quoted_printable
from smtp_edge.core.dispatch.dsn import Reporter
from smtp_edge.core.dispatch.dsn.quoting import UNKNOWN_WAY, ReportWay, may_quote
from smtp_edge.core.queue.entry import Claim
from smtp_edge.envelope import Recipient
from smtp_edge.reply import CONTROL_CHARACTERS
from smtp_edge.sinks.api import Mail

VALUE_CHARACTERS_MAX = 300


def build_notice(
    listed: Sequence[Claim], count: int, to: str, reporter: Reporter, at: datetime, way: ReportWay = UNKNOWN_WAY
) -> Mail:
    """Build the notice about `count` messages, of which those that are `listed` are described. It will take `way`."""
    hostname = reporter.hostname
    summary = f"{count} new {'message is' if count == 1 else 'messages are'} held at {hostname}"
    header = [
        f"From: {reporter.from_field}",
        f"To: <{to}>",
        f"Subject: {summary}",
        f"Date: {format_datetime(at)}",
        f"Message-ID: <{reporter.new_queue_id(at)}@{hostname}>",
        "Auto-Submitted: auto-generated",
        "MIME-Version: 1.0",
        "Content-Type: text/plain; charset=utf-8",
        "Content-Transfer-Encoding: quoted-printable",
        "",
    ]
    lines = [
        f"{summary}.",
        "Held mail stays until you release or remove it.",
        "Senders and subjects may be forged.",
        "",
    ]
    for claim in listed:
        lines += _describe(claim, way)
    if count > len(listed):
        lines += [f"Not listed here: {count - len(listed)} more.", ""]
    lines += ["To list all held mail:", "    smtpmesh queue --state held"]
    return Mail("", (Recipient(to),), _join(header) + b"".join(encode_quoted_printable([_join(lines)])))


def _describe(claim: Claim, way: ReportWay) -> Iterator[str]:
    entry = claim.entry
    if may_quote(entry, [claim.delivery.restriction], way):
        title = {"Subject": find_subject(entry.data.header)}
    else:
        title = {"Message-ID": find_message_id(entry.received_field + entry.data.header)}
    values = {
        "Sender": entry.envelope.sender or "<>",
        "To": ", ".join(recipient.address for recipient in claim.delivery.recipients),
        **title,
        "Reason": claim.delivery.wait.summary,
    }
    for name, value in values.items():
        yield f"{name}: {CONTROL_CHARACTERS.sub('?', value[:VALUE_CHARACTERS_MAX])}"
    for command in ("cat", "release", "remove"):
        yield f"    smtpmesh queue {command} {entry.queue_id}"
    yield ""


def _join(lines: Sequence[str]) -> bytes:
    return "".join(f"{line}\r\n" for line in lines).encode("utf-8", "replace")
