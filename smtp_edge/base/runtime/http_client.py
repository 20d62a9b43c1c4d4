"""What the HTTP clients of a node have in common. aiohttp is large, so importing this module does not import it."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import aiohttp

KEEPALIVE_S = 2.0
"""How long an idle connection is reused. It is short, so that no request is sent just as the server closes it."""
RETRY_AFTER_MAX_S = 86400.0


def open_session() -> aiohttp.ClientSession:
    """Create a client without cookies, compression, proxies, or limits on connections and time."""
    import aiohttp

    return aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=KEEPALIVE_S),
        timeout=aiohttp.ClientTimeout(total=None),
        cookie_jar=aiohttp.DummyCookieJar(),
        headers={"User-Agent": "smtpmesh", "Accept-Encoding": "identity"},
        auto_decompress=False,
    )


async def read_body(response: aiohttp.ClientResponse, bytes_max: int) -> bytes:
    """Return the body of a response, or its first `bytes_max` bytes if it is longer."""
    try:
        return await response.content.readexactly(bytes_max)
    except asyncio.IncompleteReadError as short:
        return short.partial


def parse_retry_after(value: str, at: datetime) -> float:
    """Return the seconds from `at` that a `Retry-After` field asks to wait (RFC 9110 section 10.2.3).

    The value is a number of seconds or a date. The result is 0 for anything else, and at most `RETRY_AFTER_MAX_S`.
    """
    value = value.strip()
    try:
        if value.isdecimal():
            return min(float(value), RETRY_AFTER_MAX_S)
        date = parsedate_to_datetime(value)
        seconds = (date.replace(tzinfo=date.tzinfo or UTC) - at).total_seconds()
    except (ValueError, OverflowError):
        return 0.0
    return min(max(0.0, seconds), RETRY_AFTER_MAX_S)
