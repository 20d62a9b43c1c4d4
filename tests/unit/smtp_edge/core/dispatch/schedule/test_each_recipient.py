"""Recipients for which a route sink has the same answer travel together."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from smtp_edge.base.tables.sockets import CONNECTIONS_MAX
from smtp_edge.envelope import Recipient
from smtp_edge.sinks.api import NextHop, Route, RouteRequest, Sink, Unreachable
from smtp_edge.sinks.engine import each_recipient
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered, idle, message
from tests.waiting import until


class ByName(Sink):
    """Sends `one-7@example.org` to the host `one`."""

    routes_each_recipient = True
    is_closed = False
    delay_s = 0.0

    async def route(self, delivery: RouteRequest) -> Route | Unreachable:
        (recipient,) = delivery.recipients
        name = recipient.address.partition("-")[0]
        await asyncio.sleep(3600 if name == "hangs" else self.delay_s)
        if name == "fails":
            raise RuntimeError
        return Unreachable("closed", retry_in_s=60) if self.is_closed else Route((NextHop(f"host:{name}"),))


def list_addresses(count: int, *names: str) -> list[str]:
    return [f"{name}-{number}@example.org" for number in range(count) for name in names]


def list_sent(bench: Bench) -> list[tuple[str, int]]:
    return sorted((hop, len(job.envelope.recipients)) for hop, job in bench.client.attempts)


@pytest.mark.parametrize("delay_s", [0, 0.06])
async def test_each_host_gets_one_transaction(tmp_path: Path, delay_s: float) -> None:
    sink = ByName()
    sink.delay_s = delay_s
    async with Bench(tmp_path, sink) as bench:
        await bench.acceptor.accept(message(*list_addresses(20, "one"), *list_addresses(3, "two")))
        await idle(bench)
    assert list_sent(bench) == [("host:one", 20), ("host:two", 3)]


async def test_a_retry_divides_by_the_new_answers(tmp_path: Path) -> None:
    sink = ByName()
    sink.is_closed = True
    async with Bench(tmp_path, sink) as bench:
        await bench.acceptor.accept(message(*list_addresses(10, "one", "two")))
        await until(lambda: any(item.deferred for item in bench.store.totals().classes))
        sink.is_closed = False
        assert await bench.store.wake(["default"], bench.context.clock()) == 1
        bench.dispatcher.note_unclaimed()
        await until(lambda: len(bench.client.attempts) == 2)
    assert list_sent(bench) == [("host:one", 10), ("host:two", 10)]


@pytest.mark.parametrize("trouble", ["hangs", "fails"])
async def test_trouble_with_one_recipient_spares_the_others(monkeypatch: pytest.MonkeyPatch, trouble: str) -> None:
    monkeypatch.setattr(each_recipient, "STALL_S", 0.05)
    bad, *good = map(Recipient, [*list_addresses(1, trouble), *list_addresses(40, "one")])
    request = RouteRequest("Q1", "", (bad, *good), "default", 100, (), 0)
    assert await SinkChain([ConfiguredSink("table", ByName())]).route(request) == each_recipient.Divided(
        [(bad,), (*good,)]
    )


async def test_a_part_takes_its_answer_along_once() -> None:
    sink = ByName()
    chain = SinkChain([ConfiguredSink("table", sink)])
    one, two = map(Recipient, list_addresses(1, "one", "two"))
    request = RouteRequest("Q1", "", (one, two), "default", 100, (), 0)
    await chain.route(request)
    sink.is_closed = True
    assert (await chain.route(replace(request, recipients=(one,)))).answer == Route((NextHop("host:one"),))
    assert isinstance((await chain.route(replace(request, recipients=(one,)))).answer, Unreachable)
    assert isinstance((await chain.route(replace(request, recipients=(two,), avoid=("host:two",)))).answer, Unreachable)


async def test_a_delivery_in_doubt_or_in_a_handover_stays_whole() -> None:
    chain = SinkChain([ConfiguredSink("table", ByName()), ConfiguredSink("rest", Ordered("peer:b"))])
    request = RouteRequest("Q1", "", tuple(map(Recipient, list_addresses(1, "one", "two"))), "default", 100, (), 0)
    assert (await chain.route(replace(request, prefer="peer:c"))).answer == Route((NextHop("peer:c"),))
    assert (await chain.route(replace(request, hand_over=True))).answer == Route((NextHop("peer:b"),))


class Pooled(ByName):
    """Has as many connections as a table at a server."""

    def __init__(self) -> None:
        self.connections = asyncio.Semaphore(CONNECTIONS_MAX)

    async def route(self, delivery: RouteRequest) -> Route | Unreachable:
        async with self.connections:
            return await super().route(delivery)


@pytest.mark.slow
async def test_hanging_questions_that_fill_a_pool_spare_the_other_recipients(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(each_recipient, "STALL_S", 0.05)
    async with Bench(tmp_path, Pooled()) as bench:
        await bench.acceptor.accept(message(*list_addresses(50, "hangs", "one", "two")))
        await until(lambda: sum(count for _, count in list_sent(bench)) == 100)
