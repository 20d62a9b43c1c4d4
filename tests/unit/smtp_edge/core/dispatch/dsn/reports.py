"""Builds delivery status notifications for one example message, and parses them."""

import email
import email.policy
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from email.message import EmailMessage, Message
from typing import cast

from smtp_edge.base.storage.spool import read_whole
from smtp_edge.core.dispatch.dsn import Reporter, build_dsn
from smtp_edge.core.queue.entry import NewEntry, QueueEntry, RecipientAction, RecipientResult
from smtp_edge.envelope import Envelope, MailData, Recipient
from smtp_edge.reply import Reply

AT = datetime(2026, 3, 2, 8, 30, tzinfo=UTC)
HEADER = b"From: <anna@sender.example>\r\nSubject: Invoice\r\n..odd: field\r\n\r\n"
BODY = b"Hello\r\n..a line that began with a dot\r\n"
UNKNOWN = Reply(550, "no such user\nsee our pages", "5.1.1")
BERT = Recipient("bert@exit.example")
NODE = "a" * 32
REPORTER = Reporter(
    hostname="relay.example",
    node_id=NODE,
    new_queue_id=lambda at: "0ABCdefGHI99",
    lifetime=timedelta(days=5),
    read=lambda data: read_whole(data, 1000),
)
REMOTE = "mx.exit.example[192.0.2.1]:25"


def build_entry(**changes: object) -> QueueEntry:
    data = MailData(len(HEADER + BODY), HEADER + BODY, header=HEADER)
    envelope = Envelope("anna@sender.example", (BERT,))
    entry = QueueEntry("0ABCdefGHI12", AT - timedelta(hours=1), AT + timedelta(days=4), envelope, data)
    return replace(entry, **changes)  # type: ignore[arg-type]


def result(
    recipient: Recipient = BERT,
    reply: Reply | None = None,
    action: RecipientAction = RecipientAction.FAILED,
    remote: str = REMOTE,
) -> RecipientResult:
    return RecipientResult(recipient, action, reply, remote if reply else "")


def report(entry: QueueEntry, *results: RecipientResult, reporter: Reporter = REPORTER) -> NewEntry | None:
    new = build_dsn(reporter, entry, results or (result(reply=UNKNOWN),), (), at=AT)
    return new.complete() if new is not None and new.complete is not None else new


def parse(new: NewEntry | None) -> EmailMessage:
    assert new is not None
    content = new.entry.data.inline
    assert content is not None
    unstuffed = b"\r\n".join(line[1:] if line.startswith(b".") else line for line in content.split(b"\r\n"))
    message = email.message_from_bytes(unstuffed, policy=email.policy.SMTPUTF8)
    assert message.defects == []
    return cast("EmailMessage", message)


def parts(new: NewEntry | None) -> list[Message]:
    return cast("list[Message]", parse(new).get_payload())


def fields(new: NewEntry | None) -> list[Message]:
    """Return the blocks of the machine-readable part: that of the message, and then one for each recipient."""
    return cast("list[Message]", parts(new)[1].get_payload())
