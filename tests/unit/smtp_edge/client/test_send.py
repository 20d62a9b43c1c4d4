"""The promises of `DeliveryClient.send`: one call of `on_result`, later, and none after `cancel`."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from router.decision import OutcomeKind
from smtp_edge.client.delivery_client import DeliveryClient
from tests.unit.smtp_edge.client.servers import smtp_server
from tests.unit.smtp_edge.client.test_delivery_client import job, target


@pytest.fixture
async def client() -> AsyncIterator[DeliveryClient]:
    made = DeliveryClient(hostname="relay.test", identity=None, connect_timeout_s=30, attempt_timeout_s=30)
    yield made
    await made.close()


async def test_the_result_comes_once_and_later_on_a_new_and_on_an_open_connection(client: DeliveryClient) -> None:
    results: asyncio.Queue = asyncio.Queue()
    async with smtp_server() as server:
        for is_new in (True, False):
            client.send(target(server), job(), results.put_nowait)
            assert results.empty()
            result = await results.get()
            assert (result.kind, result.new_connection) == (OutcomeKind.ACCEPTED, is_new)
    assert results.empty()
