"""Reads the reports in the requests that providers post to their webhooks. This module does no I/O.

Each reader follows its provider's document, which its docstring names. Providers add fields and kinds of events, so a
reader skips what it does not know. It refuses only a request that cannot be of its format, as after a wrong setting.
"""

import itertools
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec.structs import replace

from smtp_edge.base.replies.failures import join_failure
from smtp_edge.config.sections.feedback import Format
from smtp_edge.core.queue.late_outcomes import Later
from smtp_edge.features.feedback.marks import MARK_NAME
from smtp_edge.features.feedback.report import FeedbackReport, build_report, is_usable, join_candidates, strip_brackets

REPORTS_MAX = 10_000
"""The most reports in one request."""
SES_LISTS = ("Suppressed", "OnAccountSuppressionList", "OnTenantSuppressionList")
SES_OWN_BOUNCES = (*SES_LISTS, "EmailValidationSuppressed")
"""The subtypes of the bounces for which SES has not asked the recipient's server."""
SES_NO_COMPLAINTS = ("not-spam", "auth-failure")
MAILGUN_HARD_REASONS = ("bounce", "generic", "hardfail")
"""The reasons of a permanent failure for which the recipient's server has refused the message."""
POSTMARK_SOFT_BOUNCES = (
    *("SoftBounce", "SpamNotification", "VirusNotification", "Blocked", "DMARCPolicy", "Unknown"),
    *("BadEmailAddress", "ManuallyDeactivated", "Unconfirmed", "SMTPApiError"),
)
"""The types other than `HardBounce` after which the message does not arrive. The rest are delays and replies."""
OWN_KINDS = {"bounced": Later.BOUNCED, "complained": Later.COMPLAINED}


class FormatError(ValueError):
    """Raised for a request that is not of its webhook's format. The message does not quote the request."""


@dataclass(frozen=True, slots=True)
class Json:
    """A value in a JSON document. A member that is missing or has another type reads as empty."""

    value: Any

    def __getitem__(self, name: str) -> Json:
        return Json(self.value.get(name) if isinstance(self.value, dict) else None)

    def __iter__(self) -> Iterator[Json]:
        return map(Json, self.value if isinstance(self.value, list) else ())

    def get_text(self, name: str) -> str:
        """Return a member that is a string or a whole number as text."""
        member = self[name].value
        return str(member) if type(member) in (str, int) else ""


def parse_json(text: bytes | str) -> Json:
    """Parse a JSON document. Raises FormatError."""
    try:
        return Json(msgspec.json.decode(text))
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        raise FormatError("the body is not JSON, or is nested too deeply") from None


def read_reports(kind: Format, exit_name: str, document: Json) -> list[FeedbackReport]:
    """Return the reports in a request to the webhook of a smart host, each once. Raises FormatError."""
    reports: dict[str, FeedbackReport] = {}
    for count, report in enumerate(READERS[kind](document)):
        if count >= REPORTS_MAX:
            raise FormatError(f"a request may have at most {REPORTS_MAX} reports")
        if is_usable(report):
            own = replace(report, exit=exit_name)
            reports.setdefault(own.key, own)
    return list(reports.values())


# -- Amazon SES --------------------------------------------------------------------------------------------------------


def find_confirmation(document: Json) -> str:
    """Return the URL that the operator must open if Amazon SNS asks to confirm a subscription, or an empty string."""
    return document.get_text("SubscribeURL") if document.get_text("Type") == "SubscriptionConfirmation" else ""


def _read_ses(document: Json) -> Iterator[FeedbackReport]:
    """Read a notification or a published event, inside a message of SNS or raw.

    See "Amazon SNS notification contents for Amazon SES" in the SES Developer Guide.
    """
    event = document
    if document.get_text("Type"):
        message = document.get_text("Message")
        if document.get_text("Type") != "Notification" or not message.lstrip().startswith("{"):
            return
        event = parse_json(message)
    match event.get_text("eventType") or event.get_text("notificationType"):
        case "Bounce":
            yield from _read_ses_bounce(event["bounce"], event["mail"])
        case "Complaint":
            yield from _read_ses_complaint(event["complaint"], event["mail"])
        case "Reject":
            words = join_failure(f"rejected by SES: {event['reject'].get_text('reason')}")
            addresses = (item.value for item in event["mail"]["destination"] if isinstance(item.value, str))
            yield from (_build_ses(Later.BOUNCED, address, words, event["mail"]) for address in addresses)
        case "":
            raise FormatError("the body is no notification of SES")


def _read_ses_bounce(bounce: Json, mail: Json) -> Iterator[FeedbackReport]:
    kind = bounce.get_text("bounceType")
    subtype = bounce.get_text("bounceSubType")
    for recipient in bounce["bouncedRecipients"]:
        diagnostic = recipient.get_text("diagnosticCode")
        status = recipient.get_text("status")
        may_be_automatic_reply = (kind, subtype) == ("Transient", "General") and not (diagnostic or status)
        if may_be_automatic_reply or recipient.get_text("action") not in ("", "failed"):
            continue
        words = join_failure(diagnostic or f"{kind} bounce: {subtype}", status)
        report = _build_ses(Later.BOUNCED, recipient.get_text("emailAddress"), words, mail)
        is_hard = kind == "Permanent" and subtype not in SES_OWN_BOUNCES
        yield replace(report, is_hard=is_hard, is_listed=subtype in SES_LISTS)


def _read_ses_complaint(complaint: Json, mail: Json) -> Iterator[FeedbackReport]:
    """Read a complaint. One with a subtype means that SES has not sent the message, because of an earlier one."""
    feedback_type = complaint.get_text("complaintFeedbackType")
    subtype = complaint.get_text("complaintSubType")
    if feedback_type in SES_NO_COMPLAINTS:
        return
    kind = Later.BOUNCED if subtype else Later.COMPLAINED
    words = join_failure(f"not sent by SES: {subtype}" if subtype else feedback_type)
    recipients = itertools.islice(complaint["complainedRecipients"], REPORTS_MAX + 1)
    reports = [_build_ses(kind, recipient.get_text("emailAddress"), words, mail) for recipient in recipients]
    yield from reports if subtype else join_candidates(reports, complaint.get_text("feedbackId"))


def _build_ses(kind: Later, recipient: str, words: str, mail: Json) -> FeedbackReport:
    """Build a report about `mail`. SES names the original Message-ID only if the operator has asked for headers."""
    return build_report(kind, recipient, words, _find_ses_message_id(mail), mail.get_text("messageId"))


def _find_ses_message_id(mail: Json) -> str:
    fields = (field for field in mail["headers"] if field.get_text("name").lower() == "message-id")
    return next(fields, Json(None)).get_text("value") or mail["commonHeaders"].get_text("messageId")


# -- the other providers -----------------------------------------------------------------------------------------------


def _read_sendgrid(document: Json) -> Iterator[FeedbackReport]:
    """Read a batch of events. See SendGrid's "Event Webhook Reference"."""
    if not isinstance(document.value, list):
        raise FormatError("the body is no list of SendGrid's events")
    for event in document:
        match event.get_text("event"):
            case "bounce" | "blocked" as name:
                words = join_failure(event.get_text("reason"), event.get_text("status"))
                is_hard = name == "bounce" and event.get_text("type") in ("", "bounce")
                yield replace(_build_sendgrid(Later.BOUNCED, words, event), is_hard=is_hard)
            case "dropped":
                words = join_failure(f"dropped by SendGrid: {event.get_text('reason')}")
                is_listed = event.get_text("reason") == "Bounced Address"
                yield replace(_build_sendgrid(Later.BOUNCED, words, event), is_listed=is_listed)
            case "spamreport":
                yield _build_sendgrid(Later.COMPLAINED, "", event)


def _build_sendgrid(kind: Later, words: str, event: Json) -> FeedbackReport:
    """Build the report of an event. A delayed bounce names no message, so only the event's id tells it from others."""
    report = build_report(
        kind, event.get_text("email"), words, event.get_text("smtp-id"), event.get_text("sg_message_id")
    )
    if report.message_id or report.provider_id:
        return report
    return replace(report, provider_id=strip_brackets(event.get_text("sg_event_id")), has_private_id=True)


def _read_mailgun(document: Json) -> Iterator[FeedbackReport]:
    """Read one event. See "Event Structure" in Mailgun's user manual."""
    event = document["event-data"]
    headers = event["message"]["headers"]
    recipient = event.get_text("recipient") or headers.get_text("to")
    message_id = headers.get_text("message-id")
    ids = message_id, message_id  # for a message without a Message-ID, the API answers with the one that Mailgun adds
    match event.get_text("event"):
        case "failed" if event.get_text("severity") == "permanent":
            report = build_report(Later.BOUNCED, recipient, _join_mailgun_failure(event["delivery-status"]), *ids)
            reason = event.get_text("reason")
            yield replace(report, is_hard=reason in MAILGUN_HARD_REASONS, is_listed=reason == "suppress-bounce")
        case "rejected":
            words = join_failure(f"rejected by Mailgun: {event['reject'].get_text('reason')}")
            yield build_report(Later.BOUNCED, recipient, words, *ids)
        case "complained":
            yield build_report(Later.COMPLAINED, recipient, "", *ids)
        case "":
            raise FormatError("the body is no event of Mailgun")


def _join_mailgun_failure(status: Json) -> str:
    text = status.get_text("message") or status.get_text("description")
    code = status.get_text("code")
    line = join_failure(text, status.get_text("enhanced-code"))
    return line if line.startswith(code) else join_failure(f"{code} {line}")


def _read_postmark(document: Json) -> Iterator[FeedbackReport]:
    """Read one record. See "Bounce webhook" and the table of bounce types in Postmark's documentation."""
    record_type = document.get_text("RecordType")
    kind = document.get_text("Type")
    if not record_type:
        raise FormatError("the body is no record of Postmark")
    if record_type == "SpamComplaint" or (record_type, kind) == ("Bounce", "SpamComplaint"):
        later = Later.COMPLAINED
    elif record_type == "Bounce" and kind in ("HardBounce", *POSTMARK_SOFT_BOUNCES):
        later = Later.BOUNCED
    else:
        return
    words = join_failure(document.get_text("Details") or document.get_text("Name") or kind)
    report = build_report(later, document.get_text("Email"), words, provider_id=document.get_text("MessageID"))
    queue_id = strip_brackets(document["Metadata"].get_text(MARK_NAME))
    # Postmark has no type for a hit in its own list, but calls such a recipient inactive.
    is_listed = kind == "SMTPApiError" and "inactive" in words + document.get_text("Content")
    report = replace(report, is_hard=kind == "HardBounce", is_listed=is_listed)
    yield replace(report, queue_id=queue_id, has_private_id=not queue_id)


def _read_own(document: Json) -> Iterator[FeedbackReport]:
    """Read one report or a list of them, as docs/feedback.md describes. Unlike a provider's, each must be complete."""
    for number, item in enumerate(document if isinstance(document.value, list) else [document]):
        kind = OWN_KINDS.get(item.get_text("type"))
        if kind is None:
            raise FormatError(f'report {number}: "type" must be "bounced" or "complained"')
        ids = item.get_text("message_id"), item.get_text("provider_id")
        report = build_report(kind, item.get_text("recipient"), join_failure(item.get_text("reply")), *ids)
        if not is_usable(report):
            raise FormatError(f'report {number} needs "recipient", and "message_id" or "provider_id"')
        yield replace(report, is_hard=kind is Later.BOUNCED)


READERS: Mapping[Format, Callable[[Json], Iterator[FeedbackReport]]] = {
    "ses": _read_ses,
    "sendgrid": _read_sendgrid,
    "mailgun": _read_mailgun,
    "postmark": _read_postmark,
    "smtpmesh": _read_own,
}
