"""Runs one connection of an HTTP listener. aiohttp speaks the protocol.

The listener accepts, counts, times out and drains this connection like an SMTP session. A session does not end while
its message is being stored, even if the client is gone.
"""

import asyncio
import hmac
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from importlib.resources import files
from typing import Any, cast

import structlog
from aiohttp import HttpVersion11, web
from aiohttp.http import HttpProcessingError

from smtp_edge.config.sections.feedback import FEEDBACK_PATH
from smtp_edge.config.sections.listeners import ListenerSettings
from smtp_edge.core.hooks import WebhookRefusal
from smtp_edge.core.receive.session.options import Acceptor, Login, SessionOptions
from smtp_edge.core.receive.session.proxy_protocol import ProxiedClient
from smtp_edge.core.receive.session.session import SessionRegistry, describe_client
from smtp_edge.core.receive.session.timeouts import SlowClientWatch
from smtp_edge.envelope import Client, RefusedMail
from smtp_edge.features.http.dialogue import Dialogue
from smtp_edge.features.http.options import HttpOptions
from smtp_edge.features.http.pacing import PacedTransport
from smtp_edge.features.http.problems import Problem
from smtp_edge.features.http.request_body import SMALL_BYTES, RequestBody
from smtp_edge.features.http.submission import KEY_HEADER, Submission
from smtp_edge.reply import DRAINED, LOCAL_ERROR, Reply

log = structlog.get_logger()

MESSAGES_PATH = "/v1/messages"
"""The path to which clients post messages."""
OPENAPI_PATH = "/v1/openapi.yaml"
"""The path of the document that describes the API."""
METHODS = {MESSAGES_PATH: ("POST",), OPENAPI_PATH: ("GET", "HEAD")}
WEBHOOK_BYTES_MAX = 2 * 1024 * 1024
"""The largest body of a provider's request. SendGrid sends at most 768 KB at once, and Amazon SNS 256 KB."""
URL_BYTES_MAX = 32 * 1024
"""The longest request line. It is generous, because the recipients of a raw message can be in the URL."""
FIELD_BYTES_MAX = 4096
"""The longest HTTP header field. With `FIELDS_MAX`, it bounds the memory that a request's header takes."""
FIELDS_MAX = 64
"""The most HTTP header fields of a request."""
LINGER_S = 2.0
"""For how long a refused client's input is discarded. Closing at once would reset the connection and lose the reply."""
LINGERING_MAX = 50
"""Most connections beyond a limit that are kept open for `LINGER_S`. Further ones are closed without a reply."""
LOGIN_KEPT_S = 60.0


class RememberedLogin:
    """Remembers a connection's last right password for `LOGIN_KEPT_S`, unless it is known to have changed."""

    def __init__(self, login: Login) -> None:
        self._login = login
        self.still_admits = login.still_admits
        self.check_again = login.check_again
        self._given = b""
        self._until = 0.0

    async def check(self, user: str, password: str, client: Client) -> tuple[Reply, str]:
        """Check a password. Return the reply (235, 535 or 454), and with 235 the user's name."""
        given = f"{user}:{password}".encode()
        is_remembered = time.monotonic() < self._until and hmac.compare_digest(given, self._given)
        if not is_remembered or self.still_admits(user, password, client) is False:
            self._result = await self._login.check(user, password, client)
            reply, _ = self._result
            self._given = given
            self._until = time.monotonic() + LOGIN_KEPT_S if reply.positive else 0.0
        return self._result


class HttpSession(web.RequestHandler):
    """An inbound HTTP connection. `connection` is the listener's record of it."""

    read_buffer = b""
    """Always empty. aiohttp stops reading when about twice `SMALL_BYTES` are unprocessed."""

    def __init__(
        self,
        options: SessionOptions,
        acceptor: Acceptor,
        registry: SessionRegistry,
        *,
        loop: asyncio.AbstractEventLoop,
        proxied: ProxiedClient | None,
        connection: Any,
        shared: HttpOptions,
    ) -> None:
        super().__init__(
            web.Server(self._respond, loop=loop),
            loop=loop,
            access_log=None,  # type: ignore[arg-type]  # aiohttp documents None as "no log"
            keepalive_timeout=options.settings.idle_timeout_s,
            lingering_time=LINGER_S,
            max_line_size=URL_BYTES_MAX,
            max_field_size=FIELD_BYTES_MAX,
            max_headers=FIELDS_MAX,
            read_bufsize=SMALL_BYTES,
            auto_decompress=False,
        )
        self.options = options
        self.connection = connection
        self._acceptor = acceptor
        self._registry = registry
        self._proxied = proxied
        self._shared = shared
        login = options.login and RememberedLogin(options.login)
        self._own_options = replace(options, login=login)
        limits = options.choose_rules(own=connection.own).limits
        self._watch = SlowClientWatch(options.settings, limits, time.monotonic())
        self._serving: web.BaseRequest | None = None
        self._refusal: Reply | None = None
        self._used = False
        self._draining = False
        self._lost = False
        self._is_unparsable = False

    # -- called by the transport and by aiohttp ------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin the session, or refuse it with 503 if the listener is full or drained."""
        self._wire = cast("asyncio.Transport", transport)
        self._client = describe_client(transport, self.options, self._proxied)
        self._watch.await_client(time.monotonic())
        self._paced = PacedTransport(self._wire, self._parse)
        super().connection_made(cast("asyncio.Transport", self._paced))
        self._refusal = self._registry.enter(self)
        if self._refusal is None or self._takes_only_reports:
            return
        self.options.on_refusal(RefusedMail(self._client, "connect", None, (), self._refusal))
        if len(self._shared.lingering) < LINGERING_MAX:
            self._shared.lingering.add(self)
            asyncio.get_running_loop().call_later(LINGER_S, self._end_lingering)
        else:
            self.abort()

    @property
    def _takes_only_reports(self) -> bool:
        """Whether only a drain refuses this connection. Reports are no mail, and a provider knows no other node."""
        return self._refusal is DRAINED and self.connection.refusal is None and bool(self._shared.webhooks)

    def _end_lingering(self) -> None:
        """Close a refused connection. If a repeated request is being handled, its response closes the connection."""
        if self._serving is None:
            self.abort()

    def data_received(self, data: bytes) -> None:
        """Count the bytes for the check of slow clients, and have them parsed."""
        self._watch.received_count += len(data)
        if data:
            self._paced.feed(data)
        else:  # aiohttp resumes its parser in this way
            self._parse(data)

    def _parse(self, data: bytes) -> None:
        """Parse input up to the first error. aiohttp would go on, and keep a copy of the input in each further one."""
        if self._is_unparsable:
            return
        super().data_received(data)
        # Only a private queue shows the error at once. Without that queue, parsing ends when the error is answered.
        match getattr(self, "_messages", ()):
            case [*_, (last, _)]:
                self._is_unparsable = isinstance(getattr(last, "exc", None), Exception)

    def connection_lost(self, exc: BaseException | None) -> None:
        """End the session, unless a request is still being handled."""
        super().connection_lost(exc)
        self._lost = True
        self._shared.lingering.discard(self)
        if self._serving is None:
            self._registry.leave(self)

    def handle_error(
        self, request: web.BaseRequest, status: int = 500, exc: BaseException | None = None, message: str | None = None
    ) -> web.StreamResponse:
        """Answer what aiohttp cannot parse. Its own answer would repeat the input and log a traceback."""
        if exc is not None:
            exc.__traceback__ = None  # its frames would keep the input until the next garbage collection
        response = self._refuse(Problem(400, "the request is not valid HTTP, or its URL or header is too large"))
        response.force_close()
        return response

    # -- called by the listener ----------------------------------------------------------------------------------------

    @property
    def owed_since(self) -> float | None:
        """Since when the client has been waiting for the response to its request, or None."""
        return self._watch.owed_since

    def check_timeout(self, now: float) -> None:
        """End the session if the client has been silent or slow for too long, or if the settings have changed."""
        self._watch.between_transactions = self._serving is None
        reply = self._watch.find_timeout(now)
        if reply is not None and self._serving is not None:
            if self.connection.own:
                self.options.own_refusals.record(self._client, reply)
            self._serving.content.set_exception(Problem(408, reply.line))
        elif reply is not None:
            self.abort()
        elif self._used and self.options is not self._registry.session_options:
            self.drain()

    def drain(self, draining: bool = True) -> None:
        """End the session as soon as no request is being handled. With False, cancel an earlier order to do so."""
        self._draining = draining
        if draining and self._serving is None:
            self.force_close()

    close_soon = drain

    def abort(self) -> None:
        """Close the connection at once, without a response."""
        if not self._lost:
            self._wire.abort()

    # -- requests ------------------------------------------------------------------------------------------------------

    async def _respond(self, request: web.BaseRequest) -> web.StreamResponse:
        """Handle one request, turn any failure into an error response, and decide whether the connection stays open."""
        self._serving = request
        self._used = True
        self._watch.stop()
        try:
            response = await self._route(request)
        except Problem as problem:
            response = self._refuse(problem)
        except ConnectionError, web.RequestPayloadError, HttpProcessingError:
            response = self._refuse(Problem(400, "the body is incomplete or malformed"))
        except Exception:
            log.exception("session.bug", client=self._client.address)
            response = self._refuse(Problem(503, LOCAL_ERROR.line))
        finally:
            self._serving = None
            self._watch.await_client(time.monotonic())
            if self._lost:
                self._registry.leave(self)
        if self._draining or self._refusal is not None or not request.content.is_eof():
            response.force_close()
        if request.content.exception() is not None and not self._lost:
            self.close()
            request.content.feed_eof()  # otherwise aiohttp would try to read the rest, and log the exception as a bug
        return response

    async def _route(self, request: web.BaseRequest) -> web.Response:
        """Check the path and the method of a request, and serve the API's description or take a message.

        Raises Problem.
        """
        if self._takes_only_reports:
            if request.path.startswith(FEEDBACK_PATH):
                return await self._take_reports(request)
            self.options.on_refusal(RefusedMail(self._client, "connect", None, (), DRAINED))
        # A client that gets 503 for the repeat of an accepted request would send a duplicate through another node.
        may_be_repeat = request.path == MESSAGES_PATH and KEY_HEADER in request.headers
        if self._refusal is not None and not may_be_repeat:
            raise Problem(503, self._refusal.line)
        if request.path.startswith(FEEDBACK_PATH):
            return await self._take_reports(request)
        if request.path not in METHODS:
            raise Problem(404, f"messages go to POST {MESSAGES_PATH}, which {OPENAPI_PATH} describes")
        if request.method not in METHODS[request.path]:
            raise _refuse_method(METHODS[request.path])
        if request.path == OPENAPI_PATH:
            return web.Response(
                body=(files(__package__) / "openapi.yaml").read_bytes(), content_type="application/yaml"
            )
        dialogue = Dialogue(self._own_options, self._acceptor, self._registry.memory, self._client)
        body = RequestBody(self._registry.memory, self._shared.folder, request.content_length or 0)
        try:
            with closing(body):
                submission = Submission(request, lambda: self._read_body(request), body, dialogue, self._shared)
                answer = await submission.run(refusal=self._refusal)
            return web.json_response(answer, status=202)
        except Problem as problem:
            dialogue.note_problem(problem)
            raise
        finally:
            await dialogue.close()

    async def _take_reports(self, request: web.BaseRequest) -> web.Response:
        """Pass a provider's request to its webhook. Without the secret, nobody learns which webhooks exist."""
        if request.method != "POST":
            raise _refuse_method(("POST",))
        webhook = self._shared.webhooks.get(request.path.removesuffix("/"))
        if webhook is None or not webhook.admits(request.headers.get("Authorization", "")):
            raise Problem(401, "there is no such webhook, or the request lacks its secret")
        body = bytearray()
        async for piece in self._read_body(request):
            body += piece
            if len(body) > WEBHOOK_BYTES_MAX:
                raise Problem(413, f"the body may have at most {WEBHOOK_BYTES_MAX} bytes")
        try:
            return web.json_response({"reports": await webhook.take(bytes(body), request.headers)})
        except WebhookRefusal as refusal:
            raise Problem(refusal.status, str(refusal)) from None

    async def _read_body(self, request: web.BaseRequest) -> AsyncIterator[bytes]:
        """Yield the pieces of a body. A client that expects 100 Continue gets it only now (RFC 9110 10.1.1)."""
        if self._lost or self._wire.is_closing():
            raise ConnectionResetError("the client has left")
        if request.version >= HttpVersion11 and request.headers.get("Expect", "").lower() == "100-continue":
            self._wire.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        self._watch.await_client(time.monotonic(), data=True)
        async for piece in request.content.iter_any():
            yield piece
        self._watch.stop()

    def _refuse(self, problem: Problem) -> web.Response:
        if self._refusal is None:  # the listener logs refused connections, at a limited rate
            client = self._client
            status = int(problem.status)
            # Event request.refused: A request to an HTTP listener was refused.
            log.info("request.refused", client=client.address, status=status, listener=client.listener,
                     reason=problem.detail)  # fmt: skip
        response = web.Response(status=problem.status, body=problem.encode(), headers=problem.headers)
        if problem.headers.get("Connection") == "close":
            response.force_close()
        return response


def _refuse_method(allowed: Sequence[str]) -> Problem:
    problem = Problem(405, f"use {allowed[0]}")
    problem.headers["Allow"] = ", ".join(allowed)
    return problem


def build_sessions(shared: HttpOptions, _settings: ListenerSettings) -> Callable[..., HttpSession]:
    """Return the function that builds the sessions of an HTTP listener."""
    return partial(HttpSession, shared=shared)
