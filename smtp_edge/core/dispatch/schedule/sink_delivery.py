"""Delivers a message through a `deliver` sink, and converts the sink's answer into the result of an attempt.

answer                                    kind
2yz for any recipient                     accepted: delivered
4yz for all, with a status in `OUTAGES`   hop-tempfail: the sink takes no mail, and is paused
other 4yz for all, not about a mailbox    message-refused, read like a smart host's local error: see `LOCAL_ERROR`
4yz about a mailbox, 5yz, quarantine      message-refused: says nothing against the sink
an outage of a server or table            message-refused: other mail may not need that server
an exception, or an invalid answer        message-refused: the message may be the cause, so the sink stays open
no answer in time                         in-doubt: it may have delivered, and recognises the message by `Delivery.key`

After `SINK_FAILURES_MAX` attempts in a row that end in one of the last two ways, the message is held. So it is if a
`depart` sink, which gives other attempts their envelope, fails that often.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import replace

import structlog

from router.decision import OutcomeKind
from router.reading import About, Reading, Stage
from smtp_edge.base.smtp.address import parse_mailbox
from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.queue.wait import SINK_FAILURES_MAX
from smtp_edge.core.send.attempt import AttemptResult
from smtp_edge.envelope import Envelope, Recipient
from smtp_edge.reply import Reply
from smtp_edge.sinks.api import Delivery, Quarantine
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain, SinkFailure, SinkOutage, SinkTimeout
from smtp_edge.sinks.engine.delivery_answers import Answer, spread
from smtp_edge.sinks.engine.originated import answering
from smtp_edge.sinks.engine.rules import MessageFacts
from smtp_edge.sinks.message.message import Content, narrowed

log = structlog.get_logger()

ABSENT = "no such sink is bound to deliver"
HELD = "the message was held for the operator"
LEFT_OUT = Reply(451, "the rule of the sink leaves this recipient out", "4.3.5")
OUTAGES = ("4.3.1", "4.3.2", "4.4.1")
"""The statuses that no message can cause: the system is full, accepts no mail, or cannot be reached (RFC 3463)."""
LOCAL_ERROR = Reading(About.HOST, Stage.DOT)
"""The reading of a failure that may be the sink's or the message's.

`router.health.suspensions` then prefers other exits, and tests this one only with mail that has not failed there. If
there is no other exit, each message gets its attempt.
"""


async def deliver(
    chain: SinkChain, name: str, claim: Claim, now: Callable[[], float] = time.monotonic, *, may_be_repeat: bool = True
) -> AttemptResult:
    """Make one attempt to deliver a message through the sink that is configured as `name`. Raises MailDataLost."""
    chain.acquire()
    try:
        configured = chain.find("deliver", name)
        if configured is None:
            return AttemptResult(OutcomeKind.CONNECT_FAILED, reason=f"{name}: {ABSENT}")
        with answering(claim.entry.generation):
            return await _deliver(configured, claim, now, may_be_repeat=may_be_repeat)
    finally:
        chain.release()


async def depart(chain: SinkChain, envelope: Envelope, failures: int = 0) -> Envelope | AttemptResult:
    """Let the `depart` sinks rewrite the envelope of an outgoing message, and return the new envelope.

    If a sink fails, return the result of the failed attempt instead. `failures` is how often sinks have failed for
    this delivery before.
    """
    chain.acquire()
    try:
        for configured in chain.departures:
            if matching := configured.rule.select(MessageFacts(None, envelope.sender, envelope.recipients)):
                answer = await configured.ask("depart", configured.sink.depart(narrowed(envelope, matching)), Envelope)
                envelope = envelope if answer is None else _readdress(configured, envelope, matching, answer)
    except SinkFailure as failure:
        return fail_departure(configured, envelope, failures, failure)
    finally:
        chain.release()
    return envelope


def fail_departure(
    configured: ConfiguredSink, envelope: Envelope, failures: int, failure: SinkFailure
) -> AttemptResult:
    """Return the result after a `depart` sink has failed. Nothing was sent, so the hop is not in doubt or to blame."""
    result = _failed(configured, envelope.recipients, failures, failure)
    return replace(result, kind=OutcomeKind.MESSAGE_REFUSED, reading=None)


def _readdress(configured: ConfiguredSink, envelope: Envelope, seen: Sequence[Recipient], answer: Envelope) -> Envelope:
    """Return an envelope with the addresses that a sink has put in place of those it has seen. Raises SinkFailure."""
    try:
        sender = answer.sender if envelope.sender else ""  # a bounce with a sender could cause another bounce
        new = dict(zip(seen, answer.recipients, strict=True))
        known = {"", envelope.sender, *(item.address for item in seen)}
        changed = {sender, *(item.address for item in new.values())} - known
        is_ascii = all([parse_mailbox(address).isascii() for address in changed])  # noqa: C419  (each is checked)
    except ValueError as error:
        log.error("sink.wrong_answer", sink=configured.name, event_name="depart", reason=str(error))
        raise SinkFailure(f"sink {configured.name} answered nonsense") from error
    recipients = tuple(new.get(item, item) for item in envelope.recipients)
    return replace(envelope, sender=sender, recipients=recipients, smtputf8=envelope.smtputf8 or not is_ascii)


async def _deliver(
    configured: ConfiguredSink, claim: Claim, now: Callable[[], float], *, may_be_repeat: bool
) -> AttemptResult:
    """Call a sink for those recipients of a delivery that its rule selects."""
    began = now()
    delivery = _describe(claim, await Content.load(claim.entry.data), may_be_repeat=may_be_repeat)
    recipients = _select(configured, delivery)
    answers: dict[Recipient, Answer] = dict.fromkeys(claim.delivery.recipients, LEFT_OUT)
    if recipients:
        envelope = narrowed(delivery.envelope, recipients)
        seen = delivery if envelope is delivery.envelope else replace(delivery, envelope=envelope)
        try:
            answer = await configured.ask("deliver", configured.sink.deliver(seen), (Reply, Sequence))
            answers.update(_spread(configured, recipients, answer))
        except SinkFailure as failure:
            return _failed(configured, claim.delivery.recipients, claim.delivery.wait.sink_failures, failure)
    for recipient, answered in answers.items():
        if isinstance(answered, Reply) and answered.detail:
            # Event sink.detail: A sink has more to say about a delivery than its sender is told, such as a program's
            #   standard error.
            log.info(
                "sink.detail",
                sink=configured.name,
                queue_id=delivery.queue_id,
                to=recipient.address,
                reason=answered.detail,
            )
    return _sum_up(
        configured, [(recipient, answers[recipient]) for recipient in claim.delivery.recipients], now() - began
    )


def _describe(claim: Claim, content: Content, *, may_be_repeat: bool) -> Delivery:
    """Build the `Delivery` object that a delivery sink is given for a queued message."""
    entry = claim.entry
    delivery = claim.delivery
    return Delivery(
        entry.queue_id,
        entry.global_id or entry.queue_id,
        narrowed(entry.envelope, delivery.recipients).with_origin(entry.written_by),
        entry.received_at,
        delivery.attempts,
        entry.kind.value or entry.client_address if entry.parent_id else entry.client,
        content,
        entry.received_field,
        entry.original.trace_back() if entry.original else {},
        may_be_repeat,
    )


def _select(configured: ConfiguredSink, delivery: Delivery) -> tuple[Recipient, ...]:
    """Return the recipients that the rule of a sink lets it see."""
    envelope = delivery.envelope
    facts = MessageFacts(None, envelope.sender, envelope.recipients, delivery.size_bytes, delivery.headers.all)
    return configured.rule.select(facts) or ()


def _spread(
    configured: ConfiguredSink, recipients: Sequence[Recipient], answer: Reply | Sequence[object] | None
) -> dict[Recipient, Answer]:
    """Convert a sink's answer into one answer for each recipient. Raises SinkFailure if it is invalid."""
    try:
        return spread(recipients, answer)
    except ValueError as error:
        log.error("sink.wrong_answer", sink=configured.name, event_name="deliver", reason=str(error))
        raise SinkFailure(f"sink {configured.name} answered nonsense") from error


def _failed(
    configured: ConfiguredSink, recipients: Sequence[Recipient], failures: int, failure: SinkFailure
) -> AttemptResult:
    """Return the result that defers a delivery after its sink has failed, or holds it if that happened too often."""
    if isinstance(failure, SinkOutage):
        reply = Reply(451, str(failure), "4.3.0")
        return AttemptResult(
            OutcomeKind.MESSAGE_REFUSED, reply=reply, reason=reply.text, remote=configured.name, own_reply=True
        )
    count = failures + 1
    timed_out = isinstance(failure, SinkTimeout)
    last = count >= SINK_FAILURES_MAX
    reason = f"{failure}, in {count} attempts" if last else str(failure)
    return AttemptResult(
        OutcomeKind.IN_DOUBT if timed_out else OutcomeKind.MESSAGE_REFUSED,
        reply=Reply(451, reason, "4.3.0"),
        reason=reason,
        remote=configured.name,
        own_reply=True,
        sink_failed=True,
        held=tuple((recipient, reason) for recipient in recipients) if last else (),
        reading=None if timed_out or last else LOCAL_ERROR,
    )


def _sum_up(configured: ConfiguredSink, answers: Sequence[tuple[Recipient, Answer]], took_s: float) -> AttemptResult:
    """Combine the answers for all recipients into the result of the attempt.

    The answers come from a `deliver` sink. Each is a reply, or an order to hold the recipient in quarantine.
    """
    replies = tuple(None if isinstance(answer, Quarantine) else answer for _, answer in answers)
    held = tuple((recipient, answer.reason) for recipient, answer in answers if isinstance(answer, Quarantine))
    kind, reply = _judge([reply for reply in replies if reply is not None], has_held=bool(held))
    reason = ""
    if kind is not OutcomeKind.ACCEPTED:
        reason = str(reply) if reply is not None else HELD
    is_local_error = kind is OutcomeKind.MESSAGE_REFUSED and all(item and _blames_sink(item) for item in replies)
    return AttemptResult(
        kind,
        replies,
        reading=LOCAL_ERROR if is_local_error else None,
        reply=reply,
        reason=reason,
        latency_s=took_s,
        remote=configured.name,
        delivered=True,
        held=held,
        detail=next(filter(None, (_get_detail(answer) for _, answer in answers)), ""),
    )


def _get_detail(answer: Answer) -> str:
    """Return the words for the operator. The reason of a hold may quote a server too."""
    return answer.reason if isinstance(answer, Quarantine) else answer.detail


def _judge(replies: Sequence[Reply], *, has_held: bool) -> tuple[OutcomeKind, Reply | None]:
    """Sum up a `deliver` sink's replies as the attempt's outcome, with the best reply or else the worst refusal.

    The sink counts as unavailable only if every reply reports an outage, and it has quarantined no recipient.
    """
    if not replies:
        return OutcomeKind.MESSAGE_REFUSED, None
    best = min(replies, key=lambda reply: reply.code)
    if best.positive:
        return OutcomeKind.ACCEPTED, best
    is_outage = not has_held and all(reply.status in OUTAGES for reply in replies)
    worst = max(replies, key=lambda reply: reply.code)
    return OutcomeKind.HOP_TEMPFAIL if is_outage else OutcomeKind.MESSAGE_REFUSED, worst


def _blames_sink(reply: Reply) -> bool:
    """Return True for a 4yz reply that is not about an address or a mailbox (RFC 3463)."""
    return reply.code // 100 == 4 and not reply.status.startswith(("4.1.", "4.2."))
