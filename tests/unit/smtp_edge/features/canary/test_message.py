"""A canary is recognised whatever a provider does to it, and only the cluster can make one."""

import base64
import email
import email.policy
from email.message import EmailMessage

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.features.canary.message import build_canary, find_sighting
from smtp_edge.features.canary.record import Canary

CANARY = Canary(17, 1_800_000_000_000)
CONTENT = build_canary("ses", CANARY, "key", "from@example.org", "to@example.org")
PARSED = email.message_from_bytes(CONTENT, policy=email.policy.SMTP)
SUBJECT, TEXT = str(PARSED["Subject"]), PARSED.get_content()


def assemble(subject, text, encoding="base64", html=False):
    message = EmailMessage(email.policy.SMTP.clone(max_line_length=40))
    message["Subject"], message["Message-ID"] = subject, "<0100@provider.example>"
    message.set_content(text, cte=encoding)
    if html:
        message.add_alternative("<p>Unsubscribe</p>", subtype="html")
    return message.as_bytes()


def encode_in_two_words(text):
    return b"\r\n ".join(b"=?utf-8?b?%s?=" % base64.b64encode(part.encode()) for part in (text[:30], text[30:]))


@pytest.mark.parametrize(
    "content",
    [
        CONTENT,
        CONTENT.replace(b"\r\n", b"\n"),
        assemble(f"[Externé] {SUBJECT}", "The text was replaced."),
        assemble("Hello", f"{TEXT}\n-- \nSent with Prövider"),
        assemble("Hello", f"Grüße {TEXT}", "quoted-printable", html=True),
        b"Subject: " + encode_in_two_words(SUBJECT) + b"\r\n\r\nnothing\r\n",
        b"Subject: \xff " + SUBJECT.encode() + b"\r\n\r\nnothing\r\n",
    ],
)
def test_a_canary_that_was_assembled_anew_counts(content):
    token, is_answer, _ = find_sighting(content)
    assert (token.canary, token.find_host(["other", "ses"], ["old", "key"]), is_answer) == (CANARY, "ses", False)


def test_a_canary_with_another_key_number_time_or_host_is_forged():
    token = find_sighting(CONTENT).token
    other = find_sighting(build_canary("other", CANARY, "key", "from@example.org", "to@example.org")).token
    assert token.find_host(["ses"], ["guess"]) is None
    assert token._replace(canary=Canary(18, CANARY.sent_ms)).find_host(["ses"], ["key"]) is None
    assert token._replace(canary=Canary(17, 1)).find_host(["ses"], ["key"]) is None
    assert token._replace(host_digest=other.host_digest).find_host(["ses", "other"], ["key"]) is None


@pytest.mark.parametrize(
    "field",
    [
        b"Content-Type: multipart/report; boundary=x",
        b"Return-Path: <>",
        b"Auto-Submitted: Auto-Replied",
        b"In-Reply-To: <1@example.org>",
        b"References: <1@example.org>",
    ],
)
def test_a_bounce_or_reply_that_quotes_a_canary_is_no_arrival(field):
    assert find_sighting(field + b"\r\nSubject: Undeliverable: " + SUBJECT.encode() + b"\r\n\r\n").is_answer


@pytest.mark.parametrize("prefix", ["Re:", "[Ticket 7] RE:", "Fwd:", "FW:", "AW:"])
def test_a_subject_with_the_prefix_of_an_answer_is_no_arrival(prefix):
    assert find_sighting(assemble(f"{prefix} {SUBJECT}", TEXT)).is_answer


def test_a_canary_that_refers_to_its_former_message_id_is_an_arrival():
    assert not find_sighting(b"References: <1@example.org>\r\n" + CONTENT).is_answer


def compose(author="from@example.org", subject=SUBJECT, text=TEXT, fields=""):
    return f"From: {author}\n{fields}Subject: {subject}\n\n{text}".encode()


def attach(content):
    message = email.message_from_bytes(content, policy=email.policy.SMTP)
    message.add_attachment(b"%PDF", "application", "pdf")
    return message.as_bytes()


GENERATED = "Auto-Submitted: auto-generated\n"
ORIGINALS = {
    "unchanged": CONTENT,
    "tags and a footer": compose("Canary <FROM@example.org>", f"[a] [b] {SUBJECT}", f"{TEXT}-- \nUnsubscribe"),
    "a banner": compose(text=f"This is from outside.\n{TEXT}", fields=GENERATED),
    "another author": compose("account@provider.example", fields=GENERATED),
}
OTHERS = {
    "a reply in an unknown language": compose(subject=f"Odp: {SUBJECT}"),
    "a longer subject": compose(subject=f"{SUBJECT} is lost"),
    "a thread": compose(fields=f"{GENERATED}In-Reply-To: <1@example.org>\n"),
    "resent": compose(fields="Resent-From: ann@example.org\n"),
    "an attachment": attach(CONTENT),
    "another text": compose(text="Please sign the form.", fields=GENERATED),
    "a note above": compose(text=f"Is this one lost?\n{TEXT}"),
    "a person's copy": compose("ann@example.org"),
    "no author": compose(""),
    "two authors": compose("from@example.org, ann@example.org"),
    "a ticket": compose("help@provider.example", f"[7] {SUBJECT}", f"{TEXT}Please sign the form.", GENERATED),
    "too long to be read": CONTENT + b"A line.\r\n" * 8000,
}


@pytest.mark.parametrize("name", [*ORIGINALS, *OTHERS])
def test_only_the_canary_itself_is_an_original(name):
    sighting = find_sighting((ORIGINALS | OTHERS)[name], ["From@example.org"])
    assert sighting.is_original == (name in ORIGINALS)


def test_deeply_nested_parts_are_no_canary():
    assert find_sighting(b"Content-Type: message/rfc822\r\n\r\n" * 2000) is None


@given(st.integers(0, len(CONTENT)), st.binary(max_size=60), st.integers(0, 30))
def test_no_damage_raises_or_makes_another_valid_canary(at, inserted, removed):
    sighting = find_sighting(CONTENT[:at] + inserted + CONTENT[at + removed :])
    if sighting is not None and sighting.token.canary != CANARY:
        assert sighting.token.find_host(["ses"], ["key"]) is None


def test_an_answer_is_never_the_original():
    sighting = find_sighting(b"Return-Path: <>\r\n" + CONTENT, ["from@example.org"])
    assert (sighting.is_answer, sighting.is_original) == (True, False)


def test_a_canary_has_the_date_at_which_it_was_sent():
    content = build_canary("ses", CANARY, "key", "from@example.org", "to@example.org")
    assert b"\r\nDate: Fri, 15 Jan 2027 08:00:00 +0000\r\n" in content
