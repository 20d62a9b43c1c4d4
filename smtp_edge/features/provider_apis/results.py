"""Converts the responses of providers into the results of attempts. This module does no I/O.

A response becomes the SMTP reply that says the same, together with its reading (`router.reading`). From there on, the
limiter, the table for refusals, bounces and the history treat an API like any other smart host.
"""

import base64
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import NamedTuple

from router.decision import ACCEPTED, OutcomeKind
from router.reading import ABOUT_A_LIMIT, About, Reading, Stage
from smtp_edge.base.replies.phrases import remove_echo
from smtp_edge.base.replies.reader import DAY_S, ReplyContext, ReplyReader
from smtp_edge.base.runtime.http_client import RETRY_AFTER_MAX_S, parse_retry_after
from smtp_edge.core.send.attempt import AttemptResult
from smtp_edge.core.send.readings import find_widest
from smtp_edge.features.provider_apis.provider import Answer, Api, Credentials, Meaning, Response
from smtp_edge.reply import TEXT_MAX, Reply, clean_text


class Refusal(NamedTuple):
    """The SMTP refusal that says the same as a provider's response."""

    code: int
    status: str
    about: About | None
    """What the refusal is about, or None if only the words of the response can tell."""
    stage: Stage
    names_form: bool = False
    """True if another provider may take the message as it is."""


DESCRIPTION_MAX = 400
BY_RESPONSE = "the response of the API"
QUEUED_AS = "Ok: queued as "
"""The words before the provider's id in a positive reply, which carries the id into the log, the history and events."""
FAULTS = {
    Meaning.IN_DOUBT: OutcomeKind.IN_DOUBT,
    Meaning.UNAVAILABLE: OutcomeKind.HOP_TEMPFAIL,
    Meaning.LOGIN_REFUSED: OutcomeKind.LOGIN_REFUSED,
}
OBSTACLES = {Meaning.TOO_LARGE: (552, "5.3.4"), Meaning.UNSUITABLE: (554, "5.6.0")}
"""The SMTP code and status for each reason why a message needs another exit."""
REFUSALS = {
    Meaning.LIMIT: Refusal(454, "4.7.0", About.RATE, Stage.MAIL),
    Meaning.ACCOUNT: Refusal(451, "4.7.0", About.ACCOUNT, Stage.MAIL),
    Meaning.SENDER: Refusal(550, "5.7.1", About.SENDER, Stage.MAIL),
    Meaning.SETUP: Refusal(451, "4.7.1", About.SENDER, Stage.MAIL),
    Meaning.RECIPIENT: Refusal(550, "5.1.3", About.RECIPIENT, Stage.RCPT),
    Meaning.MALFORMED_ADDRESS: Refusal(554, "5.6.0", About.CONTENT, Stage.DOT, names_form=True),
    Meaning.TOO_MANY_RECIPIENTS: Refusal(451, "4.5.3", About.UNKNOWN, Stage.RCPT),  # each is then tried alone
    Meaning.UNCLEAR: Refusal(554, "5.0.0", None, Stage.DOT),
}
PROXY_REFUSAL = Refusal(451, "4.0.0", About.UNKNOWN, Stage.DOT)
"""An unclear refusal that is not in the provider's format. It may be a proxy's, and must not bounce the message."""
_RETRY_AT = re.compile(
    r"(?:again|retry) after (?:(?P<iso>\d{4}-[\d-]{5}T[\d:.]{8,18})Z|(?P<date>\w{3}, [\w :]{19,20} (?:UTC|GMT)))", re.I
)
_RETRY_IN = re.compile(r"(?:again|retry) (?:in|after) (\d{1,9}) seconds", re.IGNORECASE)
_TITLE = re.compile(r"<title>([^<]+)", re.IGNORECASE)


def describe(response: Response, answer: Answer, credentials: Credentials) -> str:
    """Describe a response on one line, such as `HTTP 400 MessageRejected: ...`, without any secret that it repeats."""
    body = "" if answer.error else response.body.decode("utf-8", "replace")
    text = answer.text
    if not text:  # perhaps the error page of a proxy
        title = _TITLE.search(body)
        text = title[1] if title else body
    line = f"HTTP {response.status} {answer.error}".rstrip() + (f": {text}" if text else "")
    basic_login = base64.b64encode(f"api:{credentials.secret}".encode()).decode()  # as it is sent to Mailgun
    for secret in filter(None, (basic_login, credentials.secret, credentials.session_token)):
        line = line.replace(secret, "(secret)")
    return _clean(line)[:DESCRIPTION_MAX]


def _clean(text: str) -> str:
    """Make a provider's text fit for one line of a log. JSON can hold lone surrogates, which UTF-8 cannot."""
    return clean_text(" ".join(text.split())).encode("utf-8", "replace").decode()


def find_wait_s(response: Response, description: str, at: datetime) -> float:
    """Return the seconds from `at` that a response asks to wait, in `Retry-After` or in its text, or else 0."""
    if wait_s := parse_retry_after(response.headers.get("retry-after", ""), at):
        return wait_s
    if match := _RETRY_IN.search(description):
        return parse_retry_after(match[1], at)
    if match := _RETRY_AT.search(description):
        if match["date"]:
            return parse_retry_after(match["date"], at)
        with suppress(ValueError):
            wait_s = (datetime.fromisoformat(match["iso"]).replace(tzinfo=UTC) - at).total_seconds()
    return min(max(0.0, wait_s), RETRY_AFTER_MAX_S)


def build_unable(refusal: Reply, count: int) -> AttemptResult:
    """Build the result for a message to `count` recipients that this exit cannot carry, although another one may."""
    replies = (refusal,) * count
    return AttemptResult(OutcomeKind.MESSAGE_REFUSED, replies, refusal, str(refusal), own_reply=True, unable=True)


def read_answer(api: Api, response: Response, header: bytes) -> Answer:
    """Read a response. Words that it repeats from the message's `header` have no meaning."""
    answer = api.read_response(response)
    if answer.meaning not in (Meaning.UNCLEAR, Meaning.ACCOUNT):
        return answer
    text = remove_echo(answer.text[:TEXT_MAX], header)
    meanings = (meaning for pattern, meaning in api.texts.items() if re.search(pattern, text))
    return replace(answer, meaning=next(meanings, answer.meaning))


def build_accepted(answer: Answer, count: int) -> AttemptResult:
    """Build the result of a request that was accepted for so many recipients."""
    reply = Reply(250, QUEUED_AS + _clean(answer.message_id) if answer.message_id else "Ok", "2.0.0")
    return AttemptResult(ACCEPTED, (reply,) * count, reply)


def build_result(
    answer: Answer,
    description: str,
    wait_s: float,
    recipients: Sequence[str],
    reader: ReplyReader,
    context: ReplyContext,
) -> AttemptResult:
    """Build the result of one request."""
    meaning = _refine_meaning(answer, wait_s, recipients)
    count = len(recipients)
    if meaning is Meaning.ACCEPTED:
        return build_accepted(answer, count)
    if meaning in OBSTACLES:
        code, status = OBSTACLES[meaning]
        return build_unable(Reply(code, description, status), count)
    if meaning in FAULTS:
        # `own_reply` makes a message in doubt follow the retry schedule. Otherwise one that always causes a 500 would
        # be sent again every second.
        return AttemptResult(FAULTS[meaning], reason=description, own_reply=True, retry_after_s=wait_s)
    is_from_proxy = meaning is Meaning.UNCLEAR and not (answer.error or answer.text)
    refusal = PROXY_REFUSAL if is_from_proxy else REFUSALS[meaning]
    reply = Reply(refusal.code, description, refusal.status)
    reading = _read_refusal(reply, refusal, wait_s, reader, context)
    return AttemptResult(
        OutcomeKind.MESSAGE_REFUSED,
        (reply,) * count,
        reply,
        description,
        stage=refusal.stage,
        reading=reading,
        readings=(reading,) * count,
        after_dot=refusal.stage is Stage.DOT,
        retry_after_s=wait_s if reading.about in ABOUT_A_LIMIT and not reading.of_stranger else 0.0,
    )


def _refine_meaning(answer: Answer, wait_s: float, recipients: Sequence[str]) -> Meaning:
    """Return the meaning of an answer, corrected by the recipients that it names and the wait that it asks for."""
    if answer.meaning is Meaning.SENDER and any(address.lower() in answer.text.lower() for address in recipients):
        return Meaning.SETUP  # an account in the sandbox of SES must verify its recipients, too
    if answer.meaning is Meaning.UNAVAILABLE and wait_s:  # Graph throttles with 503, too
        return Meaning.LIMIT
    return answer.meaning


def _read_refusal(reply: Reply, refusal: Refusal, wait_s: float, reader: ReplyReader, context: ReplyContext) -> Reading:
    """Return what a refusal is about: by the operator's entries, else by the provider's error, else by its words."""
    by_words = reader.read(reply, refusal.stage, context)
    about = refusal.about
    if about is None or reader.is_operators(by_words):
        return by_words
    period_s = DAY_S if about is About.RATE and "daily" in reply.text.lower() else by_words.period_s
    of_stranger = by_words.of_stranger and about is not About.RATE  # no message can choose the status of a limit
    reading = Reading(about, refusal.stage, reply.permanent, BY_RESPONSE, period_s, wait_s, of_stranger=of_stranger)
    return replace(reading, names_form=refusal.names_form, is_objection=refusal.names_form and not of_stranger)


def may_blame_recipient(result: AttemptResult) -> bool:
    """Return True if a request may have been refused because of a single one of its recipients."""
    reading = result.reading
    return reading is not None and (reading.names_form or reading.about in (About.RECIPIENT, About.UNKNOWN))


def combine(results: Sequence[AttemptResult], count: int, remark: str) -> AttemptResult:
    """Combine the results of requests for consecutive parts of `count` recipients. `remark` is added to a success.

    All results but the last are refusals of single recipients. The recipients after the last are left out.
    """
    last = results[-1]
    if last.kind is ACCEPTED:
        assert last.reply is not None
        last = replace(last, reply=Reply(250, f"{last.reply.text[:TEXT_MAX]} {remark}".rstrip(), "2.0.0"))
    elif not may_blame_recipient(last):  # this result holds for all recipients
        return replace(last, replies=last.replies[:1] * count, readings=last.readings[:1] * count)
    replies: list[Reply | None] = []
    readings: list[Reading | None] = []
    for result in (*results[:-1], last):
        replies += [result.reply] * len(result.replies)
        readings += [result.reading] * len(result.replies)
    left_out = tuple(range(len(replies), count))
    widest = find_widest(readings)
    return replace(
        last,
        replies=(*replies, *[None] * len(left_out)),
        reading=widest,
        readings=(*readings, *[None] * len(left_out)) if widest else (),
        left_out=left_out,
    )
