"""One class that stands still does not stop the others, and what waits in memory says why."""

import asyncio
from pathlib import Path

import pytest

from smtp_edge.core.send.attempt import AttemptResult, DeliveryJob
from smtp_edge.sinks.api import NextHop, Route, RouteRequest, Sink, Unreachable
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered, accepted, message, refused
from tests.unit.smtp_edge.core.queue.builders import build_new
from tests.waiting import until


class ByClass(Sink):
    """One hop for each class; that of `default` hangs or is not there."""

    async def route(self, delivery: RouteRequest) -> Route | Unreachable:
        if delivery.class_id == "default":
            return Unreachable("hold: no path")
        return Route((NextHop(f"host:{delivery.class_id}"),))


@pytest.mark.slow
async def test_a_blocked_class_leaves_active_slots_for_fresh_mail_of_others(tmp_path: Path) -> None:
    async with Bench(tmp_path, ByClass(), active_max=10) as bench:
        for _ in range(30):
            await bench.acceptor.accept(message())
        assert len(bench.dispatcher._active) == 5
        for number in range(20):
            await bench.acceptor.accept(message("ann@o.test"))
            await until(lambda wanted=number + 1: bench.counters.relayed == wanted)  # type: ignore[misc]


@pytest.mark.slow
async def test_a_blocked_class_leaves_active_slots_for_stored_mail_of_others(tmp_path: Path) -> None:
    async with Bench(tmp_path, ByClass(), active_max=10) as bench:
        for _ in range(30):
            await bench.store.put(build_new("default"), claim=False)
        for _ in range(20):
            await bench.store.put(build_new("other"), claim=False)
        bench.dispatcher.note_unclaimed()
        await until(lambda: bench.counters.relayed == 20)
        assert len(bench.dispatcher._active) <= 5


async def test_an_attempt_shows_its_hop_and_waiting_mail_its_reason(tmp_path: Path) -> None:
    async with Bench(tmp_path, Ordered("host:a"), connections_max=1) as bench:
        bench.client.gate = asyncio.Event()
        for _ in range(3):
            await bench.acceptor.accept(message())
        await until(lambda: len(bench.client.attempts) == 1)
        first, second, third = (bench.dispatcher.find_position(f"Q{number:011d}", 0) for number in (1, 2, 3))
        assert first is not None
        assert (first.stage, first.hop) == ("attempted", "host:a")
        assert second is not None
        assert (second.stage, second.reason) == ("waiting", "hold: no slot")
        assert third is not None
        assert third.reason == "hold: no slot, 1 before it"
        assert bench.dispatcher.find_position("Q99999999999", 0) is None
        bench.client.gate.set()


async def test_mail_that_no_hop_takes_says_so(tmp_path: Path) -> None:
    async with Bench(tmp_path, ByClass()) as bench:
        await bench.acceptor.accept(message())
        await until(lambda: (found := bench.dispatcher.find_position("Q00000000001", 0)) and "no path" in found.reason)


async def test_mail_that_backs_off_says_from_what_and_for_how_long(tmp_path: Path) -> None:
    def answer(hop: str, job: DeliveryJob) -> AttemptResult:
        return refused(hop, job) if job.queue_id == "Q00000000001" else accepted(hop, job)

    async with Bench(tmp_path, Ordered("host:a")) as bench:
        bench.client.answer = answer
        await bench.acceptor.accept(message())
        await until(lambda: (found := bench.dispatcher.find_position("Q00000000001", 0)) and found.stage == "resting")
        found = bench.dispatcher.find_position("Q00000000001", 0)
        assert found is not None
        assert found.reason == "backs off from host:a for 1 s"
