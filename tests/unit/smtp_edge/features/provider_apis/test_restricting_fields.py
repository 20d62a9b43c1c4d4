"""The header fields that restrict a delivery by SMTP become parameters of a provider's API."""

import json
from datetime import UTC, datetime

import pytest

from smtp_edge.config.settings import SmartHostSettings
from smtp_edge.features.provider_apis import mailgun, ses
from smtp_edge.features.provider_apis.provider import Api, Credentials, Mail, Meaning, Response
from smtp_edge.features.provider_apis.results import read_answer

LIST = "X-SES-LIST-MANAGEMENT-OPTIONS"


def build_body(api: Api, text: str) -> bytes:
    mail = Mail("app@example.org", ["ann@example.net"], f"From: app@example.org\r\n{text}\r\n\r\nhello\r\n".encode())
    host = SmartHostSettings(name="api", url="https://api.test")
    return api.build_request(host, mail, Credentials("secret"), datetime(2027, 1, 1, tzinfo=UTC)).body


@pytest.mark.parametrize(
    ("text", "options"),
    [
        (f"{LIST}: readers;\r\n topic=offers", {"ContactListName": "readers", "TopicName": "offers"}),
        (f"{LIST.lower()}: readers", {"ContactListName": "readers"}),
        (f"{LIST}:", None),
        (f"\r\n{LIST}: in the body", None),
    ],
)
def test_ses_gets_the_contact_list(text: str, options: dict[str, str] | None) -> None:
    assert json.loads(build_body(ses.API, text)).get("ListManagementOptions") == options


def test_an_unknown_contact_list_is_no_fault_of_the_account() -> None:
    body = b'{"message": "List with name: raeders doesn\'t exist."}'
    response = Response(404, {"x-amzn-errortype": "NotFoundException"}, body)
    assert read_answer(ses.API, response, f"{LIST}: raeders\r\n".encode()).meaning is Meaning.UNSUITABLE


def test_mailgun_gets_the_demand_for_tls() -> None:
    assert b'name="o:require-tls"\r\n\r\ntrue\r\n' in build_body(mailgun.API, "X-Mailgun-Require-TLS: true")
    assert b'name="o:' not in build_body(mailgun.API, "Subject: hello")
