"""Converts a message to 7-bit text, ASCII addresses or shorter lines for a server that cannot take it unchanged.

    the next hop                                 the message is converted (`mime.conversion`) and sent again
    offers no 8BITMIME, SMTPUTF8 or BINARYMIME   at once, unless that harms it; then if no other hop takes it unchanged
    refuses its long lines or 8-bit text         at once, because the refusal would cause a bounce
    refuses it with 5yz in any other words       at once, if it has a long line or a NUL, and unless that harms it

A conversion harms a message if it breaks a signature, or turns an address in its header into mere text. The log and the
message's history say which signature is broken.
"""

import re
from collections.abc import Awaitable, Callable
from dataclasses import replace

import structlog

from router.decision import HopKind, OutcomeKind
from router.reading import Stage
from smtp_edge.base.runtime.breadcrumbs import working_on
from smtp_edge.base.runtime.content_threads import run_in_content_thread
from smtp_edge.base.smtp.mime.conversion import ANY_TEXT, CONVERTED_BYTES_MAX, SEVEN_BIT, Capabilities, convert_stuffed
from smtp_edge.base.smtp.mime.header_encoding import CannotConvert, convert_address
from smtp_edge.base.storage.spool import read_whole
from smtp_edge.core.send.attempt import AttemptResult, DeliveryJob, DeliveryTarget
from smtp_edge.core.send.transaction.parameters import NO_BINARY, NO_EIGHT_BIT, NO_UTF8
from smtp_edge.envelope import BodyType, Envelope, MailData
from smtp_edge.reply import Reply

log = structlog.get_logger()

FORMS_MAX = 2
"""Most conversions in one attempt. A next hop that lacks SMTPUTF8 may turn out to lack 8BITMIME as well."""
LACKS_EXTENSION = (NO_EIGHT_BIT, NO_UTF8, NO_BINARY)
"""This node's own replies for a next hop that lacks an extension which a converted message would not need."""
_FORM_REFUSED = re.compile(
    r"\blines?\b.*\b(long|length|limit)|\b(long|length|limit).*\blines?\b|8.?bit|non-?ascii", re.I
)


async def convert_and_resend(
    target: DeliveryTarget,
    job: DeliveryJob,
    result: AttemptResult,
    attempt: Callable[[DeliveryTarget, DeliveryJob], Awaitable[AttemptResult]],
) -> AttemptResult:
    """Return `result`, or if it calls for a conversion, the result of another `attempt` with the converted message."""
    for _ in range(FORMS_MAX):
        if not await _needs_other_form(target, job, result):
            break
        assert result.reply is not None
        try:
            converted = await working_on(job.queue_id, run_in_content_thread(convert_job, job, result.reply))
        except CannotConvert as error:
            return _add_obstacle(result, str(error))
        if converted is None:
            break
        job = converted
        result = replace(await attempt(target, job), converted=job.converted)
    return result


async def _needs_other_form(target: DeliveryTarget, job: DeliveryJob, result: AttemptResult) -> bool:
    """Return True if the message should be converted and sent again after this result."""
    reply = result.reply
    if target.hop.kind is HopKind.PEER or result.kind is not OutcomeKind.MESSAGE_REFUSED or reply is None:
        return False
    if result.unable:
        return reply in LACKS_EXTENSION
    any_accepted = any(answer and answer.positive for answer in result.replies)
    if any_accepted or not reply.permanent:
        return False
    if _FORM_REFUSED.search(reply.text):
        return True
    may_be_malformed = result.stage is Stage.DOT and not job.data.is_plain
    return may_be_malformed and await working_on(job.queue_id, run_in_content_thread(_is_malformed, job.data))


def _is_malformed(data: MailData) -> bool:
    """Return True if a message has a line above 998 octets or a NUL, which any server may refuse. This blocks."""
    stuffed = read_whole(data, CONVERTED_BYTES_MAX)
    return stuffed is not None and not Capabilities(eight_bit=True).take(stuffed)


def convert_job(job: DeliveryJob, refusal: Reply) -> DeliveryJob | None:
    """Return the job with its message converted so as to avoid `refusal`, or None if conversion changes nothing.

    This blocks. Raises CannotConvert, also if the conversion would harm a message that another hop may take unchanged.
    """
    stuffed = read_whole(job.data, CONVERTED_BYTES_MAX)
    if stuffed is None:
        raise CannotConvert("the message is too large to be converted")
    server = ANY_TEXT if refusal == NO_UTF8 else SEVEN_BIT
    may_harm = job.last_resort if refusal in LACKS_EXTENSION else bool(_FORM_REFUSED.search(refusal.text))
    conversion = convert_stuffed(stuffed, replace(server, recipients_as_text=may_harm))
    if conversion.breaks and not may_harm:
        raise CannotConvert(f"a conversion would break its {conversion.breaks[0]} signature")
    envelope = _convert_envelope(job.envelope, ascii_only=conversion.content.isascii())
    if conversion.content == stuffed and envelope == job.envelope:
        return None
    if conversion.breaks:
        # Event message.converted: A message was converted for a next hop that cannot take it as it is.
        log.warning("message.converted", queue_id=job.queue_id, reason=str(refusal), breaks=list(conversion.breaks))
    else:
        log.info("message.converted", queue_id=job.queue_id, reason=str(refusal), breaks=[])
    data = conversion.content
    header = data[: data.find(b"\r\n\r\n") + 4]
    return replace(
        job,
        envelope=envelope,
        data=MailData(len(data), inline=data, header=header),
        prefix=job.prefix.decode("utf-8", "replace").encode("ascii", "replace"),
        converted=" ".join(["converted", *(f"(breaks its {name} signature)" for name in conversion.breaks)]),
    )


def _add_obstacle(result: AttemptResult, obstacle: str) -> AttemptResult:
    """Add to a refusal why the message was not converted. If the reply is this node's own, a bounce quotes that too."""
    explained = replace(result, reason=f"{result.reason}; {obstacle}")
    if not result.unable or result.reply is None:
        return explained
    words = "".join(character if character.isprintable() else "?" for character in obstacle)
    reply = replace(result.reply, text=f"{result.reply.text}; {words}")
    return replace(explained, reply=reply, replies=(reply,) * len(result.replies))


def _convert_envelope(envelope: Envelope, *, ascii_only: bool) -> Envelope:
    recipients = tuple(replace(item, address=convert_address(item.address)) for item in envelope.recipients)
    body_type = BodyType.SEVEN_BIT if ascii_only else BodyType.EIGHT_BIT_MIME
    return replace(
        envelope, sender=convert_address(envelope.sender), recipients=recipients, body_type=body_type, smtputf8=False
    )
