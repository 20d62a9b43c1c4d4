"""What the HTTP clients have in common."""

from datetime import UTC, datetime

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.base.runtime.http_client import open_session, parse_retry_after, read_body

NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    ("value", "seconds"),
    [
        ("120", 120),
        ("Thu, 01 Jan 2026 12:05:00 GMT", 300),
        ("Thu Jan  1 12:05:00 2026", 300),
        ("Thu, 01 Jan 2026 11:00:00 GMT", 0),
        ("9" * 400, 86400),
        (" 7 ", 7),
        ("1.5", 0),
        ("soon", 0),
        ("-1", 0),
        ("", 0),
    ],
    ids=lambda value: str(value)[:30],
)
def test_retry_after_is_seconds_or_a_date(value: str, seconds: float) -> None:
    assert parse_retry_after(value, NOON) == seconds


@given(
    st.text() | st.lists(st.sampled_from(["Thu,", "31", "Feb", "9" * 12, "0", "25:61", "1:1", "+9999"])).map(" ".join)
)
def test_any_retry_after_gives_a_bounded_pause(value: str) -> None:
    assert 0 <= parse_retry_after(value, NOON) <= 86400


@pytest.mark.parametrize(("bytes_max", "size_bytes"), [(10, 10), (1_000_000, 300_000)])
async def test_a_body_is_read_up_to_a_limit_also_from_a_server_that_can_compress(bytes_max, size_bytes) -> None:
    async def respond(request: web.BaseRequest) -> web.Response:
        response = web.Response(body=b"x" * 300_000)
        response.enable_compression()
        return response

    async with RawTestServer(respond) as server, open_session() as session, session.get(server.make_url("/")) as answer:
        assert await read_body(answer, bytes_max) == b"x" * size_bytes
