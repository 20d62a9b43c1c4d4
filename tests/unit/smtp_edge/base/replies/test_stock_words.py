"""Stock words do not outweigh the rest of a reply, or of a report."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from router.reading import ABOUT_THE_MESSAGE, Stage
from smtp_edge.base.replies.failures import join_failure, read_failure
from smtp_edge.base.replies.parsing import parse_refusal
from smtp_edge.base.replies.reader import SHIPPED_READER, ReplyContext, load_shipped
from tests.laws.provider_words import list_lines, list_own_faults, list_stages

STOCK = "Requested action not taken: mailbox unavailable"


def read(line, stage=Stage.RCPT, **context):
    return SHIPPED_READER.read(parse_refusal(line), stage, ReplyContext(**context))


@pytest.mark.parametrize(
    ("line", "about"),
    [
        (f"550 {STOCK}", "recipient"),
        (f"550 {STOCK}. Sending has failed. Try again later", "unknown"),
        (f"550 {STOCK}. Please retry in 5 minutes", "unknown"),
        (f"550 {STOCK}. Rejected due to policy restrictions", "unknown"),
        (f"550 {STOCK}, please retry", "unknown"),
        (f"550 {STOCK} due to maintenance", "unknown"),
        ("550 Too many recipients today", "account"),
        ("550 5.2.1 Mailbox temporarily unavailable", "unknown"),
        ("550 5.1.0 Policy violation", "unknown"),
        ("550 5.2.0 Refused", "unknown"),
        ("550 #5.1.0 Address rejected", "recipient"),
        ("550 No such user, try again later", "recipient"),
        ("550 This user does not exist. Try later", "recipient"),
        ("550 5.1.1 Rejected by policy", "recipient"),
        ("552 Mailbox is full, try again later", "recipient"),
        ("554 5.7.1 This recipient is suppressed by your policy", "recipient"),
        ("552 Requested mail action aborted: exceeded storage allocation", "recipient"),
        ("552 Requested mail action aborted: exceeded storage allocation. Sending limit reached", "rate"),
        (f"450 {STOCK}. Try again later", "recipient"),
    ],
)
def test_a_smart_host_denies_an_address_only_if_it_names_no_other_cause(line, about):
    assert read(line).about == about


@pytest.mark.parametrize(
    ("line", "about"),
    [
        ("554 Spam filter unavailable, try again later", "host"),
        ("554 5.7.1 Virus scanner failed", "host"),
        ("552 5.3.4 Insufficient system storage", "host"),
        ("554 Refused by our spam filter", "content"),
        ("554 The virus scanner has found a worm", "content"),
    ],
)
def test_a_broken_filter_gives_no_verdict(line, about):
    assert read(line, Stage.DOT).about == about


@pytest.mark.parametrize("context", [{"from_destination": True}, {"stranger": True}])
def test_a_mail_store_is_believed_although_it_asks_for_a_later_try(context):
    assert read(f"550 {STOCK}. Try again later", **context).about == "recipient"


@pytest.mark.slow
def test_no_phrase_for_a_fault_of_the_provider_is_read_as_about_the_message():
    misread = [
        (line, stage)
        for entry in list_own_faults()
        for line in list_lines(entry, 451 if entry.settings.class_ == 4 else 550)
        for stage in list_stages(entry)
        if read(line, stage).about in ABOUT_THE_MESSAGE
    ]
    assert misread == []


@given(st.data())
def test_a_later_try_makes_a_denial_of_no_other_reply(data):
    entry = data.draw(st.sampled_from(load_shipped()))
    line = data.draw(st.sampled_from(list(list_lines(entry, 550))))
    assert read(line).about == "recipient" or read(f"{line}. Try again later").about != "recipient"


@pytest.mark.parametrize(
    ("line", "hints"),
    [("450 The picture could not be validated", False), ("451 Scored 12.5", True), ("450 Looks confidential", True)],
)
def test_a_deferral_in_unknown_words_may_hint_at_a_verdict(line, hints):
    reading = read(line, Stage.DOT)
    assert (reading.about, reading.hints_at_verdict) == ("unknown", hints)


@pytest.mark.parametrize(
    ("words", "status", "about"),
    [
        ("550 5.7.1 This message is suspicious for the low reputation of the sending IP address", "", "address"),
        ("421 4.7.0 This message is suspicious for the low reputation of the sending IP address", "", "address"),
        ("550 5.7.1 This message is suspicious for its links", "", "content"),
        ("501 5.7.1 Sender refused by the DNSBL list.example.net", "", "address"),
        ("550 Too many unwanted messages were sent from 192.0.2.1", "", "address"),
        ("554 Bad PTR record", "", "address"),
        ("No PTR record", "5.7.25", "address"),
        ("Your IP is blocked", "", "address"),
        ("no MX found: cannot get IPs from PTR record", "", "unknown"),
        ("no MX found: cannot get IPs from PTR record", "4.0.0", "unknown"),
        ("connection to mx.example.net[192.0.2.1] lost during HELO", "4.4.2", "unknown"),
        ("554 5.7.1 Service unavailable; example.org blocked using dbl.spamhaus.org", "", "sender"),
        ("550 5.7.1 Your domain is listed by Spamhaus", "", "sender"),
        ("550 The domain example.org is blacklisted", "", "sender"),
        ("550 example.org is on our domain blocklist", "", "sender"),
        ("550 Mail for this domain refused: 192.0.2.1 is listed by Spamhaus", "", "address"),
    ],
)
def test_a_report_blames_the_sending_address_only_if_a_server_has_refused_it(words, status, about):
    assert read_failure(join_failure(words, status)).about == about
