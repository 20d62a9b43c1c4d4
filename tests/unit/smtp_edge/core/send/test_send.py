"""The promises of `DeliveryClient.send`: one call of `on_result`, later, and none after `cancel`."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from router.decision import OutcomeKind
from smtp_edge.core.send.delivery_client import DeliveryClient
from smtp_edge.core.send.transaction import dialogue, driver
from smtp_edge.envelope import BodyType
from tests.support.parts.clients import build_client
from tests.unit.smtp_edge.core.send.jobs import SIGNED_EIGHT_BIT, job, target
from tests.unit.smtp_edge.core.send.sending import send_and_wait
from tests.unit.smtp_edge.core.send.servers import HANG, Script, smtp_server
from tests.waiting import until


@pytest.fixture
async def client() -> AsyncIterator[DeliveryClient]:
    made = build_client(connect_timeout_s=30, attempt_timeout_s=30)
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


async def test_a_message_that_the_remote_cannot_take_is_refused_later_too(client: DeliveryClient) -> None:
    results: asyncio.Queue = asyncio.Queue()
    async with smtp_server() as server:
        await send_and_wait(client, target(server), job())
        client.send(target(server), job(body_type=BodyType.BINARY_MIME, body=SIGNED_EIGHT_BIT), results.put_nowait)
        assert results.empty()
        assert (await results.get()).unable


@pytest.mark.parametrize("pooled", [False, True])
@pytest.mark.parametrize("where", ["find_obstacle", "build_mail", "is_own", "build_result"])
async def test_an_exception_of_our_own_code_is_passed_on_and_the_next_message_goes(
    client: DeliveryClient, where: str, pooled: bool
) -> None:
    def fail(*_arguments: object) -> None:
        raise ZeroDivisionError

    results: asyncio.Queue = asyncio.Queue()
    async with smtp_server() as server:
        if pooled:
            await send_and_wait(client, target(server), job())
        with pytest.MonkeyPatch.context() as patch:
            if where != "is_own":
                patch.setattr(dialogue if where == "build_mail" else driver, where, fail)
            client.send(target(server), replace(job(), is_own=fail) if where == "is_own" else job(), results.put_nowait)
            assert results.empty()
            error = await results.get()
            assert isinstance(error.error if where == "build_result" else error, ZeroDivisionError)
        assert (await send_and_wait(client, target(server), job())).kind is OutcomeKind.ACCEPTED
        assert len(server.seen.bodies) == 1 + pooled + (where == "build_result")
    assert results.empty()


@pytest.mark.parametrize("pooled", [False, True])
@pytest.mark.parametrize("when", ["at once", "after the dot"])
async def test_a_cancelled_attempt_has_no_result_and_its_connection_is_not_used_again(
    client: DeliveryClient, when: str, pooled: bool
) -> None:
    results: list[object] = []
    async with smtp_server(Script()) as server:
        if pooled:
            await send_and_wait(client, target(server), job())
        server.script.final = HANG
        handle = client.send(target(server), job(), results.append)
        if when == "after the dot":
            await until(lambda: len(server.seen.bodies) == 1 + pooled)
        handle.cancel()
        server.script.final = "250 2.0.0 Ok"
        assert (await send_and_wait(client, target(server), job())).new_connection
        assert (results, client.awaits_verdicts) == ([], False)
        assert len(server.seen.bodies) == 1 + pooled + (when == "after the dot")


async def test_an_attempt_whose_lookup_is_cancelled_by_others_still_reports(
    client: DeliveryClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A reload that turns MTA-STS off cancels the fetches that attempts are waiting for."""

    async def wait_for_a_cancelled_lookup(*_arguments: object) -> None:
        lookup = asyncio.get_running_loop().create_future()
        lookup.cancel()
        await lookup

    monkeypatch.setattr(client._address_finder, "_resolve_by_system", wait_for_a_cancelled_lookup)
    results: list[object] = []
    async with smtp_server() as server:
        client.send(target(server), job(), results.append)
        await until(lambda: bool(results))
    assert [type(result) for result in results] == [RuntimeError]
