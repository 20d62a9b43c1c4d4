"""New mail gets its restriction before it is stored, and a slow sink hardly delays its client."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from router.policy import ANY_WAY, RoutePolicy, RouteRule, RouteTable
from smtp_edge.core.dispatch.restrict.restrictor import ACCEPT_WAIT_S, LATE_COUNT_MAX
from smtp_edge.core.queue.search.selection import Selection
from smtp_edge.envelope import Recipient, Transfer
from smtp_edge.sinks.api import Message, NextHop, Route, RouteRequest, Sink
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered, message
from tests.waiting import LIMIT_S, until


class Slow(Ordered):
    """Answers when the test lets it."""

    def __init__(self) -> None:
        super().__init__("host:a")
        self.gate = asyncio.Event()

    async def route(self, delivery: RouteRequest) -> Route:
        self.requests.append(delivery)
        await self.gate.wait()
        return Route((NextHop("host:a"),))


class ByName(Sink):
    routes_each_recipient = True

    async def route(self, delivery: RouteRequest) -> Route:
        return Route((NextHop(f"host:{delivery.recipients[0].address.partition('@')[0]}"),))


async def list_stored(bench: Bench) -> list[tuple[str, ...]]:
    """Return the exits of each delivery as the store has them."""
    claims = (await bench.store.find(Selection(), 100)).found
    return [claim.delivery.wait.binding.hop_ids for claim in claims]


async def await_stored(bench: Bench, exits: list[tuple[str, ...]]) -> None:
    async with asyncio.timeout(LIMIT_S):
        while True:
            if await list_stored(bench) == exits:
                return
            await asyncio.sleep(0.01)


async def test_the_first_attempt_uses_the_answer_that_was_stored_before_the_250(tmp_path: Path) -> None:
    sink = Ordered("host:a", "host:b")
    async with Bench(tmp_path, sink) as bench:
        bench.client.gate = asyncio.Event()
        await bench.acceptor.accept(message())
        assert await list_stored(bench) == [("host:a", "host:b")]
        await until(lambda: bench.client.attempts)
        assert len(sink.requests) == 1


async def test_recipients_with_different_answers_are_stored_apart(tmp_path: Path) -> None:
    async with Bench(tmp_path, ByName()) as bench:
        bench.client.gate = asyncio.Event()
        await bench.acceptor.accept(message("one@example.org", "two@example.org"))
        assert await list_stored(bench) == [("host:one",), ("host:two",)]


async def test_a_late_answer_is_stored_during_the_attempt(tmp_path: Path) -> None:
    sink = Slow()
    async with Bench(tmp_path, sink) as bench:
        bench.client.gate = asyncio.Event()
        assert (await bench.acceptor.accept(message())).code == 250
        assert await list_stored(bench) == [()]
        sink.gate.set()
        await await_stored(bench, [("host:a",)])
        assert len(sink.requests) == 1


async def test_a_late_answer_is_stored_for_mail_that_is_not_in_memory(tmp_path: Path) -> None:
    sink = Slow()
    async with Bench(tmp_path, sink) as bench:
        await bench.acceptor.accept(replace(message(), held=((Recipient("ann@example.org"), "a virus"),)))
        assert await list_stored(bench) == [()]
        sink.gate.set()
        await await_stored(bench, [("host:a",)])


async def test_no_client_waits_for_a_sink_whose_last_answers_were_late(tmp_path: Path, monkeypatch) -> None:
    sink = Slow()
    async with Bench(tmp_path, sink) as bench:
        for _ in range(LATE_COUNT_MAX):
            await bench.acceptor.accept(message())
        await asyncio.sleep(2 * ACCEPT_WAIT_S)
        sink.gate.set()
        await until(lambda: bench.counters.relayed == LATE_COUNT_MAX)
        sink.gate.clear()
        monkeypatch.setattr("smtp_edge.core.dispatch.restrict.restrictor.ACCEPT_WAIT_S", 10 * LIMIT_S)
        async with asyncio.timeout(LIMIT_S):
            assert (await bench.acceptor.accept(message())).code == 250


@pytest.mark.parametrize(("policy", "exits"), [(ANY_WAY, None), (RoutePolicy(transit=False), ())])
async def test_mail_that_awaits_an_alias_has_the_rules_of_its_present_recipient(
    tmp_path: Path, policy: RoutePolicy, exits: tuple[()] | None
) -> None:
    class Directory(Sink):
        async def expand(self, message: Message) -> None:
            await asyncio.Event().wait()

    async with Bench(tmp_path, Directory()) as bench:
        bench.reload(RouteTable([RouteRule("default", ("*",), ("h",), policy)]))
        await bench.acceptor.accept(message())
        (claim,) = (await bench.store.find(Selection(), 100)).found
        binding = claim.delivery.wait.binding
        assert (claim.delivery.policy, binding and binding.exits) == (policy, exits)


async def test_a_transfer_whose_rules_cannot_be_read_stays_at_the_peer(tmp_path: Path) -> None:
    transfer = Transfer("b/Q1/0", ("b",), record=b'{"policy": 7}')
    async with Bench(tmp_path, Ordered("host:a")) as bench:
        assert (await bench.acceptor.accept(message(transfer=transfer, peer="b"))).code == 451
        assert bench.store.entries_count == 0
