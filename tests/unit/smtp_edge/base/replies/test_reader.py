"""The reader says what a negative reply is about, from the table of phrases and the status code."""

import tomllib

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from router.decision import Hop, OutcomeKind
from router.reading import ABOUT_THE_MESSAGE, About, Reading, Stage
from smtp_edge.base.replies.parsing import build_reply
from smtp_edge.base.replies.reader import SHIPPED_READER, ReplyContext, ReplyReader, suggest_entry
from smtp_edge.config.sections.replies import ReplySettings, find_problems
from smtp_edge.config.values.section import SectionError, parse_section
from smtp_edge.core.send.attempt import AttemptResult, DeliveryJob, DeliveryTarget
from smtp_edge.core.send.readings import add_readings
from smtp_edge.envelope import Envelope, MailData, Recipient
from smtp_edge.reply import Reply


def read(line: str, stage: str = "dot", hop: str = "host", reader: ReplyReader = SHIPPED_READER) -> Reading:
    reply = build_reply([(int(line[:3]), line[4:])])
    return reader.read(reply, Stage(stage), ReplyContext(hop == "mx", "a"))


def reader_of(**entry: object) -> ReplyReader:
    return ReplyReader([parse_section(ReplySettings, entry)])


@pytest.mark.parametrize(
    ("line", "stage", "hop", "about"),
    [
        ("550 5.1.1 gone", "rcpt", "host", "recipient"),
        ("550 No such user here", "rcpt", "host", "recipient"),
        ("550 5.2.1 account disabled", "rcpt", "host", "recipient"),
        ("554 account disabled", "dot", "host", "account"),
        ("554 5.2.0 no", "dot", "host", "unknown"),
        ("554 5.2.0 no", "dot", "mx", "recipient"),
        ("552 over quota", "rcpt", "mx", "recipient"),
        ("552 over quota", "dot", "host", "rate"),
        ("550 5.7.1 this message contains a virus", "dot", "host", "content"),
        ("550 5.6.0 no", "dot", "host", "content"),
        ("552 5.3.4 no", "mail", "host", "size"),
        ("553 5.1.8 no", "rcpt", "host", "sender"),
        ("550 The From address is not verified", "dot", "host", "sender"),
        ("554 5.7.1 Relay access denied", "rcpt", "host", "account"),
        ("554 5.7.1 Relay access denied", "rcpt", "mx", "recipient"),
        ("550 5.7.1 [192.0.2.1] is blocked", "rcpt", "host", "address"),
        ("554 a virus came from 2001:db8::1, blocked", "connect", "mx", "address"),
        ("450 4.2.0 Recipient address rejected: Greylisted", "rcpt", "mx", "host"),
        ("421 too many connections", "connect", "host", "connections"),
        ("421 bye", "rcpt", "host", "host"),
        ("451 4.3.0 no", "mail", "host", "host"),
        ("550 #5.1.2 no", "rcpt", "host", "recipient"),
        ("550 5.7.1 access denied", "rcpt", "host", "unknown"),
    ],
)
def test_words_status_stage_and_hop_decide_together(line: str, stage: str, hop: str, about: str) -> None:
    assert read(line, stage, hop).about == about


@pytest.mark.parametrize("code", [501, 504, 555])
@pytest.mark.parametrize(
    ("text", "about"),
    [
        ("that will not do", "recipient"),
        ("5.5.2 syntax error", "recipient"),
        ("5.5.2 <pc>: Helo command rejected: give a full name", "address"),
        ("5.5.2 Sender address rejected: give a full address", "sender"),
        ("sender syntax error", "unknown"),
        ("5.5.4 that will not do", "unknown"),
        ("unsupported option", "unknown"),
        ("RCPT TO parameters not recognized", "unknown"),
        ("5.7.1 that will not do", "unknown"),
        ("not now, try later", "unknown"),
    ],
)
def test_a_syntax_error_at_rcpt_blames_the_recipient_unless_it_names_another_cause(code, text, about):
    assert read(f"{code} {text}", "rcpt").about == about


@pytest.mark.parametrize(
    ("line", "stage"),
    [
        ("550 that will not do", "rcpt"),
        ("554 that will not do", "rcpt"),
        ("501 that will not do", "mail"),
        ("501 that will not do", "dot"),
        ("554 Transaction failed", "dot"),
        ("554 Transaction failed: that will not do", "rcpt"),
        ("554 Transaction failed: try again later", "dot"),
        ("554 Transaction failed: not possible right now", "dot"),
        ("554 Transaction failed: backend timeout", "dot"),
        ("501 Sending not possible", "rcpt"),
    ],
)
def test_other_codes_and_stages_explain_nothing(line, stage):
    assert read(line, stage).about == "unknown"


def test_a_failed_transaction_with_a_reason_is_about_the_form():
    reading = read("554 Transaction failed: a comma is out of place")
    assert (reading.about, reading.names_form, reading.is_verdict) == ("content", True, False)
    assert read("554 Transaction failed: a virus").is_verdict
    assert read("554 Transaction failed: the account is paused").about == "account"


@pytest.mark.parametrize(
    ("line", "about", "is_verdict"),
    [
        ("550 rejected as spam: limit exceeded", "rate", False),
        ("550 suspicious activity, you are over your quota", "rate", False),
        ("550 content refused: you have reached your allowance", "rate", False),
        ("550 Spam protection: maximum of 100 mails reached", "rate", False),
        ("550 Sending volume exceeded, message treated as spam", "rate", False),
        ("550 spam score 9 exceeds the limit of 5", "content", True),
        ("550 virus found: Heuristics.Limits.Exceeded", "content", True),
        ("550 the subject exceeds our limit", "content", False),
        ("550 too many recipients: limit exceeded", "size", False),
    ],
)
def test_an_exceeded_limit_is_no_verdict_unless_it_is_a_filters(line, about, is_verdict):
    reading = read(line)
    assert (reading.about, reading.is_verdict) == (about, is_verdict)


def test_a_dead_domain_that_may_be_blacklisted_is_about_the_recipient():
    assert read("550 The account or domain may not exist, or is blacklisted", "rcpt").about == "recipient"


@pytest.mark.parametrize(
    ("line", "about", "period_s", "wait_s"),
    [
        ("454 more than 14 messages per second", "rate", 1, 0),
        ("450 rate limit of 100 in 5 minutes, try again in 92 seconds", "rate", 300, 92),
        ("451 Too many messages. Retry after 2 hours", "rate", 0, 7200),
        ("550 hourly limit reached", "rate", 3600, 0),
        ("550 rejected as spam: you have exceeded your hour limit", "rate", 3600, 0),
        ("550 5.4.5 the daily quota is used up", "account", 86400, 0),
        ("454 sending limit for 24 hours reached", "account", 86400, 0),
        ("451 no credits left", "account", 30 * 86400, 0),
    ],
)
def test_a_limit_has_the_period_and_wait_that_it_names(line: str, about: str, period_s: int, wait_s: int) -> None:
    reading = read(line)
    assert (reading.about, reading.period_s, reading.wait_s) == (about, period_s, wait_s)


@pytest.mark.parametrize(
    ("line", "stage", "about"),
    [
        ("450 4.2.1 mailbox busy", "rcpt", "recipient"),
        ("450 mailbox busy", "dot", "recipient"),
        ("450 4.2.1 temporary failure", "rcpt", "recipient"),
        ("450 4.3.2 server busy", "rcpt", "host"),
        ("550 5.4.1 Recipient address rejected: Access denied", "rcpt", "recipient"),
        ("550 5.4.1 Relay access denied", "rcpt", "account"),
        ("554 5.7.1 Recipient address rejected: Access denied", "rcpt", "unknown"),
    ],
)
def test_a_smart_host_can_mean_the_mailbox_by_words_that_elsewhere_blame_the_host(
    line: str, stage: str, about: str
) -> None:
    assert read(line, stage).about == about


@pytest.mark.parametrize(
    ("text", "field", "about"),
    [
        ("bad name <Rate  limit>", "X-Set: a, rate\r\n limit", "unknown"),
        ("cannot parse: account is paused", "To: Account is paused", "unknown"),
        ("rate limit exceeded", "Subject: about the rate limit", "rate"),
        ("virus found, so your account may be locked", "Subject: virus", "content"),
    ],
)
def test_words_from_the_header_blame_only_the_message(text: str, field: str, about: str) -> None:
    context = ReplyContext(header=f"X-Priority: 1\r\n{field}\r\n\r\n".encode())
    assert SHIPPED_READER.read(Reply(554, text), Stage.DOT, context).about == about


def test_a_limit_for_one_connection_is_marked() -> None:
    assert read("421 too many messages in this connection", "mail").per_session
    assert not read("421 too many connections", "mail").per_session


def test_an_entry_of_the_operator_comes_first_and_can_cancel_a_shipped_one() -> None:
    reading = read("550 Policy-Code 17: virus", reader=reader_of(about="account", text=["policy code 17"]))
    assert (reading.about, reading.matched) == ("account", '"policy code 17" of reply[0]')
    assert read("550 virus", reader=reader_of(about="unknown", text=["virus"])).about == "unknown"
    assert read("451 4.9.9 no", reader=reader_of(about="sender", status=["5.9.9"])).about == "sender"


@pytest.mark.parametrize("only", [{"stage": ["mail"]}, {"hop": "mx"}, {"hosts": ["b"]}, {"class": 4}])
def test_an_entry_applies_only_where_it_says(only: dict[str, object]) -> None:
    assert read("550 no", reader=reader_of(about="account", text=["no"], **only)).about == "unknown"


@pytest.mark.parametrize(
    ("phrase", "text", "matches"),
    [
        ("cat", "category", False),
        ("cat~", "a CATEGORY.", True),
        ("red|blue fish", "blue fish", True),
        ("red * fish", "red and very old fish", True),
        ("red * fish", "red 1 2 3 4 5 6 7 fish", False),
        ("<ann@example.org> may not", "<bob@example.org> may not", True),
        ("a.b (c)", "a b c", True),
        ("\u9891\u7387", "\u53d1\u4fe1\u9891\u7387\u8fc7\u9ad8", True),
    ],
)
def test_phrases_compare_whole_words(phrase: str, text: str, matches: bool) -> None:
    assert (read(f"550 {text}", reader=reader_of(about="host", text=[phrase])).about == "host") is matches


def test_mistakes_in_an_entry_are_named() -> None:
    for wrong in ({"text": ["*"]}, {"text": ["a * b * c * d * e"]}, {"status": ["550"]}, {"text": "virus"}):
        with pytest.raises(SectionError):
            parse_section(ReplySettings, {"about": "host", **wrong})
    entry = ReplySettings("host", class_=2)
    assert [problem.key for problem in find_problems([entry])] == ["reply[0]", "reply[0].class"]


def test_each_recipient_gets_the_reading_of_its_own_reply_and_a_client_cannot_choose_it() -> None:
    addresses = ("ok@example.org", "daily.limit@spamhaus.org", "gone@example.org")
    ok, gone = Reply(250, "ok"), Reply(550, "gone", "5.1.1")
    echo = Reply(550, "<daily.limit@spamhaus.org>: 'daily.limit' at spamhaus.org refused")
    result = add_readings(
        AttemptResult(OutcomeKind.ACCEPTED, (ok, echo, gone), ok, stage=Stage.DOT),
        DeliveryTarget(Hop.parse("host:a"), "a", 25),
        DeliveryJob("Q", Envelope("", tuple(map(Recipient, addresses))), MailData(0, inline=b"")),
    )
    assert [reading and (reading.about, reading.stage) for reading in result.readings] == [
        None,
        (About.UNKNOWN, Stage.RCPT),
        (About.RECIPIENT, Stage.RCPT),
    ]


WORDS = st.sampled_from(["virus", "per", "9" * 12, "hours", "retry", "mailbox", "<", "a@b", '"', "*", "|", "::1", "~"])


@pytest.mark.slow
@settings(max_examples=100)
@given(st.lists(WORDS | st.text(max_size=8), max_size=12).map(" ".join), st.sampled_from(Stage))
def test_any_text_is_read_and_its_suggested_entry_matches_it(text: str, stage: Stage) -> None:
    reply = Reply(550, text)
    reading = SHIPPED_READER.read(reply, stage, ReplyContext())
    assert stage is not Stage.CONNECT or reading.about not in ABOUT_THE_MESSAGE
    if entry := suggest_entry(text):
        assert "reply[0]" in reader_of(**tomllib.loads(entry)["reply"][0]).read(reply, stage, ReplyContext()).matched


@pytest.mark.parametrize(
    ("line", "is_objection"),
    [
        ("554 Duplicate header 'Subject'", True),
        ("554 Invalid Content-Type", True),
        ("550 5.7.20 no", True),
        ("550 5.6.0 no", True),
        ("552 message too large", True),
        ("554 rule 17", True),
        ("552 Attachment too large", True),
        ("550 5.6.0 improper use of 8-bit data in message body", True),
        ("554 Banned MIME type", False),
        ("451 rule 17", False),
        ("554 DKIM failed, so this is spam", False),
        ("554 5.6.0 content rejected", False),
        ("554 too many Received headers", False),
        ("554 the recipient has unsubscribed", False),
        ("554 this account is paused", False),
    ],
)
def test_only_a_smart_hosts_5yz_without_a_verdict_is_an_objection(line: str, is_objection: bool) -> None:
    assert read(line).is_objection == is_objection
    assert not read(line, hop="mx").is_objection
    assert not read(line, reader=reader_of(about="content", text=[line.split()[-1]])).is_objection
    assert not SHIPPED_READER.read(Reply(554, line[4:]), Stage.DOT, ReplyContext(stranger=True)).is_objection


@pytest.mark.parametrize(
    ("text", "about"),
    [
        ("No such user <App@example.org>", "sender"),
        ("app@example.org... User unknown", "sender"),
        ("No such user <webapp@example.org>", "recipient"),
        ("No such user ann@example.net for app@example.org", "recipient"),
        ("<app@example.org>: Sender address rejected: User unknown in local recipient table", "sender"),
        ("No such user (from=<app@example.org>)", "recipient"),
        ("Unsubscribed from app@example.org", "recipient"),
    ],
)
def test_an_unknown_user_is_the_one_whose_address_the_reply_names(text: str, about: str) -> None:
    context = ReplyContext(addresses=("app@example.org", "ann@example.net"))
    assert SHIPPED_READER.read(Reply(550, text), Stage.RCPT, context).about == about


@pytest.mark.parametrize(
    "line", ["553 ORCPT address syntax error", "553 5.1.3 Bad ORCPT address", "501 invalid original recipient address"]
)
def test_a_refused_parameter_is_an_objection_and_does_not_blame_the_recipient(line: str) -> None:
    reading = read(line, "rcpt")
    assert (reading.about, reading.is_objection) == (About.UNKNOWN, True)


def test_an_unknown_user_is_blamed_although_the_reply_repeats_the_parameters() -> None:
    assert read("550 5.1.1 ORCPT=rfc822;root: user unknown", "rcpt").about is About.RECIPIENT
