"""A `route` sink that is slow or hangs delays only the mail that it is asked about, and its answer counts."""

import asyncio
import contextlib
from collections import Counter
from pathlib import Path

import pytest

from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.core.dispatch import subqueues
from smtp_edge.core.dispatch.schedule import sink_chooser
from smtp_edge.core.dispatch.settle import faults
from smtp_edge.core.queue.entry import DeliveryState
from smtp_edge.sinks.api import NextHop, Route, RouteRequest, Sink, Unreachable
from smtp_edge.sinks.engine import chain
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain
from smtp_edge.sinks.engine.rules import parse_rule
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered, message
from tests.waiting import until

SLOW, FIRST = "slow@example.org", "Q00000000001"
OPEN = "a route sink has not answered yet"


class Slow(Sink):
    """Gives `answer` when its gate is open."""

    def __init__(self, answer: Route | Unreachable | None = None) -> None:
        self.answer, self.gate, self.asked = answer, asyncio.Event(), Counter[str]()

    async def route(self, delivery: RouteRequest) -> Route | Unreachable | None:
        self.asked[delivery.queue_id] += 1
        await self.gate.wait()
        return self.answer


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in (
        "core.dispatch.schedule.sweeper.SWEEP_S",
        "core.dispatch.subqueues.STALLED_S",
        "control.health.stuck_mail.CHECK_S",
        "control.health.stuck_mail.PAUSE_MAX_S",
        "core.dispatch.fetch.DRY_S",
        "core.dispatch.fetch.LOOKS_APART_S",
    ):
        monkeypatch.setattr(f"smtp_edge.{name}", 0.005)
    monkeypatch.setattr(sink_chooser, "SCAN_PAUSE_S", 0)


def bind(bench: Bench, sink: Sink, timeout_s: float | None = None) -> None:
    """Ask `sink` about the mail for `SLOW`, before the bench's own sink."""
    slow = ConfiguredSink("slow", sink, parse_rule(f"rcpt to={SLOW}", events=["route"]), timeout_s=timeout_s)
    bench.configuration.sinks = SinkChain([slow, ConfiguredSink("rest", bench.sink)])


async def wait_set_aside(bench: Bench, queue_id: str = FIRST) -> None:
    await until(
        lambda: (position := bench.dispatcher.find_position(queue_id, 0)) is not None and position.reason == OPEN
    )


@pytest.mark.parametrize(("answer", "hop"), [(None, "host:a"), (Route((NextHop("host:b"),)), "host:b")])
async def test_an_answer_is_followed_however_many_sweeps_it_takes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answer: Route | None, hop: str
) -> None:
    async with Bench(tmp_path, Ordered("host:a")) as bench:
        bind(bench, sink := Slow(answer))
        await bench.acceptor.accept(message(SLOW))
        await until(lambda: bool(sink.asked))
        bench.sink.hops = []
        await bench.acceptor.accept(message("ann@o.test"))
        await until(lambda: bench.counters.deferred > 0)  # a sweep has parked younger mail
        monkeypatch.setattr(subqueues, "STALLED_S", 3600)
        bench.sink.hops = ["host:a"]
        sink.gate.set()
        await until(lambda: bench.counters.relayed == 1)
        assert [(used, job.queue_id) for used, job in bench.client.attempts] == [(hop, FIRST)]
        assert (bench.counters.deferred, sink.asked) == (1, {FIRST: 1})


async def test_other_mail_of_the_class_passes_open_questions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subqueues, "STALLED_S", 3600)
    async with Bench(tmp_path, Ordered("host:a")) as bench:
        bind(bench, sink := Slow())
        for address in [SLOW] * (8 + 1) + ["ann@example.org"]:
            await bench.acceptor.accept(message(address))
        await until(lambda: bench.counters.relayed == 1)
        assert list(sink.asked.values()) == [1] * 9


async def test_timeouts_count_as_failures_until_the_mail_is_held(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chain, "FAILURE_RETRY_S", 0.001)
    monkeypatch.setattr(faults, "ROUTE_FAILURES_MAX", 3)
    async with Bench(tmp_path, Ordered("host:a"), retry_first_s=0.005) as bench:
        bind(bench, Slow(), timeout_s=0.03)
        await bench.acceptor.accept(message(SLOW))
        await until(lambda: any(problem.cause == Cause.REPEATED_FAILURES for problem in bench.problems.current()))
        (claim,) = await bench.store.list()
        assert claim.delivery.state is DeliveryState.HELD
        assert claim.delivery.wait.summary == "sink slow gave no answer in time, in 3 attempts"


async def test_a_late_answer_is_kept_while_the_mail_waits_for_a_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subqueues, "STALLED_S", 3600)
    monkeypatch.setattr(sink_chooser, "REUSE_MIN_S", 3600)
    async with Bench(tmp_path, Ordered("host:a"), connections_max=1) as bench:
        bind(bench, sink := Slow())
        for _ in range(3):
            await bench.acceptor.accept(message(SLOW))
        await wait_set_aside(bench, "Q00000000003")
        sink.gate.set()
        await until(lambda: bench.counters.relayed == 3)
        assert list(sink.asked.values()) == [1, 1, 1]


async def test_mail_that_a_slow_sink_keeps_waiting_goes_to_disk(tmp_path: Path) -> None:
    async with Bench(tmp_path, Ordered("host:a")) as bench:
        bind(bench, sink := Slow(Unreachable("closed")))
        await bench.acceptor.accept(message(SLOW))
        await wait_set_aside(bench)
        sink.gate.set()
        await until(lambda: bench.counters.deferred == 1)
        assert [claim.delivery.wait.summary for claim in await bench.store.list()] == ["closed"]


async def test_mail_that_is_taken_out_during_a_question_is_not_sent(tmp_path: Path) -> None:
    async with Bench(tmp_path, Ordered("host:a")) as bench:
        bind(bench, sink := Slow())
        await bench.acceptor.accept(message(SLOW))
        await wait_set_aside(bench)
        assert len(bench.dispatcher.take_out(lambda claim: True)) == 1
        sink.gate.set()
        await bench.context.tasks.wait()
        assert (len(bench.sink.requests), bench.client.attempts) == (1, [])


async def test_mail_beyond_the_limit_of_open_questions_waits_on_disk_and_keeps_its_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subqueues, "STALLED_S", 3600)
    monkeypatch.setattr(chain, "QUESTIONS_MAX", 1)
    async with Bench(tmp_path, Ordered("host:a")) as bench:
        bind(bench, Slow(), timeout_s=0)
        await bench.acceptor.accept(message(SLOW))
        await until(lambda: bench.counters.deferred == 1)
        bind(bench, sink := Slow())
        await bench.acceptor.accept(message(SLOW))
        await wait_set_aside(bench, "Q00000000002")
        await bench.dispatcher.wake(["default"])
        await until(lambda: bench.counters.deferred == 2)
        replies = {claim.delivery.queue_id: claim.delivery.wait.summary for claim in await bench.store.list()}
        assert (replies[FIRST], list(sink.asked)) == ("sink slow is busy (failure 1 of 10)", ["Q00000000002"])
        assert "sink-failed:route" in [problem.key for problem in bench.problems.current()]


async def test_a_sink_that_cancels_its_own_task_has_failed(tmp_path: Path) -> None:
    class Cancelling(Slow):
        async def route(self, delivery: RouteRequest) -> None:
            await self.gate.wait()
            asyncio.current_task().cancel()
            await asyncio.Event().wait()

    async with Bench(tmp_path, Ordered("host:a")) as bench:
        bind(bench, sink := Cancelling())
        await bench.acceptor.accept(message(SLOW))
        await wait_set_aside(bench)
        sink.gate.set()
        await until(lambda: bench.counters.deferred == 1)
        (claim,) = await bench.store.list()
        assert claim.delivery.wait.summary == "a route sink cancelled its task (failure 1 of 10)"


async def test_a_sink_that_ignores_its_time_limit_has_failed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Stubborn(Slow):
        async def route(self, delivery: RouteRequest) -> None:
            with contextlib.suppress(asyncio.CancelledError):
                await self.gate.wait()
            await self.gate.wait()

    monkeypatch.setattr(subqueues, "STALLED_S", 3600)
    monkeypatch.setattr(sink_chooser, "GIVE_UP_AFTER_S", 0)
    async with Bench(tmp_path, Ordered("host:a")) as bench:
        sink = Stubborn()
        bench.configuration.sinks = SinkChain([ConfiguredSink("stubborn", sink, timeout_s=0)])
        await bench.acceptor.accept(message())
        await until(lambda: bench.counters.deferred == 1)
        sink.gate.set()
        await bench.context.tasks.wait()
        (claim,) = await bench.store.list()
        assert claim.delivery.wait.summary == "a route sink ignores its time limit (failure 1 of 10)"
