"""The readers of providers' requests and of reports by mail, and what their words are taken to mean."""

import contextlib
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.base.replies.failures import join_failure, read_failure
from smtp_edge.base.smtp.report_mail import may_be_report, parse_report_mail
from smtp_edge.core.queue.late_outcomes import Later
from smtp_edge.features.builtin_sinks.lists.bounces import read_bounce
from smtp_edge.features.feedback.formats import FormatError, Json, parse_json, read_reports
from smtp_edge.features.feedback.marks import build_mark
from smtp_edge.features.feedback.report import FeedbackReport, Fit, is_usable, list_mailed_reports
from tests.support.parts import samples
from tests.support.parts.samples import ANN, BLOCKED, MESSAGE_ID, NO_USER, REQUESTS

SOFT, HARD, COMPLAINT = (Later.BOUNCED, False), (Later.BOUNCED, True), (Later.COMPLAINED, False)


def read(kind, request):
    return read_reports(kind, "provider", parse_json(json.dumps(request)))


@pytest.mark.parametrize("kind", REQUESTS)
def test_each_format_reports_a_dead_address_alike(kind):
    (report,) = read(kind, REQUESTS[kind])
    assert (report.kind, report.recipient, report.words, report.is_hard) == (Later.BOUNCED, ANN, NO_USER, True)
    assert (report.exit, report.message_id) == ("provider", "" if kind == "postmark" else MESSAGE_ID)


@pytest.mark.parametrize(
    ("kind", "request_", "expected"),
    [
        ("ses", samples.ses_event(), HARD),
        ("ses", samples.ses_event(subtype="OnAccountSuppressionList", status="5.1.1"), SOFT),
        ("ses", samples.ses_event("Transient", "MailboxFull"), SOFT),
        ("ses", samples.ses_event("Transient", diagnosticCode=BLOCKED), SOFT),
        ("ses", samples.ses_event("Transient"), None),  # an automatic reply
        ("ses", samples.ses_event(action="delayed"), None),
        ("ses", samples.ses_complaint(complaintFeedbackType="abuse"), COMPLAINT),
        ("ses", samples.ses_complaint(complaintFeedbackType="not-spam"), None),
        ("ses", samples.ses_complaint(complaintSubType="OnAccountSuppressionList"), SOFT),
        ("ses", {"Type": "Notification", "Message": "The topic is validated."}, None),
        ("ses", samples.sns({"eventType": "Delivery"}), None),
        ("sendgrid", samples.sendgrid("bounce", type="blocked", reason=BLOCKED), SOFT),
        ("sendgrid", samples.sendgrid("dropped", reason="Bounced Address"), SOFT),
        ("sendgrid", samples.sendgrid("spamreport"), COMPLAINT),
        ("sendgrid", samples.sendgrid("deferred"), None),
        ("mailgun", samples.mailgun_failure("permanent", "suppress-bounce", 605, "Not delivering"), SOFT),
        ("mailgun", samples.mailgun_failure("temporary", "generic", 450, "Later"), None),
        ("mailgun", samples.mailgun("complained"), COMPLAINT),
        ("postmark", samples.postmark("Blocked"), SOFT),
        ("postmark", samples.postmark("SpamComplaint", "SpamComplaint"), COMPLAINT),
        ("postmark", samples.postmark("AutoResponder"), None),
        ("smtpmesh", [samples.own(kind="complained")] * 2, COMPLAINT),
    ],
)
def test_only_a_lasting_refusal_by_the_recipients_server_is_hard(kind, request_, expected):
    reports = read(kind, request_)
    assert [(report.kind, report.is_hard) for report in reports] == ([expected] if expected else [])
    assert all(report.recipient == ANN for report in reports)


@pytest.mark.parametrize("kind", REQUESTS)
def test_a_request_of_another_format_is_refused(kind):
    with pytest.raises(FormatError):
        read(kind, REQUESTS["mailgun" if kind != "mailgun" else "postmark"])


@pytest.mark.parametrize("body", [b"", b"[" * 200_000, b'"\xff"', b"event=bounced"], ids=len)
def test_a_body_that_is_not_plain_json_is_refused(body):
    with pytest.raises(FormatError):
        parse_json(body)


@pytest.mark.parametrize(
    ("report", "message_id", "hop", "reply", "fit"),
    [
        ({"message_id": "a@b"}, "<a@b>", "host:p", "250 Ok", Fit.NAMED),
        ({"message_id": "a@b", "provider_id": "x" * 22}, "<a@b>", "host:p", f"250 Ok {'y' * 22}", Fit.NONE),
        ({"message_id": "smtpmesh.Q1@b"}, "", "host:p", "250 Ok", Fit.CERTAIN),
        ({"queue_id": "Q1"}, "", "host:p", "250 Ok", Fit.CERTAIN),
        ({"queue_id": "Q2"}, "", "host:p", "250 Ok", Fit.NONE),
        ({"message_id": "a@b"}, "<a@b>", "host:other", "250 Ok", Fit.NONE),
        ({"message_id": "a@b"}, "<c@b>", "host:p", "250 Ok", Fit.NONE),
        ({"provider_id": "AbCdEfGh.recvd-1.0"}, "", "host:p", "250 Ok: queued as AbCdEfGh", Fit.CERTAIN),
        ({"provider_id": "AbCdEfGhi"}, "", "host:p", "250 Ok: queued as AbCdEfGh", Fit.NONE),
        ({"provider_id": "2.0.0"}, "", "host:p", "250 2.0.0 Ok", Fit.NONE),
        ({"provider_id": "x", "has_private_id": True}, "", "host:p", "250 Ok: queued as 4Xk9Lm", Fit.POSSIBLE),
        ({"provider_id": "x", "has_private_id": True}, "", "host:p", f"250 {'0' * 8}{'-0000' * 4}{'0' * 8}", Fit.NONE),
    ],
)
def test_a_report_fits_only_its_own_message_at_its_own_exit(report, message_id, hop, reply, fit):
    assert FeedbackReport(Later.BOUNCED, ANN, "p", **report).fit(message_id, hop, reply, "Q1") is fit


@pytest.mark.parametrize(
    ("words", "about", "is_dead"),
    [
        ("smtp; 550 5.1.1 <ann@example.net>: Recipient address rejected: User unknown in relay table", "recipient", 1),
        ("5.1.1 The account that you tried to reach does not exist", "recipient", 1),
        ("X-Postfix; host mx.example.net[192.0.2.1] said: 550 No such user here", "recipient", 1),
        ("550 5.4.1 Recipient address rejected: Access denied", "recipient", 1),
        ("550 5.5.0 Requested action not taken: mailbox unavailable", "recipient", 1),
        ("450 4.1.1 User unknown", "recipient", 0),
        ("552 5.2.2 The mailbox is full", "recipient", 0),
        ("550 5.1.1 The mailbox is temporarily disabled", "recipient", 0),
        ("550 5.1.2 The recipient domain does not exist", "recipient", 0),
        ("550 5.7.1 Your message contains a blacklisted URL", "content", 0),
        ("550 5.1.8 Sender address does not exist", "sender", 0),
        ("554 5.7.1 Access denied", "unknown", 0),
        (BLOCKED, "address", 0),
    ],
)
def test_only_clear_words_make_an_address_dead(words, about, is_dead):
    failure = read_failure(join_failure(words), ANN)
    assert (failure.about, failure.is_unknown_user) == (about, is_dead)


@pytest.mark.parametrize(("reply", "counts"), [(BLOCKED, False), ("550 User unknown", True), ("550 No", True)])
def test_a_list_blames_its_member_for_anything_but_another_cause(reply, counts):
    assert read_bounce(samples.bounce_mail(reply)).is_hard is counts


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (samples.bounce_mail(), [(Later.BOUNCED, NO_USER)]),
        (samples.bounce_mail(kind="global-delivery-status"), [(Later.BOUNCED, NO_USER)]),
        (samples.bounce_mail(action="delayed"), []),
        (samples.bounce_mail(returned="Subject: no id"), []),
        (samples.report_mail("feedback-report", "Feedback-Type: abuse"), [(Later.COMPLAINED, "")]),
        (samples.report_mail("feedback-report", "Feedback-Type: not-spam"), []),
    ],
    ids=range(6),
)
def test_a_report_by_mail_is_unverified_and_must_quote_the_message_id(content, expected):
    assert may_be_report("daemon@provider.example", content.partition(b"\r\n\r\n")[0])
    reports = list(filter(is_usable, list_mailed_reports(parse_report_mail(content))))
    assert [(report.kind, report.words) for report in reports] == expected
    assert all((item.recipient, item.message_id, item.is_verified) == (ANN, MESSAGE_ID, False) for item in reports)


def list_places(value):
    """Yield each container in a JSON value with each of its keys."""
    keys = value if isinstance(value, dict) else range(len(value)) if isinstance(value, list) else ()
    for key in keys:
        yield value, key
        yield from list_places(value[key])


ANY_JSON = st.recursive(st.none() | st.integers() | st.text(), st.lists, max_leaves=3)


@pytest.mark.slow
@given(kind=st.sampled_from(sorted(REQUESTS)), place=st.integers(0, 100), value=ANY_JSON)
def test_any_value_in_any_place_gives_reports_or_a_refusal(kind, place, value):
    request = json.loads(json.dumps(samples.ses_event(status="5.1.1") if kind == "ses" else REQUESTS[kind]))
    places = list(list_places(request))
    container, key = places[place % len(places)]
    container[key] = value
    with contextlib.suppress(FormatError):
        for report in read_reports(kind, "provider", Json(request)):
            assert report.words.isprintable()
            read_failure(report.words, report.recipient)


@given(start=st.integers(0, 500), length=st.integers(0, 40), inserted=st.binary(max_size=40))
def test_a_damaged_bounce_gives_reports_that_can_be_stored(start, length, inserted):
    content = samples.bounce_mail()
    for report in list_mailed_reports(parse_report_mail(content[:start] + inserted + content[start + length :])):
        assert len(report.key) == 32
        read_failure(report.words, report.recipient)


def test_an_address_that_forwards_to_a_dead_one_is_not_dead():
    words = "550 5.1.1 <Ann@example.net>... User unknown"
    assert read_failure(words, "ann@example.net").is_unknown_user
    assert not read_failure(words, "team@example.net").is_unknown_user


def test_a_delayed_bounce_of_sendgrid_may_fit_any_message_to_its_recipient():
    event = {"event": "bounce", "email": "ann@example.net", "sg_event_id": "c2c0ZXZlbnQ", "reason": "550 5.1.1 unknown"}
    (report,) = read_reports("sendgrid", "provider", Json([event]))
    assert report.fit("<1@example.org>", "host:provider", "250 Ok: queued as dUuTxlWjQ2i") is Fit.POSSIBLE


@pytest.mark.parametrize(
    ("kind", "request_", "is_listed"),
    [
        ("ses", samples.ses_event(subtype="OnAccountSuppressionList"), True),
        ("ses", samples.ses_complaint(complaintSubType="OnAccountSuppressionList"), False),
        ("sendgrid", samples.sendgrid("dropped", reason="Bounced Address"), True),
        ("sendgrid", samples.sendgrid("dropped", reason="Unsubscribed Address"), False),
        ("mailgun", samples.mailgun_failure("permanent", "suppress-bounce", 605, "Not delivering"), True),
        ("mailgun", samples.mailgun_failure("permanent", "suppress-complaint", 607, "Not delivering"), False),
        ("postmark", samples.postmark("SMTPApiError", details="The recipient is marked as inactive"), True),
        ("postmark", samples.postmark("SMTPApiError", details="The sender is not confirmed"), False),
    ],
)
def test_only_a_providers_list_of_bounces_can_confirm_an_entry(kind, request_, is_listed):
    assert [report.is_listed for report in read(kind, request_)] == [is_listed]


def test_each_complaint_with_several_candidates_is_one_report():
    candidates = [{"emailAddress": "bob@example.net"}, {"emailAddress": ANN}]
    (first,), (second,) = (
        read("ses", samples.ses_complaint(complainedRecipients=candidates, feedbackId=name)) for name in "12"
    )
    assert (first.complaint_id, first.key == second.key) == ("1", False)


@pytest.mark.parametrize(
    ("kind", "header", "field"),
    [
        ("ses", b"", b""),
        ("sendgrid", b"", b""),
        ("smtpmesh", b"", b""),
        ("postmark", b"", b"X-PM-Metadata-smtpmesh: Q1\r\n"),
        ("postmark", b"X-PM-Metadata-own: 1\r\n" * 10, b""),
        ("mailgun", b"DKIM-Signature: bh=message-id; h=from\r\n", b"Message-ID: <smtpmesh.Q1@relay.test>\r\n"),
        ("mailgun", b"DKIM-Signature: v=1;\r\n h = From :\r\n\tMessage-ID; b=x\r\n", b""),
        ("mailgun", b"To: a\r\nmessage-id : <a@b>\r\n", b""),
    ],
    ids=range(8),
)
def test_a_field_is_added_only_where_it_is_needed_and_harmless(kind, header, field):
    assert build_mark(kind, header, "Q1", "relay.test") == field
