"""A canary is recognised whatever a provider does to it, and only the cluster can make one."""

from __future__ import annotations

import base64
import email
import email.policy
from email.message import EmailMessage

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.features.canary.message import build_canary, read_token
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
    token, is_answer = read_token(content)
    assert (token.canary, token.find_host(["other", "ses"], ["old", "key"]), is_answer) == (CANARY, "ses", False)


def test_a_canary_with_another_key_number_time_or_host_is_forged():
    token, _ = read_token(CONTENT)
    other, _ = read_token(build_canary("other", CANARY, "key", "from@example.org", "to@example.org"))
    assert token.find_host(["ses"], ["guess"]) is None
    assert token._replace(canary=Canary(18, CANARY.sent_ms)).find_host(["ses"], ["key"]) is None
    assert token._replace(canary=Canary(17, 1)).find_host(["ses"], ["key"]) is None
    assert token._replace(host_digest=other.host_digest).find_host(["ses", "other"], ["key"]) is None


@pytest.mark.parametrize(
    "field",
    [b"Content-Type: multipart/report; boundary=x", b"Return-Path: <>", b"Auto-Submitted: Auto-Replied"],
)
def test_a_bounce_that_quotes_a_canary_is_no_arrival(field):
    assert read_token(field + b"\r\nSubject: Undeliverable: " + SUBJECT.encode() + b"\r\n\r\n")[1]


def test_deeply_nested_parts_are_no_canary():
    assert read_token(b"Content-Type: message/rfc822\r\n\r\n" * 2000) == (None, False)


@given(st.integers(0, len(CONTENT)), st.binary(max_size=60), st.integers(0, 30))
def test_no_damage_raises_or_makes_another_valid_canary(at, inserted, removed):
    token, _ = read_token(CONTENT[:at] + inserted + CONTENT[at + removed :])
    assert token is None or token.canary == CANARY or token.find_host(["ses"], ["key"]) is None
