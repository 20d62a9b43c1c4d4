"""Requests to the console's server, as its page makes them."""

from typing import Any

from aiohttp import ClientSession

TOKEN = "t0ken"


async def ask(browser: ClientSession, path: str, body: dict[str, Any] | None = None) -> Any:
    """Make a query, or send an order if there is a body. Return the result, or the text of the error."""
    async with browser.request("GET" if body is None else "POST", path, json=body) as answer:
        found = await answer.json()
    return found.get("result") or found["error"]
