"""Makes HTTP requests to providers, and tells a request that was not sent from one whose response was lost.

The last byte of a request is to an API what the final dot is to an SMTP server. It is written separately, and only if
this node is still responsible for the message. Requests are never repeated here, and redirects are not followed.
"""

import asyncio
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import aiohttp
from yarl import URL

from router.decision import Hop, OutcomeKind
from router.reading import Silence, Step
from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.base.runtime.http_client import ProxyFailed, open_session, use_proxy
from smtp_edge.config.settings import Settings
from smtp_edge.core.send.attempt import DeliveryJob, DeliveryTarget
from smtp_edge.core.send.credential_files import CredentialFiles
from smtp_edge.core.send.patience import PatienceTable
from smtp_edge.core.send.silence import StepWatch
from smtp_edge.core.send.tls.contexts import apply_bounds
from smtp_edge.features.provider_apis.provider import Request, Response
from smtp_edge.reply import clean_text

CHUNK_BYTES = 256 * 1024
RESPONSE_BYTES_MAX = 64 * 1024
"""The rest of a longer response is not read."""


class NoResponse(Exception):
    """A request has ended without a response. `kind` is IN_DOUBT if the provider may have got all of it."""

    def __init__(self, kind: OutcomeKind, reason: str, silence: Silence | None = None) -> None:
        super().__init__(clean_text(reason))
        self.kind = kind
        self.silence = silence
        """The silence because of which the message has left, if it has."""


@dataclass(slots=True, eq=False)
class _Exchange:
    """A request that is under way."""

    hop: Hop
    job: DeliveryJob | None
    """The message that waits for this request; None in a probe."""
    timeout: asyncio.Timeout
    sent: bool = False
    """Whether the last byte of a message has been handed to the connection."""
    withheld: bool = False
    """Whether the last byte was withheld, because another node has taken the message over."""
    broken_off: str = ""
    """Why this node has ended the request, if it has."""

    def allow(self, seconds: float) -> None:
        """Let the request time out this many seconds from now."""
        if not self.timeout.expired() and not self.broken_off:
            self.timeout.reschedule(asyncio.get_running_loop().time() + seconds)

    def break_off(self, reason: str) -> None:
        """End the request at once."""
        self.allow(0)
        self.broken_off = reason


class Transport:
    """The HTTP connections of a node to all providers. Call `close` at the end."""

    def __init__(self, settings: Settings, files: CredentialFiles) -> None:
        self._files = files
        self._session: aiohttp.ClientSession | None = None
        self._exchanges: set[_Exchange] = set()
        self._patience = PatienceTable()
        self.configure_requests(settings)

    def configure_requests(self, settings: Settings) -> None:
        """Use these timeouts and TLS settings, and the current certificate authorities, for new requests."""
        self._queue = settings.queue
        self._outbound = settings.outbound
        self._contexts: dict[tuple[Path | None, str | None], ssl.SSLContext] = {}

    async def fetch(
        self, target: DeliveryTarget, request: Request, job: DeliveryJob | None = None
    ) -> tuple[Response, float]:
        """Make a request, and return the response and the seconds that it took. Raises NoResponse.

        `job` is told of a silence. A request without a body only checks the account, and counts as the step AUTH.
        """
        began = time.monotonic()
        timeout = asyncio.timeout(self._queue.connect_timeout_s + self._queue.attempt_timeout_s)
        exchange = _Exchange(target.hop, job, timeout)
        watch = StepWatch(self._patience.get(target.hop), job, partial(exchange.break_off, "the provider is silent"))
        self._exchanges.add(exchange)
        try:
            async with exchange.timeout:
                with watch.during(Step.CONNECT if request.body else Step.AUTH):
                    response = await self._send(target, request, exchange, watch)
        except (aiohttp.ClientError, OSError) as error:  # a TimeoutError is an OSError
            if watch.left is not None:
                kind = OutcomeKind.IN_DOUBT if exchange.sent else OutcomeKind.TIMEOUT
                raise NoResponse(kind, str(watch.left), watch.left) from error
            raise _explain(error, exchange) from error
        finally:
            self._exchanges.discard(exchange)
        watch.learn_opening()
        if request.body and not exchange.sent and response.status // 100 in (2, 5):
            raise NoResponse(OutcomeKind.HOP_TEMPFAIL, f"HTTP {response.status} before the end of the message")
        return response, time.monotonic() - began

    async def _send(self, target: DeliveryTarget, request: Request, exchange: _Exchange, watch: StepWatch) -> Response:
        """Send a request, and read the response up to `RESPONSE_BYTES_MAX`. Raises aiohttp's errors or OSError."""
        self._session = self._session or open_session()
        secure = target.tls != "none"
        length = {"content-length": str(len(request.body))} if request.body else {}
        url = URL(request.url, encoded=True)
        with use_proxy(url) as proxy:
            async with self._session.request(
                request.method,
                url,
                headers={**request.headers, **length},
                data=self._stream(request.body, exchange, watch) if request.body else None,
                allow_redirects=False,
                auto_decompress=True,  # an unreadable success would cause a duplicate
                ssl=self._get_context(target) if secure else True,
                timeout=aiohttp.ClientTimeout(connect=self._queue.connect_timeout_s),
                **proxy,
            ) as response:
                body = b""
                with suppress(aiohttp.ClientError):  # the status may be enough
                    while len(body) < RESPONSE_BYTES_MAX and (more := await response.content.readany()):
                        body += more
                headers = {name.lower(): value for name, value in response.headers.items()}
                return Response(response.status, headers, body[:RESPONSE_BYTES_MAX])

    async def _stream(self, body: bytes, exchange: _Exchange, watch: StepWatch) -> AsyncIterator[bytes]:
        """Yield the body of a request in pieces, with the last byte alone. Each piece renews the timeout."""
        last = len(body) - 1
        for start in range(0, last, CHUNK_BYTES):
            exchange.allow(self._queue.attempt_timeout_s)
            watch.advance(Step.MAIL_DATA)
            yield body[start : min(start + CHUNK_BYTES, last)]
        exchange.withheld = exchange.job is not None and not exchange.job.is_own()
        if exchange.withheld or exchange.broken_off:
            raise ConnectionAbortedError
        exchange.sent = True
        watch.advance(Step.REQUEST)
        exchange.allow(max(self._queue.attempt_timeout_s, self._queue.final_timeout_s))
        yield body[last:]

    def _get_context(self, target: DeliveryTarget) -> ssl.SSLContext:
        """Return the TLS context for a target's authorities and lowest version, and cache it. Raises NoResponse."""
        key = target.settings.tls_ca, target.settings.tls_version_min
        if key not in self._contexts:
            try:
                context = self._files.create_context(target.settings.tls_ca)
            except OSError as error:
                raise NoResponse(OutcomeKind.TLS_FAILED, f"TLS: {describe_error(error)}") from error
            apply_bounds(context, self._outbound, target.settings.tls_version_min or "")
            self._contexts[key] = context
        return self._contexts[key]

    @property
    def awaits_verdicts(self) -> bool:
        """Whether a provider has been sent a complete message and has not yet responded."""
        return any(exchange.sent for exchange in self._exchanges)

    def give_up_verdicts(self, reason: str) -> None:
        """End the requests that wait for the response to a complete message, which is then in doubt."""
        for exchange in self._exchanges:
            if exchange.sent:
                exchange.break_off(reason)

    def forget(self, hop: Hop) -> None:
        """End the requests to a hop that is down, except for those that have sent a complete message."""
        for exchange in self._exchanges:
            if exchange.hop == hop and not exchange.sent:
                exchange.break_off("the next hop is down")

    async def close(self) -> None:
        """Close all connections."""
        if self._session is not None:
            await self._session.close()
            self._session = None


def _explain(error: Exception, exchange: _Exchange) -> NoResponse:
    """Translate an exception of the HTTP library into the outcome of the attempt."""
    timed_out = isinstance(error, TimeoutError)
    match error:
        case aiohttp.ClientResponseError():
            detail = f"{error.status} {error.message}"
        case aiohttp.ClientConnectorError():
            detail = describe_error(error)
        case _:
            detail = str(error)
    reason = exchange.broken_off or detail or ("timed out" if timed_out else describe_error(error))
    if exchange.sent:
        return NoResponse(OutcomeKind.IN_DOUBT, f"no response to the message: {reason}")
    if exchange.withheld:
        return NoResponse(OutcomeKind.CANCELLED, "another relay may have taken the message over")
    if isinstance(error, aiohttp.ClientSSLError):
        return NoResponse(OutcomeKind.TLS_FAILED, f"TLS: {reason}")
    if isinstance(
        error, aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError | aiohttp.InvalidURL | ProxyFailed
    ):
        return NoResponse(OutcomeKind.CONNECT_FAILED, f"connect: {reason}")
    return NoResponse(OutcomeKind.TIMEOUT if timed_out else OutcomeKind.DISCONNECTED, f"request: {reason}")
