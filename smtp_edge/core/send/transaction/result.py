"""Builds the result of an SMTP transaction from its replies. This module does no I/O.

`blames_itself` recognises the transient replies by which a host reports a problem of its own. After one of them, the
next MX host of the domain is tried, and a peer is considered full.

    stage        replies
    RCPT         421, x.3.z (mail system)
    MAIL         421, no status, x.3.z, x.4.z, x.7.z
    DATA, dot    421, no status, x.3.z, x.4.z
"""

from collections.abc import Sequence
from itertools import repeat, takewhile

import msgspec

from router.decision import HopKind, OutcomeKind
from router.reading import Stage
from smtp_edge.base.smtp.peer_extension import parse_credit
from smtp_edge.core.send.attempt import AttemptResult, DeliveryJob, HangUp
from smtp_edge.core.send.connection.connector import SmtpConnection
from smtp_edge.core.send.connection.reply_stream import ConnectionLost, Withheld
from smtp_edge.core.send.silence import Departure
from smtp_edge.core.send.transaction.parameters import NO_UTF8, find_unfit
from smtp_edge.envelope import Recipient
from smtp_edge.reply import Reply

TOO_MANY_STATUSES = ("4.5.3", "5.5.3")
"""The enhanced status codes that mean "too many recipients" in a reply to RCPT (RFC 3463 section 3.6)."""
TOO_MANY_CODES = (452, 552)
"""The reply codes that mean the same without a status.

Such recipients are sent in another transaction. 552 comes from RFC 821 and counts as temporary (RFC 5321 section
4.5.3.1.10). Without a status it may also mean a full mailbox; that recipient is then simply refused again.
"""
SYSTEM = "3"
"""The subject, or second number, of an enhanced status code that is about the mail system (RFC 3463 section 2)."""
NETWORK = "4"
"""The subject of an enhanced status code that is about the network or routing."""
POLICY = "7"
"""The subject of an enhanced status code that is about security or policy."""
UNNAMED = ""
"""Stands for the subject of a reply without an enhanced status code."""
STAGES = {"MAIL": Stage.MAIL, "RCPT": Stage.RCPT, "DATA": Stage.DATA}
"""The stage of a reply by the command that it answers. Every other reply of a transaction follows mail data."""


class TransactionProgress(msgspec.Struct):
    """How far an outbound SMTP transaction has come, and the replies that it has received so far."""

    recipients: Sequence[Recipient]
    """The recipients that get a RCPT command."""
    began: float
    stage: str = "MAIL"
    chosen: list[int] | None = None
    """The positions in the envelope of the recipients of this transaction; None if it includes all of them."""
    refusal: Reply | None = None
    """The negative reply to MAIL, if there was one."""
    replies: list[Reply] = msgspec.field(default_factory=list)
    """The replies to the RCPT commands, in order."""
    finals: list[Reply] = msgspec.field(default_factory=list)
    """LMTP only: the replies to the final dot, one for each accepted recipient."""
    answered: bool = False
    """Whether the server has replied to at least one command of the transaction."""
    all_accepted: bool = True
    """Whether MAIL and every RCPT so far got a positive reply."""
    at_once: bool = False
    """Whether the mail data is sent in one write with the MAIL and RCPT commands."""
    data_asked: bool = False
    """Whether DATA, or the mail data itself, was sent in one pipelined group with the last RCPT command."""
    chunk_sent: bool = False
    """Whether a BDAT chunk other than the last one is waiting for its reply."""
    dot_sent: bool = False
    """Whether the end of the message has been written, so that the server may have the message."""
    dot_at: float = 0.0
    final: bool = False
    """Whether the server has replied to the end of the message."""
    broken_off: bool = False
    """Whether this node aborted the transaction, as opposed to losing the connection."""
    out_of_step: bool = False
    """Whether the server would read the next command as mail data, so that the connection must be aborted."""


def build_unable(connection: SmtpConnection, job: DeliveryJob, refusal: Reply) -> AttemptResult:
    """Build the result for a message that was not sent because the remote lacks an extension that it needs."""
    return AttemptResult(
        OutcomeKind.MESSAGE_REFUSED,
        (refusal,) * len(job.envelope.recipients),
        refusal,
        str(refusal),
        remote=connection.remote,
        tls=connection.tls,
        own_reply=True,
        unable=True,
        unfit=find_unfit(job) if refusal is NO_UTF8 else frozenset(),
    )


def build_cancelled(reason: str) -> AttemptResult:
    """Build the result for a message that the server does not have, and that should be routed again at once."""
    return AttemptResult(OutcomeKind.CANCELLED, reason=reason)


def is_protocol_error(reply: Reply) -> bool:
    """Return True if a reply says that a command was malformed or came at the wrong time (RFC 5321 4.2.3, RFC 3463)."""
    if not reply.permanent:
        return False
    return reply.code <= 503 or reply.status in ("5.5.0", "5.5.1", "5.5.2") or "synchroniz" in reply.text.lower()


def build_result(
    connection: SmtpConnection, job: DeliveryJob, progress: TransactionProgress, reply: Reply, now: float
) -> AttemptResult:
    """Build the result of a transaction that `reply` has ended."""
    lmtp = connection.target.protocol == "lmtp"
    accepted = progress.final and reply.positive
    replies: tuple[Reply | None, ...] = (reply,) * len(job.envelope.recipients)
    left_out: tuple[int, ...] = ()
    is_one_reply_for_all = accepted and progress.all_accepted and progress.chosen is None and not lmtp
    hang_up = _describe_hang_up(connection, progress) if reply.code == 421 else None
    if not is_one_reply_for_all:
        answers = [reply] * len(progress.recipients) if hang_up else _answers(progress, reply)
        replies, left_out = _spread(job, progress, answers)
    return AttemptResult(
        kind=OutcomeKind.ACCEPTED if accepted else judge_refusal(connection.target.hop.kind, reply, progress.stage),
        replies=replies,
        reply=reply,
        reason="" if accepted else f"{progress.stage}: {reply}",
        latency_s=now - progress.began if progress.final else 0.0,
        remote=connection.remote,
        tls=connection.tls,
        new_connection=connection.used_count == 1,
        used_count=0 if accepted else connection.used_count,
        credit=parse_credit(reply.text) if progress.final and job.transfer is not None else None,
        left_out=left_out,
        recipients_max=(find_recipients_max(progress.replies) or connection.limits.rcpt_max) if left_out else 0,
        takes_reports="dsn" in connection.extensions and not lmtp,
        delivered=lmtp,
        stage=STAGES.get(progress.stage, Stage.DOT),
        after_dot=progress.final,
        own_trouble=not accepted and blames_itself(reply, progress.stage),
        hang_up=hang_up,
    )


def find_acceptance(job: DeliveryJob, progress: TransactionProgress, reply: Reply | None) -> AttemptResult | None:
    """Return a result that says only who has got the message, or None if nobody has. Use it if the others fail."""
    replies: list[Reply | None] = [None] * len(job.envelope.recipients)
    finals = iter(progress.finals) if progress.finals else repeat(reply if progress.final else None)
    for index, rcpt in zip(progress.chosen or range(len(replies)), progress.replies, strict=False):
        replies[index] = next(finals, None) if rcpt.positive else None
    is_accepted = any(final is not None and final.positive for final in replies)
    return AttemptResult(OutcomeKind.ACCEPTED, tuple(replies), reply) if is_accepted else None


def build_broken(
    connection: SmtpConnection, job: DeliveryJob, progress: TransactionProgress, error: BaseException
) -> AttemptResult:
    """Build the result of a transaction that timed out or lost its connection."""
    silence = error.silence if isinstance(error, Departure) else None
    timed_out = isinstance(error, TimeoutError)
    kind = OutcomeKind.TIMEOUT if timed_out else OutcomeKind.DISCONNECTED
    if progress.dot_sent:
        kind = OutcomeKind.IN_DOUBT
    elif isinstance(error, Withheld):
        kind = OutcomeKind.CANCELLED
    replies: tuple[Reply | None, ...] = ()
    left_out: tuple[int, ...] = ()
    if progress.finals:
        replies, left_out = _spread(job, progress, _final_answers(progress))
    elif progress.dot_sent:  # those who were left out are not in doubt
        _, left_out = _spread(job, progress, ())
    is_hosts_doing = isinstance(error, ConnectionLost) and not progress.broken_off
    cause = find_closing(progress.replies) or ("timeout" if timed_out else error)
    return AttemptResult(
        kind,
        replies,
        reason=str(silence) if silence else f"{progress.stage}: {cause}",
        remote=connection.remote,
        tls=connection.tls,
        new_connection=not connection.used_count,
        left_out=left_out,
        delivered=connection.target.protocol == "lmtp",
        silence=silence,
        hang_up=_describe_hang_up(connection, progress) if is_hosts_doing else None,
    )


def _describe_hang_up(connection: SmtpConnection, progress: TransactionProgress) -> HangUp | None:
    """Return what an exit had said to the recipients when it ended the session, if that was before the mail data."""
    if connection.target.hop.kind is HopKind.PEER or progress.stage not in ("RCPT", "DATA"):
        return None
    indexes = range(len(progress.recipients)) if progress.chosen is None else progress.chosen
    answers = list(zip(indexes, takewhile(lambda reply: reply.code != 421, progress.replies), strict=False))
    return HangUp(
        accepted=tuple(index for index, reply in answers if reply.positive),
        refused=tuple(index for index, reply in answers if not reply.positive),
        unanswered=indexes[len(answers)] if len(answers) < len(indexes) else None,
    )


def find_refusal(progress: TransactionProgress) -> Reply | None:
    """Return the refusal that ended the transaction if MAIL or every RCPT was refused, else None."""
    if progress.refusal is not None:
        return progress.refusal
    if len(progress.replies) < len(progress.recipients) or any(reply.positive for reply in progress.replies):
        return None
    return choose_worst(progress.replies)


def find_closing(replies: Sequence[Reply]) -> Reply | None:
    """Return the first 421 among the replies, or None. A 421 ends the session, even after positive replies."""
    return next((reply for reply in replies if reply.code == 421), None)


def choose_worst(replies: Sequence[Reply]) -> Reply:
    """Choose the reply that represents several refusals: a 421, else a transient one, else the last one.

    "Too many recipients" is chosen only if there is no other reply.
    """
    replies = [reply for reply in replies if not _is_too_many(reply)] or replies
    return find_closing(replies) or next((reply for reply in replies if reply.transient), replies[-1])


def choose_best(replies: Sequence[Reply]) -> Reply:
    """Return the first positive reply, or the refusal that represents all of them if no reply is positive."""
    return next((reply for reply in replies if reply.positive), None) or choose_worst(replies)


def _answers(progress: TransactionProgress, reply: Reply) -> list[Reply | None]:
    """Return the reply that counts for each recipient that got a RCPT command."""
    if progress.final and progress.finals:
        return _final_answers(progress)
    named = len(progress.recipients)
    unanswered = [reply if reply.code == 421 else None] * (named - len(progress.replies))
    rcpts = [*progress.replies, *unanswered]
    if progress.final or progress.stage in ("DATA", "mail data", "BDAT", "final dot"):
        return [reply if rcpt is not None and rcpt.positive else rcpt for rcpt in rcpts]
    if progress.stage == "RCPT" and progress.replies:  # no recipient was accepted: there was no mail data
        return [None if rcpt is not None and rcpt.positive else rcpt for rcpt in rcpts]
    return [reply] * named


def _final_answers(progress: TransactionProgress) -> list[Reply | None]:
    """Return each recipient's LMTP reply to the final dot (None if it never came), or the refusal of its RCPT."""
    finals = iter(progress.finals)
    return [next(finals, None) if rcpt.positive else rcpt for rcpt in progress.replies]


def _spread(
    job: DeliveryJob, progress: TransactionProgress, answers: Sequence[Reply | None]
) -> tuple[tuple[Reply | None, ...], tuple[int, ...]]:
    """Return each recipient's reply in envelope order, and the indexes of the recipients that need another transaction.

    A recipient needs one if it did not fit within the remote's announced limits. So does one that was refused as "too
    many" (RFC 5321 section 4.5.3.1.10), unless all were; then a second try would change nothing.
    """
    count = len(job.envelope.recipients)
    are_all_accepted = all(answer and answer.positive for answer in answers)
    if are_all_accepted and progress.chosen is None and len(answers) == count:
        return tuple(answers), ()
    chosen = range(count) if progress.chosen is None else progress.chosen
    spread: list[Reply | None] = [None] * count
    for index, answer in zip(chosen, answers, strict=False):
        spread[index] = answer
    left = set(range(count)).difference(chosen)
    if progress.refusal is None and not all(map(_is_too_many, progress.replies)):
        left |= {index for index, reply in zip(chosen, progress.replies, strict=False) if _is_too_many(reply)}
    for index in left:
        spread[index] = None
    return tuple(spread), tuple(sorted(left))


def find_recipients_max(replies: Sequence[Reply]) -> int:
    """Return how many recipients came before the first "too many", or 0 if the replies show no limit."""
    refused = [index for index, reply in enumerate(replies) if _is_too_many(reply)]
    if not refused or len(refused) < len(replies) - refused[0]:
        return 0
    alone = len(refused) == 1 and not replies[-1].status  # it may as well be a full mailbox
    return 0 if alone else refused[0]


def _is_too_many(reply: Reply) -> bool:
    if reply.status:
        return reply.status in TOO_MANY_STATUSES and reply.code != 421
    return reply.code in TOO_MANY_CODES


def judge_refusal(hop: HopKind, reply: Reply, stage: str) -> OutcomeKind:
    """Decide whether the session or the message was refused, given the reply that ended the command `stage`."""
    of_session = reply.code == 421 or (hop is HopKind.PEER and blames_itself(reply, stage))
    return OutcomeKind.HOP_TEMPFAIL if of_session else OutcomeKind.MESSAGE_REFUSED


def blames_itself(reply: Reply, stage: str) -> bool:
    """Return True if a reply at this stage reports a problem of the host itself."""
    if reply.code == 421:
        return True
    if not reply.transient:
        return False
    _, _, detail = reply.status.partition(".")
    subject = detail.partition(".")[0]
    if stage == "RCPT":
        return subject == SYSTEM
    if stage == "MAIL":
        return subject in (UNNAMED, SYSTEM, NETWORK, POLICY)
    return subject in (UNNAMED, SYSTEM, NETWORK)
