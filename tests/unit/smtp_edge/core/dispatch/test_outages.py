"""Mail whose sink reports an outage after the 250 waits for its lifetime, and is never held."""

import asyncio
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import msgspec
import pytest

from smtp_edge.core.dispatch.expand import expansion
from smtp_edge.core.dispatch.expand.running_expansions import AT_ONCE_MAX
from smtp_edge.core.dispatch.schedule import sink_delivery
from smtp_edge.core.dispatch.settle import faults
from smtp_edge.core.send.attempt import DeliveryTarget
from smtp_edge.sinks.api import LookupFailed, Message, OutsideServer, ServerOut, Sink
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered, message
from tests.waiting import until


class Dependent(Sink):
    """Raises `error` at one event while it is set."""

    def __init__(self, event: str, error: type[Exception] | None) -> None:
        self.events, self.error, self.failures = (event,), error, 0

    async def expand(self, _: object) -> None:
        if self.error is not None:
            self.failures += 1
            raise self.error("db.internal")

    route = deliver = expand


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("settle.commit.GATHER_S", "fetch.DRY_S", "fetch.LOOKS_APART_S", "schedule.retries.TURN_S"):
        monkeypatch.setattr(f"smtp_edge.core.dispatch.{name}", 0.005)


def bench_of(directory: Path, sink: Dependent) -> Bench:
    route = Ordered("host:a")
    bench = Bench(directory, route, retry_first_s=0.005)
    bench.configuration.sinks = SinkChain([ConfiguredSink("box", sink), ConfiguredSink("route", route)])
    if sink.events == ("deliver",):
        bench.targets["host:a"] = DeliveryTarget(bench.target_of("host:a").hop, "", 0, sink="box")
    return bench


@pytest.mark.parametrize("error", [ServerOut, LookupFailed])
@pytest.mark.parametrize("event", ["expand", "route", "deliver"])
async def test_mail_leaves_by_itself_after_an_outage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, event: str, error: type[Exception]
) -> None:
    monkeypatch.setattr(expansion, "SINK_FAILURES_MAX", 1)
    monkeypatch.setattr(sink_delivery, "SINK_FAILURES_MAX", 1)
    monkeypatch.setattr(faults, "ROUTE_FAILURES_MAX", 1)
    sink = Dependent(event, error)
    async with bench_of(tmp_path, sink) as bench:
        await bench.acceptor.accept(message())
        await until(lambda: sink.failures > 1)
        sink.error = None
        await until(lambda: bench.counters.relayed == 1)


@pytest.mark.parametrize("event", ["expand", "route", "deliver"])
async def test_mail_expires_in_an_outage_that_outlasts_it(tmp_path: Path, event: str) -> None:
    async with bench_of(tmp_path, Dependent(event, ServerOut)) as bench:
        bench.reporting = replace(
            bench.reporting,
            policy=replace(bench.reporting.policy, lifetime_s=0.02),
            reporter=replace(bench.reporting.reporter, lifetime=timedelta(seconds=0.02)),
        )
        bench.settings = msgspec.structs.replace(bench.settings, lifetime_s=0.02)
        bench.reload()
        await bench.acceptor.accept(message())
        await until(lambda: bench.counters.failed > 0)


async def test_expansions_that_wait_for_a_server_do_not_keep_other_mail_waiting(tmp_path: Path) -> None:
    server = OutsideServer("the database", 3600)

    class Aliases(Dependent):
        async def expand(self, seen: Message) -> None:
            if seen.envelope.recipients[0].domain == "example.org":
                async with server.call():
                    await asyncio.Event().wait()

    async with bench_of(tmp_path, Aliases("expand", None)) as bench:
        for _ in range(AT_ONCE_MAX + 1):
            await bench.acceptor.accept(message("ann@example.org"))
        await bench.acceptor.accept(message("bob@o.test"))
        await until(lambda: bench.counters.relayed == 1)
