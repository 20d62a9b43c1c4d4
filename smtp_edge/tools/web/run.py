"""Runs the HTTP server of the console (`smtpmesh web`) until the user interrupts it."""

from __future__ import annotations

import asyncio
import secrets
import socket
from collections.abc import Callable

from aiohttp import web

from smtp_edge.admin.client.cluster import Cluster
from smtp_edge.tools.web.live import LivePage
from smtp_edge.tools.web.nodes import Nodes
from smtp_edge.tools.web.server import build_application

ADDRESS = "127.0.0.1"


class WebError(Exception):
    """The console cannot be served. The exception's text gives the reason."""


async def serve_console(cluster: Cluster, port: int, on_ready: Callable[[str], None], *, read_only: bool) -> None:
    """Serve the console until cancelled. `on_ready` is called with its URL, including the token. Raises WebError."""
    try:
        listening = socket.create_server((ADDRESS, port))
    except OSError as error:
        raise WebError(f"cannot listen on {ADDRESS}:{port}: {error.strerror}") from error
    token = secrets.token_urlsafe(16)
    application = build_application(LivePage(Nodes(cluster), read_only=read_only), token)
    runner = web.AppRunner(application, access_log=None, shutdown_timeout=1.0)
    await runner.setup()
    try:
        await web.SockSite(runner, listening).start()
        on_ready(f"http://{ADDRESS}:{listening.getsockname()[1]}/?token={token}")
        await asyncio.Event().wait()
    finally:
        await runner.cleanup()
