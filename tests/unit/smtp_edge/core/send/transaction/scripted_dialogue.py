"""Plays the client's side of a transaction against a list of reply codes, without a socket."""

from smtp_edge.core.send.attempt import DeliveryJob, DeliveryTarget
from smtp_edge.core.send.connection.connector import SmtpConnection
from smtp_edge.core.send.transaction.dialogue import Step, dialogue
from smtp_edge.core.send.transaction.result import TransactionProgress
from smtp_edge.reply import Reply
from tests.unit.smtp_edge.core.send.jobs import HOST


def converse(what: DeliveryJob, keywords: tuple[str, ...], *codes: int, eager: bool = False) -> list[Step]:
    """Answer the dialogue with these codes, and return what it yields. A last `Reply` is its return value."""
    extensions = dict.fromkeys(map(str.lower, keywords), "")
    connection = SmtpConnection(DeliveryTarget(HOST, "sink.test", 25), None, extensions, "", "")
    steps = dialogue(connection, what, TransactionProgress(what.envelope.recipients, 0), eager=eager)
    sent = [next(steps)]
    try:
        for code in codes:
            sent += [steps.send(Reply(code, ""))]
    except StopIteration as stop:
        sent.append(stop.value)
    return sent
