"""Receives the requests of one provider: checks their secret and signature, and has their reports stored."""

import base64
import binascii
import hashlib
import hmac
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import unquote_to_bytes

import structlog
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.monitoring.problems import Problems, tidy_line
from smtp_edge.base.runtime.content_threads import run_in_content_thread
from smtp_edge.base.runtime.watched_files import Watched
from smtp_edge.config.sections.feedback import WebhookSettings
from smtp_edge.config.text_files import COMMENT_LINE, TextFileError, read_text
from smtp_edge.core.hooks import WebhookRefusal
from smtp_edge.features.feedback.formats import FormatError, Json, find_confirmation, parse_json, read_reports
from smtp_edge.features.feedback.report import FeedbackReport

log = structlog.get_logger()

SECRET_CHARACTERS_MIN = 16
"""A shorter secret could be guessed, since wrong ones cause no delay."""
SHOWN_S = 3600.0
"""How long `health` shows a refused request or a wish for confirmation, unless a later request succeeds."""
WRONG_SECRET_SHOWN_S = 86400.0
UNASKED_MAX = 2
"""So many requests may lack a secret before `health` says so, since a client may send its own only after a 401."""
SENDGRID_SIGNATURE = "X-Twilio-Email-Event-Webhook-Signature"
SENDGRID_TIMESTAMP = "X-Twilio-Email-Event-Webhook-Timestamp"
_SNS_URL = re.compile(r"https://sns\.[a-z0-9-]+\.amazonaws\.com(?:\.cn)?/[!-~]{1,2000}")
_PEM_LINE = re.compile(r"-----[A-Z ]+-----")


class WebhookFileError(ValueError):
    """Raised for a file of a webhook that cannot be used. The message names the file."""


@dataclass(frozen=True, slots=True)
class Credentials:
    """The content of a webhook's files."""

    secrets: tuple[bytes, ...]
    signature_key: bytes | ec.EllipticCurvePublicKey | None = None
    """Mailgun's key for HMAC, or SendGrid's public key."""


def load_credentials(settings: WebhookSettings) -> Credentials:
    """Read the files of a webhook. Raises WebhookFileError."""
    secrets = _read_lines(settings.secret_file)
    if any(len(secret) < SECRET_CHARACTERS_MIN for secret in secrets):
        wanted = f"at least {SECRET_CHARACTERS_MIN} characters, such as the output of `openssl rand -hex 16`"
        raise WebhookFileError(f"{settings.secret_file}: each line must be a secret of {wanted}")
    encoded = tuple(secret.encode() for secret in secrets)
    if settings.signature_key_file is None:
        return Credentials(encoded)
    key = "".join(_read_lines(settings.signature_key_file))
    if settings.format == "mailgun":
        return Credentials(encoded, key.encode())
    return Credentials(encoded, _parse_public_key(key, settings.signature_key_file))


def _read_lines(path: Path) -> list[str]:
    """Return the lines of a file that are neither empty nor comments. Raises WebhookFileError."""
    try:
        stripped = map(str.strip, read_text(path, COMMENT_LINE).splitlines())
    except OSError as error:
        raise WebhookFileError(f"{path}: {error.strerror}") from None
    except TextFileError as error:
        raise WebhookFileError(f"{path} {error}") from None
    lines = [line for line in stripped if line and not line.startswith("#")]
    if not lines:
        raise WebhookFileError(f"{path} is empty")
    return lines


def _parse_public_key(text: str, path: Path) -> ec.EllipticCurvePublicKey:
    """Parse a key in base64, as SendGrid shows it, or in PEM."""
    try:
        key = serialization.load_der_public_key(base64.b64decode(_PEM_LINE.sub("", text)))
    except ValueError, UnsupportedAlgorithm:
        key = None
    if not isinstance(key, ec.EllipticCurvePublicKey):
        raise WebhookFileError(f"{path} does not have the verification key that SendGrid shows for a signed webhook")
    return key


class ProviderWebhook:
    """The webhook of one smart host. The constructor blocks, and raises WebhookFileError.

    `store` returns when the reports are on disk, and raises WebhookRefusal if they cannot be. `requests` counts the
    requests by the name of the webhook and their result.
    """

    def __init__(
        self,
        settings: WebhookSettings,
        store: Callable[[Sequence[FeedbackReport]], Awaitable[None]],
        problems: Problems,
        requests: Counter[tuple[str, str]],
    ) -> None:
        self.name = settings.smart_host
        self._format = settings.format
        self._store = store
        self._problems = problems
        self._requests = requests
        self._proven: tuple[bytes, ...] = ()
        """The secrets as they were when a request last had one of them."""
        self._refused_count = 0
        self.credentials = Watched(
            lambda: load_credentials(settings), settings.secret_file, settings.signature_key_file
        )

    def succeed(self, earlier: ProviderWebhook) -> None:
        """Take over from the webhook of the last configuration which secrets are known to work."""
        self._proven = earlier._proven

    def admits(self, authorization: str) -> bool:
        """Return True if the secret is the password of a Basic login with any user name, or a Bearer token."""
        secrets = self.credentials.value.secrets
        if any(hmac.compare_digest(given, secret) for given in _list_given(authorization) for secret in secrets):
            self._proven = secrets
            self._refused_count = 0
            self._problems.clear(Cause.WEBHOOK_SECRET, self.name)
            return True
        self._requests[self.name, "unauthorized"] += 1
        self._refused_count += 1
        if self._proven != secrets and (authorization or self._refused_count > UNASKED_MAX):
            text = f"all requests to the webhook of {self.name} have had a wrong secret or none, so no report gets in"
            advice = "# Compare the password in the URL at the provider with the webhook's secret_file."
            self._problems.show(Cause.WEBHOOK_SECRET, self.name, text, advice=advice, lasts_s=WRONG_SECRET_SHOWN_S)
        return False

    async def take(self, body: bytes, headers: Mapping[str, str]) -> int:
        """Store the reports of a request, and return their number. Raises WebhookRefusal."""
        try:
            reports, confirmation = await run_in_content_thread(self._read, body, headers)
            await self._store(reports)
        except WebhookRefusal as refusal:
            self._requests[self.name, "refused"] += 1
            text = f"a request to the webhook of {self.name} was refused, although it had the secret: {refusal}"
            self._problems.show(Cause.WEBHOOK_FAILS, self.name, text, lasts_s=SHOWN_S)
            raise
        self._requests[self.name, "accepted"] += 1
        self._problems.clear(Cause.WEBHOOK_FAILS, self.name)
        if confirmation:
            self._ask_to_confirm(confirmation)
        else:
            self._problems.clear(Cause.WEBHOOK_UNCONFIRMED, self.name)
        return len(reports)

    def _read(self, body: bytes, headers: Mapping[str, str]) -> tuple[list[FeedbackReport], str]:
        """Return the reports of a request, and the URL with which it asks to be confirmed. Raises WebhookRefusal."""
        try:
            document = parse_json(body)
            if not _is_signed(self.credentials.value, body, document, headers):
                raise WebhookRefusal(403, "the signature is missing or wrong")
            return read_reports(self._format, self.name, document), find_confirmation(document)
        except FormatError as error:
            raise WebhookRefusal(400, str(error)) from None

    def _ask_to_confirm(self, url: str) -> None:
        """Show the operator a URL of Amazon SNS. The node never opens an address that a request names."""
        shown = url if _SNS_URL.fullmatch(url) else ""
        # Event feedback.confirm: Amazon SNS asks to confirm the subscription of a webhook. Open `url` to do so.
        log.warning("feedback.confirm", host=self.name, url=shown or tidy_line(url))
        text = f"Amazon SNS sends no reports of {self.name} until its subscription is confirmed"
        advice = f"# Open this address in a browser: {shown}" if shown else "# The log has the address."
        self._problems.show(Cause.WEBHOOK_UNCONFIRMED, self.name, text, advice=advice, lasts_s=SHOWN_S)


def _list_given(authorization: str) -> list[bytes]:
    """Return the secret in an Authorization field. A password from a URL may still be percent-encoded."""
    scheme, _, value = authorization.strip().partition(" ")
    given = value.strip().encode("utf-8", "replace")
    if scheme.lower() == "bearer":
        return [given]
    try:
        password = base64.b64decode(given, validate=True).partition(b":")[2]
    except binascii.Error:
        return []
    return [password, unquote_to_bytes(password)] if scheme.lower() == "basic" else []


def _is_signed(credentials: Credentials, body: bytes, document: Json, headers: Mapping[str, str]) -> bool:
    """Return True if a request has the signature that the key demands, or if there is no key.

    The time in a signature is not checked, because providers repeat requests for hours and a repeat changes nothing.
    """
    key = credentials.signature_key
    if key is None:
        return True
    if isinstance(key, bytes):  # see "Securing Webhooks" in Mailgun's user manual
        block = document["signature"]
        signed = block.get_text("timestamp") + block.get_text("token")
        expected = hmac.new(key, signed.encode(), hashlib.sha256).hexdigest()
        return hmac.compare_digest(expected.encode(), block.get_text("signature").encode())
    try:  # see "Getting Started with the Event Webhook Security Features" in SendGrid's documentation
        signature = base64.b64decode(headers.get(SENDGRID_SIGNATURE, ""))
        key.verify(signature, headers.get(SENDGRID_TIMESTAMP, "").encode() + body, ec.ECDSA(hashes.SHA256()))
    except ValueError, InvalidSignature:
        return False
    return True
