"""The usual transaction, driven by the replies as they arrive, so that no task waits for them.

    sent                         what has to follow
    MAIL, RCPT..., DATA          2yz for each, then 354
    prefix, mail data, the dot   2yz

It is for small mail on a connection that was used before, to a remote with PIPELINING. Whatever else happens (a
refusal, a lost connection, a reply out of turn, silence for `PATIENCE_S`) is left to `OutboundTransaction`, which goes
on from there in a task.

A peer that has just answered on the connection gets everything in one write, with BDAT LAST in place of DATA
(RFC 3030 section 4.2): a message then costs one round trip, not two. It is in doubt from that write on, so that a peer
which has been silent, and may be dead, has to answer the envelope first.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from router.decision import ACCEPTED, PEER
from smtp_edge.client.attempt import AttemptResult, DeliveryJob
from smtp_edge.client.connection.connector import SmtpConnection
from smtp_edge.client.transaction.dialogue import OutboundTransaction
from smtp_edge.client.transaction.mail_data import CHUNK_BYTES
from smtp_edge.client.transaction.parameters import build_mail, build_rcpt, size_of
from smtp_edge.client.transaction.result import TransactionProgress
from smtp_edge.envelope import BINARY_MIME
from smtp_edge.reply import Reply
from smtp_edge.smtp.dot_stuffing import unstuff
from smtp_edge.smtp.peer_extension import NOTHING, parse_backlogs

PATIENCE_S = 1.0
"""A remote that needs longer is waited for by a task."""
JUST_ANSWERED_S = 0.02
RECIPIENTS_MAX = 50


def is_usual(connection: SmtpConnection, job: DeliveryJob) -> bool:
    """True if nothing about the message needs a closer look before it is sent on this connection."""
    envelope, limits, size_bytes = job.envelope, connection.limits, size_of(job)
    return not (
        size_bytes > CHUNK_BYTES
        or 0 < connection.size_max < size_bytes
        or job.data.path is not None
        or envelope.smtputf8
        or envelope.requiretls
        or envelope.body_type is BINARY_MIME
        or "pipelining" not in connection.extensions
        or "8bitmime" not in connection.extensions
        or connection.needs_reset
        or limits.rcpt_domain_max
        or len(envelope.recipients) > RECIPIENTS_MAX
        or 0 < limits.rcpt_max < len(envelope.recipients)
        or connection.target.protocol == "lmtp"
    )


def takes_all_at_once(connection: SmtpConnection, now: float) -> bool:
    """True if the mail data may go with its envelope."""
    return (
        connection.target.hop.kind is PEER
        and now - connection.idle_since < JUST_ANSWERED_S
        and "chunking" in connection.extensions
    )


class QuickTransaction:
    """One message on one connection."""

    __slots__ = ("_answers", "_on_end", "_wanted", "at_once", "began", "connection", "dot_at", "dot_sent", "job")

    def __init__(
        self,
        connection: SmtpConnection,
        job: DeliveryJob,
        on_end: Callable[[QuickTransaction, AttemptResult | OutboundTransaction], None],
    ) -> None:
        """`on_end` gets the result, or the transaction that has to go on in a task."""
        self.connection, self.job, self._on_end = connection, job, on_end
        self.began, self.dot_at, self.dot_sent = time.monotonic(), 0.0, False
        self._answers: list[Reply] = []
        """To MAIL and the RCPTs."""
        recipients = job.envelope.recipients
        self._wanted = 1 + len(recipients)
        commands = build_mail(connection, job)
        for recipient in recipients:
            commands += build_rcpt(connection, job, recipient)
        self.at_once = takes_all_at_once(connection, self.began) and job.is_own()
        if self.at_once:
            data = job.prefix + unstuff(job.data.inline or b"")
            connection.stream.write_soon(f"{commands}BDAT {len(data)} LAST\r\n".encode() + data, job.is_own)
            self.dot_sent, self.dot_at = True, self.began
        else:
            connection.stream.write_soon(f"{commands}DATA\r\n".encode())
        connection.stream.follower = self._follow

    def break_off(self, reason: str) -> None:
        """End it from outside, as `OutboundTransaction.break_off`."""
        transaction = self._leave()
        transaction.break_off(reason)
        self._on_end(self, transaction)

    def hand_over(self) -> None:
        """Let a task go on."""
        self._on_end(self, self._leave())

    def _follow(self) -> None:
        """Replies have arrived, or the connection is lost."""
        stream, answers = self.connection.stream, self._answers
        replies = stream.replies
        while replies and len(answers) < self._wanted and replies[0].positive:
            answers.append(replies.popleft())
        if not replies:
            if stream.lost is not None:
                self.hand_over()
        elif self.dot_sent and replies[0].positive:  # the envelope has all its answers
            stream.follower = None
            self._on_end(self, self._accepted(replies.popleft()))
        elif replies[0].code == 354 and len(replies) == 1 and len(answers) == self._wanted and self._send_data():
            replies.popleft()
        else:
            self.hand_over()

    def _send_data(self) -> bool:
        job, stream = self.job, self.connection.stream
        if self.dot_sent or not (stream.is_open and job.is_own()):
            return False
        stream.write_soon(b"".join((job.prefix, job.data.inline or b"", b".\r\n")), job.is_own)
        self.dot_sent, self.dot_at = True, time.monotonic()
        return True

    def _accepted(self, reply: Reply) -> AttemptResult:
        connection, job = self.connection, self.job
        connection.used_count += 1
        return AttemptResult(
            ACCEPTED,
            (reply,) * (self._wanted - 1),
            reply,
            latency_s=time.monotonic() - self.began,
            remote=connection.remote,
            tls=connection.tls,
            peer_backlogs=parse_backlogs(reply.text) if job.transfer is not None else NOTHING,
            takes_reports="dsn" in connection.extensions,
            after_dot=True,
        )

    def _leave(self) -> OutboundTransaction:
        """The same transaction as far as it has come."""
        self.connection.stream.follower = None
        answers = self._answers
        progress = TransactionProgress(
            stage="RCPT" if answers else "MAIL",
            began=self.began,
            replies=answers[1:],
            data_asked=True,
            answered=bool(answers),
            dot_sent=self.dot_sent,
            dot_at=self.dot_at,
        )
        return OutboundTransaction(self.connection, self.job, progress, begun=True)
