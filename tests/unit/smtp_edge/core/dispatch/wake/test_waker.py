"""Wake-ups of long queues in a dispatcher with a real store. No grant follows the first, and no retry is due."""

import asyncio
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from router.waiting import NoHop, Obstacle, WaitReason
from smtp_edge.core.dispatch.wake import progress, waker
from smtp_edge.core.queue.entry import DeliveryState
from smtp_edge.core.queue.wait import Wait
from smtp_edge.sinks.api import Route, RouteRequest, Unreachable
from smtp_edge.sinks.engine.blocked import Blocked
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered
from tests.unit.smtp_edge.core.queue.builders import build_end, build_new
from tests.waiting import until

SUSPENDED = replace(Blocked.by(NoHop(Obstacle.SUSPENDED)), retry_in_s=3600)


class Capped(Ordered):
    """Has no hop for the mail to `capped@example.org`, until `is_open` is set."""

    is_open = False

    async def route(self, delivery: RouteRequest) -> Route | Unreachable | None:
        if delivery.recipients[0].address == "capped@example.org" and not self.is_open:
            return SUSPENDED
        return await super().route(delivery)


class Declines(Ordered):
    """Defers each message for a reason of its own."""

    async def route(self, delivery: RouteRequest) -> Unreachable:
        return Unreachable("not this one", retry_in_s=3600)


@pytest.fixture(autouse=True)
def small_grant(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "GRANT", 4)
    monkeypatch.setattr(waker, "GRANT", 4)
    monkeypatch.setattr(progress, "GRANT_S", 3600)
    monkeypatch.setattr(progress, "CLOSED_FIRST_S", 3600)
    monkeypatch.setattr(waker, "GATHER_S", 0.001)


async def defer(bench: Bench, address: str, lanes: list[int]) -> None:
    """Store a deferred message in each of the lanes."""
    at = bench.context.clock()
    stored = await asyncio.gather(
        *(bench.store.put(build_new(addresses=(address,), received_at=at, lane=lane)) for lane in lanes)
    )
    fields = {"next_attempt_at": at + timedelta(minutes=30), "wait": Wait(WaitReason.EXITS_REFUSE)}
    await bench.store.settle([build_end(item.claims[0], DeliveryState.DEFERRED, **fields) for item in stored])


@pytest.mark.parametrize("lanes", [[1] * 30, [*range(30)]], ids=["one sender", "many senders"])
async def test_an_open_exit_gets_all_waiting_mail(tmp_path: Path, lanes: list[int]) -> None:
    async with Bench(tmp_path, Capped("host:a")) as bench:
        await defer(bench, "ann@example.org", lanes)
        await bench.dispatcher.wake(["default"], ["host:a"])
        await until(lambda: bench.counters.relayed == 30)


async def test_a_capped_senders_mail_stays_on_disk_while_that_of_another_leaves(tmp_path: Path) -> None:
    async with Bench(tmp_path, Capped("host:a")) as bench:
        await defer(bench, "capped@example.org", [1] * 30)
        await defer(bench, "ann@example.org", [2] * 20)
        await bench.dispatcher.wake(["default"], ["host:a"])
        await until(lambda: bench.counters.relayed == 20 and not bench.dispatcher._active)
        assert bench.counters.deferred == 2


async def test_one_wake_up_tries_each_delivery_once(tmp_path: Path) -> None:
    async with Bench(tmp_path, Declines()) as bench:
        await defer(bench, "ann@example.org", [1] * 10)
        await bench.dispatcher.wake(["default"], ["host:a"])
        await until(lambda: not bench.dispatcher._waker._running and bench.counters.deferred >= 10)
        assert bench.counters.deferred == 10


async def test_a_clock_that_is_set_back_wakes_even_the_mail_that_cannot_leave(tmp_path: Path) -> None:
    async with Bench(tmp_path, Capped("host:a")) as bench:
        await defer(bench, "capped@example.org", [1] * 10)
        await bench.dispatcher.wake_all()
        await until(lambda: bench.counters.deferred == 10)


async def test_mail_is_woken_whose_deferral_was_being_written_when_the_exit_opened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    router = Capped("host:a")
    async with Bench(tmp_path, router) as bench:
        await defer(bench, "capped@example.org", [1] * 30)
        settle = bench.store.settle

        async def settle_and_open(*arguments, **options):
            monkeypatch.setattr(bench.store, "settle", settle)
            settled = await settle(*arguments, **options)
            router.is_open = True
            await bench.dispatcher.wake(["default"], ["host:a"])
            return settled

        monkeypatch.setattr(bench.store, "settle", settle_and_open)
        await bench.dispatcher.wake(["default"], ["host:a"])
        await until(lambda: bench.counters.relayed == 30)
