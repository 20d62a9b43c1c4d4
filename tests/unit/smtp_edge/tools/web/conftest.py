"""The console's server before a served view of a node, and a client that has its token."""

from collections.abc import AsyncIterator

import pytest
from aiohttp import ClientSession, CookieJar, web

from smtp_edge.admin.client.answers import Entry
from smtp_edge.admin.client.cluster import Cluster
from smtp_edge.tools.web.access import TokenGate
from smtp_edge.tools.web.live import LivePage
from smtp_edge.tools.web.nodes import Nodes
from smtp_edge.tools.web.server import build_application
from tests.unit.smtp_edge.admin.views import Served
from tests.unit.smtp_edge.tools.web.console_requests import TOKEN


@pytest.fixture
def read_only() -> bool:
    return False


@pytest.fixture
async def address(served: Served, read_only: bool) -> AsyncIterator[str]:
    """Serve the console, and provide its URL."""
    cluster = Cluster([Entry(served.address)])
    live = LivePage(Nodes(cluster))
    runner = web.AppRunner(build_application(live, TokenGate(TOKEN, read_only=read_only)), shutdown_timeout=0.1)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    await runner.cleanup()
    cluster.close()


@pytest.fixture
async def browser(address: str) -> AsyncIterator[ClientSession]:
    """Provide a client that has opened the address with the token."""
    async with ClientSession(f"{address}/{TOKEN}/", cookie_jar=CookieJar(unsafe=True)) as session:
        async with session.get("/", params={"token": TOKEN}) as answer:
            assert answer.status == 200
            assert answer.url.path == f"/{TOKEN}/"
        yield session
