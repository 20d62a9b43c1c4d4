"""The secret and the signatures of a webhook."""

import base64
import hashlib
import hmac
import json
from collections import Counter

import pytest
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.config.sections.feedback import WebhookSettings
from smtp_edge.core.hooks import WebhookRefusal
from smtp_edge.features.feedback.webhook import (
    SENDGRID_SIGNATURE,
    SENDGRID_TIMESTAMP,
    ProviderWebhook,
    WebhookFileError,
)
from tests.support.parts.samples import REQUESTS

SECRET = "0123456789abcdef+/"


def build(tmp_path, kind, key="", secrets=f"\ufeff{'x' * 16}\r\n{SECRET} \r\n# the secret of the provider\r\n"):
    """Return a webhook, the reports that it has stored, and its problems."""
    (tmp_path / "secret").write_text(secrets)
    (tmp_path / "key").write_text(key)
    stored, problems = [], Problems()

    async def store(reports):
        stored.extend(reports)

    settings = WebhookSettings("provider", kind, tmp_path / "secret", tmp_path / "key" if key else None)
    return ProviderWebhook(settings, store, problems, Counter()), stored, problems


def basic(login):
    return "Basic " + base64.b64encode(login.encode()).decode()


@pytest.mark.parametrize(
    ("authorization", "is_admitted"),
    [
        (basic(f"anybody:{SECRET}"), True),
        (basic("anybody:0123456789abcdef%2B%2F"), True),
        (f"Bearer {'x' * 16}", True),
        (basic(f"{SECRET}:"), False),
        (basic(f"anybody:{SECRET[:-1]}"), False),
        (basic(f"anybody:{SECRET}").replace("Basic", "Digest"), False),
        ("Basic \udcff", False),
        ("Bearer # the secret of the provider", False),
        ("", False),
    ],
    ids=range(9),
)
def test_only_a_secret_of_the_file_is_admitted(tmp_path, authorization, is_admitted):
    assert build(tmp_path, "ses")[0].admits(authorization) is is_admitted


@pytest.mark.parametrize(
    ("secrets", "key", "words"), [("short", "", "at least 16"), ("\n", "", "empty"), (SECRET, "x", "key")]
)
def test_an_unusable_file_is_named(tmp_path, secrets, key, words):
    with pytest.raises(WebhookFileError, match=f"{tmp_path}.*{words}"):
        build(tmp_path, "sendgrid", key, secrets)


async def test_mailgun_must_sign_with_its_key(tmp_path):
    webhook, stored, problems = build(tmp_path, "mailgun", "key-1\n")

    def sign(key):
        signature = hmac.new(key, b"1700000000token", hashlib.sha256).hexdigest()
        block = {"timestamp": "1700000000", "token": "token", "signature": signature}
        return json.dumps({**REQUESTS["mailgun"], "signature": block}).encode()

    for body in (sign(b"key-2"), json.dumps(REQUESTS["mailgun"]).encode()):
        with pytest.raises(WebhookRefusal, match="signature"):
            await webhook.take(body, {})
    assert (stored, [problem.cause for problem in problems.current()]) == ([], ["webhook-fails"])
    assert await webhook.take(sign(b"key-1"), {}) == 1
    assert (len(stored), problems.current()) == (1, [])


async def test_sendgrid_must_sign_the_time_and_the_body(tmp_path):
    key = ec.generate_private_key(ec.SECP256R1())
    public = key.public_key().public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    webhook, stored, _ = build(tmp_path, "sendgrid", base64.b64encode(public).decode())
    body = json.dumps(REQUESTS["sendgrid"]).encode()
    signature = base64.b64encode(key.sign(b"17" + body, ec.ECDSA(hashes.SHA256()))).decode()
    headers = {SENDGRID_SIGNATURE: signature, SENDGRID_TIMESTAMP: "17"}
    for other_body, other_headers in (
        (body + b" ", headers),
        (body, {**headers, SENDGRID_TIMESTAMP: "18"}),
        (body, {}),
    ):
        with pytest.raises(WebhookRefusal, match="signature"):
            await webhook.take(other_body, other_headers)
    assert await webhook.take(body, headers) == len(stored) == 1


@pytest.mark.parametrize(
    ("url", "is_shown"), [("https://sns.eu-west-1.amazonaws.com/?Token=1", True), ("https://example.net/", False)]
)
async def test_the_operator_is_asked_to_open_only_an_address_of_amazon(tmp_path, url, is_shown):
    webhook, _, problems = build(tmp_path, "ses")
    assert await webhook.take(json.dumps({"Type": "SubscriptionConfirmation", "SubscribeURL": url}).encode(), {}) == 0
    (problem,) = problems.current()
    assert (problem.cause, url in problem.advice) == ("webhook-unconfirmed", is_shown)


@pytest.mark.parametrize(
    ("secrets", "is_named"),
    [(["wrong"], True), ([""], False), ([""] * 3, True), (["wrong", SECRET], False), ([SECRET, "wrong"], False)],
)
def test_a_webhook_that_has_had_only_wrong_secrets_is_named(tmp_path, secrets, is_named):
    webhook, _, problems = build(tmp_path, "ses")
    for secret in secrets:
        webhook.admits(secret and f"Bearer {secret}")
    assert [problem.cause for problem in problems.current()] == (["webhook-secret"] if is_named else [])
