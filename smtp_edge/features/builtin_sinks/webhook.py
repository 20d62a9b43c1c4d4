"""The `webhook` sink, which posts each message to an HTTP endpoint, signed as the Standard Webhooks specification says.

There is one POST for each recipient. The message is streamed from disk twice: first to compute the signature, and then
to send it. Redirects are not followed, and proxy settings in the environment are ignored.

Manual: docs/builtin-sinks.md.
"""

import asyncio
import base64
import hashlib
import hmac
import json
import secrets
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import nullcontext
from contextvars import Context
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from itertools import batched
from typing import Any, Literal

import aiohttp
import structlog
from yarl import URL

from smtp_edge.base.monitoring.error_text import hide_secrets
from smtp_edge.base.runtime.http_client import open_session, parse_retry_after, use_proxy
from smtp_edge.base.runtime.tls_context import create_client_context
from smtp_edge.features.builtin_sinks.http_url import find_remote_address, parse_http_url
from smtp_edge.features.builtin_sinks.local_copy import build_original_to
from smtp_edge.features.builtin_sinks.secret import is_standard_webhook_secret, load_password, load_webhook_secrets
from smtp_edge.sinks.api import Delivery, OutsideServer, Quarantine, Recipient, Reply, ServerOut, Sink

log = structlog.get_logger()

ANSWER_BYTES_MAX = 4096
"""Most bytes that are read of a response body. Its first line is logged and shown to the operator."""
TEXT_MAX = 120
CONNECT_S = 5.0
"""The time limit for a connection. With a higher value, a firewall that drops packets holds mail up for longer."""
UNREACHABLE = (aiohttp.ClientConnectorError, aiohttp.ClientHttpProxyError, aiohttp.ConnectionTimeoutError)
"""The errors after which the endpoint cannot have got the request."""
PAUSE_MAX_S = 3600.0
"""The longest pause that an endpoint can ask for. All mail for the endpoint waits meanwhile."""
NOT_NOW = frozenset({408, 425, 429})
OF_ONE_REQUEST = frozenset({408, 500, 502, 504})
"""The temporary errors that a message can cause by making the application fail, crash or hang."""
DELIVERED = Reply(250, "delivered", "2.0.0")
UNANSWERED = Reply(451, "the endpoint does not answer", "4.4.1")
BROKEN_OFF = Reply(451, "the endpoint does not answer", "4.4.2")
"""The reply if the endpoint has got the request, so that the message may be the cause of its silence."""
OF_ONE_EVENT = frozenset({"4.2.0", "4.3.0", BROKEN_OFF.status})
"""The statuses of the failures that one event of a request can cause: a refusal, an error, or a silence."""
GONE = Reply(451, "the endpoint answered 410, and is not asked again until a restart or a change of [events]", "4.3.2")
Body = bytes | Callable[[], AsyncIterator[bytes]]
"""The body of a request, or a function that yields it, with the same bytes each time that it is called."""


@dataclass(frozen=True, slots=True)
class WebhookRequest:
    """An HTTP request before it is signed."""

    key: str
    content_type: str
    body: Body
    envelope: str = ""
    """The JSON text of the envelope, if the body does not have it."""


@dataclass(frozen=True, slots=True)
class WebhookAnswer:
    """The HTTP response of a webhook endpoint."""

    status: int
    text: str = ""
    """The first line of the response body."""
    wait_s: float = 0.0
    """The delay that the Retry-After header asks for, or 0."""

    @property
    def delivered(self) -> bool:
        """True if the endpoint accepted the message with a 2xx status."""
        return 200 <= self.status < 300

    @property
    def later(self) -> bool:
        """True if the request failed temporarily and should be retried."""
        return not self.delivered and (not 400 <= self.status < 500 or self.status in NOT_NOW)


def build_id(key: str) -> str:
    """Build the Webhook-Id header's value from the key that identifies a delivery.

    The value is the same for every retry, and contains neither an address nor a dot.
    """
    return f"msg_{hashlib.sha256(key.encode('utf-8', 'surrogateescape')).hexdigest()[:40]}"


class Webhook(Sink):
    """A sink that posts mail to an HTTP endpoint. Raises ValueError for invalid settings, or OSError.

    Settings:
        url: The endpoint's address: `https`, or `http` for loopback addresses.
        allow_http: Allow `http` to any host, such as another container. Requests are then not encrypted.
        body: `form` posts the envelope and the message as form data. `message` posts the bare message.
        user: The name for basic authentication.
        password_file: File with the password of `user`.
        secret_file: The secret: `whsec_` and base64. Several lines, each with a secret, sign each message with all of
            them, so that the endpoint can change its secret. Other text gets a warning, because the Standard Webhooks
            libraries cannot verify with it.
        refused: After a 4xx answer: `quarantine` holds the message for an operator, `bounce` returns it to the sender.
        timeout_s: Time limit of a request.
        ca_file: CA certificates in PEM; empty = those of the system.
        proxy: Send through the [proxy](install.md#outgoing-proxies) in `https_proxy`.
    """

    def __init__(
        self,
        url: str,
        secret_file: str,
        refused: Literal["quarantine", "bounce"] = "quarantine",
        timeout_s: float = 30,
        ca_file: str = "",
        now: Callable[[], float] = time.time,
        proxy: bool = False,
        allow_http: bool = False,
        body: Literal["form", "message"] = "form",
        user: str = "",
        password_file: str = "",
    ) -> None:
        if timeout_s <= 0:
            raise ValueError("timeout_s must be a number of seconds above 0")
        if bool(user) != bool(password_file):
            raise ValueError("basic authentication needs both user and password_file")
        if ":" in user:
            raise ValueError("user must not contain a colon")
        self._url = parse_url(url, allow_http=allow_http)
        self._is_bare = body == "message"
        self._user = user
        self._password = self.watch_files(lambda: load_password(password_file), password_file)
        self._secrets = self.watch_files(lambda: load_webhook_secrets(secret_file), secret_file)
        if not is_standard_webhook_secret(secret_file):
            self.setting_warnings = (
                f"the Standard Webhooks libraries cannot verify requests with the secret in {secret_file}, because "
                "they decode every secret as base64; write whsec_ followed by at least 16 random bytes in base64",
            )
        self._tls = self.watch_files(lambda: create_client_context(ca_file), ca_file)
        self._refused = refused
        self._now = now
        self._proxy = proxy
        # There is no probe, because the router avoids an exit that does not answer.
        errors = aiohttp.ClientError, ValueError
        address = None if proxy else find_remote_address(self._url)
        self._server = OutsideServer(f"the endpoint at {self._url.origin()}", timeout_s, errors=errors, address=address)
        self.outside_servers = (self._server,)
        self._wait_until = 0.0
        self._session: aiohttp.ClientSession | None = None

    async def start(self) -> None:
        """Create the HTTP client; it connects with the first request."""
        self._session = open_session()

    async def stop(self) -> None:
        """Close all connections."""
        if self._session is not None:
            await self._session.close()

    async def deliver(self, delivery: Delivery) -> Sequence[Reply | Quarantine]:
        """Post the message once for each recipient, stopping at the first temporary failure. Raises MailDataLost."""
        answers: list[Reply | Quarantine] = []
        for recipient in delivery.envelope.recipients:
            answer = await self._deliver(delivery, recipient)
            answers.append(answer)
            if isinstance(answer, Reply) and answer.transient:
                break
        return answers + [answers[-1]] * (len(delivery.envelope.recipients) - len(answers))

    async def _deliver(self, delivery: Delivery, recipient: Recipient) -> Reply | Quarantine:
        key = build_id(delivery.key_of(recipient))
        envelope = encode_envelope(delivery, recipient)
        if self._is_bare:
            request = WebhookRequest(key, "message/rfc822", partial(_build_bare, delivery, recipient), envelope)
        else:
            boundary = secrets.token_hex(16)
            body = partial(build_form, delivery, envelope, boundary)
            request = WebhookRequest(key, f"multipart/form-data; boundary={boundary}", body)
        answer = await self._ask(delivery.queue_id, request)
        return answer if isinstance(answer, Reply) else decide(answer, self._refused)

    async def _ask(self, queue_id: str, request: WebhookRequest) -> WebhookAnswer | Reply:
        """Post one request, and return the response. Return a 451 reply if the endpoint is not available."""
        loop = asyncio.get_running_loop()
        left_s = self._wait_until - loop.time()
        if left_s > 0:
            return Reply(451, f"the endpoint wants to be asked again in {left_s:.0f} s", "4.3.2")
        try:
            answer = await self._post(request)
        except ServerOut as error:
            # Event webhook.unanswered: The endpoint did not answer, so the message waits.
            log.warning("webhook.unanswered", queue_id=queue_id, reason=str(error)[:300])
            return UNANSWERED if isinstance(error.__cause__, UNREACHABLE) else BROKEN_OFF
        if answer.delivered:
            return answer
        # Event webhook.answered: The endpoint has refused a request.
        log.debug("webhook.answered", queue_id=queue_id, status=answer.status, text=answer.text)
        if answer.wait_s and answer.later:
            self._wait_until = loop.time() + min(answer.wait_s, PAUSE_MAX_S)
        return answer

    async def _build_header(self, request: WebhookRequest) -> dict[str, str]:
        """Return the header fields that describe and sign a request. Raises MailDataLost."""
        at = str(int(self._now()))
        body = request.body
        first = body if isinstance(body, bytes) else b""
        length = len(first)
        signatures = self._begin_signatures(f"{request.key}.{at}.".encode() + first)
        if not isinstance(body, bytes):
            async for chunk in body():
                for signature in signatures:
                    signature.update(chunk)
                length += len(chunk)
        header = {
            "Content-Type": request.content_type,
            "Content-Length": str(length),
            "Idempotency-Key": request.key,
            "Webhook-Id": request.key,
            "Webhook-Timestamp": at,
            "Webhook-Signature": _join_signatures(signatures),
        }
        if request.envelope:
            envelope = _encode_base64(request.envelope)
            # The first word keeps the signature of a body from passing for that of an envelope.
            signatures = self._begin_signatures(f"envelope.{request.key}.{at}.{envelope}".encode())
            header["Smtpmesh-Envelope"] = envelope
            header["Smtpmesh-Envelope-Signature"] = _join_signatures(signatures)
        return header

    def _begin_signatures(self, signed: bytes) -> list[hmac.HMAC]:
        return [hmac.new(secret, signed, "sha256") for secret in self._secrets.value]

    async def _post(self, request: WebhookRequest) -> WebhookAnswer:
        """Sign and send one request, and return the response. Raises ServerOut or MailDataLost."""
        assert self._session is not None
        header = await self._build_header(request)
        if self._user:
            login = _encode_base64(f"{self._user}:{self._password.value}")
            header["Authorization"] = f"Basic {login}"
        body = request.body
        url = self._url
        tls = self._tls.value
        data = body if isinstance(body, bytes) else body()
        no_proxy: dict[str, Any] = {}
        timeout = aiohttp.ClientTimeout(connect=min(CONNECT_S, self._server.timeout_s / 2))
        async with self._server.call():
            with use_proxy(url) if self._proxy else nullcontext(no_proxy) as proxy:
                post = self._session.post(
                    url, data=data, headers=header, allow_redirects=False, ssl=tls, timeout=timeout, **proxy
                )
                async with post as answer:
                    text = (await answer.content.read(ANSWER_BYTES_MAX)).decode("utf-8", "replace").partition("\n")[0]
        if 200 <= answer.status < 300:
            return WebhookAnswer(answer.status)
        text = hide_secrets(text, url.raw_path_qs, url.path, *url.query.values())  # a page for 404 often quotes them
        pause = answer.headers.get("Retry-After")
        wait_s = parse_retry_after(pause, datetime.fromtimestamp(self._now(), UTC)) if pause else 0.0
        return WebhookAnswer(answer.status, "".join(filter(str.isprintable, text))[:TEXT_MAX].strip(), wait_s)


class EventWebhook(Webhook):
    """Posts queued delivery events to the endpoint of `[events]`, one in each request or in arrays up to `batch_max`.

    The events of a delivery are posted at the same time, as far as `connections_max` allows, and each has its own
    result. If an array fails in a way that one event can cause, each is posted alone.

    The local part of each recipient is the number of the line that has its event. `client` is the `Delivery.client` of
    the node's own events. Other mail is refused, so that nobody can have a text signed.
    """

    _batch_max = 1
    _is_gone = False
    """True once the endpoint has answered 410, after which the specification tells senders to stop."""

    def __init__(
        self,
        client: str,
        url: str,
        secret_file: str,
        timeout_s: float,
        ca_file: str,
        proxy: bool,
        connections_max: int,
        allow_http: bool = False,
        user: str = "",
        password_file: str = "",
        batch_max: int = 1,
    ) -> None:
        super().__init__(
            url,
            secret_file,
            timeout_s=timeout_s,
            ca_file=ca_file,
            proxy=proxy,
            allow_http=allow_http,
            user=user,
            password_file=password_file,
        )
        self._client = client
        self._batch_max = batch_max
        self._connections = asyncio.Semaphore(connections_max)

    async def deliver(self, delivery: Delivery) -> Sequence[Reply]:
        """Post the event of each recipient. Raises MailDataLost."""
        recipients = delivery.envelope.recipients
        if delivery.client != self._client:
            return [Reply(550, "this address takes no mail", "5.1.1")] * len(recipients)
        lines = (await delivery.read()).partition(b"\r\n\r\n")[2].splitlines()
        events = [lines[int(recipient.address.partition("@")[0])] for recipient in recipients]
        return await self._post_all(delivery.queue_id, events, self._batch_max)

    async def _post_all(self, queue_id: str, events: Sequence[bytes], batch_max: int) -> list[Reply]:
        """Post events in batches at the same time, and return a reply for each event."""
        batches = batched(events, batch_max, strict=False)
        async with asyncio.TaskGroup() as group:
            # A task that is created in an empty context is outside `working_on`, which would slow down each step.
            posts = [Context().run(group.create_task, self._post_batch(queue_id, batch)) for batch in batches]
        return [reply for post in posts for reply in post.result()]

    async def _post_batch(self, queue_id: str, events: Sequence[bytes]) -> list[Reply]:
        reply = await self._post_events(queue_id, events)
        if len(events) > 1 and reply.status in OF_ONE_EVENT:
            return await self._post_all(queue_id, events, 1)
        return [reply] * len(events)

    def _build_request(self, events: Sequence[bytes]) -> WebhookRequest:
        """Return the request for some events. The same events always get the same Webhook-Id."""
        ids = [event.split(b'"', 4)[3].decode() for event in events]  # `id` is the first member
        if self._batch_max == 1:
            return WebhookRequest(ids[0], "application/json", events[0])
        return WebhookRequest(build_id(" ".join(ids)), "application/json", b"[%b]" % b",".join(events))

    async def _post_events(self, queue_id: str, events: Sequence[bytes]) -> Reply:
        """Make one request. The status of the reply says whether a failure concerns its events or the endpoint."""
        async with self._connections:
            if self._is_gone:
                return GONE
            answer = await self._ask(queue_id, self._build_request(events))
        if isinstance(answer, Reply):
            return answer
        if answer.status == 410:
            # Event webhook.gone: The endpoint has answered 410, and gets no further requests.
            log.error("webhook.gone", reason=GONE.text)
            self._is_gone = True
            return GONE
        if answer.delivered:
            return DELIVERED
        if answer.later:
            return _defer(answer)
        return Reply(451, f"the endpoint answered {answer.status}", "4.2.0")  # an event is neither held nor bounced


def decide(answer: WebhookAnswer, refused: str) -> Reply | Quarantine:
    """Translate an HTTP response into the delivery's result. `refused` chooses between bounce and quarantine."""
    if answer.delivered:
        return DELIVERED
    if answer.later:
        return _defer(answer)
    if refused == "bounce":
        return Reply(550, f"the endpoint answered {answer.status}", "5.7.1")
    return Quarantine(f"the endpoint answered {answer.status} {answer.text}".strip())


def _defer(answer: WebhookAnswer) -> Reply:
    return Reply(451, f"the endpoint answered {answer.status}", "4.3.0" if answer.status in OF_ONE_REQUEST else "4.3.2")


def _encode_base64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def _join_signatures(signatures: Sequence[hmac.HMAC]) -> str:
    return " ".join(f"v1,{base64.b64encode(one.digest()).decode()}" for one in signatures)


def encode_envelope(delivery: Delivery, recipient: Recipient) -> str:
    """Return the JSON text, in ASCII, that describes one recipient's copy."""
    envelope = {
        "queue_id": delivery.queue_id,
        "sender": delivery.envelope.sender,
        "recipient": recipient.address,
        "received_at": f"{delivery.received_at.astimezone(UTC):%Y-%m-%dT%H:%M:%SZ}",
        "attempts": delivery.attempts,
        "client": delivery.client,
        "original_recipient": delivery.original_of(recipient),
    }
    return json.dumps(envelope)


async def _build_bare(delivery: Delivery, recipient: Recipient) -> AsyncIterator[bytes]:
    """Yield the message with X-Original-To, for applications that read no envelope. Raises MailDataLost."""
    yield build_original_to(delivery, recipient)
    async for chunk in delivery.content():
        yield chunk


async def build_form(delivery: Delivery, envelope: str, boundary: str) -> AsyncIterator[bytes]:
    """Yield the form data (RFC 7578) with the envelope and the message. Raises MailDataLost.

    Repeated calls yield the same bytes, which the signature relies on.
    """
    yield (
        f'--{boundary}\r\nContent-Disposition: form-data; name="envelope"\r\nContent-Type: application/json\r\n\r\n'
        f"{envelope}\r\n"
        f'--{boundary}\r\nContent-Disposition: form-data; name="message"; filename="message.eml"\r\n'
        "Content-Type: message/rfc822\r\n\r\n"
    ).encode()
    async for chunk in delivery.content():
        if chunk:
            yield chunk
    yield f"\r\n--{boundary}--\r\n".encode()


def parse_url(text: str, *, allow_http: bool = False) -> URL:
    """Parse the endpoint's URL. Raises ValueError."""
    url = parse_http_url(text, instead_of_password="remove them, and set user and password_file", allow_http=allow_http)
    if url.fragment:
        raise ValueError("url must have the form https://host/path")
    return url
