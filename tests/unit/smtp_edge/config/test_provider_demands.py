"""Only fields that no other host can apply tie a message to a provider."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.config.provider_demands import JSON_FIELDS, PLAIN_FIELDS, list_demanded_providers
from smtp_edge.config.provider_fields import PATTERNS


@pytest.mark.parametrize(
    ("field", "providers"),
    [
        ('X-SMTPAPI: {"to": ["ann@example.net"]}', ("sendgrid",)),
        ('x-smtpapi:{"category": "a", "s\r\n ub": {"-code-": ["1"]}}', ("sendgrid",)),
        ('X-SMTPAPI: {"send_at": 1800000000}', ("sendgrid",)),
        ('X-SMTPAPI: {"filters": {"templates": {"settings": {"enable": 1, "template_id": "t"}}}}', ("sendgrid",)),
        ('X-SMTPAPI: {"to": ["ann@example.net", "bo', ("sendgrid",)),
        ("X-SMTPAPI: =?utf-8?q?=7B=22to=22=3A=5B=22a=22=5D=7D?=", ("sendgrid",)),
        ("X-SMTPAPI: =?utf-8?q?=7B=22category=22=3A=22a=22=7D?=", ()),
        ('X-SMTPAPI: {"category": ["Bücher"]}', ()),
        ('X-SMTPAPI: {"category": ["receipt"], "unique_args": {"to": "x"}, "to": [], "sub": {}}', ()),
        ('X-SMTPAPI: {"filters": {"bcc": {"settings": {"enable": 0}}, "clicktrack": {"settings": {}}}}', ()),
        ("X-SMTPAPI:", ()),
        ('X-MSYS-API: {"options": {"open_tracking": true}}', ()),
        ('X-MSYS-API: {"bcc": [{"email": "ann@example.net"}]}', ("sparkpost",)),
        ("X-Mailgun-Tag: receipt", ()),
        ("X-Mailgun-Recipient-Variables: {}\r\nX-MC-Template: a", ("mailgun", "mandrill")),
        ("X-Mailgun-Drop-Message: Yes", ("mailgun",)),
        ("X-Mailgun-Drop-Message: no", ()),
        ("X-Sib-Sandbox: drop", ("brevo",)),
        ("X-MC-PreserveRecipients: false", ()),
        ('X-MC-PreserveRecipients: false\r\nCc: "ann@example.net" <Ann@example.net>', ()),
        ("X-MC-PreserveRecipients: false\r\nCc: bob@example.net", ("mandrill",)),
        ("X-MC-PreserveRecipients: true\r\nCc: bob@example.net", ()),
        ("X-SES-LIST-MANAGEMENT-OPTIONS: Customers; topic=Offers", ("ses",)),
        ("X-SES-CONFIGURATION-SET: news", ()),
        ('X-SMTPAPI: {"asm_group_id": 7}', ("sendgrid",)),
        ('X-SMTPAPI: {"asm_group_id": 7, "filters": {"bypass_list_management": {"settings": {"enable": 1}}}}', ()),
        (
            'X-SMTPAPI: {"asm_group_id": 7, "filters": {"bypass_unsubscribe_management": {"settings": {"enable": 1}}}}',
            ("sendgrid",),
        ),
        ("Subject: about\r\n X-MC-Template: a", ()),
    ],
)
def test_a_field_demands_its_provider_only_if_others_cannot_do_without_it(field, providers):
    assert list_demanded_providers(f"{field}\r\nTo: ann@example.net\r\n\r\n".encode()) == providers


@pytest.mark.parametrize(
    ("field", "providers"),
    [
        (b'X-SMTPAPI: {"asm_group_id": 7}', ()),
        (b"X-SES-LIST-MANAGEMENT-OPTIONS: Customers", ()),
        (b'X-SMTPAPI: {"asm_group_id": 7, "to": ["ann@example.net"]}', ("sendgrid",)),
        (b"X-Mailgun-Drop-Message: yes", ("mailgun",)),
    ],
)
def test_urgent_mail_is_not_bound_by_a_list_of_unsubscribed_people(field, providers):
    assert list_demanded_providers(field + b"\r\n\r\n", is_urgent=True) == providers


def test_each_field_is_one_that_a_stranger_may_not_send_to_its_provider():
    providers = PLAIN_FIELDS | {name: provider for name, (provider, _) in JSON_FIELDS.items()}
    assert all(PATTERNS[provider].match(name) for name, provider in providers.items())


@given(st.sampled_from(sorted(JSON_FIELDS)), st.binary() | st.text('{}[]":,01 =?filterstoqb').map(str.encode))
def test_any_value_gives_an_answer(name, value):
    assert set(list_demanded_providers(name + b":" + value)) <= {JSON_FIELDS[name][0]}


@pytest.mark.parametrize(
    ("field", "usual", "urgent"),
    [
        ("X-Mailgun-Require-TLS: True", ("mailgun",), ("mailgun",)),
        ("X-Mailgun-Require-TLS: false", (), ()),
        ("X-Mailgun-Deliver-Within: 30m", ("mailgun",), ()),
        ("X-PM-Message-Stream: broadcast", ("postmark",), ()),
        ("X-PM-Message-Stream: outbound", (), ()),
    ],
)
def test_a_field_that_restricts_the_delivery_demands_its_provider(field, usual, urgent) -> None:
    header = f"{field}\r\n\r\n".encode()
    assert (list_demanded_providers(header), list_demanded_providers(header, is_urgent=True)) == (usual, urgent)
