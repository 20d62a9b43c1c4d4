"""Mail that waits for a sink's server is a finding, and leaves when that server is back."""

import pytest

from smtp_edge.base.runtime.outside_server import OutsideServer, show_outages
from smtp_edge.control.health import stuck_mail
from smtp_edge.sinks.api import NextHop, Route, Sink
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, message
from tests.waiting import until


class AsksServer(Sink):
    def __init__(self):
        self.server = OutsideServer("table one", 5)
        self.is_out = True

    async def route(self, delivery):
        async with self.server.call():
            if self.is_out:
                raise OSError("gone")
        return Route((NextHop("host:h"),))


@pytest.mark.parametrize("restarts", [False, True])
async def test_mail_does_not_keep_its_schedule_when_its_server_is_back(tmp_path, monkeypatch, restarts):
    monkeypatch.setattr(stuck_mail, "CHECK_S", 0.01)
    sink = AsksServer()
    async with Bench(tmp_path, sink, retry_first_s=3600) as bench:
        show_outages(bench.problems)
        await bench.acceptor.accept(message())
        await until(lambda: [item.level.word for item in bench.problems.current()] == ["warning", "critical"])
        sink.is_out = False
        if not restarts:
            await sink.route(None)
            await until(lambda: bench.counters.relayed == 1)
    if restarts:
        async with Bench(tmp_path, sink, retry_first_s=3600) as bench:
            await until(lambda: bench.counters.relayed == 1)


@pytest.mark.parametrize("search", ["count_stuck", "count_repeated", "count_held"])
async def test_mail_is_woken_if_its_server_returns_during_a_search(tmp_path, monkeypatch, search):
    monkeypatch.setattr(stuck_mail, "CHECK_S", 0.01)
    sink = AsksServer()
    async with Bench(tmp_path, sink, retry_first_s=3600) as bench:
        count = getattr(bench.store, search)

        async def count_and_recover(*arguments):
            found = await count(*arguments)
            sink.is_out = False
            await sink.route(None)
            return found

        monkeypatch.setattr(bench.store, search, count_and_recover)
        show_outages(bench.problems)
        await bench.acceptor.accept(message())
        await until(lambda: bench.counters.relayed == 1)
