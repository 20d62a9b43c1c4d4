"""Opens an HTTP listener on loopback, in front of an acceptor that remembers, and posts requests to it."""

import asyncio
import json
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

from smtp_edge.core.queue.entry import KnownRequest
from smtp_edge.core.queue.sql.writing.requests import build_token
from smtp_edge.core.receive.listeners.listener import SharedListenerOptions
from smtp_edge.features.http.options import HttpOptions
from smtp_edge.features.http.parse_budget import ParseBudget
from smtp_edge.features.http.session import build_sessions
from tests.support.parts.listening import (
    HOSTNAME,
    QUEUE,
    OpenListener,
    RawClient,
    open_listener,
)

MESSAGE = {"from": "me@example.org", "to": ["ann@example.net"], "subject": "Hello", "text": "Hi"}
RAW = {"Content-Type": "message/rfc822"}


@asynccontextmanager
async def open_http(
    folder: Path, shared: dict[str, Any] | None = None, budget: ParseBudget | None = None, **settings: Any
) -> AsyncIterator[OpenListener]:
    async def find(key: str) -> KnownRequest | None:
        tokens = (message.request_token for message in door.acceptor.messages)
        return next((KnownRequest(token, "Q1") for token in tokens if token.startswith(build_token(key, ""))), None)

    http = HttpOptions("relay", folder, find, parse_budget=budget or ParseBudget())
    options = SharedListenerOptions(HOSTNAME, QUEUE, protocols={"http": partial(build_sessions, http)}, **shared or {})
    async with open_listener(folder, options, protocol="http", **settings) as door:
        yield door


def build_head(length: int | None, headers: dict[str, str] | None = None, query: str = "") -> bytes:
    framing = {"Transfer-Encoding": "chunked"} if length is None else {"Content-Length": str(length)}
    fields = {"Host": "relay.test", "Content-Type": "application/json", **framing, **(headers or {})}
    return "\r\n".join([f"POST /v1/messages{query} HTTP/1.1", *map(": ".join, fields.items()), "", ""]).encode()


async def read_response(client: RawClient) -> tuple[int, Any]:
    first, *lines = (await client.reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
    length = int(dict(line.split(": ", 1) for line in lines).get("Content-Length", 0))
    return int(first.split()[1]), json.loads(await client.reader.readexactly(length) or "null")


async def post(
    door: OpenListener,
    body: Any = MESSAGE,
    headers: dict[str, str] | None = None,
    query: str = "",
    tls: ssl.SSLContext | None = None,
) -> tuple[int, Any]:
    content = body if isinstance(body, bytes) else json.dumps(body).encode()
    client = await door.dial(tls)
    client.write(build_head(len(content), headers, query) + content)
    return await read_response(client)


async def wait_until_idle(door: OpenListener) -> None:
    async with asyncio.timeout(30):
        while door.listener.session_count:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
