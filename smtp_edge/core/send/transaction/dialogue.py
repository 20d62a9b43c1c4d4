"""The client's side of one mail transaction, as a state machine without I/O (RFC 5321 3.3, RFC 2033, RFC 2920).

`dialogue` is a generator. It yields what is to be sent and receives one reply for each yield. `OutboundTransaction`
connects it to a socket.

    sent                                        if the connection is lost here
    MAIL, RCPT..., DATA                         disconnected: the remote has nothing
    trace fields, mail data                     disconnected
    the final dot, or the last BDAT chunk       in doubt: the remote may have the message

A message is in doubt as soon as its end is written, because only a reply shows whether the remote has received it. LMTP
gives one reply for each recipient. If the connection is lost between them, the recipients without a reply are in doubt.

The end is sent only after the whole message. If the remote replies earlier, a refusal counts and any other reply is an
error. Both end the session, because the remote could read our next command as mail data.
"""

import enum
from collections.abc import Generator

import msgspec

from smtp_edge.base.smtp.dot_stuffing import unstuff
from smtp_edge.core.send.attempt import DeliveryJob
from smtp_edge.core.send.connection.connector import SmtpConnection
from smtp_edge.core.send.connection.reply_stream import OUT_OF_TURN, ConnectionLost
from smtp_edge.core.send.transaction.mail_data import CHUNK_BYTES, FINAL_DOT, build_chunk
from smtp_edge.core.send.transaction.parameters import build_mail, build_rcpt
from smtp_edge.core.send.transaction.result import TransactionProgress, choose_best, choose_worst, find_closing
from smtp_edge.envelope import BINARY_MIME
from smtp_edge.reply import Reply

GROUP_COMMANDS_MAX = 500
"""Most MAIL and RCPT commands in a pipelined group. The replies to more could fill the buffers of both ends."""
NOTHING = b""
"""What the `dialogue` generator yields to get the next reply without sending anything, as after pipelined commands."""


class MessageEnd(msgspec.Struct):
    """The last bytes of a message, after which the server may deliver it.

    They must not be sent if another node may have taken over the message, because it would then arrive twice.
    """

    wire: bytes


class LargeBody(enum.Enum):
    """An instruction to send mail data in pieces, because it is in a file or too large for one write."""

    STUFFED = enum.auto()
    """Send all of the mail data, and then the final dot."""
    NEXT_CHUNK = enum.auto()
    """Send the next BDAT chunk. Each chunk waits for its reply, so that a refusal stops the transfer at once."""


Step = bytes | MessageEnd | LargeBody
Dialogue = Generator[Step, Reply, Reply]


def dialogue(connection: SmtpConnection, job: DeliveryJob, progress: TransactionProgress, *, eager: bool) -> Dialogue:
    """Run the client's side of one SMTP transaction, as a generator that yields what to send and is sent the replies.

    Record the state in `progress`, and return the reply that ends the transaction. With `eager`, a small message is
    sent in one write with its envelope if the remote allows that (RFC 3030 section 4.2). This saves a round trip, but
    if the connection is then lost, it is unknown whether the message arrived. Raises ConnectionLost if the remote
    violates the protocol.
    """
    if connection.needs_reset:
        yield from _reset(connection, progress)
    data = job.data
    pipelining = "pipelining" in connection.extensions
    chunking = "chunking" in connection.extensions
    small = data.path is None and len(job.prefix) + data.size_bytes <= CHUNK_BYTES
    progress.at_once = eager and small and pipelining and chunking
    # With PIPELINING, DATA travels with the recipients. BDAT would save no round trip, and its data must be unstuffed.
    bdat = progress.at_once or job.envelope.body_type is BINARY_MIME or (chunking and not pipelining)
    body = _build_body(job, small=small, bdat=bdat)
    tail: bytes | MessageEnd | None = None
    if progress.at_once and isinstance(body, MessageEnd):
        tail = body
    elif pipelining and not bdat:
        tail = b"DATA\r\n"
    refusal = yield from _send_envelope(connection, job, progress, tail)
    if refusal is not None:
        return refusal
    return (yield from _send_mail_data(connection, progress, body, bdat=bdat))


def _build_body(job: DeliveryJob, *, small: bool, bdat: bool) -> MessageEnd | LargeBody:
    """Return the step that sends the mail data: all its bytes if it is `small`, or else how to send it in pieces."""
    if not small:
        return LargeBody.NEXT_CHUNK if bdat else LargeBody.STUFFED
    stuffed = job.data.inline or b""
    if bdat:
        return MessageEnd(build_chunk(job.prefix + unstuff(stuffed), last=True))
    return MessageEnd(b"".join((job.prefix, stuffed, FINAL_DOT)))


def _send_envelope(
    connection: SmtpConnection, job: DeliveryJob, progress: TransactionProgress, tail: bytes | MessageEnd | None
) -> Generator[Step, Reply, Reply | None]:
    """Send MAIL and RCPT, and record their replies. Return the refusal that ends the transaction, or None to go on.

    `tail` is sent with the last pipelined group: the DATA command, or the whole message as one BDAT chunk. Without
    PIPELINING, each command is a group of its own.
    """
    commands = [build_mail(connection, job)]
    for recipient in progress.recipients:
        commands.append(build_rcpt(connection, job, recipient))  # noqa: PERF401  (a comprehension costs a call)
    pipelining = "pipelining" in connection.extensions
    group_size = GROUP_COMMANDS_MAX if pipelining else 1
    for number in range(len(commands)):
        step: Step = NOTHING
        if number % group_size == 0:
            if progress.refusal is not None:
                break
            step = "".join(commands[number : number + group_size]).encode()
            if tail is not None and number + group_size >= len(commands):
                progress.data_asked = True
                step = MessageEnd(step + tail.wire) if isinstance(tail, MessageEnd) else step + tail
        reply = yield step
        progress.answered = True
        progress.all_accepted &= reply.positive
        is_rcpt = number > 0
        if is_rcpt:
            progress.replies.append(reply)
        elif reply.positive:
            progress.stage = "RCPT"
        else:
            progress.refusal = reply
        if reply.code == 421 and not (is_rcpt and pipelining):
            return reply
    if progress.all_accepted:
        return None
    return (yield from _give_up(connection, progress))


def _send_mail_data(
    connection: SmtpConnection, progress: TransactionProgress, body: MessageEnd | LargeBody, *, bdat: bool
) -> Dialogue:
    """Send the mail data after DATA or as BDAT chunks, and return the final reply or an earlier refusal."""
    if not bdat:
        progress.stage = "DATA"
        reply = yield NOTHING if progress.data_asked else b"DATA\r\n"
        if reply.code >= 400:
            connection.needs_reset = True
            return reply
        if reply.code != 354:
            raise ConnectionLost(f"no reply to DATA: {reply}")
    if progress.dot_sent:
        progress.stage = "final dot"
    else:
        progress.stage = "BDAT" if bdat else "mail data"
    reply = yield NOTHING if progress.at_once else body
    while progress.chunk_sent:
        progress.chunk_sent = False
        if not reply.positive:
            connection.needs_reset = True
            return reply
        reply = yield body
    if not progress.dot_sent:
        if reply.code < 400:
            raise ConnectionLost(OUT_OF_TURN)
        progress.out_of_step = True
        return reply

    if connection.target.protocol == "lmtp":
        reply = yield from _read_lmtp_replies(progress, reply)
    if 300 <= reply.code < 400:
        raise ConnectionLost(f"no reply to mail data: {reply}")
    progress.final = True
    return reply


def _reset(connection: SmtpConnection, progress: TransactionProgress) -> Generator[Step, Reply]:
    """Send RSET after a transaction that ended early. Raises ConnectionLost if the remote refuses."""
    reply = yield b"RSET\r\n"
    if not reply.positive:
        raise ConnectionLost(f"RSET: {reply}")
    progress.answered = True
    connection.needs_reset = False


def _give_up(connection: SmtpConnection, progress: TransactionProgress) -> Generator[Step, Reply, Reply | None]:
    """End the transaction and return the refusal if MAIL or all recipients were refused. Otherwise return None.

    DATA may have been sent already in the pipelined group. If it gets 354 despite the refusal, a lone dot is sent (RFC
    2920 section 3.1). But a remote that refused MAIL and then accepted recipients would deliver that empty message, so
    its connection is closed instead.
    """
    if (farewell := find_closing(progress.replies)) is not None:
        return farewell
    any_accepted = any(reply.positive for reply in progress.replies)
    if any_accepted and progress.refusal is None:
        return None
    connection.needs_reset = True
    if progress.data_asked and (yield NOTHING).code == 354:
        if any_accepted:
            progress.out_of_step = True
        else:
            yield FINAL_DOT
    return progress.refusal or choose_worst(progress.replies)


def _read_lmtp_replies(progress: TransactionProgress, reply: Reply) -> Dialogue:
    """Collect a final reply for each accepted recipient, starting with `reply`. Return one that represents them all."""
    count = sum(rcpt.positive for rcpt in progress.replies)
    while not 300 <= reply.code < 400:
        progress.finals.append(reply)
        if len(progress.finals) == count:
            return choose_best(progress.finals)
        reply = yield NOTHING
    return reply
