"""A form posted over HTTPS, as token endpoints want it. Imported with the first token, because aiohttp is large."""

from __future__ import annotations

from collections.abc import Mapping

import aiohttp


async def post_form(url: str, form: Mapping[str, str], *, timeout_s: float, bytes_max: int) -> tuple[int, bytes]:
    """The status and the beginning of the answer. OSError or TimeoutError if there is none."""
    limit = aiohttp.ClientTimeout(total=timeout_s)
    try:
        async with (
            aiohttp.ClientSession(timeout=limit, trust_env=True) as session,
            session.post(url, data=form, allow_redirects=False) as response,
        ):
            body = await response.content.read(bytes_max)
            while not response.content.at_eof() and len(body) < bytes_max:
                body += await response.content.read(bytes_max)
            return response.status, body
    except aiohttp.ClientError as error:
        raise OSError(str(error) or type(error).__name__) from error
