"""Adds to the result of a delivery attempt what each of its negative replies is about. This module does no I/O."""

from collections.abc import Iterable
from dataclasses import replace

from router.decision import ACCEPTED, MX, PEER
from router.reading import ABOUT_THE_MESSAGE, Reading, Stage
from smtp_edge.base.replies.reader import ReplyContext
from smtp_edge.core.send.attempt import AttemptResult, DeliveryJob, DeliveryTarget, FaultAfterAcceptance
from smtp_edge.reply import Reply


def add_readings(result: AttemptResult, target: DeliveryTarget, job: DeliveryJob) -> AttemptResult:
    """Return `result` with `reading` and `readings` set, if a smart host or MX host gave a negative reply in it.

    The replies of other nodes, of sinks and of this node itself are not read. A result that has its readings already
    is returned unchanged. Raises FaultAfterAcceptance for any error if some recipients were accepted.
    """
    try:
        return _read_replies(result, target, job)
    except Exception as error:
        if result.kind is ACCEPTED:
            raise FaultAfterAcceptance(error, result) from error
        raise


def _read_replies(result: AttemptResult, target: DeliveryTarget, job: DeliveryJob) -> AttemptResult:
    last = result.reply
    stage = result.stage or (None if result.replies else Stage.CONNECT)
    is_from_exit = not (result.own_reply or target.sink or target.hop.kind is PEER)
    if stage is None or result.reading or not is_from_exit:
        return result
    negative = [reply for reply in dict.fromkeys((last, *result.replies)) if reply is not None and reply.code >= 400]
    if not negative:
        return result
    context = build_context(target, job)
    readings: dict[Reply | None, Reading] = {
        reply: job.reader.read(reply, stage if reply == last else Stage.RCPT, context) for reply in negative
    }
    return replace(result, reading=find_widest(readings.values()), readings=tuple(map(readings.get, result.replies)))


def build_context(target: DeliveryTarget, job: DeliveryJob) -> ReplyContext:
    """Describe an attempt for the reader of replies."""
    direct = target.hop.kind is MX
    envelope = job.envelope
    addresses = (envelope.sender, *(recipient.address for recipient in envelope.recipients))
    host = "" if direct else target.hop.name
    return ReplyContext(direct or target.protocol == "lmtp", host, addresses, job.data.header, job.stranger)


def find_widest(readings: Iterable[Reading | None]) -> Reading | None:
    """Return the first reading that concerns more than the message, or else the first of all, or None."""
    return min(filter(None, readings), key=lambda reading: reading.about in ABOUT_THE_MESSAGE, default=None)
