"""The HTTP server of `smtpmesh web`. `access` decides who gets in, and below which path these requests are served:

    GET  /             the page, and below this path the other files of `static/`
    GET  /events       server-sent events with the cluster's state after each poll
    GET  /QUERY        the data of a view; `queries.QUERIES` has the names
    GET  /content      the header, text and attachments of the waiting message `id` at `node`
    POST /call/NAME    makes an admin call, such as DrainHost; `calls.CALLS` has the names
    POST /order        a short form of the calls that drain a node or a smart host, or end the drain
    POST /sender       a short form of the calls that stop or resume a sender, or release its mail
    POST /stop         stops or resumes a sender, and returns the verdict
    POST /count        plans a change of queued mail, and returns a ticket
    POST /act          applies the plan of a ticket, and returns the verdict

Queries and orders answer with `{"result": ...}`, or with `{"error": TEXT}` for the operator. Nobody gets more rights
than the user who runs the command, because nodes check each order as they check commands.
"""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from typing import Any, Literal

import msgspec
import structlog
from aiohttp import web

from smtp_edge.admin.client.content import read_content
from smtp_edge.admin.client.sender_orders import OrderKind
from smtp_edge.base.monitoring.error_text import ExplainedError
from smtp_edge.config.values.endpoints import Endpoint
from smtp_edge.sinks.message.preview import build_preview
from smtp_edge.tools.web.access import Gate, Visitor
from smtp_edge.tools.web.calls import CALLS, pass_call
from smtp_edge.tools.web.live import LivePage
from smtp_edge.tools.web.nodes import Json, RequestError
from smtp_edge.tools.web.orders import QueueOrders, order_sender
from smtp_edge.tools.web.queries import QUERIES
from smtp_edge.tools.web.short_orders import DrainOrder, SenderOrder
from smtpmesh.admin.v1 import admin_pb2 as pb

log = structlog.get_logger()

VISITOR = ContextVar[Visitor]("visitor")
"""The visitor whose request is being handled."""
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

STATIC = Path(__file__).with_name("static")
CONTENT_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
HEADERS = {
    # Trusted Types without a policy make the browser refuse every attempt of a script to parse text as HTML.
    "Content-Security-Policy": "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; "
    "img-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",  # with no-referrer, some browsers send "Origin: null" for the page's own POST
    "Cache-Control": "no-store",
}


class CallBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of POST /call/NAME."""

    request: dict[str, Any]
    """The fields of the call's request."""
    node: str = ""
    """The node at which the call is made, if it is for one node."""


class CountBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of POST /count."""

    action: Literal["retry", "hold", "release", "bounce", "remove"]
    filter: dict[str, str]
    picked: dict[str, list[str]] | None = None
    all: bool = False
    recipients: list[str] = []


class StopBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of POST /stop."""

    order: OrderKind
    name: str
    dry_run: bool = False
    reason: str = ""


class ActBody(msgspec.Struct):
    """The body of POST /act."""

    ticket: str
    reason: str = ""


async def serve_console(live: LivePage, gate: Gate, listen: Endpoint, on_ready: Callable[[int], None]) -> None:
    """Serve the console until cancelled. `on_ready` is called with its port. Raises ExplainedError."""
    family = socket.AF_INET6 if ":" in listen.host else socket.AF_INET
    try:
        listening = socket.create_server((listen.host, listen.port), family=family)
    except OSError as error:
        raise ExplainedError(f"cannot listen on {listen}: {error.strerror}") from error
    runner = web.AppRunner(build_application(live, gate), access_log=None, shutdown_timeout=1.0)
    await runner.setup()
    try:
        await web.SockSite(runner, listening).start()
        on_ready(listening.getsockname()[1])
        await asyncio.Event().wait()
    finally:
        await runner.cleanup()


def build_application(live: LivePage, gate: Gate, further: Mapping[str, Handler] = {}) -> web.Application:
    """Build the aiohttp application, in which every request must pass `gate`. `further` adds handlers by path."""
    files = {path.relative_to(STATIC).as_posix(): path for path in STATIC.rglob("*") if path.suffix in CONTENT_TYPES}
    queue_orders = QueueOrders(live.nodes)

    async def send_file(request: web.Request) -> web.Response:
        path = files.get(request.match_info["path"] or "index.html")
        if path is None:
            raise web.HTTPNotFound(text="the console has no such page")
        return web.Response(text=path.read_text("utf-8"), content_type=CONTENT_TYPES[path.suffix], headers=HEADERS)

    async def send_events(request: web.Request) -> web.StreamResponse:
        return await _stream_pages(live, gate, request)

    async def answer_query(request: web.Request) -> web.Response:
        return await _answer(QUERIES[request.match_info["query"]](live, request.query))

    async def take_call(request: web.Request) -> web.Response:
        body = await _read(request, CallBody)
        return await _answer(_make_call(live, request.match_info["method"], body.request, body.node))

    async def take_count(request: web.Request) -> web.Response:
        body = await _read(request, CountBody)
        user = VISITOR.get().name
        return await _answer(
            queue_orders.count(body.action, body.filter, body.picked, user, all_=body.all, recipients=body.recipients)
        )

    async def take_act(request: web.Request) -> web.Response:
        body = await _read(request, ActBody)
        return await _answer(queue_orders.act(body.ticket, body.reason, VISITOR.get().name))

    async def poll(_: web.Application) -> AsyncIterator[None]:
        task = asyncio.create_task(live.run())
        yield
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    application = web.Application(middlewares=[_build_guard(gate)])
    application.cleanup_ctx.append(poll)
    for base in gate.bases:
        application.add_routes(web.route("*", f"{base}{path}", handler) for path, handler in further.items())
        application.add_routes(
            [
                web.get(f"{base}events", send_events),
                web.get(f"{base}content", partial(_send_content, live)),
                web.get(f"{base}{{query:{'|'.join(QUERIES)}}}", answer_query),
                web.get(f"{base}{{path:.*}}", send_file),
                web.post(f"{base}call/{{method:{'|'.join(CALLS)}}}", take_call),
                web.post(f"{base}order", partial(_take_short_order, live, DrainOrder)),
                web.post(f"{base}sender", partial(_take_short_order, live, SenderOrder)),
                web.post(f"{base}stop", partial(_take_stop, live)),
                web.post(f"{base}count", take_count),
                web.post(f"{base}act", take_act),
            ]
        )
    return application


async def _send_content(live: LivePage, request: web.Request) -> web.Response:
    visitor = VISITOR.get()
    if not visitor.may_read_mail:
        needed = (
            "a login in console.operators and console.mail_readers" if visitor.name else "the right to make changes"
        )
        raise web.HTTPForbidden(text=f"reading mail needs {needed}, in a console without --read-only")
    node = request.query.get("node", "")
    queue_id = request.query.get("id", "")
    # Event web.read: A user of the console has `asked` a node for the content of a message.
    log.info("web.read", user=visitor.name, asked=node, queue_id=queue_id)
    nodes = live.nodes.act_for(visitor.name)
    return await _answer(nodes.ask_one(node, lambda client: build_preview(read_content(client, queue_id))))


async def _make_call(live: LivePage, method: str, fields: Json, node: str) -> Json:
    _log_order(method, fields, node)
    return await pass_call(live, method, fields, node, VISITOR.get().name)


async def _take_stop(live: LivePage, request: web.Request) -> web.Response:
    body = await _read(request, StopBody)
    fields: Json = {"name": body.name, "reason": body.reason, "dry_run": body.dry_run}
    _log_order(f"{body.order.title()}Sender", fields, "")
    return await _answer(order_sender(live, body.order, pb.SenderOrder(**fields), VISITOR.get().name))


def _log_order(method: str, fields: Json, node: str) -> None:
    # Event web.order: The console has passed the admin call of a button on to the nodes.
    log.info("web.order", user=VISITOR.get().name, order=method, asked=node, request=fields)


async def _take_short_order(live: LivePage, kind: type[DrainOrder | SenderOrder], request: web.Request) -> web.Response:
    order: DrainOrder | SenderOrder = await _read(request, kind)
    return await _answer(order.give(partial(_make_call, live)))


def _build_guard(gate: Gate) -> Any:
    """Build the middleware that refuses the requests of strangers, and the orders of those who may only read."""

    @web.middleware
    async def guard(request: web.Request, handler: Handler) -> web.StreamResponse:
        visitor = await gate.admit(request)
        if request.method not in ("GET", "HEAD") and not visitor.may_change:
            raise web.HTTPForbidden(text="you may only read in this console")
        VISITOR.set(visitor)
        return await handler(request)

    return guard


async def _stream_pages(live: LivePage, gate: Gate, request: web.Request) -> web.StreamResponse:
    """Send the cluster's state after each poll, for as long as the gate admits the visitor."""
    unbuffered = {"X-Accel-Buffering": "no"}  # nginx would hold the events back
    stream = web.StreamResponse(headers={**HEADERS, **unbuffered, "Content-Type": "text/event-stream"})
    await stream.prepare(request)
    with contextlib.suppress(ConnectionError, web.HTTPException):
        while True:
            visitor = await gate.admit(request)
            page = live.page | {
                "user": visitor.name,
                "read_only": not visitor.may_change,
                "may_read_mail": visitor.may_read_mail,
                "is_sandbox": live.is_sandbox,
            }
            await stream.write(b"data: %b\n\n" % msgspec.json.encode(page))
            await live.wait()
    return stream


async def _read[Body](request: web.Request, kind: type[Body]) -> Body:
    """Parse the body of an order. It must be declared as JSON, which an HTML form of another page cannot do."""
    if request.content_type != "application/json":
        raise web.HTTPBadRequest(text="an order must be application/json")
    try:
        return msgspec.json.decode(await request.read(), type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise web.HTTPBadRequest(text=f"this is not a valid order: {error}") from None


async def _answer(call: Awaitable[Any]) -> web.Response:
    """Await a query or an order, and return a JSON response with its result or with the error's text."""
    try:
        body = {"result": await call}
    except RequestError as error:
        body = {"error": str(error)}
    # Unlike the standard library, msgspec writes an infinite figure as null, which browsers can parse.
    return web.Response(body=msgspec.json.encode(body), content_type="application/json", headers=HEADERS)
